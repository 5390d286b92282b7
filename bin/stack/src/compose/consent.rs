//! Keeps a stored variable from selecting the files and variables of this machine.
//!
//! Every deployer can change a stack's variables. With `file: ${KEY}`, one of them could otherwise
//! make a colleague upload `~/.ssh/id_ed25519`. A user agrees by having the same value locally.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::error::{ComposeError, Location};
use super::host::Host;
use super::resolve::{Resolver, is_path, mount_parts};
use super::sops::format_of;
use super::stored::Ledger;

/// The number of separators up to which a value is searched for paths.
const SEPARATORS_MAX: usize = 16;

/// A value with stored variables that this machine lacks.
pub(super) struct Foreign {
    pub(super) location: Location,
    pub(super) names: BTreeSet<String>,
    pub(super) written: String,
    pub(super) value: String,
}

/// Returns an error unless the value selects only what the repository has.
pub(super) fn check(foreign: &Foreign, resolve: &Resolver<'_>, ledger: &Ledger) -> Option<ComposeError> {
    // The other hosts have nothing that belongs to a user.
    if !matches!(resolve.host, Host::Local | Host::Decrypting(_)) || !needs_consent(foreign, resolve, ledger)
    {
        return None;
    }

    let names = Vec::from_iter(foreign.names.iter().map(String::as_str)).join(", ");
    Some(foreign.location.error(format!(
        "the stack's value of {names} selects something that is encrypted or not in the repository: check it \
         with `shoal env get`, and set the same value in the shell to agree"
    )))
}

fn needs_consent(foreign: &Foreign, resolve: &Resolver<'_>, ledger: &Ledger) -> bool {
    let Foreign { location, written, value, .. } = foreign;
    let keys = Vec::from_iter(location.path.split(['.', '[']));
    let is_item = location.path.ends_with(']');

    // An encrypted file is tracked, but only some people can read it.
    let is_tracked = |path: &str| {
        let path = PathBuf::from(resolve.absolute(path));
        ledger.is_tracked(&path)
            && !Host::Local.read_data(&path).is_ok_and(|it| format_of(&path, &it).is_some())
    };
    let is_private = |path: &str| {
        !path.is_empty()
            && resolve.host.inspect(Path::new(&resolve.absolute(path))).is_some()
            && !is_tracked(path)
    };
    let is_private_mount = |source: &str| {
        let is_local = is_path(source) && !resolve.mount_source(source).starts_with('/');
        is_local && is_private(source)
    };

    // A service's key can contain dots, so a key may be at any position after it.
    let has = |wanted: &[&str]| keys.iter().skip(2).any(|key| wanted.contains(key));
    match keys[0] {
        "include" => is_private(value),
        "secrets" | "configs" => keys.ends_with(&["environment"]) || has(&["file"]) && is_private(value),
        "volumes" => has(&["device"]) && is_private_mount(value),
        "services" if has(&["environment", "args"]) => {
            is_item
                && written.split_once('=').is_none_or(|(name, _)| name.contains('$'))
                && !value.contains('=')
        }
        "services" if has(&["labels"]) => false,
        "services" if keys.ends_with(&["build"]) || keys.ends_with(&["build", "context"]) => {
            !is_tracked(value)
        }
        "services" if has(&["additional_contexts"]) => {
            let context = value.split_once('=').filter(|_| is_item).map_or(value.as_str(), |(_, it)| it);
            !is_tracked(context) && !["service:", "docker-image://"].iter().any(|it| context.starts_with(it))
        }
        "services" if has(&["volumes"]) => {
            is_private_mount(value) || mount_parts(value).first().is_some_and(|it| is_private_mount(it))
        }
        "services" if has(&["env_file", "label_file", "extends", "security_opt", "dockerfile", "ssh"]) => {
            any_part(value, is_private)
        }
        "services" if has(&["cache_from", "cache_to"]) => value.to_ascii_lowercase().contains("local"),
        _ => false,
    }
}

/// Tests the text after each separator, because a path can follow a prefix such as `seccomp=`.
fn any_part(value: &str, test: impl Fn(&str) -> bool) -> bool {
    let starts = Vec::from_iter(value.match_indices([':', '=', ',']).map(|(at, _)| at + 1));
    starts.len() > SEPARATORS_MAX || [0].into_iter().chain(starts).any(|start| test(&value[start..]))
}

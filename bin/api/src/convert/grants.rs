//! Converts a service's references to secrets and configs.

use shoal_model::limits::ITEMS_MAX;
use shoal_model::{ContentKind, Grant};
use shoal_state::store::State;

use super::{check_count, short};
use crate::http::decode::reject;
use crate::http::error::HttpError;
use shoal_api_types::{GrantedConfig, GrantedFile, GrantedSecret};

/// Default file mode: world-readable.
const MODE_DEFAULT: u32 = 0o444;
/// Maximum path length that the kernel accepts.
const PATH_BYTES_MAX: usize = 4095;

/// Converts secret and config references. Each must exist and match the given name.
///
/// # Errors
/// Returns 400 with the invalid field and a remedy.
pub(super) fn grants(
    path: &str,
    secrets: Vec<GrantedSecret>,
    configs: Vec<GrantedConfig>,
    state: &State,
) -> Result<Vec<Grant>, HttpError> {
    check_count(&format!("{path}.Secrets"), secrets.len(), ITEMS_MAX)?;
    check_count(&format!("{path}.Configs"), configs.len(), ITEMS_MAX)?;
    let mut grants = Vec::with_capacity(secrets.len() + configs.len());
    for (at, secret) in secrets.into_iter().enumerate() {
        let path = format!("{path}.Secrets.{at}");
        let wanted = (secret.secret_id, secret.secret_name);
        grants.push(grant(&path, ContentKind::Secret, wanted, secret.file, state)?);
    }
    for (at, config) in configs.into_iter().enumerate() {
        let path = format!("{path}.Configs.{at}");
        let remedy = "credential specifications are for Windows only: omit this field and specify File";
        reject(&format!("{path}.Runtime"), config.runtime.as_ref(), remedy)?;
        let wanted = (config.config_id, config.config_name);
        grants.push(grant(&path, ContentKind::Config, wanted, config.file, state)?);
    }
    Ok(grants)
}

fn grant(
    path: &str,
    kind: ContentKind,
    (id, name): (Option<String>, Option<String>),
    file: Option<GrantedFile>,
    state: &State,
) -> Result<Grant, HttpError> {
    let (id, name) = (id.unwrap_or_default(), name.unwrap_or_default());
    let field = match kind {
        ContentKind::Secret => "Secret",
        ContentKind::Config => "Config",
    };
    if id.is_empty() || name.is_empty() {
        let missing = if id.is_empty() { "ID" } else { "Name" };
        let why = format!("missing value: both the ID and the name of the {kind} are required");
        return Err(HttpError::field(&format!("{path}.{field}{missing}"), why));
    }
    let found = id.parse().ok().and_then(|id| state.content(id));
    // The Docker CLI sends the ID of the newest version (such as `NAME.2`) together with the
    // unversioned `NAME`, so accept that name too.
    let found =
        found.filter(|it| it.spec.kind == kind && (it.spec.name == name || it.spec.version().0 == name));
    let content = found.ok_or_else(|| {
        let why = format!("{kind} {name} ({id}) not found: create it first, or specify another");
        HttpError::field(&format!("{path}.{field}ID"), why)
    })?;
    let file = file.ok_or_else(|| {
        HttpError::field(&format!("{path}.File"), "missing value: expected an object with a Name")
    })?;
    let at = |field: &str| format!("{path}.File.{field}");
    let target = file.name.unwrap_or_default();
    short(&at("Name"), &target, PATH_BYTES_MAX)?;
    let Some(target) = clean_target(kind, &target) else {
        let why = format!("invalid file name {target:?}: expected a path such as key, tls/key or /etc/key");
        return Err(HttpError::field(&at("Name"), why));
    };
    Ok(Grant {
        kind,
        content: content.id,
        name: content.spec.name.clone(),
        target,
        uid: owner(&at("UID"), file.uid)?,
        gid: owner(&at("GID"), file.gid)?,
        mode: file.mode.unwrap_or(MODE_DEFAULT),
    })
}

/// Removes empty components, `.` and `..` from a file's path in the container. A path that leaves
/// the default directory becomes absolute. Returns `None` if the path names no file.
fn clean_target(kind: ContentKind, target: &str) -> Option<String> {
    let is_absolute = target.starts_with('/');
    let directory: &[&str] =
        if kind == ContentKind::Secret && !is_absolute { &["run", "secrets"] } else { &[] };
    let mut parts = directory.to_vec();
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." => parts.truncate(parts.len().saturating_sub(1)),
            _ => parts.push(part),
        }
    }
    if directory.starts_with(&parts) || target.contains('\0') {
        return None;
    }
    let relative = parts.strip_prefix(directory).filter(|_| !is_absolute);
    Some(relative.map_or_else(|| format!("/{}", parts.join("/")), |parts| parts.join("/")))
}

/// Parses a UID or GID, which clients send as a string.
fn owner(path: &str, text: Option<String>) -> Result<u32, HttpError> {
    let text = text.filter(|text| !text.is_empty()).unwrap_or_else(|| "0".to_owned());
    // The kernel reserves `u32::MAX` as an invalid ID.
    let number = text.parse().ok().filter(|number| *number < u32::MAX);
    number.ok_or_else(|| {
        HttpError::field(
            path,
            format!("invalid user or group ID {text:?}: expected a number from 0 to 4294967294"),
        )
    })
}

fn file(grant: &Grant) -> Option<GrantedFile> {
    Some(GrantedFile {
        name: Some(grant.target.clone()),
        uid: Some(grant.uid.to_string()),
        gid: Some(grant.gid.to_string()),
        mode: Some(grant.mode),
    })
}

pub(super) fn secrets_json(grants: &[Grant]) -> Vec<GrantedSecret> {
    let secrets = grants.iter().filter(|grant| grant.kind == ContentKind::Secret);
    let json = |grant: &Grant| GrantedSecret {
        file: file(grant),
        secret_id: Some(grant.content.to_string()),
        secret_name: Some(grant.name.clone()),
    };
    secrets.map(json).collect()
}

pub(super) fn configs_json(grants: &[Grant]) -> Vec<GrantedConfig> {
    let configs = grants.iter().filter(|grant| grant.kind == ContentKind::Config);
    let json = |grant: &Grant| GrantedConfig {
        file: file(grant),
        runtime: None,
        config_id: Some(grant.content.to_string()),
        config_name: Some(grant.name.clone()),
    };
    configs.map(json).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_cleaned_and_must_name_a_file() {
        for (target, secret, config) in [
            ("tls/key", Some("tls/key"), Some("tls/key")),
            ("./tls//key/", Some("tls/key"), Some("tls/key")),
            ("/etc/../key", Some("/key"), Some("/key")),
            ("../key", Some("/run/key"), Some("key")),
            ("../../../../key", Some("/key"), Some("key")),
            ("", None, None),
            ("/", None, None),
            ("a/..", None, None),
            ("..", None, None),
            ("a\0", None, None),
        ] {
            assert_eq!(clean_target(ContentKind::Secret, target).as_deref(), secret, "{target}");
            assert_eq!(clean_target(ContentKind::Config, target).as_deref(), config, "{target}");
        }
    }
}

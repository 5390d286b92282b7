//! Recognizes containers that are clients of the cluster endpoint, such as Testcontainers' reaper.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use shoal_model::labels::ENGINE_SOCKETS;
use shoal_state::store::State;

use super::json::{self, items, text};

/// Prefix of the name of Testcontainers' reaper.
const REAPER_PREFIX: &str = "testcontainers-ryuk-";

fn is_socket(source: &str, sockets: &[PathBuf]) -> bool {
    let path = Path::new(source);
    // Only likely paths are resolved, because others may be on a file system that hangs.
    let is_same = |socket: &PathBuf| {
        path.is_absolute()
            && path.file_name() == socket.file_name()
            && socket.canonicalize().is_ok_and(|socket| path.canonicalize().is_ok_and(|it| it == socket))
    };
    ENGINE_SOCKETS.contains(&source) || sockets.iter().any(is_same)
}

/// Returns whether the only mount in `host` gives write access to one of the cluster's `sockets`.
///
/// The .NET library mounts the reaper's socket read-only, which an engine ignores. That mount is
/// made writable, or the reaper would get the read-only API and remove nothing.
pub(super) fn admit_client(host: &mut Value, name: Option<&str>, sockets: &[PathBuf]) -> bool {
    if ["Binds", "Mounts", "VolumesFrom"].into_iter().flat_map(|field| items(&host[field])).count() != 1 {
        return false;
    }
    let is_reaper = name.is_some_and(|name| name.starts_with(REAPER_PREFIX));
    if let Some(bind) = json::items_mut(host, "Binds").next() {
        let mut parts = text(bind).splitn(3, ':');
        let [source, target, options] = [(); 3].map(|()| parts.next().unwrap_or_default());
        let is_read_only = options.split(',').any(|option| option == "ro");
        if target.is_empty() || !is_socket(source, sockets) || is_read_only && !is_reaper {
            return false;
        }
        if is_read_only {
            let options: Vec<_> = options.split(',').map(|it| if it == "ro" { "rw" } else { it }).collect();
            *bind = json!(format!("{source}:{target}:{}", options.join(",")));
        }
        return true;
    }
    let Some(mount) = json::items_mut(host, "Mounts").next() else { return false };
    if mount["Type"] != "bind" || !is_socket(text(&mount["Source"]), sockets) {
        return false;
    }
    if is_reaper {
        mount["ReadOnly"] = json!(false);
    }
    mount["ReadOnly"] != true
}

/// Replaces the privileged mode of a client if the cluster does not allow it, and returns a
/// warning. Clients request it only because SELinux would deny them the socket.
pub(super) fn drop_privileges(state: &State, host: &mut Value) -> Option<String> {
    if host["Privileged"] != true || state.permissions().allows("privileged") {
        return None;
    }
    let options = items(&host["SecurityOpt"]).cloned().chain([json!("label=disable")]).collect();
    (host["SecurityOpt"], host["Privileged"]) = (Value::Array(options), json!(false));
    Some("the cluster does not allow privileged: the container gets only the socket".to_owned())
}

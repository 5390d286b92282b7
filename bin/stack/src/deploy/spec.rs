//! Reads the parts of a service's spec that several stages need.

use std::net::IpAddr;

use serde_json::Value;
use shoal_model::labels::is_system_path;

use crate::json::{items, text};
use crate::placement;

pub(super) const MOUNTS: &str = "TaskTemplate/ContainerSpec/Mounts";

pub(super) fn mounts(spec: &Value) -> &[Value] {
    items(&spec["TaskTemplate"]["ContainerSpec"]["Mounts"])
}

/// Returns whether a mount is a volume that the service writes its data to.
pub(super) fn is_data_volume(mount: &Value) -> bool {
    mount["Type"] == "volume" && mount["ReadOnly"] != true && mount["Files"].is_null()
}

/// Returns the path on the host, if the service can write its data there.
pub(super) fn host_data(mount: &Value) -> Option<&str> {
    let path = text(mount, "/Source").trim_end_matches('/');
    (mount["Type"] == "bind" && mount["ReadOnly"] != true && !is_system_path(path)).then_some(path)
}

/// Returns the rest of `path`, which is empty or starts with a slash, if it is within `directory`.
pub(super) fn below<'a>(path: &'a str, directory: &str) -> Option<&'a str> {
    path.strip_prefix(directory).filter(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns whether other machines can reach a published port.
pub(super) fn is_public(spec: &Value, port: &Value) -> bool {
    let is_loopback = |address: &str| address.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    !placement::addresses(spec, port).split(',').all(is_loopback)
}

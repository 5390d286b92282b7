//! Reads the parts of a service's spec that several stages need.

use std::net::IpAddr;

use shoal_api_types::{Mount, Port, ServiceSpec};
use shoal_model::labels::is_system_path;

use crate::placement;

/// Returns whether a mount is a volume that the service writes its data to.
pub(super) fn is_data_volume(mount: &Mount) -> bool {
    mount.kind() == "volume" && !mount.is_read_only() && mount.files.is_none()
}

/// Returns the path on the host, if the service can write its data there.
pub(super) fn host_data(mount: &Mount) -> Option<&str> {
    let path = mount.source().trim_end_matches('/');
    (mount.kind() == "bind" && !mount.is_read_only() && !is_system_path(path)).then_some(path)
}

/// Returns the rest of `path`, which is empty or starts with a slash, if it is within `directory`.
pub(super) fn below<'a>(path: &'a str, directory: &str) -> Option<&'a str> {
    path.strip_prefix(directory).filter(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns whether other machines can reach a published port.
pub(super) fn is_public(spec: &ServiceSpec, port: &Port) -> bool {
    let is_loopback = |address: &str| address.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    !placement::of(spec, port).split(',').all(is_loopback)
}

pub(super) fn has_public_port(spec: &ServiceSpec) -> bool {
    spec.ports().iter().any(|port| is_public(spec, port))
}

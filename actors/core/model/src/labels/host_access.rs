//! Host access that Docker's service spec cannot express, such as privileged mode and devices.
//!
//! It is requested through container labels, because Docker clients drop unknown fields. Options
//! that give control over the host must first be allowed for the cluster.

use std::collections::BTreeMap;

use super::{ALLOW, DEVICES, GPUS, IPC, LabelError, PID, PRIVILEGED, SHM_SIZE, SOCKET};
use crate::objects::TaskSpec;

/// Permission for scaling and webhook URLs to reach loopback and link-local addresses.
pub const LOCAL_URLS: &str = "local-urls";
/// The values that [`ALLOW`] accepts.
pub const PERMISSIONS: [&str; 7] = ["privileged", "devices", "gpus", "ipc", "pid", LOCAL_URLS, "all"];

/// A host device to expose in a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Device {
    /// Path on the host.
    pub host: String,
    /// Path in the container.
    pub container: String,
    /// Cgroup permissions: any of `r` (read), `w` (write) and `m` (mknod).
    pub permissions: String,
}

/// The GPUs to assign to a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Gpus {
    All,
    Count(u32),
}

/// Paths at which tools expect the engine's socket.
pub const ENGINE_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
/// The extension that the engine's socket gets while Shoal serves its original path.
pub const MOVED_ENGINE_EXTENSION: &str = "engine";

/// Returns whether `source` is one of the [`ENGINE_SOCKETS`].
#[must_use]
pub fn is_engine_socket(source: &str) -> bool {
    let is_named = |part: &&str| !matches!(*part, "" | ".");
    ENGINE_SOCKETS.iter().any(|path| path.split('/').filter(is_named).eq(source.split('/').filter(is_named)))
}

/// Returns a warning if a read-only bind mount of `source` gets the read-only API. In Docker, the
/// flag has no effect on a socket, so tools that make changes are often documented with it.
#[must_use]
pub fn read_only_socket_warning(source: &str) -> Option<String> {
    is_engine_socket(source).then(|| {
        format!(
            "{source} is mounted read-only, so the container can only read from the Docker API: if it \
             must make changes or run commands, mount the socket without :ro"
        )
    })
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostAccess {
    /// Whether the container runs in privileged mode.
    pub privileged: bool,
    pub devices: Vec<Device>,
    pub gpus: Option<Gpus>,
    /// Size of `/dev/shm` in bytes, or 0 for the engine's default.
    pub shm_size_bytes: u64,
    /// Whether the container shares the host's IPC namespace.
    pub host_ipc: bool,
    /// Whether the container shares the host's PID namespace.
    pub host_pid: bool,
    /// Whether a bind mount of the Docker socket reaches the engine itself instead of the cluster's
    /// API.
    pub engine_socket: bool,
}

impl HostAccess {
    /// Parses a container's host access labels, ignoring all others.
    ///
    /// # Errors
    /// Returns an error naming the invalid label.
    pub fn from_labels(labels: &BTreeMap<String, String>) -> Result<Self, LabelError> {
        Ok(Self {
            privileged: PRIVILEGED.get_or_default(labels)?,
            devices: DEVICES.get(labels)?.unwrap_or_default(),
            gpus: GPUS.get(labels)?,
            shm_size_bytes: SHM_SIZE.get(labels)?.unwrap_or_default(),
            host_ipc: IPC.get_or_default(labels)?,
            host_pid: PID.get_or_default(labels)?,
            engine_socket: SOCKET.get_or_default(labels)?,
        })
    }

    /// Returns the names of the requested options that need the cluster's permission.
    #[must_use]
    pub fn required_permissions(&self) -> Vec<&'static str> {
        let requested = [
            ("privileged", self.privileged),
            ("devices", !self.devices.is_empty()),
            ("gpus", self.gpus.is_some()),
            ("ipc", self.host_ipc),
            ("pid", self.host_pid),
        ];
        requested.into_iter().filter_map(|(name, requested)| requested.then_some(name)).collect()
    }
}

/// A service needs a permission that the cluster does not grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster does not allow {0}: run `shoal cluster update --allow {0}`, and \
     repeat the current permissions because the flag replaces them"
)]
pub struct NotAllowed(pub &'static str);

/// The permissions that a cluster grants to services. The default grants none.
#[derive(Debug, Clone, Copy, Default)]
pub struct Permissions<'a>(&'a str);

impl<'a> Permissions<'a> {
    /// Reads [`ALLOW`] from the labels of a cluster.
    #[must_use]
    pub fn from_labels(labels: &'a BTreeMap<String, String>) -> Self {
        Self(labels.get(ALLOW.key).map_or("", String::as_str))
    }

    fn values(self) -> impl Iterator<Item = &'a str> {
        self.0.split(',').map(str::trim).filter(|word| !word.is_empty())
    }

    #[must_use]
    pub fn allows(self, permission: &str) -> bool {
        self.values().any(|word| word == permission || word == "all")
    }

    /// Checks the host access of a task. Invalid labels are not an error here, because the node
    /// rejects such a task.
    ///
    /// # Errors
    /// Returns the first missing permission.
    pub fn check(self, task: &TaskSpec) -> Result<(), NotAllowed> {
        self.grant(&HostAccess::from_labels(&task.container.labels).unwrap_or_default()).map(drop)
    }

    /// Returns the permissions that `access` needs.
    ///
    /// # Errors
    /// Returns the first missing permission.
    pub fn grant(self, access: &HostAccess) -> Result<Vec<&'static str>, NotAllowed> {
        let grant = |name| self.allows(name).then_some(name).ok_or(NotAllowed(name));
        access.required_permissions().into_iter().map(grant).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(pairs: &[(&str, &str)]) -> Result<HostAccess, LabelError> {
        let labels = pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        HostAccess::from_labels(&labels.collect())
    }

    #[test]
    fn host_access_labels_are_parsed() {
        let all = read(&[
            (PRIVILEGED.key, "true"),
            (DEVICES.key, "/dev/fuse,/dev/sda:/dev/xvda:r"),
            (GPUS.key, "2"),
            (SHM_SIZE.key, "64m"),
            (IPC.key, "host"),
            (PID.key, "private"),
            ("other", "x"),
        ]);
        let all = all.unwrap();
        assert_eq!((all.devices.len(), all.devices[1].permissions.as_str()), (2, "r"));
        assert_eq!((all.gpus.clone(), all.shm_size_bytes), (Some(Gpus::Count(2)), 64 << 20));
        assert_eq!(all.required_permissions(), ["privileged", "devices", "gpus", "ipc"]);
    }

    #[test]
    fn each_host_access_option_needs_cluster_permission() {
        let mut task = TaskSpec::default();
        task.container.labels.insert(SHM_SIZE.key.into(), "1g".into());
        assert_eq!(Permissions::default().check(&task), Ok(()));
        task.container
            .labels
            .extend([(PRIVILEGED.key.into(), "true".into()), (IPC.key.into(), "host".into())]);
        assert_eq!(Permissions::default().check(&task), Err(NotAllowed("privileged")));
        assert_eq!(Permissions("gpus, privileged").check(&task), Err(NotAllowed("ipc")));
        assert_eq!(Permissions("all").check(&task), Ok(()));
        assert_eq!(ALLOW.parse(""), Ok(()));
        assert!(ALLOW.parse("pid,gpu").unwrap_err().problem.contains("\"gpu\""));
    }

    #[test]
    fn invalid_host_access_labels_are_rejected() {
        for (label, text) in [
            (PRIVILEGED.key, "yes"),
            (DEVICES.key, "fuse"),
            (DEVICES.key, "/dev/a:/dev/b:x"),
            (DEVICES.key, ""),
            (GPUS.key, "0"),
            (GPUS.key, "some"),
            (SHM_SIZE.key, "0"),
            (SHM_SIZE.key, "99999999999g"),
            (IPC.key, "x"),
            (PID.key, ""),
            (SOCKET.key, "other"),
        ] {
            let error = read(&[(label, text)]).unwrap_err();
            assert_eq!(error.label, label, "{text}");
        }
    }
}

//! Replaces the engine's socket in the mounts of a container with a socket of this node's API.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use shoal_model::labels::{ENGINE_SOCKETS, HostAccess};
use shoal_model::{ContainerSpec, MountKind};

/// Absolute paths of the unix sockets on which a node serves Docker's API.
#[derive(Debug, Clone)]
pub struct ApiSockets {
    /// Sockets with the full API. Writable mounts get the first socket in the list.
    pub full: Vec<PathBuf>,
    /// Sockets of the cluster endpoint. Writable mounts of cluster containers get the first socket
    /// in the list.
    pub cluster: Vec<PathBuf>,
    /// The socket that read-only mounts get.
    pub read_only: PathBuf,
    /// The socket of the container engine.
    pub engine: PathBuf,
}

impl ApiSockets {
    /// Rewrites the sources of bind mounts. Templates must have been expanded.
    pub(crate) fn substitute(&self, container: &mut ContainerSpec) {
        let wants_engine =
            HostAccess::from_labels(&container.labels).is_ok_and(|access| access.engine_socket);
        for mount in container.mounts.iter_mut().filter(|mount| mount.kind == MountKind::Bind) {
            let source = Path::new(&mount.source);
            // A service cannot know each node's `--engine`, and the usual path can be another engine's.
            let engine = (wants_engine && is_well_known(source)).then_some(&self.engine);

            if let Some(socket) = self.replacement(source, mount.read_only, wants_engine).or(engine) {
                mount.source = socket.to_string_lossy().into_owned();
            }
        }
    }

    /// Returns the socket that replaces the source of a standalone container's bind mount. Resolves
    /// symbolic links, which can block.
    #[must_use]
    pub fn for_standalone_container(
        &self,
        labels: &BTreeMap<String, String>,
        source: &str,
        is_read_only: bool,
    ) -> Option<String> {
        let wants_engine = HostAccess::from_labels(labels).is_ok_and(|access| access.engine_socket);
        let socket = self.replacement(Path::new(source), is_read_only, wants_engine);
        socket.map(|socket| socket.to_string_lossy().into_owned())
    }

    /// Returns whether `source` is the socket that replaces the engine's in such a mount.
    #[must_use]
    pub fn is_replacement(&self, source: &str, is_read_only: bool) -> bool {
        let socket = if is_read_only { Some(&self.read_only) } else { self.full.first() };
        socket.is_some_and(|socket| socket == Path::new(source))
    }

    /// Returns the socket that replaces the source of a cluster container's bind mount.
    pub(crate) fn for_cluster_container(
        &self,
        labels: &BTreeMap<String, String>,
        source: &str,
        is_read_only: bool,
    ) -> Option<String> {
        let wants_engine = HostAccess::from_labels(labels).is_ok_and(|access| access.engine_socket);
        let source = Path::new(source);
        let socket = if is_read_only {
            self.replacement(source, true, wants_engine)
        } else {
            let is_cluster = self.cluster.iter().any(|socket| is_same_file(source, socket));
            // If there is no cluster socket, mount the node's API socket, which is still safer than
            // the engine's socket.
            let own = self.cluster.first().or_else(|| self.full.first());
            own.filter(|_| is_cluster || is_well_known(source) && !wants_engine)
        };
        socket.map(|socket| socket.to_string_lossy().into_owned())
    }

    fn replacement(&self, source: &Path, is_read_only: bool, wants_engine: bool) -> Option<&PathBuf> {
        let is_well_known = is_well_known(source);
        if !is_read_only {
            return self.full.first().filter(|_| is_well_known && !wants_engine);
        }
        // The kernel ignores the read-only flag for sockets, so a read-only mount of any socket
        // with write access must get the read-only API socket instead.
        let is_writable = is_well_known || self.is_listed(source) || self.is_alias(source);
        is_writable.then_some(&self.read_only)
    }

    fn is_listed(&self, source: &Path) -> bool {
        self.full.iter().chain(&self.cluster).chain([&self.engine]).any(|socket| is_same_file(source, socket))
    }

    /// Returns whether `source` is a listed socket's path with an added extension, which is how the
    /// relay names its sockets. They may not exist yet.
    fn is_alias(&self, source: &Path) -> bool {
        let source = normalize(source);
        let source = source.canonicalize().unwrap_or(source);

        self.is_listed(&source.with_extension(""))
            && !(source.is_file() || source.is_dir() || is_same_file(&source, &self.read_only))
    }
}

fn is_well_known(source: &Path) -> bool {
    ENGINE_SOCKETS.iter().any(|socket| is_same_file(source, Path::new(socket)))
}

/// Returns whether both paths name the same file. Compares the paths first, because the socket may
/// not exist, and then resolves symbolic links.
fn is_same_file(source: &Path, socket: &Path) -> bool {
    let source = normalize(source);
    source == normalize(socket)
        || socket.canonicalize().is_ok_and(|socket| source.canonicalize().is_ok_and(|it| it == socket))
}

/// Resolves `.` and `..` without the file system, as the engine does.
fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            normal.pop();
        } else {
            normal.push(component);
        }
    }
    normal
}

#[cfg(test)]
mod tests {
    use shoal_model::Mount;

    use super::*;

    fn sockets(engine: &Path) -> ApiSockets {
        ApiSockets {
            full: vec!["/s/api.sock".into()],
            cluster: vec!["/s/cluster.sock".into()],
            read_only: "/s/ro.sock".into(),
            engine: engine.into(),
        }
    }

    #[test]
    fn read_only_mount_of_a_relay_socket_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let _moved = std::os::unix::net::UnixListener::bind(path("e.sock.engine")).unwrap();
        std::os::unix::fs::symlink(path("e.sock.engine"), path("link")).unwrap();
        std::fs::write(path("e.sock.log"), "").unwrap();

        let sockets = sockets(&path("e.sock"));
        for source in [path("e.sock.engine"), path("e.sock.other"), path("link"), "/s/api.sock.fd".into()] {
            assert_eq!(sockets.replacement(&source, true, false), Some(&sockets.read_only), "{source:?}");
        }
        assert_eq!(sockets.replacement(&path("e.sock.log"), true, false), None);
    }

    #[test]
    fn read_only_mount_of_engine_or_api_socket_gets_read_only_socket() {
        let directory = tempfile::tempdir().unwrap();
        let (engine, link) = (directory.path().join("engine.sock"), directory.path().join("link"));
        std::fs::write(&engine, "").unwrap();
        std::os::unix::fs::symlink(&engine, &link).unwrap();
        let sockets = sockets(&engine);
        let spellings = [
            "/var/run/docker.sock",
            "/run/docker.sock",
            "//var/run/./docker.sock/",
            "/missing/../run//docker.sock",
            "/s/api.sock",
            "/s/cluster.sock",
        ];
        let indirect = directory.path().join("missing/../link");
        for source in spellings.map(Path::new).into_iter().chain([&*engine, &*link, &*indirect]) {
            for wants_engine in [false, true] {
                let replacement = sockets.replacement(source, true, wants_engine);
                assert_eq!(replacement, Some(&sockets.read_only), "{source:?}");
            }
        }
        assert_eq!(sockets.replacement(Path::new("/srv/docker.sock"), true, false), None);
    }

    #[test]
    fn cluster_container_gets_the_cluster_socket_unless_the_mount_is_read_only() {
        let sockets = sockets(Path::new("/e/engine.sock"));
        let socket =
            |source, is_read_only| sockets.for_cluster_container(&BTreeMap::new(), source, is_read_only);
        for source in ["/var/run/docker.sock", "/s/../s/cluster.sock"] {
            assert_eq!(socket(source, false).as_deref(), Some("/s/cluster.sock"));
            assert_eq!(socket(source, true).as_deref(), Some("/s/ro.sock"));
        }
        assert_eq!(socket("/srv/data", false), None);
    }

    #[test]
    fn task_that_requests_the_engine_gets_that_of_its_node() {
        for (source, read_only, expected) in [
            ("/var/run/docker.sock", false, "/e/engine.sock"),
            ("/var/run/docker.sock", true, "/s/ro.sock"),
            ("/srv/data", false, "/srv/data"),
        ] {
            let mount = Mount { kind: MountKind::Bind, source: source.into(), read_only, ..Mount::default() };
            let labels = [("shoal.socket".to_owned(), "engine".to_owned())].into();
            let mut container = ContainerSpec { labels, mounts: vec![mount], ..ContainerSpec::default() };

            sockets(Path::new("/e/engine.sock")).substitute(&mut container);
            assert_eq!(container.mounts[0].source, expected);
        }
    }

    #[test]
    fn writable_mount_gets_the_full_api_unless_it_requests_the_engine() {
        let sockets = sockets(Path::new("/e/engine.sock"));
        let source = Path::new("/run/../var/run/docker.sock");
        assert_eq!(sockets.replacement(source, false, false), sockets.full.first());
        assert_eq!(sockets.replacement(source, false, true), None);
    }
}

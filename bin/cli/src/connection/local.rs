//! Selects the node to connect to if no flag, variable or context selects one.

use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use crate::host::SYSTEM_SOCKET;
use crate::local_dir::{self, NODES};

const STICKY: u32 = 0o1000;

/// Returns the daemon's default socket or, if that does not exist, a running node of this user's
/// `shoal demo up` cluster.
pub(crate) fn default_socket() -> PathBuf {
    let requested = std::env::var_os("SHOAL_DIR").map(PathBuf::from);
    let cluster = local_dir::path(requested.as_deref()).ok();
    let user = nix::unistd::geteuid().as_raw();
    select(Path::new(SYSTEM_SOCKET), cluster.as_deref(), user)
}

fn select(system_socket: &Path, cluster: Option<&Path>, user: u32) -> PathBuf {
    // After any other error, such as a denied permission, the socket may exist.
    let is_absent = fs::symlink_metadata(system_socket).is_err_and(|e| e.kind() == ErrorKind::NotFound);
    let local = cluster.filter(|_| is_absent).and_then(|root| local_socket(root, user));
    local.unwrap_or_else(|| system_socket.to_owned())
}

/// Returns the socket of the first running node in `root`. Requests can contain secrets, so it is
/// used only if no other user could have created or replaced it.
fn local_socket(root: &Path, user: u32) -> Option<PathBuf> {
    let root = root.canonicalize().ok()?;
    let is_trusted = check(&root, |dir| dir.uid() == user && dir.mode() & 0o077 == 0)
        && root.ancestors().skip(1).all(|path| check(path, |dir| protects_entries(dir, user)));
    if !is_trusted {
        return None;
    }
    (0..usize::from(NODES)).map(|index| local_dir::socket(&root, index)).find(|path| {
        check(path, |socket| socket.file_type().is_socket() && socket.uid() == user)
            && UnixStream::connect(path).is_ok()
    })
}

fn check(path: &Path, condition: impl Fn(&Metadata) -> bool) -> bool {
    fs::symlink_metadata(path).is_ok_and(|metadata| condition(&metadata))
}

/// Returns whether a directory prevents other users from replacing the entries that belong to
/// `user` or root.
fn protects_entries(dir: &Metadata, user: u32) -> bool {
    // If the GID equals the UID, assume a per-user group that has no other members.
    let writable_by_others = if dir.gid() == user { 0o002 } else { 0o022 };
    [0, user].contains(&dir.uid()) && (dir.mode() & writable_by_others == 0 || dir.mode() & STICKY != 0)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::os::unix::net::UnixListener;

    use super::*;

    /// A cluster directory in which the first node is missing and the second one is running.
    struct Fixture {
        root: PathBuf,
        system_socket: PathBuf,
        user: u32,
        _listener: UnixListener,
        parent: tempfile::TempDir,
    }

    impl Fixture {
        fn new() -> Self {
            let parent = tempfile::tempdir().expect("a temporary directory should be created");
            let root = parent.path().canonicalize().expect("the path should exist").join("cluster");
            fs::create_dir_all(root.join("node2")).expect("the directory should be created");
            chmod(parent.path(), 0o755);
            chmod(&root, 0o700);
            Self {
                _listener: UnixListener::bind(local_dir::socket(&root, 1)).expect("the socket should bind"),
                system_socket: parent.path().join("system.sock"),
                user: nix::unistd::geteuid().as_raw(),
                root,
                parent,
            }
        }

        fn select(&self) -> PathBuf {
            select(&self.system_socket, Some(&self.root), self.user)
        }
    }

    fn chmod(path: &Path, mode: u32) {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("the permissions should be set");
    }

    #[test]
    fn local_cluster_is_used_only_without_system_socket() {
        let fixture = Fixture::new();
        assert_eq!(fixture.select(), local_dir::socket(&fixture.root, 1));
        fs::write(&fixture.system_socket, "").expect("the file should be written");
        assert_eq!(fixture.select(), fixture.system_socket);
    }

    #[test]
    fn socket_of_killed_node_is_skipped() {
        let fixture = Fixture::new();
        fs::create_dir(fixture.root.join("node1")).expect("the directory should be created");
        // Like a stale socket, a datagram socket rejects the connection.
        let _socket = std::os::unix::net::UnixDatagram::bind(local_dir::socket(&fixture.root, 0))
            .expect("the socket should bind");
        assert_eq!(fixture.select(), local_dir::socket(&fixture.root, 1));
    }

    #[test]
    fn cluster_of_another_user_is_ignored() {
        let mut fixture = Fixture::new();
        fixture.user += 1;
        assert_eq!(fixture.select(), fixture.system_socket);
    }

    #[test]
    fn directory_that_others_can_modify_is_ignored() {
        let fixture = Fixture::new();
        chmod(fixture.parent.path(), 0o777);
        assert_eq!(fixture.select(), fixture.system_socket);
        chmod(fixture.parent.path(), 0o1777);
        assert_eq!(fixture.select(), local_dir::socket(&fixture.root, 1));
        chmod(&fixture.root, 0o770);
        assert_eq!(fixture.select(), fixture.system_socket);
    }
}

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};

use super::Routes;
use super::takeover::{Takeover, file_id};

fn engine() -> (TempDir, PathBuf, UnixListener) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("docker.sock");
    let listener = UnixListener::bind(&path).unwrap();
    (dir, path, listener)
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[tokio::test]
async fn socket_is_replaced_and_restored_with_its_permissions() {
    let (dir, path, _engine) = engine();
    fs::set_permissions(&path, Permissions::from_mode(0o660)).unwrap();
    let original = file_id(&path);

    let (takeover, _listener) = Takeover::start(&path).unwrap();
    assert!(Takeover::start(&path).is_err());
    assert_ne!(file_id(&path), original);
    assert_eq!((file_id(takeover.engine()), mode(&path)), (original, 0o660));

    fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
    drop(takeover);
    assert_eq!((file_id(&path), mode(&path)), (original, 0o600));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[tokio::test]
async fn socket_of_a_restarted_engine_is_replaced() {
    let (_dir, path, _engine) = engine();
    let (mut takeover, _listener) = Takeover::start(&path).unwrap();
    let own = file_id(&path);

    fs::remove_file(&path).unwrap();
    takeover.check().unwrap();
    let _restarted = UnixListener::bind(&path).unwrap();
    let new = file_id(&path);

    takeover.check().unwrap();
    assert_eq!(file_id(&path), new);
    takeover.check().unwrap();
    assert_eq!((file_id(&path), file_id(takeover.engine())), (own, new));
}

#[tokio::test]
async fn socket_of_a_killed_relay_is_not_taken_for_the_engines() {
    let (_dir, path, _engine) = engine();
    let original = file_id(&path);
    fs::rename(&path, path.with_added_extension("engine")).unwrap();
    // A datagram socket rejects connections even while another test's child process has a copy.
    let _dead = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    fs::hard_link(&path, path.with_added_extension("shoal")).unwrap();

    let (takeover, _listener) = Takeover::start(&path).unwrap();
    assert_eq!(file_id(takeover.engine()), original);
}

#[tokio::test]
async fn daemon_does_not_get_its_own_connections() {
    let (dir, path, _engine) = engine();
    let routes = Routes { daemon: dir.path().join("daemon"), engine: path };
    let _daemon = UnixListener::bind(&routes.daemon).unwrap();
    let (_client, accepted) = UnixStream::pair().unwrap();

    assert!(routes.daemon_for(&accepted).await.is_none());
}

#[tokio::test]
async fn engine_answers_a_half_closed_client_while_the_daemon_is_down() {
    let (dir, path, listener) = engine();
    let (mut client, accepted) = UnixStream::pair().unwrap();
    tokio::spawn(Routes { daemon: dir.path().join("daemon"), engine: path }.serve(accepted));
    client.write_u8(1).await.unwrap();
    client.shutdown().await.unwrap();

    let (mut served, _) = listener.accept().await.unwrap();
    assert_eq!(served.read_to_end(&mut Vec::new()).await.unwrap(), 1);
    served.write_u8(2).await.unwrap();
    assert_eq!(client.read_u8().await.unwrap(), 2);
}

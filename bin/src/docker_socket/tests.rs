use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use shoal_net::handover::receive_connection;
use shoal_runtime_docker::socket::file_id;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};

use super::listener::Listener;
use super::mounts::is_mounted;
use super::routes::Routes;
use super::takeover::Takeover;

fn engine() -> (TempDir, PathBuf, UnixListener) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("docker.sock");
    let listener = UnixListener::bind(&path).unwrap();
    (dir, path, listener)
}

fn moved(path: &Path) -> PathBuf {
    path.with_added_extension("engine")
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
    assert_eq!((file_id(&moved(&path)), mode(&path)), (original, 0o660));

    fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
    drop(takeover);
    assert_eq!((file_id(&path), mode(&path)), (original, 0o600));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[tokio::test]
async fn missing_socket_is_logged() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let subscriber = tracing_subscriber::fmt().with_writer(fs::File::create(&log).unwrap()).finish();
    let _guard = tracing::subscriber::set_default(subscriber);

    let _relay = Takeover::start(&dir.path().join("typo.sock")).unwrap();

    assert!(fs::read_to_string(log).unwrap().contains("typo.sock"));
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
    assert_eq!((file_id(&path), file_id(&moved(&path))), (own, new));
}

#[tokio::test]
async fn socket_of_a_killed_relay_is_not_taken_for_the_engines() {
    let (_dir, path, _engine) = engine();
    let original = file_id(&path);
    fs::rename(&path, moved(&path)).unwrap();
    // A datagram socket rejects connections even while another test's child process has a copy.
    let _dead = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    fs::hard_link(&path, path.with_added_extension("shoal")).unwrap();

    let _relay = Takeover::start(&path).unwrap();
    assert_eq!(file_id(&moved(&path)), original);
}

#[tokio::test]
async fn stalled_relay_leaves_the_files_of_its_successor() {
    let (_dir, path, _engine) = engine();
    let original = file_id(&path);
    let (stalled, _listener) = Takeover::start(&path).unwrap();
    stalled.restore().unwrap();

    let (next, _listener) = Takeover::start(&path).unwrap();
    drop(stalled);

    assert_eq!((file_id(&path), file_id(&moved(&path))), (next.own_file(), original));
}

#[tokio::test]
async fn accepted_connection_reaches_the_engine_before_and_after_a_stop() {
    let (dir, path, engine) = engine();
    let (takeover, _listener) = Takeover::start(&path).unwrap();
    let routes = Routes::new(dir.path().join("daemon"), path);

    for _ in 0..2 {
        let _client = send(&routes, None, "GET /_ping HTTP/1.1\r\n\r\n").await;
        assert!(read(&mut engine.accept().await.unwrap().0).await.starts_with("GET /_ping"));

        takeover.restore().unwrap();
    }
}

const LIST_SERVICES: &str = "GET /v1.47/services?status=true HTTP/1.1\r\n\r\n";

/// Sends `request` from the process `pid`, and closes the sending half.
async fn send(routes: &Routes, pid: Option<i32>, request: &str) -> UnixStream {
    let (mut client, accepted) = UnixStream::pair().unwrap();
    client.write_all(request.as_bytes()).await.unwrap();
    client.shutdown().await.unwrap();
    accepted.readable().await.unwrap();

    tokio::spawn(routes.clone().serve(accepted, pid));
    client
}

async fn read(stream: &mut UnixStream) -> String {
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

#[tokio::test]
async fn daemon_does_not_get_its_own_connections() {
    let (dir, path, listener) = engine();
    let routes = Routes::new(dir.path().join("daemon"), path);
    let _daemon = UnixListener::bind(dir.path().join("daemon")).unwrap();

    let request = "GET /info HTTP/1.1\r\n\r\n";
    let _client = send(&routes, i32::try_from(std::process::id()).ok(), request).await;
    assert_eq!(read(&mut listener.accept().await.unwrap().0).await, request);
}

#[tokio::test]
async fn engine_serves_one_request_per_connection_while_the_daemon_is_down() {
    let (dir, path, listener) = engine();
    let routes = Routes::new(dir.path().join("daemon"), path);

    for (head, added) in [
        ("POST /containers/swarm/exec HTTP/1.1\r\nContent-Length: 2\r\n", "Connection: close\r\n"),
        ("POST /exec/1/start HTTP/1.1\r\nUpgrade: tcp\r\n", ""),
        ("PRI * HTTP/2.0\r\n", ""),
    ] {
        let mut client = send(&routes, None, &format!("{head}\r\n[]")).await;
        let (mut served, _) = listener.accept().await.unwrap();
        assert_eq!(read(&mut served).await, format!("{head}{added}\r\n[]"));

        served.write_u8(2).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), 2);
    }
}

#[tokio::test]
async fn returned_request_reaches_the_engine_with_the_daemons_target() {
    let (dir, path, engine) = engine();
    let routes = Routes::new(dir.path().join("daemon"), path);
    let daemon = UnixListener::bind(dir.path().join("daemon")).unwrap();

    let mut client = send(&routes, None, "PUT /containers/web.1/archive HTTP/1.1\r\nA: b c\r\n\r\ntar").await;
    let received = receive_connection(daemon.accept().await.unwrap().0).await.unwrap();
    received.sender.unwrap().give_back("/containers/c1/archive").await.unwrap();
    drop((daemon, received.client));

    let (mut served, _) = engine.accept().await.unwrap();
    let expected = "PUT /containers/c1/archive HTTP/1.1\r\nA: b c\r\nConnection: close\r\n\r\ntar";
    assert_eq!(read(&mut served).await, expected);

    served.write_u8(2).await.unwrap();
    assert_eq!(client.read_u8().await.unwrap(), 2);
}

#[tokio::test]
async fn exit_code_of_an_exec_is_withheld_only_if_a_relay_has_cut_its_stream() {
    let (dir, path, engine) = engine();
    let routes = || Routes::new(dir.path().join("daemon"), path.clone());
    let id = "a".repeat(64);
    let inspect = format!("GET /v1.47/exec/{id}/json HTTP/1.1\r\n\r\n");

    let (mut client, accepted) = UnixStream::pair().unwrap();
    client.write_all(format!("POST /v1.47/exec/{id}/start HTTP/1.1\r\n\r\n").as_bytes()).await.unwrap();
    let relay = tokio::spawn(routes().serve(accepted, None));
    let _stream = engine.accept().await.unwrap();

    let _inspecting = send(&routes(), None, &inspect).await;
    assert!(read(&mut engine.accept().await.unwrap().0).await.contains("/json"));

    relay.abort();
    assert_eq!(read(&mut client).await, "");

    let response = read(&mut send(&routes(), None, &inspect).await).await;
    assert!(response.starts_with("HTTP/1.1 502") && response.contains("interrupted"), "{response}");
}

#[tokio::test]
async fn exec_is_recorded_although_its_request_follows_the_accept() {
    let (dir, path, engine) = engine();
    let routes = Routes::new(dir.path().join("daemon"), path.clone());
    let relay = UnixListener::bind(dir.path().join("relay")).unwrap();
    let id = "a".repeat(64);

    let mut client = UnixStream::connect(dir.path().join("relay")).await.unwrap();
    tokio::spawn(routes.serve(relay.accept().await.unwrap().0, None));
    tokio::task::yield_now().await;

    client.write_all(format!("POST /exec/{id}/start HTTP/1.1\r\n\r\n").as_bytes()).await.unwrap();
    let _stream = engine.accept().await.unwrap();
    assert!(path.with_added_extension("execs").join(id).exists());
}

#[tokio::test]
async fn slow_client_gets_all_output_of_a_command_that_ignores_its_input() {
    let (_dir, path, engine) = engine();
    let (mut client, to_client) = tokio::io::duplex(16);
    let piped = tokio::spawn(async move { super::engine::pipe(&b"input"[..], to_client, &path).await });

    let (mut served, _) = engine.accept().await.unwrap();
    served.read_u8().await.unwrap();
    served.write_all(&[1; 1_000]).await.unwrap();
    drop(served);

    assert_eq!(client.read_to_end(&mut Vec::new()).await.unwrap(), 1_000);
    piped.await.unwrap().unwrap();
}

#[tokio::test]
async fn swarm_requests_are_rejected_while_the_daemon_is_down() {
    let routes = Routes::new("/nonexistent/daemon".into(), "/nonexistent/engine".into());

    for request in [LIST_SERVICES, "POST http://docker/swarm/init HTTP/1.1\nContent-Length: 2\n\n{}"] {
        let response = read(&mut send(&routes, None, request).await).await;
        assert!(response.starts_with("HTTP/1.1 503") && response.contains("daemon is down"), "{response}");
    }
}

#[tokio::test(start_paused = true)]
async fn hung_daemon_is_skipped_until_it_responds() {
    let (dir, path, _engine) = engine();
    let routes = Routes::new(dir.path().join("daemon"), path);
    let daemon = UnixListener::bind(dir.path().join("daemon")).unwrap();

    assert!(read(&mut send(&routes, None, LIST_SERVICES).await).await.contains("503"));
    assert!(routes.connect_daemon().await.is_none());

    let _timed_out = daemon.accept().await.unwrap();
    let (mut probe, _) = daemon.accept().await.unwrap();
    probe.write_u8(0).await.unwrap();
    read(&mut probe).await;
    assert!(routes.connect_daemon().await.is_some());
}

#[tokio::test(flavor = "local")]
async fn stopped_listener_waits_for_its_open_connections() {
    let (dir, path, engine) = engine();
    let relay = dir.path().join("relay");
    let listener = Listener::new(UnixListener::bind(&relay).unwrap());
    let (unmount, unmounted) = tokio::sync::oneshot::channel();
    let draining =
        tokio::task::spawn_local(
            async move { listener.drain(&path, async { unmounted.await.unwrap() }).await },
        );

    let mut client = UnixStream::connect(&relay).await.unwrap();
    let (mut served, _) = engine.accept().await.unwrap();
    unmount.send(()).unwrap();
    while UnixStream::connect(&relay).await.is_ok() {
        tokio::task::yield_now().await;
    }

    served.write_all(b"last").await.unwrap();
    drop((served, engine));
    assert_eq!(read(&mut client).await, "last");
    assert!(!draining.is_finished());

    drop(client);
    draining.await.unwrap();
}

#[test]
fn mount_of_an_unlinked_socket_is_found_by_its_inode() {
    let proc = tempfile::tempdir().unwrap();
    let (socket, mounts) = (proc.path().join("7/root/s"), proc.path().join("7/mountinfo"));
    fs::create_dir_all(&socket).unwrap();
    fs::write(&mounts, "9 8 0:25 /docker.sock//deleted /s rw - tmpfs tmpfs rw\n").unwrap();

    assert!(is_mounted(proc.path(), file_id(&socket).unwrap()));
    assert!(!is_mounted(proc.path(), file_id(&mounts).unwrap()));
}

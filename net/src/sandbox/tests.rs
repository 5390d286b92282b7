//! A sandbox cannot be left, so each test runs again in a process of its own.

use std::fmt::Debug;
use std::fs::{File, Permissions};
use std::io;
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::fd::IntoRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Resource, getppid, getrlimit, setrlimit, test_kill_process};
use socket2::{Domain, Socket, TcpKeepalive, Type};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{apply_landlock, enter, enter_empty_root, memory_limit, prepare, privileges};
use crate::runtime::threads::EventThread;

const DATA_DIR: &str = "SANDBOX_TEST_DATA_DIR";
/// Differs from the exit code of a run that selects no test.
const PASSED: i32 = 42;

/// Runs `body` in a child, with a directory whose `key` and `api.sock` every user may open.
fn in_child(body: impl FnOnce(&Path)) {
    if let Some(dir) = std::env::var_os(DATA_DIR) {
        body(Path::new(&dir));
        std::process::exit(PASSED);
    }

    let dir = tempfile::tempdir_in("/tmp").unwrap();
    std::fs::write(dir.path().join("key"), "secret").unwrap();
    let _api = UnixListener::bind(dir.path().join("api.sock")).unwrap();
    for name in [".", "key", "api.sock"] {
        std::fs::set_permissions(dir.path().join(name), Permissions::from_mode(0o777)).unwrap();
    }

    let mut command = Command::new("/proc/self/exe");
    prepare(&mut command);
    command.args(["--exact", "--nocapture", std::thread::current().name().unwrap()]);
    let output = command.env(DATA_DIR, dir.path()).stderr(Stdio::piped()).output().unwrap();
    assert_eq!(output.status.code(), Some(PASSED), "{}", String::from_utf8_lossy(&output.stderr));
}

#[track_caller]
fn assert_filtered<T: Debug, E: Into<io::Error>>(result: Result<T, E>) {
    let error: io::Error = result.unwrap_err().into();
    assert_eq!(error.raw_os_error(), Some(libc::ENOSYS));
}

fn enter_and_try_to_escape(dir: &Path) {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = server.local_addr().unwrap();
    let passed = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    let inherited = File::open(dir.join("key")).unwrap();
    // A low number would be used again.
    let inherited = rustix::io::fcntl_dupfd_cloexec(inherited, 100).unwrap();
    rustix::io::fcntl_setfd(&inherited, rustix::io::FdFlags::empty()).unwrap();
    let (inherited, parent) = (inherited.into_raw_fd(), getppid().unwrap());
    UnixStream::connect(dir.join("api.sock")).unwrap();

    enter().unwrap();

    assert_filtered(File::open(dir.join("key")));
    assert_filtered(std::fs::remove_file(dir.join("key")));
    assert_filtered(UnixStream::connect(dir.join("api.sock")));
    assert_filtered(TcpStream::connect(address));
    assert_filtered(UdpSocket::bind(address));
    assert_filtered(passed.bind(&address.into()));
    assert_filtered(passed.listen(1));
    assert_filtered(passed.connect(&address.into()));
    assert_filtered(passed.send_to_with_flags(b"x", &address.into(), libc::MSG_FASTOPEN));
    assert_filtered(passed.set_broadcast(true));
    assert_filtered(passed.set_send_buffer_size(1));
    assert_filtered(test_kill_process(parent));
    assert_filtered(Command::new("/bin/true").status());
    assert_filtered(setrlimit(Resource::Data, getrlimit(Resource::Data)));
    // SAFETY: the call takes no pointer, and changes nothing.
    assert_eq!(unsafe { libc::fcntl(inherited, libc::F_GETFD) }, -1);
    assert_eq!(std::env::var_os("PATH"), None);
}

#[test]
fn sandboxed_process_opens_neither_keys_nor_sockets() {
    in_child(enter_and_try_to_escape);
}

#[test]
fn sandbox_of_an_ordinary_user_denies_the_same() {
    in_child(|dir| {
        if privileges::is_root() {
            privileges::leave_root().unwrap();
            rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::Dumpable).unwrap();
        }
        enter_and_try_to_escape(dir);
    });
}

#[test]
fn empty_root_and_landlock_each_hide_the_key_without_the_filter() {
    in_child(|dir| {
        let key = dir.join("key");
        // Landlock applies to one thread.
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let is_missing = apply_landlock().unwrap() == landlock::RulesetStatus::NotEnforced;
                assert_eq!(File::open(&key).is_ok(), is_missing);
            });
        });

        if privileges::is_root() {
            File::open(&key).unwrap();
            enter_empty_root().unwrap();
            File::open(&key).unwrap_err();
            File::open(format!("../..{}", key.display())).unwrap_err();
            File::create("/new").unwrap_err();
        }
    });
}

#[test]
fn sandboxed_process_has_no_privileges_and_limited_memory() {
    in_child(|_| {
        let (status, was_root) = (File::open("/proc/thread-self/status").unwrap(), privileges::is_root());
        enter().unwrap();

        let status = io::read_to_string(status).unwrap();
        for line in ["CapPrm:\t0000000000000000", "NoNewPrivs:\t1", "Seccomp:\t2"] {
            assert!(status.contains(line), "{status}");
        }
        assert_eq!(status.contains(&format!("Uid:\t{0}\t{0}\t{0}", privileges::ID)), was_root);

        let can_allocate =
            |bytes: u64| std::hint::black_box(&mut Vec::<u8>::new()).try_reserve(bytes as usize).is_ok();
        assert!(can_allocate(memory_limit() / 8));
        assert!(!can_allocate(memory_limit()));
    });
}

#[test]
fn sandboxed_process_tunes_and_resets_a_connection() {
    in_child(|_| {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let passed = Socket::from(listener.accept().unwrap().0);
        enter().unwrap();

        passed.set_tcp_keepalive(&TcpKeepalive::new().with_time(Duration::from_secs(60))).unwrap();
        passed.set_tcp_notsent_lowat(4_096).unwrap();
        passed.set_recv_buffer_size(4_096).unwrap();
        passed.set_linger(Some(Duration::ZERO)).unwrap();
        drop(passed);

        assert_eq!(io::read_to_string(client).unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    });
}

#[test]
fn sandboxed_process_serves_a_passed_connection_on_a_new_thread() {
    in_child(|_| {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (passed, _) = listener.accept().unwrap();
        io::Write::write_all(&mut &client, b"a").unwrap();
        enter().unwrap();

        let thread = EventThread::start("traffic").unwrap();
        thread.runtime().spawn(async move {
            passed.set_nonblocking(true).unwrap();
            let mut stream = tokio::net::TcpStream::from_std(passed).unwrap();
            stream.set_nodelay(true).unwrap();
            let byte = stream.read_u8().await.unwrap();
            stream.write_u8(byte + 1).await.unwrap();
        });
        assert_eq!(io::read_to_string(client).unwrap(), "b");
    });
}

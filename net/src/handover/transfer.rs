//! Moves named descriptors between processes over Unix sockets.
//!
//! The stream consists of records of [`RECORD_BYTES`], each with a zero-padded name and one attached
//! descriptor. Different Shoal versions exchange this format.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use socket2::SockRef;

use super::Named;
use crate::host::descriptors::{receive_with_fds, send_with_fds};

/// Name of the helper's socket in the data directory.
const SOCKET_FILE: &str = "handover.sock";
/// How long the helper waits for the next daemon.
const HOLD_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for sending or receiving one record.
const RECORD_TIMEOUT: Duration = Duration::from_secs(3);
const RECORD_BYTES: usize = 256;

/// The location of the helper's socket. The path goes through the open directory, because a socket
/// address is limited to 108 bytes.
struct SocketPath {
    path: PathBuf,
    _dir: File,
}

impl SocketPath {
    fn new(dir: &Path) -> io::Result<Self> {
        let dir = File::open(dir)?;
        Ok(Self { path: format!("/proc/self/fd/{}/{SOCKET_FILE}", dir.as_raw_fd()).into(), _dir: dir })
    }

    /// Ignores errors, because a leftover file only refuses connections.
    fn remove(&self) {
        let _ = fs::remove_file(&self.path);
    }

    fn bind(&self) -> io::Result<UnixListener> {
        self.remove();
        let listener = UnixListener::bind(&self.path)?;
        fs::set_permissions(&self.path, fs::Permissions::from_mode(0o600))?;
        Ok(listener)
    }
}

/// Starts the helper with the descriptors on its stdin and the listener on its stdout. The listener
/// is bound here, so that the next daemon cannot miss a helper that is still starting.
pub(super) fn start_helper(dir: &Path, mut helper: Command, descriptors: &[Named]) -> io::Result<()> {
    let (listener, (ours, theirs)) = (SocketPath::new(dir)?.bind()?, UnixStream::pair()?);
    helper.stdin(OwnedFd::from(theirs)).stdout(OwnedFd::from(listener)).stderr(Stdio::null());
    // The helper outlives this process, so it is never waited for.
    drop(helper.spawn()?);
    drop(helper);
    send(&ours, descriptors)
}

/// Runs the helper process: holds the stopping daemon's sockets until the next daemon fetches them.
///
/// # Errors
/// Fails if no daemon has started on `dir` within 5 s. The sockets are then closed.
pub fn hold(dir: &Path) -> io::Result<()> {
    let daemon = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let listener = UnixListener::from(io::stdout().as_fd().try_clone_to_owned()?);
    relay(&SocketPath::new(dir)?, &daemon, &listener, HOLD_TIMEOUT)
}

fn relay(path: &SocketPath, daemon: &UnixStream, listener: &UnixListener, most: Duration) -> io::Result<()> {
    let descriptors = receive(daemon, RECORD_TIMEOUT)?;
    SockRef::from(listener).set_read_timeout(Some(most))?;
    let accepted = listener.accept();
    path.remove();
    let (next, _) = accepted?;
    require_same_user(&next)?;
    send(&next, &descriptors)
}

/// Fetches the descriptors from the helper. Returns none if no helper is waiting.
pub(super) fn fetch(dir: &Path) -> io::Result<Vec<Named>> {
    use io::ErrorKind::{ConnectionRefused, NotFound};
    let socket = SocketPath::new(dir)?;
    match UnixStream::connect(&socket.path) {
        Ok(helper) => require_same_user(&helper).and_then(|()| receive(&helper, RECORD_TIMEOUT)),
        Err(error) if matches!(error.kind(), NotFound | ConnectionRefused) => {
            socket.remove();
            Ok(Vec::new())
        }
        Err(error) => Err(error),
    }
}

/// Checks the peer's user, because the sockets give access to the API and to overlay traffic.
pub(crate) fn require_same_user(stream: &impl std::os::fd::AsFd) -> io::Result<()> {
    if rustix::net::sockopt::socket_peercred(stream)?.uid == rustix::process::geteuid() {
        return Ok(());
    }
    Err(io::Error::new(io::ErrorKind::PermissionDenied, "the other process belongs to another user"))
}

pub(super) fn send(to: &UnixStream, descriptors: &[Named]) -> io::Result<()> {
    to.set_write_timeout(Some(RECORD_TIMEOUT))?;
    for (name, fd) in descriptors {
        let mut record = [0; RECORD_BYTES];
        // A truncated name could match another socket, so skip the descriptor.
        let Some(start) = record.get_mut(..name.len()) else { continue };
        start.copy_from_slice(name.as_bytes());

        if send_with_fds(to, &record, &[fd])? < RECORD_BYTES {
            return Err(io::ErrorKind::WriteZero.into());
        }
    }
    Ok(())
}

/// Receives descriptors until the sender closes the stream. The open file limit bounds their number.
pub(super) fn receive(from: &UnixStream, timeout: Duration) -> io::Result<Vec<Named>> {
    from.set_read_timeout(Some(timeout))?;
    let mut descriptors = Vec::new();
    loop {
        let mut record = [0; RECORD_BYTES];
        let (count, fds) = receive_with_fds(from, &mut record)?;
        match count {
            0 => return Ok(descriptors),
            RECORD_BYTES => {}
            _ => return Err(io::Error::new(io::ErrorKind::InvalidData, "incomplete record")),
        }
        let name = String::from_utf8_lossy(&record);
        descriptors.extend(fds.into_iter().map(|fd| (name.trim_end_matches('\0').to_owned(), fd)));
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{SocketAddr, TcpListener, TcpStream};
    use std::thread::JoinHandle;

    use super::*;

    /// Passes `copies` duplicates of a new listener to a thread that acts as the helper.
    fn held(dir: &Path, copies: usize, most: Duration) -> (SocketAddr, JoinHandle<io::Result<()>>) {
        let port = TcpListener::bind("127.0.0.1:0").unwrap();
        let path = SocketPath::new(dir).unwrap();
        let (listener, (ours, theirs)) = (path.bind().unwrap(), UnixStream::pair().unwrap());
        let helper = std::thread::spawn(move || relay(&path, &theirs, &listener, most));
        let copy = |number| (format!("port {number}"), port.try_clone().unwrap().into());
        send(&ours, &(0..copies).map(copy).collect::<Vec<_>>()).unwrap();
        (port.local_addr().unwrap(), helper)
    }

    #[test]
    fn client_that_connects_between_daemons_reaches_the_next_one() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("longer-than-a-socket-address-".repeat(5));
        fs::create_dir(&dir).unwrap();
        let (addr, helper) = held(&dir, 100, Duration::from_secs(60));
        TcpStream::connect(addr).unwrap().write_all(b"hello").unwrap();
        let mut descriptors = fetch(&dir).unwrap();
        helper.join().unwrap().unwrap();
        assert_eq!(descriptors.len(), 100);
        let (name, fd) = descriptors.pop().unwrap();
        let mut request = String::new();
        TcpListener::from(fd).accept().unwrap().0.read_to_string(&mut request).unwrap();
        assert_eq!((name.as_str(), request.as_str()), ("port 99", "hello"));
        assert!(!dir.join(SOCKET_FILE).exists());
    }

    #[test]
    fn sockets_close_if_no_daemon_starts() {
        let dir = tempfile::tempdir().unwrap();
        let (addr, helper) = held(dir.path(), 1, Duration::from_millis(50));
        assert_eq!(helper.join().unwrap().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        assert_eq!(TcpStream::connect(addr).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        assert!(fetch(dir.path()).unwrap().is_empty());
    }

    #[test]
    fn socket_file_of_killed_helper_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        drop(SocketPath::new(dir.path()).unwrap().bind().unwrap());
        assert!(fetch(dir.path()).unwrap().is_empty());
        assert!(!dir.path().join(SOCKET_FILE).exists());
    }
}

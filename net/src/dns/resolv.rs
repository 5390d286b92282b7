//! Reads the host's upstream DNS servers from `/etc/resolv.conf`.

use parking_lot::Mutex;

use std::fs;
use std::io::{self, Read as _};
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{PORT, RESOLV_CONF};

/// Maximum number of `nameserver` lines used, as in the C library's resolver.
const SERVERS_MAX: usize = 3;
/// Maximum number of bytes read from the file.
const FILE_BYTES_MAX: u64 = 64 << 10;
/// Two intervals: the minimum time between checks for changes to the file, and the time after which
/// the file is reread even if it appears unchanged.
const RELOAD_INTERVALS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// Detects changes to the file: (inode, mtime seconds, mtime nanoseconds, size).
type FileVersion = Option<(u64, i64, i64, u64)>;

/// The host's upstream DNS servers. They are loaded on demand, so an idle server does no file I/O.
pub(super) struct Upstreams {
    path: PathBuf,
    port: u16,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    servers: Arc<[SocketAddr]>,
    /// Index of the server that last responded, which is tried first.
    first: usize,
    stamp: FileVersion,
    last_check: Option<Instant>,
    read: Option<Instant>,
}

impl Upstreams {
    pub(super) fn new(path: PathBuf, port: u16) -> Self {
        Self { path, port, state: Mutex::default() }
    }

    /// Returns the servers in the order in which to try them, excluding this server's `own`
    /// address.
    pub(super) fn servers(&self, own: Option<IpAddr>) -> Vec<SocketAddr> {
        let mut state = self.state.lock();
        let is_old = |at: Option<Instant>, age| at.is_none_or(|at| at.elapsed() >= age);
        if is_old(state.last_check, RELOAD_INTERVALS.0) {
            let now = Instant::now();
            state.last_check = Some(now);
            let stamp = self.stamp();
            if stamp != state.stamp || is_old(state.read, RELOAD_INTERVALS.1) {
                (state.stamp, state.read) = (stamp, Some(now));
                let servers: Arc<[SocketAddr]> = servers(&self.read(), self.port).into();
                if servers != state.servers {
                    (state.servers, state.first) = (servers, 0);
                }
            }
        }
        let mut servers = state.servers.to_vec();
        servers.rotate_left(state.first.min(state.servers.len()));
        servers.retain(|server| own != Some(server.ip()));
        servers
    }

    /// Makes `server` the first one to try, after it has responded.
    pub(super) fn prefer(&self, server: SocketAddr) {
        let mut state = self.state.lock();
        if let Some(at) = state.servers.iter().position(|known| *known == server) {
            state.first = at;
        }
    }

    fn stamp(&self) -> FileVersion {
        let meta = fs::metadata(&self.path).ok()?;
        Some((meta.ino(), meta.mtime(), meta.mtime_nsec(), meta.len()))
    }

    fn read(&self) -> String {
        read(&self.path).unwrap_or_else(|error| {
            tracing::warn!(path = %self.path.display(), %error, "failed to read the host's DNS configuration");
            String::new()
        })
    }
}

/// Returns the servers to which the engine's resolver may forward. It reads systemd's file if the
/// host uses systemd's local resolver.
pub fn host_resolvers() -> impl Iterator<Item = IpAddr> {
    let texts =
        [RESOLV_CONF, "/run/systemd/resolve/resolv.conf"].into_iter().flat_map(|path| read(path.as_ref()));
    texts.flat_map(|text| servers(&text, PORT)).map(|server| server.ip())
}

fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Parses the `nameserver` lines of a `resolv.conf` file.
fn servers(text: &str, port: u16) -> Vec<SocketAddr> {
    let server = |line: &str| {
        let mut words = line.split_ascii_whitespace();
        (words.next() == Some("nameserver")).then(|| words.next().and_then(|word| server(word, port)))?
    };
    text.lines().filter_map(server).take(SERVERS_MAX).collect()
}

fn server(word: &str, port: u16) -> Option<SocketAddr> {
    let Some((address, link)) = word.split_once('%') else {
        return word.parse().ok().map(|address: IpAddr| SocketAddr::new(address, port));
    };
    let is_link = !link.is_empty() && !link.contains(['/', '.']);
    let index = || fs::read_to_string(format!("/sys/class/net/{link}/ifindex")).ok();
    let scope = link.parse().ok().or_else(|| is_link.then(index)??.trim().parse().ok())?;
    Some(SocketAddrV6::new(address.parse().ok()?, port, 0, scope).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nameserver_lines_are_parsed() {
        let text = "# nameserver 1.1.1.1\nsearch example.com\n nameserver\t10.0.0.53 \nnameserver ::1 # here\nnameserver\n\
                    nameserver nonsense\nnameservers 9.9.9.9\nnameserver fe80::1%3\nnameserver 10.0.0.54\n";
        let expected = ["10.0.0.53:53", "[::1]:53", "[fe80::1%3]:53"].map(|text| text.parse().unwrap());
        assert_eq!(servers(text, 53), expected);
        assert_eq!(servers("nameserver fe80::1%lo\n", 53), ["[fe80::1%1]:53".parse().unwrap()]);
        assert!(
            servers("nameserver fe80::1%../lo\nnameserver fe80::1%nolink\nnameserver %1\n", 53).is_empty()
        );
        assert!(servers("", 53).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn resolv_conf_is_reloaded_and_last_working_upstream_is_tried_first() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        let upstreams = Upstreams::new(path.clone(), 53);
        assert!(upstreams.servers(None).is_empty());
        fs::write(&path, "nameserver 10.0.0.1\nnameserver 10.0.0.2\n").unwrap();
        // The file is checked at most once per second.
        assert!(upstreams.servers(None).is_empty());
        tokio::time::advance(RELOAD_INTERVALS.0).await;
        let [one, two] = ["10.0.0.1:53", "10.0.0.2:53"].map(|text| text.parse().unwrap());
        assert_eq!(upstreams.servers(None), [one, two]);
        upstreams.prefer(two);
        assert_eq!(upstreams.servers(None), [two, one]);
        assert_eq!(upstreams.servers(Some(two.ip())), [one]);
        fs::remove_file(&path).unwrap();
        tokio::time::advance(RELOAD_INTERVALS.0).await;
        assert!(upstreams.servers(None).is_empty());
    }
}

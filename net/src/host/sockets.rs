//! Reads the socket tables in `/proc`, which proc_net(5) describes.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use shoal_agent::task::startup::Listeners;
use shoal_model::Protocol;

use super::conntrack::{Progress, Tracked};

/// The flags of a Unix socket that listens.
const ACCEPTS_CONNECTIONS: &str = "00010000";
const ESTABLISHED: u8 = 0x01;
const SYN_SENT: u8 = 0x02;
pub(crate) const UNCONNECTED: u8 = 0x07;
/// The client has closed its sending side, and may still wait for a response.
const CLOSE_WAIT: u8 = 0x08;
pub(crate) const LISTEN: u8 = 0x0a;
/// Maximum bytes read from a container's table. A longer one is truncated, because draining only
/// needs to know whether any connection is open.
const TABLE_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Clone, Copy)]
pub(crate) struct SocketEntry {
    pub(crate) local: SocketAddr,
    remote: SocketAddr,
    pub(crate) state: u8,
    has_retransmitted: bool,
}

/// Returns the number of connections that other containers have opened to the container of process
/// `pid`, at its overlay `addresses`. Blocks while it reads.
#[must_use]
pub fn inbound_connections(pid: u32, addresses: &[IpAddr]) -> usize {
    let files =
        ["tcp", "tcp6"].into_iter().filter_map(|name| File::open(format!("/proc/{pid}/net/{name}")).ok());
    count_inbound(&files.flat_map(read_table).collect::<Vec<_>>(), addresses)
}

/// Returns the listening TCP sockets in the container of process `pid`. Returns `None` if they cannot
/// be read, or if the process is in the host's network, whose sockets are not its own. Blocks while
/// it reads.
#[must_use]
pub fn listeners(pid: u32) -> Option<Vec<SocketAddr>> {
    if fs::read_link(format!("/proc/{pid}/ns/net")).ok()? == fs::read_link("/proc/self/ns/net").ok()? {
        return None;
    }

    // The second table is missing if IPv6 is disabled.
    let open = |name: &str| File::open(format!("/proc/{pid}/net/{name}")).ok();
    let tables = std::iter::once(open("tcp")?).chain(open("tcp6"));

    // The kernel lists the listening sockets first.
    let listening = tables.flat_map(|file| read_table(file).take_while(|socket| socket.state == LISTEN));
    Some(listening.map(|socket| socket.local).collect())
}

/// Returns the TCP and Unix sockets that listen in the container of process `pid`, with the exceptions
/// of [`listeners`]. Blocks while it reads.
#[must_use]
pub fn all_listeners(pid: u32) -> Option<Listeners> {
    let tcp = listeners(pid)?;
    let table = File::open(format!("/proc/{pid}/net/unix")).ok()?;

    // A socket's path need not be UTF-8.
    let mut lines = BufReader::new(table.take(TABLE_BYTES_MAX)).split(b'\n').map_while(Result::ok);
    let has_unix_socket = lines.any(|line| is_unix_listener(&String::from_utf8_lossy(&line)));
    Some(Listeners { tcp, has_unix_socket })
}

/// Returns the TCP connections that the container of process `pid` has opened, from the table `name`.
pub(crate) fn outbound_connections(pid: u32, name: &str) -> impl Iterator<Item = Tracked> {
    outbound(File::open(format!("/proc/{pid}/net/{name}")).into_iter().flat_map(read_table))
}

fn outbound(sockets: impl Iterator<Item = SocketEntry>) -> impl Iterator<Item = Tracked> {
    let mut listening = BTreeSet::new();

    // The kernel lists the listening sockets first.
    sockets.filter_map(move |SocketEntry { local, remote, state, has_retransmitted }| {
        let progress = match state {
            LISTEN => {
                listening.insert(local.port());
                return None;
            }
            _ if listening.contains(&local.port()) => return None,
            ESTABLISHED => Progress::Open,
            SYN_SENT if has_retransmitted => Progress::Unanswered,
            SYN_SENT => Progress::Starting,
            _ => Progress::Closed,
        };

        let [from, to] = [local, remote].map(|it| SocketAddr::new(it.ip().to_canonical(), it.port()));
        Some(Tracked { from, to, protocol: Protocol::Tcp, progress })
    })
}

fn is_unix_listener(line: &str) -> bool {
    line.split_whitespace().nth(3) == Some(ACCEPTS_CONNECTIONS)
}

fn read_table(file: File) -> impl Iterator<Item = SocketEntry> {
    let lines = BufReader::new(file.take(TABLE_BYTES_MAX)).lines().map_while(Result::ok);
    lines.filter_map(|line| parse_socket(&line))
}

/// Counts established or half-closed connections from elsewhere to listening ports of `addresses`.
fn count_inbound(sockets: &[SocketEntry], addresses: &[IpAddr]) -> usize {
    let listening: BTreeSet<u16> =
        sockets.iter().filter(|it| it.state == LISTEN).map(|it| it.local.port()).collect();
    let is_inbound = |it: &&SocketEntry| {
        matches!(it.state, ESTABLISHED | CLOSE_WAIT)
            && listening.contains(&it.local.port())
            && addresses.contains(&it.local.ip().to_canonical())
            && it.remote.ip() != it.local.ip()
    };
    sockets.iter().filter(is_inbound).count()
}

pub(crate) fn parse_socket(line: &str) -> Option<SocketEntry> {
    let mut fields = line.split_whitespace().skip(1);
    let (local, remote) = (socket_address(fields.next()?)?, socket_address(fields.next()?)?);
    let state = u8::from_str_radix(fields.next()?, 16).ok()?;

    // The sizes of the queues and the timer come first.
    let has_retransmitted = fields.nth(2).is_some_and(|count| count.bytes().any(|digit| digit != b'0'));
    Some(SocketEntry { local, remote, state, has_retransmitted })
}

/// Parses an address written as 32-bit hex words in host byte order, and a hex port.
fn socket_address(text: &str) -> Option<SocketAddr> {
    let (hex, port) = text.split_once(':')?;
    let word = |at: usize| Some(u32::from_str_radix(hex.get(at * 8..at * 8 + 8)?, 16).ok()?.to_ne_bytes());
    let ip = match hex.len() {
        8 => Ipv4Addr::from(word(0)?).into(),
        32 => Ipv6Addr::from(*[word(0)?, word(1)?, word(2)?, word(3)?].concat().first_chunk::<16>()?).into(),
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connections_to_listening_overlay_addresses_are_inbound() {
        let entry = |local: &str, remote: &str, state| SocketEntry {
            local: local.parse().unwrap(),
            remote: remote.parse().unwrap(),
            state,
            has_retransmitted: false,
        };
        let sockets = [
            entry("[::]:80", "[::]:0", LISTEN),
            entry("[::ffff:10.0.0.5]:80", "[::ffff:10.0.0.6]:4000", ESTABLISHED),
            entry("10.0.0.5:80", "10.0.0.7:4000", CLOSE_WAIT),
            // An outbound connection, a health check, and a client of a published port.
            entry("10.0.0.5:4000", "10.0.0.6:5432", ESTABLISHED),
            entry("10.0.0.5:80", "10.0.0.5:4001", ESTABLISHED),
            entry("172.18.0.3:80", "192.0.2.1:4000", ESTABLISHED),
        ];
        assert_eq!(count_inbound(&sockets, &[[10, 0, 0, 5].into()]), 2);
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn only_sockets_that_the_container_has_connected_are_outbound() {
        let table = [
            "0: 00000000:0050 00000000:0000 0A 0:0 0:0 00000000",
            "1: 0500000A:0050 0600000A:A000 01 0:0 0:0 00000000",
            "2: 0500000A:A001 0200000A:1538 01 0:0 0:0 00000000",
            "3: 0500000A:A002 0200000A:0019 02 0:0 1:0 00000002",
        ];
        let found =
            outbound(table.into_iter().filter_map(parse_socket)).map(|it| (it.to.port(), it.progress));
        assert_eq!(Vec::from_iter(found), [(5432, Progress::Open), (25, Progress::Unanswered)]);
    }

    #[test]
    fn connected_unix_socket_is_no_listener() {
        assert!(is_unix_listener("0000000000000000: 00000002 00000000 00010000 0001 01 7 /run/db.sock"));
        assert!(!is_unix_listener("0000000000000000: 00000003 00000000 00000000 0001 03 8"));
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn lines_are_parsed_and_the_header_is_skipped() {
        let socket = parse_socket("   0: 3500007F:0035 00000000:0000 0A 00000000:00000000").unwrap();
        assert_eq!((socket.local, socket.state), ("127.0.0.53:53".parse().unwrap(), LISTEN));
        assert!(parse_socket("  sl  local_address rem_address   st").is_none());
    }
}

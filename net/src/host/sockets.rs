//! Reads the socket tables in `/proc`, which proc_net(5) describes.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use shoal_agent::task::startup::Listeners;

/// The flags of a Unix socket that listens.
const ACCEPTS_CONNECTIONS: &str = "00010000";
const ESTABLISHED: u8 = 0x01;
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
    Some(SocketEntry { local, remote, state: u8::from_str_radix(fields.next()?, 16).ok()? })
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

//! Counts a container's inbound connections from `/proc/<pid>/net/tcp` and `tcp6`.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

const ESTABLISHED: &str = "01";
/// The client has closed its sending side, and may still wait for a response.
const CLOSE_WAIT: &str = "08";
const LISTEN: &str = "0A";
/// Maximum bytes read from a socket table. A longer table is truncated, because draining only needs
/// to know whether any connection is open.
const LIST_BYTES_MAX: u64 = 16 << 20;

/// Returns the number of inbound connections to the container of process `pid`.
pub(super) fn inbound(pid: u32) -> usize {
    let read = |name: &str| {
        use std::io::Read as _;
        let mut text = String::new();
        let file = std::fs::File::open(format!("/proc/{pid}/net/{name}"));
        let _ = file.map(|file| file.take(LIST_BYTES_MAX).read_to_string(&mut text));
        text
    };
    count(&(read("tcp") + &read("tcp6")))
}

/// Counts established or half-closed, non-loopback connections to listening ports.
fn count(list: &str) -> usize {
    let sockets: Vec<(u16, IpAddr, &str)> = list.lines().filter_map(socket).collect();
    let listening: BTreeSet<u16> =
        sockets.iter().filter(|(_, _, state)| *state == LISTEN).map(|(port, _, _)| *port).collect();
    let inbound = sockets.iter().filter(|(port, from, state)| {
        matches!(*state, ESTABLISHED | CLOSE_WAIT)
            && listening.contains(port)
            && !from.to_canonical().is_loopback()
    });
    inbound.count()
}

/// Parses a socket table line into the local port, remote address and state.
fn socket(line: &str) -> Option<(u16, IpAddr, &str)> {
    let mut fields = line.split_whitespace().skip(1);
    let (local, remote, state) = (fields.next()?, fields.next()?, fields.next()?);
    let port = u16::from_str_radix(local.rsplit_once(':')?.1, 16).ok()?;
    Some((port, address(remote.rsplit_once(':')?.0)?, state))
}

/// Parses an address written as 32-bit hex words in host byte order.
fn address(hex: &str) -> Option<IpAddr> {
    let word = |at: usize| Some(u32::from_str_radix(hex.get(at * 8..at * 8 + 8)?, 16).ok()?.to_ne_bytes());
    match hex.len() {
        8 => Some(Ipv4Addr::from(word(0)?).into()),
        32 => {
            let bytes = [word(0)?, word(1)?, word(2)?, word(3)?].concat();
            Some(Ipv6Addr::from(*bytes.first_chunk::<16>()?).into())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt
   0: 00000000:0050 00000000:0000 0A 00000000:00000000 00:00000000 00000000
   1: 0300010A:0050 0400010A:C350 01 00000000:00000000 00:00000000 00000000
   2: 0300010A:0050 0500010A:C351 06 00000000:00000000 03:00000000 00000000
   3: 0100007F:0050 0100007F:C352 01 00000000:00000000 00:00000000 00000000
   4: 0300010A:C353 0600010A:1538 01 00000000:00000000 00:00000000 00000000
   5: 0000000000000000FFFF00000300010A:0050 0000000000000000FFFF00000400010A:C354 01 00000000:0
";

    #[test]
    fn only_inbound_connections_are_counted() {
        assert_eq!(count(LIST), 2);
        assert_eq!(count(&LIST.replace("C351 06", "C351 08")), 3, "a half-closed connection is open");
        assert_eq!(count(""), 0);
        assert_eq!(count("x: zz:yy a b\n1: 00:0 0 0\nshort"), 0);
    }
}

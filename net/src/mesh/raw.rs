//! Sends the packets for which the mesh has no bound socket: UDP replies from captured ports, and ICMP
//! port unreachable messages for datagrams that no task accepts.

use parking_lot::Mutex;
use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};

use super::datagram_socket::{Ends, allow_fragments, send_from};
use crate::host::addresses::canonical;
use crate::host::bind::drop_all_packets;
use crate::host::checksum::checksum;
use crate::host::namespace::{Namespace, inside};

/// Maximum number of messages per [`REFILL`], which limits reflection attacks with spoofed
/// addresses.
const BURST: u32 = 1_000;
const REFILL: Duration = Duration::from_secs(1);

/// Type and code of "port unreachable" in ICMP and ICMPv6.
const UNREACHABLE_V4: [u8; 2] = [3, 3];
const UNREACHABLE_V6: [u8; 2] = [1, 4];
const UDP: u8 = 17;
const UDP_HEADER: u16 = 8;
const TTL: u8 = 64;

/// The ICMP sockets of one namespace, which are opened on first use. They stay with the broker,
/// because other ICMP messages can change the routes of neighbors.
pub(super) struct Rejections {
    namespace: Option<Namespace>,
    /// For IPv4 and IPv6.
    icmp: [OnceLock<Socket>; 2],
    rejections: Mutex<State>,
}

#[derive(Default)]
struct State {
    spent: Option<(Instant, u32)>,
}

impl Rejections {
    pub(super) fn new(namespace: Option<Namespace>) -> Self {
        Self { namespace, icmp: Default::default(), rejections: Mutex::default() }
    }

    /// Notifies a client that its datagram of `length` bytes was rejected.
    pub(super) fn send(&self, (client, server): Ends, length: usize) {
        let (client, server) = (canonical(client), canonical(server));
        let (protocol, packet) = match (client.ip(), server.ip()) {
            _ if !self.rejections.lock().may(Instant::now()) => return,
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                (Protocol::ICMPV4, unreachable_v4((from, client.port()), (to, server.port()), length))
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                (Protocol::ICMPV6, unreachable_v6((from, client.port()), (to, server.port()), length))
            }
            _ => return,
        };
        let socket = self.socket(client.is_ipv6(), protocol);
        if let Err(error) = socket.and_then(|it| send(it, (client, server), &[IoSlice::new(&packet)])) {
            tracing::debug!(%client, %server, %error, "failed to send ICMP port unreachable to client");
        }
    }

    fn socket(&self, is_ipv6: bool, protocol: Protocol) -> io::Result<&Socket> {
        let slot = &self.icmp[usize::from(is_ipv6)];
        if let Some(socket) = slot.get() {
            return Ok(socket);
        }
        let socket = inside(self.namespace.as_ref(), || open(is_ipv6, protocol))?;
        Ok(slot.get_or_init(|| socket))
    }
}

/// Sends a datagram to a client from the address that it has used.
pub(super) fn reply(socket: &Socket, (client, server): Ends, payload: &[u8]) -> io::Result<()> {
    let mut header = udp_header(server.port(), client.port(), payload.len());
    // The checksum is optional in IPv4.
    if let (IpAddr::V6(from), IpAddr::V6(to)) = (server.ip(), client.ip()) {
        let sum = checksum(&[&from.octets(), &to.octets(), &[0, UDP], &header[4..6], &header, payload]);
        header[6..].copy_from_slice(&if sum == [0; 2] { [0xff; 2] } else { sum });
    }
    send(socket, (client, server), &[IoSlice::new(&header), IoSlice::new(payload)])
}

fn send(socket: &Socket, (mut client, server): Ends, parts: &[IoSlice<'_>]) -> io::Result<()> {
    // A raw IPv6 socket interprets the port as a protocol number.
    client.set_port(0);
    send_from(socket, server.ip(), client, parts)
}

impl State {
    /// Counts a message and returns whether it is within the rate limit.
    fn may(&mut self, now: Instant) -> bool {
        let spent = match self.spent {
            Some((since, spent)) if now.saturating_duration_since(since) < REFILL => (since, spent + 1),
            _ => (now, 1),
        };
        let may = spent.1 <= BURST;
        if may {
            self.spent = Some(spent);
        }
        may
    }
}

/// Opens a send-only raw socket, with a filter that drops all incoming packets.
pub(super) fn open(is_ipv6: bool, protocol: Protocol) -> io::Result<Socket> {
    let domain = if is_ipv6 { Domain::IPV6 } else { Domain::IPV4 };
    let socket = Socket::new(domain, Type::RAW, Some(protocol))?;
    drop_all_packets(&socket)?;
    allow_fragments(&socket);
    Ok(socket)
}

/// Builds an ICMP port unreachable message. It quotes the datagram's IP and UDP headers so that the
/// sender can identify it.
fn unreachable_v4(from: (Ipv4Addr, u16), to: (Ipv4Addr, u16), length: usize) -> Vec<u8> {
    const HEADER: u16 = 20;
    let udp = udp_header(from.1, to.1, length);
    let mut ip = Vec::with_capacity(usize::from(HEADER));
    ip.extend([0x45, 0]);
    ip.extend(u16::from_be_bytes([udp[4], udp[5]]).saturating_add(HEADER).to_be_bytes());
    ip.extend([0, 0, 0, 0, TTL, UDP, 0, 0]);
    ip.extend(from.0.octets());
    ip.extend(to.0.octets());
    let sum = checksum(&[&ip]);
    ip[10..12].copy_from_slice(&sum);
    let mut packet = message(UNREACHABLE_V4, &ip, &udp);
    let sum = checksum(&[&packet]);
    packet[2..4].copy_from_slice(&sum);
    packet
}

/// Builds an ICMPv6 port unreachable message. The kernel fills in the checksum.
fn unreachable_v6(from: (Ipv6Addr, u16), to: (Ipv6Addr, u16), length: usize) -> Vec<u8> {
    let udp = udp_header(from.1, to.1, length);
    let mut ip = Vec::with_capacity(40);
    ip.extend([0x60, 0, 0, 0]);
    ip.extend([udp[4], udp[5], UDP, TTL]);
    ip.extend(from.0.octets());
    ip.extend(to.0.octets());
    message(UNREACHABLE_V6, &ip, &udp)
}

fn message(kind: [u8; 2], ip: &[u8], udp: &[u8]) -> Vec<u8> {
    [&kind[..], &[0; 6], ip, udp].concat()
}

fn udp_header(from: u16, to: u16, length: usize) -> [u8; 8] {
    let length = u16::try_from(length).unwrap_or(u16::MAX).saturating_add(UDP_HEADER).to_be_bytes();
    let (from, to) = (from.to_be_bytes(), to.to_be_bytes());
    [from[0], from[1], to[0], to[1], length[0], length[1], 0, 0]
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, UdpSocket};

    use super::*;

    /// Validates a message per RFC 792 and RFC 768. Returns the quoted source, destination and
    /// payload length.
    fn read_v4(packet: &[u8]) -> (SocketAddr, SocketAddr, u16) {
        assert_eq!(packet[..2], [3, 3]);
        assert_eq!(
            (checksum(&[packet]), checksum(&[&packet[8..28]])),
            ([0, 0], [0, 0]),
            "both checksums should be valid"
        );
        let ip = &packet[8..];
        assert_eq!((ip[0], ip[9]), (0x45, 17));
        let number = |at: usize| u16::from_be_bytes([ip[at], ip[at + 1]]);
        assert_eq!(number(2), number(24) + 20, "the IP length should include the payload length");
        let address =
            |at: usize, port| SocketAddr::from(([ip[at], ip[at + 1], ip[at + 2], ip[at + 3]], number(port)));
        (address(12, 20), address(16, 22), number(24) - 8)
    }

    #[test]
    fn icmp_message_quotes_original_datagram() {
        let packet =
            unreachable_v4((Ipv4Addr::new(192, 0, 2, 7), 40_001), (Ipv4Addr::new(203, 0, 113, 9), 5353), 29);
        assert_eq!(
            read_v4(&packet),
            (SocketAddr::from(([192, 0, 2, 7], 40_001)), SocketAddr::from(([203, 0, 113, 9], 5353)), 29)
        );
    }

    #[test]
    fn icmpv6_message_quotes_original_headers() {
        let (from, to) = (Ipv6Addr::LOCALHOST, "2001:db8::9".parse().unwrap());
        let packet = unreachable_v6((from, 7), (to, 9), 4);
        assert_eq!(packet[..2], [1, 4]);
        assert_eq!((packet[8] >> 4, packet[14], packet.len()), (6, 17, 8 + 40 + 8));
        assert_eq!((&packet[16..32], &packet[32..48]), (&from.octets()[..], &to.octets()[..]));
        assert_eq!(packet[48..], [0, 7, 0, 9, 0, 12, 0, 0]);
        assert_eq!(packet[12..14], [0, 12], "the IP length should include the payload length");
    }

    #[test]
    fn largest_datagram_length_does_not_overflow() {
        for length in [65_507, usize::MAX] {
            unreachable_v4((Ipv4Addr::LOCALHOST, u16::MAX), (Ipv4Addr::LOCALHOST, 1), length);
            unreachable_v6((Ipv6Addr::LOCALHOST, u16::MAX), (Ipv6Addr::LOCALHOST, 1), length);
        }
    }

    #[test]
    fn icmp_messages_are_rate_limited() {
        let (mut state, start) = (State::default(), Instant::now());
        let allowed = |state: &mut State, at| (0..2 * BURST).filter(|_| state.may(at)).count();
        assert_eq!(allowed(&mut state, start), BURST as usize);
        assert_eq!(allowed(&mut state, start + REFILL / 2), 0);
        assert_eq!(allowed(&mut state, start + REFILL), BURST as usize);
    }

    #[test]
    #[ignore = "needs root and IPv6"]
    fn kernel_accepts_the_checksum_of_replies() {
        for ip in [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()] {
            let server = SocketAddr::new(ip, 53);
            let client = UdpSocket::bind((ip, 0)).unwrap();
            client.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
            let (raw, mut buffer) = (open(ip.is_ipv6(), Protocol::UDP).unwrap(), vec![0; 65_535]);
            for length in [0, 1, 2, 1_501, 65_000] {
                let payload = vec![0xfe; length];
                reply(&raw, (client.local_addr().unwrap(), server), &payload).unwrap();
                assert_eq!(client.recv_from(&mut buffer).unwrap(), (length, server));
                assert_eq!(buffer[..length], payload);
            }
        }
    }
}

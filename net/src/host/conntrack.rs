//! Reads the kernel's connection tracking table, and deletes stale entries.
//!
//! Conntrack pins each flow to the address that it was first translated to, such as a task. A busy UDP
//! sender would stay pinned to a removed task forever, and a TCP connection attempt would
//! retransmit its SYN to that task until it times out. Once the entry is deleted, the next packet
//! goes to another task. TCP connections that got a reply cannot move and are never deleted.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, NetlinkAddr, bind, recv};
use shoal_model::Protocol;
use socket2::Socket;

use crate::host::netlink::{
    ACKNOWLEDGE, ATTRIBUTES_OFFSET, BUFFER_BYTES, DUMP, ERROR, REQUEST, aligned, attribute, encode_attribute,
    error, message, next_attribute, next_message, open, read_dump, receive,
};

use crate::host::owned_table::nested;

/// Time limit for one pass of listing and deleting. Remaining flows are left for the next pass.
const PASS_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of conntrack entries examined per pass.
const FLOWS_MAX: usize = 1 << 20;
/// Maximum number of events that are read at once.
const EVENTS_MAX: usize = 256;
const DELETIONS_MAX: usize = 16_384;
/// Maximum size of the attributes that identify a flow in a delete request.
const NAME_BYTES_MAX: usize = 512;
/// Minimum time that a TCP connection attempt is left to get a reply. A draining task still accepts
/// connections, and deleting an entry just as its handshake completes would reset the connection.
pub(crate) const HANDSHAKE_GRACE: Duration = Duration::from_secs(1);

const SUBSYSTEM: u16 = 1 << 8;
const NEW: u16 = SUBSYSTEM;
const GET: u16 = SUBSYSTEM | 1;
const DELETE: u16 = SUBSYSTEM | 2;
const ANY_FAMILY: u8 = 0;

const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const STATUS: u16 = 3;
const PROTOCOL_INFO: u16 = 4;
const TIMEOUT: u16 = 7;
const ID: u16 = 12;
const ZONE: u16 = 18;
const TUPLE_ADDRESSES: u16 = 1;
const TUPLE_PROTOCOL: u16 = 2;
const SOURCE: [u16; 2] = [1, 3];
const DESTINATION: [u16; 2] = [2, 4];
const PROTOCOL_NUMBER: u16 = 1;
const SOURCE_PORT: u16 = 2;
const DESTINATION_PORT: u16 = 3;
const INFO_TCP: u16 = 1;
const TCP_STATE: u16 = 1;
/// The states in `linux/netfilter/nf_conntrack_tcp.h`.
const SYN_SENT: u8 = 1;
const ESTABLISHED: u8 = 3;
/// The default of `nf_conntrack_tcp_timeout_syn_sent`, in seconds.
const SYN_SENT_TIMEOUT: u32 = 120;
/// The mask of `NFNLGRP_CONNTRACK_DESTROY`.
const DESTROY_GROUP: u32 = 1 << 2;
/// `IPS_SEEN_REPLY` in `linux/netfilter/nf_conntrack_common.h`.
const SEEN_REPLY: u32 = 1 << 1;

/// A UDP flow, or a TCP connection attempt that has had no reply.
#[derive(Debug, PartialEq, Eq)]
struct Flow {
    family: u8,
    is_tcp: bool,
    /// Original destination address.
    to: SocketAddr,
    /// Task address that the destination was translated to.
    reply_source: IpAddr,
    /// Raw netlink attributes that identify the flow to the kernel.
    name: Vec<u8>,
}

/// Stale TCP connection attempts that are in their grace period. Maps each attempt's flow name to
/// the time of the scan that first found the attempt.
#[derive(Debug, Default)]
pub(crate) struct Handshakes(BTreeMap<Vec<u8>, Instant>);

impl Handshakes {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Splits stale flows into those to delete now and the connection attempts that must wait.
    fn take_due(self, mut stale: Vec<Flow>, now: Instant) -> (Vec<Flow>, Self) {
        let mut waiting = BTreeMap::new();
        stale.retain(|flow| {
            let since = self.0.get(&flow.name).copied().unwrap_or(now);
            let is_due = !flow.is_tcp || now.duration_since(since) >= HANDSHAKE_GRACE;
            if !is_due {
                waiting.insert(flow.name.clone(), since);
            }
            is_due
        });
        (stale, Self(waiting))
    }
}

/// Deletes the flows for which `is_stale(original destination, task address)` is true. Returns the
/// number deleted. Call it again after [`HANDSHAKE_GRACE`] unless `handshakes` is empty.
///
/// # Errors
/// Returns an error if listing or deleting flows fails.
pub(crate) fn forget(
    handshakes: &mut Handshakes,
    is_stale: impl Fn(SocketAddr, IpAddr) -> bool,
) -> io::Result<usize> {
    // A failed scan leaves `handshakes` empty. Otherwise the pending handshakes would make the
    // caller repeat the failing scan forever.
    let earlier = std::mem::take(handshakes);
    let pass = Pass::start()?;
    let stale = pass.list(|flow| is_stale(flow.to, flow.reply_source))?;
    let (due, waiting) = earlier.take_due(stale, Instant::now());
    *handshakes = waiting;
    pass.delete(&due)
}

/// Like [`forget`], but without a grace period. The first argument of `is_stale` is whether the flow is
/// a TCP connection attempt.
pub(crate) fn forget_now(is_stale: impl Fn(bool, SocketAddr, IpAddr) -> bool) -> io::Result<usize> {
    let pass = Pass::start()?;
    pass.delete(&pass.list(|flow| is_stale(flow.is_tcp, flow.to, flow.reply_source))?)
}

/// The addresses of the packets in one direction of a TCP connection, before their translation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Direction {
    pub(crate) from: SocketAddr,
    pub(crate) to: SocketAddr,
}

/// Returns the directions of established TCP connections whose sender `is_wanted` selects.
///
/// # Errors
/// Returns an error if listing the connections fails.
pub(crate) fn connections_from(is_wanted: impl Fn(IpAddr) -> bool) -> io::Result<Vec<Direction>> {
    let (pass, mut found) = (Pass::start()?, Vec::new());

    all(&pass.socket, pass.until, |entry| {
        if found.len() < DELETIONS_MAX {
            found.extend(read_directions(entry).into_iter().flatten().filter(|it| is_wanted(it.from.ip())));
        }
    })?;
    Ok(found)
}

/// The progress of a tracked connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    /// A TCP handshake that began within about a second.
    Starting,
    Unanswered,
    Refused,
    Open,
    Closed,
}

/// A TCP connection or a UDP flow, with the addresses that its client has used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tracked {
    pub(crate) from: SocketAddr,
    pub(crate) to: SocketAddr,
    pub(crate) protocol: Protocol,
    pub(crate) progress: Progress,
}

/// Visits the connections of the calling thread's network namespace.
///
/// # Errors
/// Returns an error if listing the connections fails, or lasts beyond `until`.
pub(crate) fn visit_tracked(until: Instant, mut visit: impl FnMut(Tracked)) -> io::Result<()> {
    all(&open()?, until, |entry| read_tracked(entry, false).into_iter().for_each(&mut visit))
}

/// Receives the entries that the kernel deletes. A refused connection is only visible in this way, because
/// the reset deletes its entry.
pub(crate) struct Deletions(OwnedFd);

impl Deletions {
    /// Subscribes in the calling thread's network namespace.
    pub(crate) fn subscribe() -> io::Result<Self> {
        let socket = open()?;
        socket.set_nonblocking(true)?;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, DESTROY_GROUP))?;
        Ok(Self(socket.into()))
    }

    /// Returns the events that are waiting. The kernel drops events while the socket's buffer is full.
    pub(crate) fn take(&self) -> Vec<Tracked> {
        let (mut buffer, mut events) = ([0; 2048], Vec::new());

        for _ in 0..EVENTS_MAX {
            match recv(self.0.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                Ok(count) => {
                    events.extend(next_message(&mut &buffer[..count]).and_then(|it| read_tracked(it.1, true)))
                }
                Err(Errno::ENOBUFS) => {}
                Err(_) => break,
            }
        }
        events
    }
}

fn read_tracked(body: &[u8], is_deleted: bool) -> Option<Tracked> {
    let attributes = body.get(ATTRIBUTES_OFFSET..)?;
    let number = |name| Some(u32::from_be_bytes(attribute(attributes, name)?.try_into().ok()?));
    let original = attribute(attributes, TUPLE_ORIGINAL)?;

    let protocol =
        match i32::from(*attribute(attribute(original, TUPLE_PROTOCOL)?, PROTOCOL_NUMBER)?.first()?) {
            libc::IPPROTO_TCP => Protocol::Tcp,
            libc::IPPROTO_UDP => Protocol::Udp,
            _ => return None,
        };
    let info = attribute(attributes, PROTOCOL_INFO).and_then(|info| attribute(info, INFO_TCP));
    let state = info.and_then(|tcp| attribute(tcp, TCP_STATE)?.first().copied());
    let has_reply = number(STATUS)? & SEEN_REPLY != 0;

    let progress = match (protocol, has_reply, state) {
        (Protocol::Udp, ..) | (_, true, Some(ESTABLISHED)) if !is_deleted => Progress::Open,
        (_, false, Some(SYN_SENT)) if number(TIMEOUT) >= Some(SYN_SENT_TIMEOUT - 1) => Progress::Starting,
        (_, false, Some(SYN_SENT)) => Progress::Unanswered,
        // An entry that has expired has no time left. Linux before 5.11 does not tell.
        (Protocol::Tcp, false, _) if is_deleted && (state.is_none() || number(TIMEOUT) > Some(0)) => {
            Progress::Refused
        }
        _ => Progress::Closed,
    };

    let port =
        u16::from_be_bytes(attribute(attribute(original, TUPLE_PROTOCOL)?, SOURCE_PORT)?.try_into().ok()?);
    Some(Tracked {
        from: SocketAddr::new(address(original, SOURCE)?, port),
        to: destination(original)?,
        protocol,
        progress,
    })
}

/// Returns `None` unless the entry is a TCP connection that has had a reply.
fn read_directions(body: &[u8]) -> Option<[Direction; 2]> {
    let attributes = body.get(ATTRIBUTES_OFFSET..)?;
    let status = u32::from_be_bytes(attribute(attributes, STATUS)?.try_into().ok()?);

    let direction = |number| {
        let tuple = attribute(attributes, number)?;
        let protocol = attribute(tuple, TUPLE_PROTOCOL)?;
        let is_tcp = i32::from(*attribute(protocol, PROTOCOL_NUMBER)?.first()?) == libc::IPPROTO_TCP;

        let port = u16::from_be_bytes(attribute(protocol, SOURCE_PORT)?.try_into().ok()?);
        let direction =
            Direction { from: SocketAddr::new(address(tuple, SOURCE)?, port), to: destination(tuple)? };
        (is_tcp && status & SEEN_REPLY != 0).then_some(direction)
    };
    Some([direction(TUPLE_ORIGINAL)?, direction(TUPLE_REPLY)?])
}

/// One round of listing and deleting flows, with a shared time limit.
struct Pass {
    socket: Socket,
    until: Instant,
}

impl Pass {
    fn start() -> io::Result<Self> {
        Ok(Self { socket: open()?, until: Instant::now() + PASS_TIMEOUT })
    }

    fn list(&self, is_stale: impl Fn(&Flow) -> bool) -> io::Result<Vec<Flow>> {
        let mut stale = Vec::new();
        all(&self.socket, self.until, |entry| {
            if stale.len() < DELETIONS_MAX {
                stale.extend(read_flow(entry).filter(&is_stale));
            }
        })?;
        Ok(stale)
    }

    /// Returns the number of flows that still existed.
    fn delete(&self, flows: &[Flow]) -> io::Result<usize> {
        let in_time = flows.iter().take_while(|_| Instant::now() <= self.until);
        in_time.map(|flow| delete_flow(&self.socket, flow).map(usize::from)).sum()
    }
}

/// Visits every entry. Dumps IPv4 and IPv6 together because the kernel walks its whole table for
/// each request.
fn all(socket: &Socket, until: Instant, mut visit: impl FnMut(&[u8])) -> io::Result<()> {
    socket.send(&message(GET, REQUEST | DUMP, ANY_FAMILY, &[]))?;
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut seen = 0;
    loop {
        let count = receive(socket, &mut buffer)?;
        let is_last = read_dump(&buffer[..count], |kind, body| {
            if kind == NEW {
                seen += 1;
                visit(body);
            }
        })?;
        if is_last {
            return Ok(());
        }
        if count == 0 || seen > FLOWS_MAX || Instant::now() > until {
            return Err(io::Error::other(
                "incomplete conntrack scan: too many entries, a timeout or an empty read",
            ));
        }
    }
}

/// Deletes a flow. Returns whether it still existed.
fn delete_flow(socket: &Socket, flow: &Flow) -> io::Result<bool> {
    socket.send(&message(DELETE, REQUEST | ACKNOWLEDGE, flow.family, &flow.name))?;
    let mut buffer = vec![0; BUFFER_BYTES];
    let count = receive(socket, &mut buffer)?;
    let mut rest = &buffer[..count];
    while let Some((kind, body)) = next_message(&mut rest) {
        if kind == ERROR {
            return match error(body) {
                Ok(()) => Ok(true),
                // The flow has already expired.
                Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
                Err(error) => Err(error),
            };
        }
    }
    Err(io::Error::other("the kernel did not acknowledge the deletion of a conntrack entry"))
}

fn address(tuple: &[u8], which: [u16; 2]) -> Option<IpAddr> {
    let addresses = attribute(tuple, TUPLE_ADDRESSES)?;
    let v4 = attribute(addresses, which[0]).and_then(|bytes| <[u8; 4]>::try_from(bytes).ok());
    let v6 = || attribute(addresses, which[1]).and_then(|bytes| <[u8; 16]>::try_from(bytes).ok());
    v4.map(IpAddr::from).or_else(|| v6().map(IpAddr::from))
}

fn destination(tuple: &[u8]) -> Option<SocketAddr> {
    let port = attribute(attribute(tuple, TUPLE_PROTOCOL)?, DESTINATION_PORT)?;
    Some(SocketAddr::new(address(tuple, DESTINATION)?, u16::from_be_bytes(port.try_into().ok()?)))
}

/// Returns the address to which `client` has sent the packets that were translated to `server`.
pub(crate) fn original_destination(
    is_tcp: bool,
    client: SocketAddrV4,
    server: SocketAddrV4,
) -> io::Result<SocketAddr> {
    thread_local! {
        static SOCKET: RefCell<Option<Socket>> = const { RefCell::new(None) };
    }
    let addresses = [
        encode_attribute(SOURCE[0], &server.ip().octets()),
        encode_attribute(DESTINATION[0], &client.ip().octets()),
    ];
    let protocol = [
        encode_attribute(
            PROTOCOL_NUMBER,
            &[if is_tcp { libc::IPPROTO_TCP } else { libc::IPPROTO_UDP } as u8],
        ),
        encode_attribute(SOURCE_PORT, &server.port().to_be_bytes()),
        encode_attribute(DESTINATION_PORT, &client.port().to_be_bytes()),
    ];
    let reply =
        nested(TUPLE_REPLY, &[nested(TUPLE_ADDRESSES, &addresses), nested(TUPLE_PROTOCOL, &protocol)]);
    // After a failure the socket is closed, so that a late response cannot answer the next request.
    let socket = SOCKET.take().map_or_else(open, Ok)?;
    socket.send(&message(GET, REQUEST, libc::AF_INET as u8, &reply))?;
    let mut buffer = [0; 2048];
    let count = receive(&socket, &mut buffer)?;
    SOCKET.set(Some(socket));
    let found = match next_message(&mut &buffer[..count]) {
        Some((ERROR, body)) => error(body).map(|()| None)?,
        Some((_, body)) => {
            body.get(ATTRIBUTES_OFFSET..).and_then(|it| destination(attribute(it, TUPLE_ORIGINAL)?))
        }
        None => None,
    };
    found.ok_or_else(|| io::Error::other("invalid conntrack entry"))
}

/// Parses a flow. Returns `None` if it is malformed or cannot move to another task.
fn read_flow(body: &[u8]) -> Option<Flow> {
    let (family, mut rest) = (*body.first()?, body.get(ATTRIBUTES_OFFSET..)?);
    let (mut original, mut reply, mut status, mut name) = (None, None, None, Vec::new());
    while let Some((number, content, whole)) = next_attribute(&mut rest) {
        match number {
            TUPLE_ORIGINAL => original = Some(content),
            TUPLE_REPLY => reply = Some(content),
            STATUS => status = content.try_into().ok().map(u32::from_be_bytes),
            _ => {}
        }
        if matches!(number, TUPLE_ORIGINAL | ID | ZONE) {
            name.extend(whole);
            name.resize(aligned(name.len()), 0);
        }
    }
    let (original, reply) = (original?, reply?);
    let protocol = attribute(attribute(original, TUPLE_PROTOCOL)?, PROTOCOL_NUMBER)?;
    let is_tcp = match i32::from(*protocol.first()?) {
        libc::IPPROTO_UDP => false,
        libc::IPPROTO_TCP if status? & SEEN_REPLY == 0 => true,
        _ => return None,
    };
    let (to, reply_source) = (destination(original)?, address(reply, SOURCE)?);
    (name.len() <= NAME_BYTES_MAX).then_some(Flow { family, is_tcp, to, reply_source, name })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::host::netlink::{DONE, encode_attribute};

    const NESTED: u16 = 1 << 15;

    fn tuple(number: u16, from: [u8; 4], to: [u8; 4], protocol: u8) -> Vec<u8> {
        let addresses = [encode_attribute(SOURCE[0], &from), encode_attribute(DESTINATION[0], &to)].concat();
        let protocol = [
            encode_attribute(PROTOCOL_NUMBER, &[protocol]),
            encode_attribute(2, &[1, 2]),
            encode_attribute(3, &[0, 53]),
        ]
        .concat();
        let inner = [
            encode_attribute(TUPLE_ADDRESSES | NESTED, &addresses),
            encode_attribute(TUPLE_PROTOCOL | NESTED, &protocol),
        ];
        encode_attribute(number | NESTED, &inner.concat())
    }

    /// Encodes a flow that has had a reply.
    fn flow(protocol: u8) -> Vec<u8> {
        flow_with_status(protocol, 0x18e)
    }

    fn flow_with_status(protocol: u8, status: u32) -> Vec<u8> {
        let attributes = [
            tuple(TUPLE_ORIGINAL, [10, 0, 0, 9], [10, 0, 0, 2], protocol),
            tuple(TUPLE_REPLY, [10, 0, 0, 3], [10, 0, 0, 9], protocol),
            encode_attribute(STATUS, &status.to_be_bytes()),
            encode_attribute(ID, &[1, 2, 3, 4]),
        ];
        message(NEW, 0, 2, &attributes.concat())
    }

    #[test]
    fn udp_flow_is_parsed_and_established_tcp_flow_is_skipped() {
        let bytes = [flow(17), flow(6), message(DONE, 0, 0, &[])].concat();
        let mut rest = &bytes[..];
        let (kind, body) = next_message(&mut rest).unwrap();
        let read = read_flow(body).unwrap();
        assert_eq!((kind, read.family), (NEW, 2));
        assert_eq!(
            (read.to, read.reply_source),
            (SocketAddr::from(([10, 0, 0, 2], 53)), IpAddr::from([10, 0, 0, 3]))
        );
        let name =
            [tuple(TUPLE_ORIGINAL, [10, 0, 0, 9], [10, 0, 0, 2], 17), encode_attribute(ID, &[1, 2, 3, 4])]
                .concat();
        assert_eq!(read.name, name);
        let (_, tcp) = next_message(&mut rest).unwrap();
        assert_eq!(read_flow(tcp), None, "established TCP connections should be skipped");
        assert_eq!(next_message(&mut rest).map(|(kind, _)| kind), Some(DONE));
        assert_eq!(next_message(&mut rest), None);
    }

    fn parsed(bytes: &[u8]) -> Vec<Flow> {
        vec![read_flow(next_message(&mut &bytes[..]).unwrap().1).unwrap()]
    }

    #[test]
    fn udp_flow_is_deleted_immediately() {
        let (due, waiting) = Handshakes::default().take_due(parsed(&flow(17)), Instant::now());
        assert_eq!((due.len(), waiting.is_empty()), (1, true));
    }

    #[test]
    fn unanswered_connection_attempt_is_deleted_after_grace_period() {
        let (attempt, start) = (flow_with_status(6, 0x188), Instant::now());
        let mut handshakes = Handshakes::default();
        for (elapsed, deleted) in [(Duration::ZERO, 0), (HANDSHAKE_GRACE / 2, 0), (HANDSHAKE_GRACE, 1)] {
            let due;
            (due, handshakes) = handshakes.take_due(parsed(&attempt), start + elapsed);
            assert_eq!(
                (due.len(), handshakes.is_empty()),
                (deleted, deleted == 1),
                "expected {deleted} deletions after {elapsed:?}"
            );
        }
    }

    #[test]
    fn completed_handshake_is_no_longer_tracked() {
        let start = Instant::now();
        let (_, waiting) = Handshakes::default().take_due(parsed(&flow_with_status(6, 0x188)), start);
        let (due, waiting) = waiting.take_due(Vec::new(), start + HANDSHAKE_GRACE);
        assert!(due.is_empty() && waiting.is_empty());
    }

    #[test]
    fn netlink_errors_are_parsed() {
        assert!(error(&0i32.to_ne_bytes()).is_ok());
        let absent = error(&(-libc::ENOENT).to_ne_bytes()).unwrap_err();
        assert_eq!(absent.raw_os_error(), Some(libc::ENOENT));
        assert!(error(&[1]).is_err() && error(&i32::MIN.to_ne_bytes()).is_err());
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_bytes_terminates_without_panic(mut bytes: Vec<u8>, at in 0usize..300, with: u8) {
            let mut changed = flow(17);
            let position = at % changed.len();
            changed[position] = with;
            bytes.extend(changed.iter().copied());
            for bytes in [&bytes, &changed] {
                let mut rest = &bytes[..];
                let mut count = 0;
                while let Some((_, body)) = next_message(&mut rest) {
                    let _ = (read_flow(body), error(body));
                    count += 1;
                    prop_assert!(count <= bytes.len());
                }
            }
        }
    }
}

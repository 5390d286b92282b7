//! The nftables rules that redirect a container's queries for its engine's resolver to this server.
//!
//! The table is created over netlink and is owned by the netlink socket. The kernel removes the
//! table when that socket closes, so the container falls back to the engine's resolver even if the
//! daemon is killed.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use socket2::Socket;

use super::PORT;
use crate::host::netlink::{
    self, ACKNOWLEDGE, ATTRIBUTES_OFFSET, BUFFER_BYTES, ERROR, REQUEST, encode_attribute, message,
};

/// The address of the engine's resolver in a container.
pub(super) const ENGINE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), PORT);
/// The address of this server in a container. Queries from it are not redirected.
pub(super) const SERVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 12);

const TABLE: &str = "shoal";
const CHAIN: &str = "dns";
/// Priority of the redirect chain. It runs before the engine's own NAT rules, which have
/// priority -100.
const PRIORITY: i32 = -110;

// From `linux/netfilter/nf_tables.h`. Attribute numbers are named where they are used.
const SUBSYSTEM: u16 = 10;
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
const NEW_TABLE: u16 = 0;
const NEW_CHAIN: u16 = 3;
const NEW_RULE: u16 = 6;
const CREATE: u16 = 0x400;
const APPEND: u16 = 0x800;
const NESTED: u16 = 0x8000;
const IPV4: u8 = 2;
const TCP: u8 = 6;
const UDP: u8 = 17;
/// Table flag, available since Linux 5.12.
const OWNER: u32 = 2;
const OUTPUT_HOOK: u32 = 3;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
const EQUAL: u32 = 0;
const NOT_EQUAL: u32 = 1;
const DESTINATION_NAT: u32 = 1;

/// Redirects queries in the calling thread's network namespace to these ports of [`SERVER`], until
/// the returned socket is closed.
pub(super) fn install(udp_port: u16, tcp_port: u16) -> io::Result<Socket> {
    // Hook number and priority.
    let hook = [number(1, OUTPUT_HOOK), encode_attribute(2, &PRIORITY.to_be_bytes())];
    let changes = [
        // Name and flags.
        change(NEW_TABLE, 0, &[text(1, TABLE), number(2, OWNER)]),
        // Table, name, hook and type.
        change(NEW_CHAIN, 0, &[text(1, TABLE), text(3, CHAIN), nested(4, &hook), text(7, "nat")]),
        rule(UDP, udp_port),
        rule(TCP, tcp_port),
    ];
    let socket = netlink::open()?;
    socket.send(&[delimiter(BATCH_BEGIN), changes.concat(), delimiter(BATCH_END)].concat())?;
    let (mut buffer, mut acknowledged) = (vec![0; BUFFER_BYTES], 0);
    while acknowledged < changes.len() {
        let length = netlink::receive(&socket, &mut buffer)?;
        let mut rest = &buffer[..length];
        while let Some((ERROR, body)) = netlink::next_message(&mut rest) {
            netlink::error(body)?;
            acknowledged += 1;
        }
    }
    Ok(socket)
}

/// Encodes `ip saddr != SERVER ip daddr ENGINE PROTOCOL dport 53 dnat to SERVER:PORT`.
fn rule(protocol: u8, port: u16) -> Vec<u8> {
    let load = |register, bytes: &[u8]| expression("immediate", &[number(1, register), value(2, bytes)]);
    let expressions = [
        compare((NETWORK_HEADER, 12), NOT_EQUAL, SERVER.octets()),
        compare((NETWORK_HEADER, 16), EQUAL, ENGINE.ip().octets()),
        compare((NETWORK_HEADER, 9), EQUAL, [protocol]),
        compare((TRANSPORT_HEADER, 2), EQUAL, ENGINE.port().to_be_bytes()),
        load(1, &SERVER.octets()),
        load(2, &port.to_be_bytes()),
        // Type, family, and the registers with the address and the port.
        expression("nat", &[number(1, DESTINATION_NAT), number(2, IPV4.into()), number(3, 1), number(5, 2)]),
    ];
    change(NEW_RULE, APPEND, &[text(1, TABLE), text(2, CHAIN), nested(4, &expressions)])
}

/// Encodes the expressions that load a header field into register 1 and compare it with `bytes`.
fn compare<const N: usize>((header, offset): (u32, u32), operator: u32, bytes: [u8; N]) -> Vec<u8> {
    let length = u32::try_from(N).unwrap_or_default();
    let load =
        expression("payload", &[number(1, 1), number(2, header), number(3, offset), number(4, length)]);
    [load, expression("cmp", &[number(1, 1), number(2, operator), value(3, &bytes)])].concat()
}

fn expression(name: &str, attributes: &[Vec<u8>]) -> Vec<u8> {
    nested(1, &[text(1, name), nested(2, attributes)])
}

fn change(kind: u16, flags: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    message(SUBSYSTEM << 8 | kind, REQUEST | ACKNOWLEDGE | CREATE | flags, IPV4, &attributes.concat())
}

/// Encodes the start or end of a transaction. Its resource ID selects the subsystem.
fn delimiter(kind: u16) -> Vec<u8> {
    let mut bytes = message(kind, REQUEST, 0, &[]);
    bytes.truncate(bytes.len() - ATTRIBUTES_OFFSET);
    bytes.extend(u32::from(SUBSYSTEM).to_be_bytes());
    bytes
}

fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    encode_attribute(kind | NESTED, &attributes.concat())
}

fn value(kind: u16, bytes: &[u8]) -> Vec<u8> {
    nested(kind, &[encode_attribute(1, bytes)])
}

fn number(kind: u16, number: u32) -> Vec<u8> {
    encode_attribute(kind, &number.to_be_bytes())
}

fn text(kind: u16, text: &str) -> Vec<u8> {
    encode_attribute(kind, &[text.as_bytes(), &[0]].concat())
}

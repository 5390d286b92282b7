//! The nftables rules that redirect a container's queries for its engine's resolver to this server.
//!
//! The kernel removes the rules with their socket, so the container falls back to the engine's
//! resolver if the proxy is killed.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use socket2::Socket;

use super::PORT;
use crate::host::owned_table::{Chain, IPV4, OUTPUT, Table, compare, expression, load, number};

/// The address of the engine's resolver in a container.
pub(super) const ENGINE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), PORT);
/// The address of this server in a container. Queries from it are not redirected.
pub(super) const SERVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 12);
/// Priority of the redirect chain. It runs before the engine's own NAT rules, which have
/// priority -100.
const PRIORITY: i32 = -110;

const TCP: u8 = 6;
const UDP: u8 = 17;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
const DESTINATION_NAT: u32 = 1;

/// Redirects queries in the calling thread's network namespace to these ports of [`SERVER`], until
/// the returned socket is closed.
pub(super) fn install(udp_port: u16, tcp_port: u16) -> io::Result<Socket> {
    let rules = vec![rule(UDP, udp_port), rule(TCP, tcp_port)];
    let chains = vec![Chain { name: "dns", kind: "nat", hook: OUTPUT, priority: PRIORITY, rules }];
    Table { family: IPV4, name: "shoal", chains }.install()
}

/// Encodes `ip saddr != SERVER ip daddr ENGINE PROTOCOL dport 53 dnat to SERVER:PORT`.
fn rule(protocol: u8, port: u16) -> Vec<Vec<u8>> {
    // Register, header, offset and length.
    let field = |header, offset, length| {
        expression("payload", &[number(1, 1), number(2, header), number(3, offset), number(4, length)])
    };
    vec![
        field(NETWORK_HEADER, 12, 4),
        compare(false, &SERVER.octets()),
        field(NETWORK_HEADER, 16, 4),
        compare(true, &ENGINE.ip().octets()),
        field(NETWORK_HEADER, 9, 1),
        compare(true, &[protocol]),
        field(TRANSPORT_HEADER, 2, 2),
        compare(true, &ENGINE.port().to_be_bytes()),
        load(1, &SERVER.octets()),
        load(2, &port.to_be_bytes()),
        // Type, family, and the registers with the address and the port.
        expression("nat", &[number(1, DESTINATION_NAT), number(2, IPV4.into()), number(3, 1), number(5, 2)]),
    ]
}

//! The addresses and names of simulated hosts, which are derived from their numbers.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

const PORT: u16 = 2377;

#[must_use]
pub fn ip(number: usize) -> IpAddr {
    let [.., high, low] = number.to_be_bytes();
    IpAddr::V4(Ipv4Addr::new(10, 0, high, low))
}

/// Returns the host number encoded in `ip`, or 0 for an IPv6 address.
#[must_use]
pub fn number(ip: IpAddr) -> usize {
    match ip {
        IpAddr::V4(ip) => usize::from(u16::from_be_bytes([ip.octets()[2], ip.octets()[3]])),
        IpAddr::V6(_) => 0,
    }
}

#[must_use]
pub fn address(number: usize) -> SocketAddr {
    SocketAddr::new(ip(number), PORT)
}

/// Parses the host number from a hostname such as `h3`.
#[must_use]
pub fn host_number(name: &str) -> Option<usize> {
    name.strip_prefix('h')?.parse().ok()
}

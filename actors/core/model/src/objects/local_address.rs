//! Recognizes addresses that webhooks and metric URLs may not reach by default.

use std::net::{IpAddr, Ipv6Addr};

/// Amazon EC2's metadata service for IPv6, which is outside the link-local range.
const EC2_METADATA: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);

/// Returns whether `address` is on this host or is link-local, like cloud metadata services. Such
/// services often trust local clients.
pub fn is_local(address: IpAddr) -> bool {
    match address.to_canonical() {
        // Linux connects 0.0.0.0 and :: to the loopback interface.
        IpAddr::V4(v4) => v4.is_loopback() || v4.is_link_local() || v4.is_unspecified(),
        IpAddr::V6(v6) => {
            v6.is_loopback() || v6.is_unicast_link_local() || v6.is_unspecified() || v6 == EC2_METADATA
        }
    }
}

/// Returns whether the host of a URL is known to be local without resolving it.
pub fn is_local_host(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost") || host.trim_matches(['[', ']']).parse().is_ok_and(is_local)
}

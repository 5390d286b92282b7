//! Reads the host's firewall rules, bridges and MTUs for `shoal doctor`. These functions block.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use rustix::net::sockopt;
use shoal_agent::doctor::{FirewallRules, Link};
use shoal_model::GATEWAY_BRIDGE;

use super::tools::run;

/// An address that only the default route covers (RFC 5737).
const EXTERNAL: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1)), 9);
/// The engine's default bridge.
const DEFAULT_BRIDGE: &str = "docker0";

/// Lists the packet filter rules for one address family.
#[must_use]
pub fn firewall_rules(is_ipv6: bool) -> FirewallRules {
    FirewallRules {
        is_ipv6,
        iptables: run(if is_ipv6 { "ip6tables" } else { "iptables" }, &["-w", "5", "-S"], ""),
        // --terse omits set elements: block lists can be very large.
        nftables: run("nft", &["--terse", "list", "ruleset"], ""),
    }
}

/// Returns the MTU of the route to `addr`, including limits learned from ICMP. Sends no packet.
#[must_use]
pub fn route_mtu(addr: SocketAddr) -> Option<u32> {
    let socket = match addr {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)),
    };
    let socket = socket.ok()?;
    socket.connect(addr).ok()?;
    if addr.is_ipv4() { sockopt::ip_mtu(&socket).ok() } else { sockopt::ipv6_mtu(&socket).ok() }
}

/// Returns the MTU of the default IPv4 route.
#[must_use]
pub fn uplink_mtu() -> Option<u32> {
    route_mtu(EXTERNAL)
}

/// Returns the engine's default bridge and its gateway bridge, if they have containers.
#[must_use]
pub fn bridges() -> Vec<Link> {
    let running =
        getifaddrs().into_iter().flatten().filter(|it| it.flags.contains(InterfaceFlags::IFF_RUNNING));
    let names: BTreeSet<_> = running.map(|interface| interface.interface_name).collect();
    let names = names.into_iter().filter(|name| name == DEFAULT_BRIDGE || name == GATEWAY_BRIDGE);
    names.filter_map(|name| Some(Link { mtu: interface_mtu(&name)?, name })).collect()
}

/// Uses an ioctl, because `/sys` may belong to another network namespace.
fn interface_mtu(name: &str) -> Option<u32> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    // SAFETY: `ifreq` contains only integers and pointers, for which all zeros is valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, byte) in request.ifr_name.iter_mut().zip(name.bytes().take(libc::IFNAMSIZ - 1)) {
        *to = byte as libc::c_char;
    }
    // SAFETY: `SIOCGIFMTU` reads the NUL-terminated name, and stores its result in `ifru_mtu`.
    let mtu = unsafe {
        let status =
            libc::ioctl(std::os::fd::AsRawFd::as_raw_fd(&socket), libc::SIOCGIFMTU as _, &raw mut request);
        (status == 0).then_some(request.ifr_ifru.ifru_mtu)
    };
    mtu?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_has_a_large_mtu() {
        assert!(interface_mtu("lo") > Some(1500));
        assert!(route_mtu((Ipv4Addr::LOCALHOST, 9).into()) > Some(1500));
        assert_eq!(interface_mtu("no-such-interface-at-all"), None);
    }
}

//! Helpers for listing and normalizing this host's IP addresses.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::sys::socket::SockaddrStorage;

/// Returns this host's addresses, except for IPv6 link-local ones.
///
/// # Errors
/// Fails if the network interfaces cannot be listed.
pub fn own_addresses() -> io::Result<Vec<IpAddr>> {
    let all = getifaddrs()?.filter_map(|found| ip(found.address.as_ref()?));
    let mut found: Vec<IpAddr> =
        all.filter(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())).collect();
    found.sort_unstable();
    found.dedup();
    Ok(found)
}

/// Returns an address of the interface `name`, preferring IPv4. Ignores IPv6 link-local addresses.
#[must_use]
pub fn address_of_interface(name: &str) -> Option<IpAddr> {
    let found = getifaddrs().ok()?.filter(|found| found.interface_name == name);
    let mut found: Vec<IpAddr> = found.filter_map(|found| ip(found.address.as_ref()?)).collect();
    found.retain(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()));
    found.sort_unstable();
    found.first().copied()
}

/// Returns the addresses of all interfaces with their prefixes, unfiltered.
pub(crate) fn all_networks() -> io::Result<Vec<IpNet>> {
    Ok(getifaddrs()?.filter_map(|found| network(&found)).collect())
}

/// Returns the addresses of all interfaces, unfiltered.
pub(crate) fn all_addresses() -> io::Result<BTreeSet<IpAddr>> {
    Ok(all_networks()?.iter().map(IpNet::addr).collect())
}

fn network(found: &InterfaceAddress) -> Option<IpNet> {
    IpNet::with_netmask(ip(found.address.as_ref()?)?, ip(found.netmask.as_ref()?)?).ok()
}

/// Returns the addresses of the interface `name` with their prefixes, except for link-local ones.
pub(crate) fn networks_of(name: &str) -> io::Result<Vec<IpNet>> {
    // `name` may be an alternative name.
    let primary =
        nix::net::if_::if_nametoindex(name).and_then(nix::net::if_::if_indextoname).unwrap_or_default();
    networks_where(|name| name.as_bytes() == primary.as_bytes())
}

/// Like [`networks_of`], for all interfaces whose primary name matches.
pub(crate) fn networks_where(matches: impl Fn(&str) -> bool) -> io::Result<Vec<IpNet>> {
    let found = getifaddrs()?.filter(|found| matches(&found.interface_name));
    let found = found.filter_map(|found| network(&found));
    Ok(found.filter(|net| !matches!(net.addr(), IpAddr::V6(ip) if ip.is_unicast_link_local())).collect())
}

fn ip(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
}

/// Converts an IPv4-mapped IPv6 address, as reported by dual-stack sockets, to plain IPv4.
pub(crate) fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_addresses_include_loopback() {
        let own = own_addresses().unwrap();
        assert!(own.contains(&IpAddr::from([127, 0, 0, 1])), "{own:?}");
    }
}

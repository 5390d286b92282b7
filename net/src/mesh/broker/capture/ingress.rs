//! The ingress namespace, which is connected to the engine's gateway bridge.
//!
//! It is separate from the overlay namespace, because clients can have addresses in overlay subnets.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use ipnet::{IpNet, Ipv4Net};
use shoal_model::GATEWAY_BRIDGE;

use crate::host::addresses::networks_of;
use crate::host::links;
use crate::host::namespace::{Namespace, set_sysctl};
use crate::host::rtnetlink::{MAIN_TABLE, Route, Rtnetlink, Target};
use crate::host::tools::run;

/// The address of the sockets that receive all packets in the namespace.
pub(in crate::mesh) const INGRESS_LISTENER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);
pub(super) const HOST_DEVICE: &str = "shoal-ingress";
const DEVICE: &str = "eth0";

/// Prepares a new ingress namespace, in which it must be called.
pub(crate) fn prepare_ingress() -> io::Result<()> {
    // The kernel may lack IPv6.
    let _ = set_sysctl("ipv6/conf/default/disable_ipv6", "1");
    Rtnetlink::open()?.set_up("lo")
}

/// Returns an address of the bridge's subnet that no container has.
///
/// The engine never allocates the lowest one, which is an ordinary address since Linux 5.14. Older
/// kernels get the last one, because the engine allocates from the start.
fn address_in(gateway: Ipv4Net, is_broadcast: impl Fn(Ipv4Addr) -> bool) -> Option<Ipv4Addr> {
    let lowest = Some(gateway.network()).filter(|lowest| !is_broadcast(*lowest));
    lowest.into_iter().chain(gateway.hosts().rev()).find(|address| *address != gateway.addr())
}

/// Asks the kernel, without sending a packet.
fn is_broadcast(address: Ipv4Addr) -> bool {
    let connected =
        UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|socket| socket.connect((address, 1)));
    connected.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

/// Connects the namespace to the gateway bridge unless it is connected, and returns its address.
pub(super) fn connect(ingress: &Namespace) -> io::Result<Ipv4Addr> {
    let gateway = networks_of(GATEWAY_BRIDGE)?.into_iter().find_map(|address| match address {
        IpNet::V4(gateway) => Some((gateway.addr(), address_in(gateway, is_broadcast)?)),
        IpNet::V6(_) => None,
    });
    let missing = || io::Error::other("the engine has not created it: check that the engine is running");
    let (gateway, address) = gateway.ok_or_else(missing)?;
    let (host, own) = (Rtnetlink::open()?, IpNet::from(IpAddr::V4(address)));
    let is_plugged =
        host.describe(HOST_DEVICE).is_ok_and(|(_, bridge)| bridge == links::index(GATEWAY_BRIDGE));
    if is_plugged && ingress.enter(|| networks_of(DEVICE))? == [own] {
        return Ok(address);
    }
    // The namespace's sockets survive this, so connections only pause.
    host.delete_link(HOST_DEVICE)?;
    let (mtu, outside) = (host.describe(GATEWAY_BRIDGE)?.0, Namespace::current()?);
    ingress.enter(|| {
        run("nft", &["-f", "-"], &rules()).map_err(io::Error::other)?;
        let kernel = Rtnetlink::open()?;
        kernel.add_veth(DEVICE, HOST_DEVICE, &outside, mtu)?;
        kernel.set_mac(DEVICE, links::mac_address(address.into()))?;
        kernel.set_up(DEVICE)?;
        // Without a route to the subnet, replies to the bridge's containers also pass the host's NAT.
        kernel.add_address(DEVICE, own)?;
        let target = Target::Gateway(DEVICE.to_owned(), gateway.into());
        kernel.replace_route(&Route { destination: Ipv4Net::default().into(), target }, MAIN_TABLE)
    })?;
    // A bridge without a fixed MAC address takes the lowest one of its ports.
    host.set_mac(HOST_DEVICE, [0xfe, 0xff, 0xff, 0xff, 0xff, 0xff])?;
    host.plug(HOST_DEVICE, GATEWAY_BRIDGE)?;
    Ok(address)
}

fn rules() -> String {
    format!(
        "add table ip shoal
delete table ip shoal
table ip shoal {{
  chain prerouting {{
    type filter hook prerouting priority -150; policy accept;
    meta l4proto tcp tproxy to {INGRESS_LISTENER}
    meta l4proto udp tproxy to {INGRESS_LISTENER}
  }}
}}
"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_the_lowest_one_unless_that_is_for_broadcasts() {
        let address =
            |gateway: &str, is_old| address_in(gateway.parse().unwrap(), |_| is_old).unwrap().to_string();
        assert_eq!(address("172.18.0.1/16", false), "172.18.0.0");
        assert_eq!(address("172.18.0.1/16", true), "172.18.255.254");
        assert_eq!(address("10.9.8.254/24", true), "10.9.8.253");
    }
}

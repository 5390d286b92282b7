//! Creates and configures network devices in the calling thread's namespace.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, AsRawFd as _};

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use netlink_packet_route::link::{
    InfoBridge, InfoBridgePort, InfoData, InfoKind, InfoPortData, InfoPortKind, InfoVeth, LinkAttribute,
    LinkFlags, LinkInfo, LinkMessage, Prop,
};
use nix::net::if_::{if_indextoname, if_nameindex, if_nametoindex};

use super::namespace::Namespace;
use super::rtnetlink::{Rtnetlink, family};

/// Returns a device's index, which changes when the device is created again.
#[must_use]
pub fn index(device: &str) -> Option<u32> {
    if_nametoindex(device).ok()
}

/// Resolves an [alternative name](add_alternative_name), which firewall rules cannot match.
pub(crate) fn primary_name(device: &str) -> Option<String> {
    if_indextoname(index(device)?).ok()?.into_string().ok()
}

pub(crate) fn names() -> io::Result<Vec<String>> {
    Ok(if_nameindex()?.iter().map(|device| device.name().to_string_lossy().into_owned()).collect())
}

/// Gives a device a second name, by which the kernel also finds it.
///
/// # Errors
/// Fails if the device is missing, the name is in use, or the kernel is older than Linux 5.5.
pub fn add_alternative_name(device: &str, name: &str) -> io::Result<()> {
    let message = link(vec![named(device), LinkAttribute::PropList(vec![Prop::AltIfName(name.to_owned())])]);
    Rtnetlink::open()?.change(Message::NewLinkProp(message), NLM_F_CREATE | NLM_F_EXCL)
}

/// Derives a MAC address as Swarm does, so that neighbor caches stay valid when an address is reused.
pub(crate) fn mac_address(address: IpAddr) -> [u8; 6] {
    let [a, b, c, d] = match address {
        IpAddr::V4(address) => address.octets(),
        IpAddr::V6(address) => (address.to_bits() as u32).to_be_bytes(),
    };
    [0x02, 0x42, a, b, c, d]
}

/// Returns [`mac_address`] in its usual notation.
pub(crate) fn mac_address_text(address: IpAddr) -> String {
    mac_address(address).map(|byte| format!("{byte:02x}")).join(":")
}

fn link(attributes: Vec<LinkAttribute>) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.attributes = attributes;
    message
}

fn named(device: &str) -> LinkAttribute {
    LinkAttribute::IfName(device.to_owned())
}

fn address_message(device: &str, address: IpNet) -> io::Result<AddressMessage> {
    let mut message = AddressMessage::default();
    message.header.family = family(address.addr());
    message.header.prefix_len = address.prefix_len();
    message.header.flags = AddressHeaderFlags::NoDad;
    message.header.index = if_nametoindex(device)?;
    message.attributes =
        vec![AddressAttribute::Local(address.addr()), AddressAttribute::Address(address.addr())];
    Ok(message)
}

impl Rtnetlink {
    pub(crate) fn add_bridge(&self, name: &str, mac: [u8; 6]) -> io::Result<()> {
        // Without a querier, snooping would stop forwarding multicast after a few minutes.
        let settings = InfoData::Bridge(vec![InfoBridge::MulticastSnooping(false)]);
        let info = LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Bridge), LinkInfo::Data(settings)]);
        let message = link(vec![named(name), LinkAttribute::Address(mac.into()), info]);
        self.change(Message::NewLink(message), NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Creates a veth pair with one end here, and the other in `namespace`. Both ends are down.
    pub(crate) fn add_veth(&self, name: &str, peer: &str, namespace: &Namespace, mtu: u32) -> io::Result<()> {
        let there = LinkAttribute::NetNsFd(namespace.as_fd().as_raw_fd());
        let peer =
            InfoData::Veth(vec![InfoVeth::Peer(link(vec![named(peer), LinkAttribute::Mtu(mtu), there]))]);
        let info = LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Veth), LinkInfo::Data(peer)]);
        let message = link(vec![named(name), LinkAttribute::Mtu(mtu), info]);
        self.change(Message::NewLink(message), NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Deletes a device if it exists. This blocks for tens of milliseconds.
    pub(crate) fn delete_link(&self, device: &str) -> io::Result<()> {
        match self.change(Message::DelLink(link(vec![named(device)])), 0) {
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(()),
            deleted => deleted,
        }
    }

    pub(crate) fn set_up(&self, device: &str) -> io::Result<()> {
        let mut message = link(vec![named(device)]);
        (message.header.flags, message.header.change_mask) = (LinkFlags::Up, LinkFlags::Up);
        self.change(Message::SetLink(message), 0)
    }

    /// Renames a device that is down, and moves it to a group that firewall rules can match. Does
    /// nothing if the device is missing.
    pub(crate) fn rename(&self, device: &str, name: &str, group: u32) -> io::Result<()> {
        let Some(index) = index(device) else { return Ok(()) };
        let mut message = link(vec![named(name), LinkAttribute::Group(group)]);
        message.header.index = index;
        self.change(Message::SetLink(message), 0)
    }

    pub(crate) fn set_mac(&self, device: &str, mac: [u8; 6]) -> io::Result<()> {
        self.change(Message::SetLink(link(vec![named(device), LinkAttribute::Address(mac.into())])), 0)
    }

    /// Makes `device` a port of `bridge`, and sets it up.
    pub(crate) fn plug(&self, device: &str, bridge: &str) -> io::Result<()> {
        let message = link(vec![named(device), LinkAttribute::Controller(if_nametoindex(bridge)?)]);
        self.change(Message::SetLink(message), 0)?;
        self.set_up(device)
    }

    /// Lets a bridge send a packet back out of the port on which it arrived.
    pub(crate) fn set_hairpin(&self, port: &str) -> io::Result<()> {
        let hairpin = InfoPortData::BridgePort(vec![InfoBridgePort::HairpinMode(true)]);
        let info = vec![LinkInfo::PortKind(InfoPortKind::Bridge), LinkInfo::PortData(hairpin)];
        self.change(Message::NewLink(link(vec![named(port), LinkAttribute::LinkInfo(info)])), 0)
    }

    /// Returns a device's MTU, and the index of its bridge if it has one.
    pub(crate) fn describe(&self, device: &str) -> io::Result<(u32, Option<u32>)> {
        let (mut mtu, mut bridge) = (0, None);
        self.request(Message::GetLink(link(vec![named(device)])), NLM_F_ACK, |message| {
            let Message::NewLink(link) = message else { return };
            for attribute in link.attributes {
                match attribute {
                    LinkAttribute::Mtu(bytes) => mtu = bytes,
                    LinkAttribute::Controller(index) => bridge = Some(index),
                    _ => {}
                }
            }
        })?;
        Ok((mtu, bridge))
    }

    /// Adds an address unless the device has it.
    pub(crate) fn add_address(&self, device: &str, address: IpNet) -> io::Result<()> {
        self.change(Message::NewAddress(address_message(device, address)?), NLM_F_CREATE | NLM_F_REPLACE)
    }

    pub(crate) fn delete_address(&self, device: &str, address: IpNet) -> io::Result<()> {
        self.change(Message::DelAddress(address_message(device, address)?), 0)
    }
}

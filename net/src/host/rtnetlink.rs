//! An rtnetlink client for routes, policy rules, proxy neighbor entries and bridge ports.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;
use std::{fmt, io};

use ipnet::IpNet;
use netlink_packet_core::{
    NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkHeader,
    NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::link::{
    InfoBridgePort, InfoPortData, InfoPortKind, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use netlink_sys::protocols::NETLINK_ROUTE;
use netlink_sys::{Socket, SocketAddr};
use nix::errno::Errno;
use nix::net::if_::{if_indextoname, if_nametoindex};
use socket2::SockRef;

/// Read timeout for kernel responses.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) const FAMILIES: [AddressFamily; 2] = [AddressFamily::Inet, AddressFamily::Inet6];

/// A route in one of Shoal's routing tables.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route {
    pub(crate) destination: IpNet,
    pub(crate) target: Target,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    /// Packets are delivered to this host.
    Local,
    /// Packets are sent directly through the named device.
    Device(String),
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "route to {} via {}", self.destination, self.device())
    }
}

impl Route {
    pub(crate) fn family(&self) -> AddressFamily {
        family(self.destination.addr())
    }

    fn device(&self) -> &str {
        match &self.target {
            Target::Local => "lo",
            Target::Device(device) => device,
        }
    }

    fn message(&self, table: u32) -> io::Result<RouteMessage> {
        let mut message = RouteMessage::default();
        message.header.address_family = self.family();
        message.header.destination_prefix_length = self.destination.prefix_len();
        (message.header.kind, message.header.scope) = match self.target {
            Target::Local => (RouteType::Local, RouteScope::Host),
            Target::Device(_) => (RouteType::Unicast, RouteScope::Link),
        };
        message.attributes = vec![
            RouteAttribute::Destination(self.destination.addr().into()),
            RouteAttribute::Oif(if_nametoindex(self.device())?),
            RouteAttribute::Table(table),
        ];
        Ok(message)
    }

    /// Parses a route. Returns `None` for kinds that Shoal never creates, or if the device no
    /// longer exists.
    fn read(message: &RouteMessage) -> Option<Self> {
        let (mut address, mut device) = (None, None);
        for attribute in &message.attributes {
            match attribute {
                RouteAttribute::Destination(RouteAddress::Inet(ip)) => address = Some(IpAddr::V4(*ip)),
                RouteAttribute::Destination(RouteAddress::Inet6(ip)) => address = Some(IpAddr::V6(*ip)),
                RouteAttribute::Oif(index) => device = if_indextoname(*index).ok()?.into_string().ok(),
                _ => {}
            }
        }
        // The default route has no destination.
        let address = address.or_else(|| unspecified(message.header.address_family))?;
        let target = match message.header.kind {
            RouteType::Local => Target::Local,
            _ => Target::Device(device?),
        };
        let destination = IpNet::new(address, message.header.destination_prefix_length).ok()?;
        Some(Self { destination, target })
    }
}

fn family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

fn unspecified(family: AddressFamily) -> Option<IpAddr> {
    match family {
        AddressFamily::Inet => Some(IpAddr::from([0; 4])),
        AddressFamily::Inet6 => Some(IpAddr::from([0; 16])),
        _ => None,
    }
}

/// Retries `read` on `EINTR`. Reads with a timeout are interrupted when a stopped process resumes
/// (see signal(7)).
pub(crate) fn retry_on_eintr<T>(mut read: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match read() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            read => return read,
        }
    }
}

/// An rtnetlink socket.
pub(crate) struct Rtnetlink(Socket);

impl Rtnetlink {
    pub(crate) fn open() -> io::Result<Self> {
        let mut socket = Socket::new(NETLINK_ROUTE)?;
        socket.bind_auto()?;
        socket.connect(&SocketAddr::new(0, 0))?;
        // Kernels before 4.20 lack strict checking and dump all tables regardless of the filter.
        let _ = socket.set_netlink_get_strict_chk(true);
        SockRef::from(&socket).set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        Ok(Self(socket))
    }

    /// Sends a request and passes each response message to `take`.
    fn request(&self, message: Message, flags: u16, mut take: impl FnMut(Message)) -> io::Result<()> {
        let mut header = NetlinkHeader::default();
        header.flags = NLM_F_REQUEST | flags;
        let mut request = NetlinkMessage::new(header, NetlinkPayload::from(message));
        request.finalize();
        let mut bytes = vec![0; request.buffer_len()];
        request.serialize(&mut bytes);
        self.0.send(&bytes, 0)?;
        loop {
            let (piece, _) = retry_on_eintr(|| self.0.recv_from_full())?;
            let mut rest = piece.as_slice();
            while let Some(length) = rest.first_chunk() {
                let length = usize::try_from(u32::from_ne_bytes(*length)).unwrap_or(usize::MAX);
                let message = NetlinkMessage::<Message>::deserialize(rest);
                rest = rest.get(length.max(1).next_multiple_of(4)..).unwrap_or_default();
                // Skip unparsable messages from newer kernels. They describe entries that Shoal did
                // not create.
                let Ok(message) = message else { continue };
                match message.payload {
                    NetlinkPayload::Done(done) if done.code == 0 => return Ok(()),
                    NetlinkPayload::Done(done) => {
                        return Err(io::Error::from_raw_os_error(done.code.saturating_neg()));
                    }
                    NetlinkPayload::Error(error) if error.code.is_none() => return Ok(()),
                    NetlinkPayload::Error(error) => return Err(error.to_io()),
                    NetlinkPayload::InnerMessage(message) => take(message),
                    _ => {}
                }
            }
        }
    }

    fn change(&self, message: Message, flags: u16) -> io::Result<()> {
        self.request(message, NLM_F_ACK | flags, |_| {})
    }

    /// Returns whether the device is administratively down.
    pub(crate) fn is_down(&self, device: &str) -> io::Result<bool> {
        let (mut request, mut is_down) = (LinkMessage::default(), false);
        request.header.index = if_nametoindex(device)?;
        self.request(Message::GetLink(request), NLM_F_ACK, |message| {
            is_down |=
                matches!(message, Message::NewLink(link) if !link.header.flags.contains(LinkFlags::Up));
        })?;
        Ok(is_down)
    }

    /// Lists the routes in `table`, skipping kinds that Shoal never creates. A missing table counts
    /// as empty.
    pub(crate) fn routes(&self, family: AddressFamily, table: u32) -> io::Result<BTreeSet<Route>> {
        let mut request = RouteMessage::default();
        request.header.address_family = family;
        request.attributes.push(RouteAttribute::Table(table));
        let mut routes = BTreeSet::new();
        let asked = self.request(Message::GetRoute(request), NLM_F_DUMP, |message| {
            if let Message::NewRoute(route) = message
                && route.header.address_family == family
                && route.attributes.contains(&RouteAttribute::Table(table))
            {
                routes.extend(Route::read(&route));
            }
        });
        match asked {
            Err(error) if error.raw_os_error() == Some(Errno::ENOENT as i32) => Ok(BTreeSet::new()),
            asked => asked.map(|()| routes),
        }
    }

    /// Adds a route, replacing any route to the same destination.
    pub(crate) fn replace_route(&self, route: &Route, table: u32) -> io::Result<()> {
        let mut message = route.message(table)?;
        message.header.protocol = RouteProtocol::Boot;
        self.change(Message::NewRoute(message), NLM_F_CREATE | NLM_F_REPLACE)
    }

    pub(crate) fn delete_route(&self, route: &Route, table: u32) -> io::Result<()> {
        let mut message = route.message(table)?;
        message.header.scope = RouteScope::NoWhere;
        self.change(Message::DelRoute(message), 0)
    }

    /// Ensures that a policy rule with priority `number` selects the routing table with the same
    /// number. If `mark` is set, the rule matches only packets with that mark.
    pub(crate) fn add_rule(&self, family: AddressFamily, number: u32, mark: Option<u32>) -> io::Result<()> {
        let mut request = RuleMessage::default();
        request.header.family = family;
        let mut exists = false;
        self.request(Message::GetRule(request.clone()), NLM_F_DUMP, |message| {
            if let Message::NewRule(rule) = message
                && rule.header.family == family
            {
                exists |= rule.attributes.contains(&RuleAttribute::Priority(number));
            }
        })?;
        if exists {
            return Ok(());
        }
        request.header.action = RuleAction::ToTable;
        request.attributes = vec![RuleAttribute::Priority(number), RuleAttribute::Table(number)];
        request.attributes.extend(mark.map(RuleAttribute::FwMark));
        self.change(Message::NewRule(request), NLM_F_CREATE | NLM_F_EXCL)
    }

    fn delete_rule(&self, family: AddressFamily, number: u32) -> io::Result<()> {
        let mut request = RuleMessage::default();
        request.header.family = family;
        request.attributes.push(RuleAttribute::Priority(number));
        self.change(Message::DelRule(request), 0)
    }

    /// Deletes a table's routes and its policy rule, if they exist.
    pub(crate) fn clear_table(&self, family: AddressFamily, number: u32) {
        for route in self.routes(family, number).unwrap_or_default() {
            let _ = self.delete_route(&route, number);
        }
        // Two daemon processes may have raced to add the rule, so delete duplicates too.
        let _ = (0..4).take_while(|_| self.delete_rule(family, number).is_ok()).count();
    }

    /// Lists the proxy NDP entries as pairs of device and IPv6 address.
    pub(crate) fn proxied(&self) -> io::Result<BTreeSet<(String, IpAddr)>> {
        let mut request = NeighbourMessage::default();
        request.header.family = AddressFamily::Inet6;
        request.header.flags = NeighbourFlags::Proxy;
        let mut proxied = BTreeSet::new();
        self.request(Message::GetNeighbour(request), NLM_F_DUMP, |message| {
            let Message::NewNeighbour(neighbour) = message else { return };
            let address = neighbour.attributes.iter().find_map(|attribute| match attribute {
                NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => Some(IpAddr::V6(*ip)),
                _ => None,
            });
            let device =
                if_indextoname(neighbour.header.ifindex).ok().and_then(|name| name.into_string().ok());
            proxied.extend(device.zip(address));
        })?;
        Ok(proxied)
    }

    /// Adds a proxy NDP entry for `address` on `device`.
    pub(crate) fn add_proxied(&self, device: &str, address: IpAddr) -> io::Result<()> {
        self.change(Message::NewNeighbour(proxied(device, address)?), NLM_F_CREATE | NLM_F_EXCL)
    }

    pub(crate) fn delete_proxied(&self, device: &str, address: IpAddr) -> io::Result<()> {
        self.change(Message::DelNeighbour(proxied(device, address)?), 0)
    }

    /// Returns the interface indexes of a bridge's ports.
    pub(crate) fn ports(&self, bridge: &str) -> io::Result<Vec<u32>> {
        let bridge = LinkAttribute::Controller(if_nametoindex(bridge)?);
        let mut request = LinkMessage::default();
        request.attributes.push(bridge.clone());
        let mut ports = Vec::new();
        self.request(Message::GetLink(request), NLM_F_DUMP, |message| {
            if let Message::NewLink(link) = message
                && link.attributes.contains(&bridge)
            {
                ports.push(link.header.index);
            }
        })?;
        Ok(ports)
    }

    /// Enables hairpin mode, which lets the bridge send a packet back out of the port it arrived
    /// on.
    pub(crate) fn set_hairpin(&self, port: u32) -> io::Result<()> {
        let mut request = LinkMessage::default();
        request.header.index = port;
        let hairpin = InfoPortData::BridgePort(vec![InfoBridgePort::HairpinMode(true)]);
        let info = vec![LinkInfo::PortKind(InfoPortKind::Bridge), LinkInfo::PortData(hairpin)];
        request.attributes.push(LinkAttribute::LinkInfo(info));
        self.change(Message::NewLink(request), 0)
    }
}

fn proxied(device: &str, address: IpAddr) -> io::Result<NeighbourMessage> {
    let mut message = NeighbourMessage::default();
    message.header.family = family(address);
    message.header.ifindex = if_nametoindex(device)?;
    message.header.state = NeighbourState::Permanent;
    message.header.flags = NeighbourFlags::Proxy;
    let address = match address {
        IpAddr::V4(ip) => NeighbourAddress::Inet(ip),
        IpAddr::V6(ip) => NeighbourAddress::Inet6(ip),
    };
    message.attributes.push(NeighbourAttribute::Destination(address));
    Ok(message)
}

#[cfg(test)]
mod tests {
    use nix::sched::{CloneFlags, unshare};

    use super::*;

    #[test]
    fn route_message_round_trips() {
        for (destination, target) in [
            ("10.1.0.2/32", Target::Local),
            ("10.1.0.0/16", Target::Device("lo".into())),
            ("fd00::3/128", Target::Device("lo".into())),
            ("::/0", Target::Local),
        ] {
            let route = Route { destination: destination.parse().unwrap(), target };
            assert_eq!(Route::read(&route.message(5300).unwrap()), Some(route));
        }
    }

    #[test]
    fn interrupted_read_is_repeated() {
        let mut reads = [Err(io::ErrorKind::Interrupted.into()), Ok(7), Ok(8)].into_iter();
        assert_eq!(retry_on_eintr(|| reads.next().unwrap()).unwrap(), 7);
    }

    #[test]
    fn kernel_routes_and_neighbors_can_be_listed() {
        let kernel = Rtnetlink::open().unwrap();
        let local = kernel.routes(AddressFamily::Inet, 255).unwrap();
        assert!(local.iter().any(|route| route.target == Target::Local), "{local:?}");
        // Listing a table that does not exist returns no routes.
        assert_eq!(kernel.routes(AddressFamily::Inet, 987_654).unwrap(), BTreeSet::new());
        kernel.proxied().unwrap();
    }

    /// Runs in a new network namespace, so it needs root.
    #[test]
    fn routes_rules_and_neighbors_can_be_added_and_deleted() {
        if let Err(error) = unshare(CloneFlags::CLONE_NEWNET) {
            println!("skipped: routes_rules_and_neighbors_can_be_added_and_deleted needs root ({error})");
            return;
        }
        let kernel = Rtnetlink::open().unwrap();
        let mut up = LinkMessage::default();
        up.header.index = 1;
        (up.header.flags, up.header.change_mask) = (LinkFlags::Up, LinkFlags::Up);
        kernel.change(Message::NewLink(up), 0).unwrap();
        let wanted: BTreeSet<Route> = [
            ("10.1.0.2/32", Target::Local),
            ("10.1.0.0/16", Target::Device("lo".into())),
            ("fd00::2/128", Target::Local),
            ("fd00::3/128", Target::Device("lo".into())),
            ("fd00::/64", Target::Device("lo".into())),
        ]
        .map(|(destination, target)| Route { destination: destination.parse().unwrap(), target })
        .into();
        for _ in 0..2 {
            wanted.iter().for_each(|route| kernel.replace_route(route, 5300).unwrap());
        }
        let read = || -> BTreeSet<Route> {
            FAMILIES.into_iter().flat_map(|family| kernel.routes(family, 5300).unwrap()).collect()
        };
        assert_eq!(read(), wanted);
        for family in FAMILIES {
            kernel.add_rule(family, 5300, None).unwrap();
            kernel.add_rule(family, 5300, None).unwrap();
            kernel.add_rule(family, 5301, Some(5301)).unwrap();
            kernel.clear_table(family, 5300);
            assert!(kernel.delete_rule(family, 5300).is_err());
            kernel.delete_rule(family, 5301).unwrap();
        }
        assert_eq!(read(), BTreeSet::new());
        let address = "fd00::9".parse().unwrap();
        kernel.add_proxied("lo", address).unwrap();
        assert_eq!(kernel.proxied().unwrap(), BTreeSet::from([("lo".to_owned(), address)]));
        kernel.delete_proxied("lo", address).unwrap();
        assert_eq!(kernel.proxied().unwrap(), BTreeSet::new());
    }
}

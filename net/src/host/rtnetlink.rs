//! An rtnetlink client for the routes, policy rules and proxy neighbor entries of the calling
//! thread's namespace.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;
use std::{fmt, io};

use ipnet::IpNet;
use netlink_packet_core::{
    Emitable as _, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST,
    NetlinkHeader, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use netlink_sys::{Socket, SocketAddr};
use nix::errno::Errno;
use nix::net::if_::{if_indextoname, if_nametoindex};
use socket2::SockRef;

/// Read timeout for kernel responses.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Above the kernel's default of 1024, which the engine's routes have.
const FALLBACK_METRIC: u32 = 4096;

/// The priority of the last policy rule that the kernel creates.
const DEFAULT_RULE_PRIORITY: u32 = 32_767;

/// The packet mark of replies to transparent sockets, and the number of their routing table.
pub(crate) const TRANSPARENT_MARK: u32 = 5301;
pub(crate) const MAIN_TABLE: u32 = 254;
pub(crate) const LOCAL_TABLE: u32 = 255;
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
    /// Packets are sent to a router on the named device.
    Gateway(String, IpAddr),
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
            Target::Device(device) | Target::Gateway(device, _) => device,
        }
    }

    fn message(&self, table: u32) -> io::Result<RouteMessage> {
        let mut message = RouteMessage::default();
        message.header.address_family = self.family();
        message.header.destination_prefix_length = self.destination.prefix_len();
        (message.header.kind, message.header.scope) = match self.target {
            Target::Local => (RouteType::Local, RouteScope::Host),
            Target::Device(_) => (RouteType::Unicast, RouteScope::Link),
            Target::Gateway(..) => (RouteType::Unicast, RouteScope::Universe),
        };
        message.attributes = vec![
            RouteAttribute::Destination(self.destination.addr().into()),
            RouteAttribute::Oif(if_nametoindex(self.device())?),
            RouteAttribute::Table(table),
        ];
        if let Target::Gateway(_, gateway) = self.target {
            message.header.flags = RouteFlags::OnLink;
            message.attributes.push(RouteAttribute::Gateway(gateway.into()));
        }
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

pub(super) fn family(address: IpAddr) -> AddressFamily {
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
        let socket = Socket::new(libc::NETLINK_ROUTE)?;
        socket.bind_auto()?;
        socket.connect(&SocketAddr::new(0, 0))?;
        // Kernels before 4.20 lack strict checking and dump all tables regardless of the filter.
        let _ = socket.set_netlink_strict_chk(true);
        SockRef::from(&socket).set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        Ok(Self(socket))
    }

    /// Sends a request and passes each response message to `take`.
    pub(super) fn request(
        &self,
        message: Message,
        flags: u16,
        mut take: impl FnMut(Message),
    ) -> io::Result<()> {
        let header = NetlinkHeader::new(NLM_F_REQUEST | flags, 0, 0);
        let mut bytes = Vec::new();
        NetlinkMessage::new(header, NetlinkPayload::from(message))
            .emit(&mut bytes)
            .map_err(io::Error::other)?;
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
                    NetlinkPayload::Done(done) => {
                        return match done.code {
                            None | Some(0) => Ok(()),
                            Some(code) => Err(io::Error::from_raw_os_error(code.saturating_neg())),
                        };
                    }
                    NetlinkPayload::Error(error) if error.is_ack() => return Ok(()),
                    NetlinkPayload::Error(error) => return Err(error.to_io()),
                    NetlinkPayload::InnerMessage(message) => take(message),
                    _ => {}
                }
            }
        }
    }

    pub(super) fn change(&self, message: Message, flags: u16) -> io::Result<()> {
        self.request(message, NLM_F_ACK | flags, |_| {})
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
                && route.header.protocol == RouteProtocol::Boot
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

    /// Adds a default route that applies only if there is no other. Fails with `HostUnreachable` while no
    /// device leads to `gateway`.
    pub(crate) fn add_fallback_route(&self, gateway: IpAddr) -> io::Result<()> {
        let mut message = RouteMessage::default();
        message.header.address_family = family(gateway);
        (message.header.kind, message.header.protocol) = (RouteType::Unicast, RouteProtocol::Boot);
        message.attributes =
            vec![RouteAttribute::Gateway(gateway.into()), RouteAttribute::Priority(FALLBACK_METRIC)];
        self.change(Message::NewRoute(message), NLM_F_CREATE | NLM_F_REPLACE)
    }

    pub(crate) fn delete_route(&self, route: &Route, table: u32) -> io::Result<()> {
        let mut message = route.message(table)?;
        message.header.scope = RouteScope::Nowhere;
        self.change(Message::DelRoute(message), 0)
    }

    /// Returns the priorities of the policy rules, each with whether the rule matches `mark`.
    fn rules(&self, family: AddressFamily, mark: u32) -> io::Result<Vec<(u32, bool)>> {
        let (mut request, mut rules) = (RuleMessage::default(), Vec::new());
        request.header.family = family;
        self.request(Message::GetRule(request), NLM_F_DUMP, |message| {
            let Message::NewRule(rule) = message else { return };
            let priority = rule.attributes.iter().find_map(|attribute| match attribute {
                RuleAttribute::Priority(priority) => Some(*priority),
                _ => None,
            });
            let is_ours = rule.attributes.contains(&RuleAttribute::FwMark(mark));
            rules.extend(
                priority.filter(|_| rule.header.family == family).map(|priority| (priority, is_ours)),
            );
        })?;
        Ok(rules)
    }

    /// Delivers packets with the mark `number` to this host, through the table with that number. The
    /// policy rules precede those of other programs, because a VPN's rule may match every packet.
    /// Returns whether the rules had to be added or moved.
    pub(crate) fn deliver_marked(&self, family: AddressFamily, number: u32) -> io::Result<bool> {
        let any = unspecified(family).ok_or(io::ErrorKind::InvalidInput)?;
        let destination = IpNet::new(any, 0).map_err(io::Error::other)?;
        self.replace_route(&Route { destination, target: Target::Local }, number)?;
        let (ours, others): (Vec<_>, Vec<_>) =
            self.rules(family, number)?.into_iter().partition(|rule| rule.1);
        // Priority 0 belongs to the `local` table.
        let before = others.iter().filter(|rule| rule.0 > 0).map(|rule| (rule.0 - 1).max(1));
        let priority = before.fold(number, u32::min);
        if ours.len() == 2 && ours.iter().all(|rule| rule.0 <= priority) {
            return Ok(false);
        }
        // With `src_valid_mark`, which VPNs set, the kernel also looks up the packet's source with the
        // mark. That lookup comes from the loopback device, and must not find a local route.
        let reverse = vec![RuleAttribute::IifName("lo".into()), RuleAttribute::Table(MAIN_TABLE)];
        for attributes in [reverse, vec![RuleAttribute::Table(number)]] {
            let mut rule = mark_rule(family, number, priority);
            rule.attributes.extend(attributes);
            self.change(Message::NewRule(rule), NLM_F_CREATE)?;
        }
        ours.iter()
            .try_for_each(|rule| self.change(Message::DelRule(mark_rule(family, number, rule.0)), 0))?;
        Ok(true)
    }

    /// Routes the IPv4 packets with the mark `number` through the table with that number, unless the
    /// main table has a route. The number is also the rule's priority, so it must be above those of
    /// the kernel's rules.
    pub(crate) fn add_fallback_table(&self, number: u32) -> io::Result<()> {
        let mut rule = mark_rule(AddressFamily::Inet, number, number);
        rule.attributes.push(RuleAttribute::Table(number));
        self.change(Message::NewRule(rule), NLM_F_CREATE)
    }

    /// Lists the tables that [`Self::add_fallback_table`] has added.
    pub(crate) fn fallback_tables(&self) -> io::Result<BTreeSet<u32>> {
        let priorities = self.rules(AddressFamily::Inet, 0)?.into_iter().map(|(priority, _)| priority);
        Ok(priorities.filter(|priority| *priority > DEFAULT_RULE_PRIORITY).collect())
    }

    /// Undoes [`Self::deliver_marked`] or [`Self::add_fallback_table`].
    pub(crate) fn clear_table(&self, family: AddressFamily, number: u32) {
        for (priority, _) in self.rules(family, number).unwrap_or_default().into_iter().filter(|rule| rule.1)
        {
            let _ = self.change(Message::DelRule(mark_rule(family, number, priority)), 0);
        }
        for route in self.routes(family, number).unwrap_or_default() {
            let _ = self.delete_route(&route, number);
        }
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

    /// Removes `addresses` from the neighbor cache.
    pub(crate) fn forget_neighbours(&self, addresses: &BTreeSet<IpAddr>) -> io::Result<()> {
        let is_listed = |attribute: &NeighbourAttribute| match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => {
                addresses.contains(&IpAddr::V4(*ip))
            }
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => {
                addresses.contains(&IpAddr::V6(*ip))
            }
            _ => false,
        };

        let mut stale = Vec::new();
        self.request(Message::GetNeighbour(NeighbourMessage::default()), NLM_F_DUMP, |message| {
            let Message::NewNeighbour(mut neighbour) = message else { return };
            neighbour.attributes.retain(is_listed);
            if !neighbour.attributes.is_empty() {
                stale.push(neighbour);
            }
        })?;

        stale.into_iter().try_for_each(|neighbour| self.change(Message::DelNeighbour(neighbour), 0))
    }

    /// Adds a proxy NDP entry for `address` on `device`.
    pub(crate) fn add_proxied(&self, device: &str, address: IpAddr) -> io::Result<()> {
        self.change(Message::NewNeighbour(proxied(device, address)?), NLM_F_CREATE | NLM_F_EXCL)
    }

    pub(crate) fn delete_proxied(&self, device: &str, address: IpAddr) -> io::Result<()> {
        self.change(Message::DelNeighbour(proxied(device, address)?), 0)
    }
}

fn mark_rule(family: AddressFamily, number: u32, priority: u32) -> RuleMessage {
    let mut rule = RuleMessage::default();
    (rule.header.family, rule.header.action) = (family, RuleAction::ToTable);
    rule.attributes = vec![RuleAttribute::Priority(priority), RuleAttribute::FwMark(number)];
    rule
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
    fn routes_of_the_kernel_and_of_missing_tables_are_not_listed() {
        let kernel = Rtnetlink::open().unwrap();
        let local = kernel.routes(AddressFamily::Inet, 255).unwrap();
        assert!(local.iter().all(|route| !route.destination.addr().is_loopback()), "{local:?}");
        assert_eq!(kernel.routes(AddressFamily::Inet, 987_654).unwrap(), BTreeSet::new());
        kernel.proxied().unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn routes_rules_and_neighbors_can_be_added_and_deleted() {
        unshare(CloneFlags::CLONE_NEWNET).expect("creating a network namespace needs root");
        let kernel = Rtnetlink::open().unwrap();
        kernel.set_up("lo").unwrap();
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
            let ours = |table| -> Vec<u32> {
                kernel.rules(family, table).unwrap().iter().filter(|rule| rule.1).map(|rule| rule.0).collect()
            };
            for _ in 0..2 {
                kernel.deliver_marked(family, 5300).unwrap();
                assert_eq!(ours(5300), [5300; 2]);
            }
            // The rule moves ahead of one that a VPN adds later.
            let mut rule = mark_rule(family, 52, 100);
            rule.attributes.push(RuleAttribute::Table(52));
            kernel.change(Message::NewRule(rule), NLM_F_CREATE).unwrap();
            kernel.deliver_marked(family, 5300).unwrap();
            assert_eq!(ours(5300), [99; 2]);
            kernel.clear_table(family, 5300);
            assert_eq!((ours(5300), ours(52)), (vec![], vec![100]));
        }
        assert_eq!(read(), BTreeSet::new());
        let address = "fd00::9".parse().unwrap();
        kernel.add_proxied("lo", address).unwrap();
        assert_eq!(kernel.proxied().unwrap(), BTreeSet::from([("lo".to_owned(), address)]));
        kernel.delete_proxied("lo", address).unwrap();
        assert_eq!(kernel.proxied().unwrap(), BTreeSet::new());
    }
}

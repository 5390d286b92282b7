//! The `.consul` zone, which lists the nodes and the healthy instances of the catalog.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use shoal_model::is_host_name;

use super::response::rotate_and_truncate;
use super::{Answer, NameTable, QueryKind, Scope, parse};
use crate::feed::{InstanceKey, InstanceRecord, View};
use crate::mesh::Exclusions;

/// Maximum number of instances in an answer. More SRV records would not fit in a DNS message.
const INSTANCES_MAX: usize = 1024;

/// The data behind the `.consul` zone on one node.
#[derive(Debug, Clone, Default)]
pub struct ConsulZone {
    pub view: View,
    /// The nodes and tasks that this node has found dead itself. They leave the zone even if there
    /// is no leader to record that.
    pub exclusions: Exclusions,
}

/// The result of a query in the `.consul` zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConsulAnswer {
    /// The name does not exist or has no healthy instance (NXDOMAIN).
    NoSuchName,
    /// The datacenter is unknown or unreachable (SERVFAIL).
    NoDatacenter,
    /// A or AAAA records. There are none if the name has no records of the requested type.
    Addresses(Vec<IpAddr>),
    /// A CNAME record, with the addresses of its target if that is in the zone.
    Alias(String, Vec<IpAddr>),
    Services(Vec<ConsulTarget>),
    /// The SOA record of the zone.
    Authority,
}

/// An SRV record, with the addresses of its target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsulTarget {
    pub name: String,
    pub port: u16,
    pub weight: u16,
    pub addresses: Vec<IpAddr>,
}

/// A query in the `.consul` zone.
#[derive(Debug, Clone, Copy)]
pub struct ConsulQuery<'a> {
    pub kind: QueryKind,
    /// The client's networks. Instances in one of them are listed with their overlay address.
    pub scope: &'a Scope,
    /// Resolves the host names that instances are registered with.
    pub names: &'a NameTable,
    /// Rotates the order of the records.
    pub turn: u64,
}

enum Lookup<'a> {
    Service { name: &'a str, tag: Option<&'a str> },
    Node(&'a str),
    Address(IpAddr),
}

impl<'a> Lookup<'a> {
    /// Parses a name without `.consul`. Also returns its datacenter, if it has one.
    fn parse(name: &'a str) -> Option<(Self, Option<&'a str>)> {
        if let Some(lookup) = Self::without_datacenter(name) {
            return Some((lookup, None));
        }
        let (name, datacenter) = name.rsplit_once('.')?;
        Some((Self::without_datacenter(name)?, Some(datacenter)))
    }

    fn without_datacenter(name: &'a str) -> Option<Self> {
        match name.rsplit_once('.')? {
            (rest, "service") => Self::rfc_2782(rest).or_else(|| {
                Some(match rest.rsplit_once('.') {
                    Some((tag, name)) => Self::Service { name, tag: Some(tag) },
                    None => Self::Service { name: rest, tag: None },
                })
            }),
            (rest, "node") => Some(Self::Node(rest)),
            (rest, "addr") => parse_hex(rest).map(Self::Address),
            _ => Self::rfc_2782(name),
        }
    }

    /// Parses `_NAME._TAG`.
    fn rfc_2782(text: &'a str) -> Option<Self> {
        let (name, tag) = text.strip_prefix('_')?.split_once('.')?;
        let tag = tag.strip_prefix('_').filter(|tag| !tag.contains('.'))?;
        Some(Self::Service { name, tag: (tag != "tcp").then_some(tag) })
    }
}

fn parse_hex(text: &str) -> Option<IpAddr> {
    match text.len() {
        _ if !text.bytes().all(|byte| byte.is_ascii_hexdigit()) => None,
        8 => Some(Ipv4Addr::from(u32::from_str_radix(text, 16).ok()?).into()),
        32 => Some(Ipv6Addr::from(u128::from_str_radix(text, 16).ok()?).into()),
        _ => None,
    }
}

fn format_hex(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("{:08x}", u32::from(address)),
        IpAddr::V6(address) => format!("{:032x}", u128::from(address)),
    }
}

type Instances<'a> = Vec<(&'a InstanceKey, &'a InstanceRecord)>;

impl ConsulZone {
    /// Answers a query for a name in the zone. Returns `None` for other names, and while the Consul
    /// API is off.
    #[must_use]
    pub fn answer(&self, name: &str, query: ConsulQuery<'_>) -> Option<ConsulAnswer> {
        let answer = self.answer_directly(name, query)?;
        let ConsulAnswer::Alias(target, _) = answer else { return Some(answer) };
        // Only one alias is followed, because aliases can form a cycle.
        Some(match self.answer_directly(&target, query) {
            Some(ConsulAnswer::Addresses(addresses)) => ConsulAnswer::Alias(target, addresses),
            _ => ConsulAnswer::Alias(target, Vec::new()),
        })
    }

    /// Resolves the `shoal.consul-host` name of a network in `scope` to that network's gateways.
    #[must_use]
    pub fn gateway(&self, scope: &Scope, name: &str, kind: QueryKind) -> Option<Answer> {
        let Scope::Networks { ids: networks, .. } = scope else { return None };
        let name = name.strip_suffix('.').unwrap_or(name);
        let mut granted = networks.iter().filter_map(|id| self.view.network(*id));
        let network =
            granted.find(|it| it.host_name.as_ref().is_some_and(|it| it.eq_ignore_ascii_case(name)))?;
        let gateways: Vec<_> =
            network.gateways.iter().copied().filter(|it| kind.matches_family(it)).collect();
        Some(if gateways.is_empty() { Answer::Empty } else { Answer::Addresses(gateways) })
    }

    fn answer_directly(&self, name: &str, query: ConsulQuery<'_>) -> Option<ConsulAnswer> {
        let local = self.view.datacenter()?;
        let name = parse::normalized(name)?;
        if name == "consul" {
            return match (query.kind, query.scope) {
                (QueryKind::Soa, _) => Some(ConsulAnswer::Authority),
                // In a network, this is often the name of the gateway, a service or a link.
                (_, Scope::Networks { .. }) => None,
                // NXDOMAIN would make resolvers assume that no name below this one exists either.
                (_, Scope::All) => Some(ConsulAnswer::Addresses(Vec::new())),
            };
        }
        let Some((lookup, datacenter)) = Lookup::parse(name.strip_suffix(".consul")?) else {
            return Some(ConsulAnswer::NoSuchName);
        };
        let peer = datacenter.filter(|name| *name != local);
        Some(match lookup {
            Lookup::Address(address) => query.addresses([Host::Address(address)]),
            _ if peer.is_some_and(|peer| !self.view.is_peer_alive(peer)) => ConsulAnswer::NoDatacenter,
            Lookup::Node(name) => match self.view.node_address(name).filter(|_| peer.is_none()) {
                Some(address) => query.addresses([Host::parse(address)]),
                None => ConsulAnswer::NoSuchName,
            },
            Lookup::Service { name, tag } => {
                let (mut instances, silent) = self.healthy(peer, name, tag);
                // A silent node may only be slow or restarting. With a leader, its verdict decides.
                let awaits_verdict = self.exclusions.has_leader && !silent.is_empty();
                if instances.is_empty() && datacenter.is_none() && !awaits_verdict {
                    let alive = self.view.failover(name).iter().filter(|peer| self.view.is_peer_alive(peer));
                    let mut remote = alive.map(|peer| self.healthy(Some(peer), name, tag).0);
                    instances = remote.find(|instances| !instances.is_empty()).unwrap_or_default();
                }
                if instances.is_empty() {
                    instances = silent;
                }
                query.instances(instances, local)
            }
        })
    }

    /// Returns the passing instances on nodes that respond to this node, and those on other nodes.
    fn healthy(
        &self,
        peer: Option<&str>,
        service: &str,
        tag: Option<&str>,
    ) -> (Instances<'_>, Instances<'_>) {
        let is_listed = |it: &InstanceRecord| {
            it.weight.is_some()
                && tag.is_none_or(|tag| it.tags.iter().any(|own| own.eq_ignore_ascii_case(tag)))
        };
        let Exclusions { nodes, tasks, .. } = &self.exclusions;
        let has_stopped =
            |it: &InstanceRecord| it.member.zip(it.workload).is_some_and(|it| tasks.contains(&it));
        let listed = self.view.instances(peer, service).filter(|(_, it)| is_listed(it) && !has_stopped(it));
        listed.partition(|(_, it)| it.member.is_none_or(|node| !nodes.contains(&node)))
    }
}

/// The address of a node or an instance.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Host<'a> {
    Address(IpAddr),
    Name(&'a str),
}

impl<'a> Host<'a> {
    fn parse(text: &'a str) -> Self {
        text.parse().map_or_else(|_| Self::Name(text.trim_end_matches('.')), Self::Address)
    }
}

impl ConsulQuery<'_> {
    fn instances(&self, mut instances: Instances<'_>, local: &str) -> ConsulAnswer {
        if instances.is_empty() {
            return ConsulAnswer::NoSuchName;
        }
        rotate_and_truncate(&mut instances, self.turn, INSTANCES_MAX);
        if self.kind != QueryKind::Srv {
            return self.addresses(instances.iter().map(|(_, instance)| self.endpoint(instance).0));
        }
        let mut seen = BTreeSet::new();
        instances.retain(|(_, instance)| seen.insert(self.endpoint(instance)));
        ConsulAnswer::Services(instances.iter().map(|(key, it)| self.target(key, it, local)).collect())
    }

    /// Returns the host and port at which the client reaches an instance.
    fn endpoint<'a>(&self, instance: &'a InstanceRecord) -> (Host<'a>, u16) {
        let is_shared = |network| *self.scope != Scope::All && self.scope.has(network);
        match instance.overlay_addresses.iter().find(|it| is_shared(it.network)) {
            Some(overlay) => (Host::Address(overlay.address), overlay.port),
            None => (Host::parse(&instance.address), instance.port),
        }
    }

    fn target(&self, key: &InstanceKey, instance: &InstanceRecord, local: &str) -> ConsulTarget {
        let (host, port) = self.endpoint(instance);
        let datacenter = key.peer.as_deref().unwrap_or(local);
        let is_node = instance.is_node_address && host == Host::parse(&instance.address);
        let name = match host {
            Host::Name(name) => name.to_owned(),
            Host::Address(_) if is_node && is_host_name(&key.node) => {
                format!("{}.node.{datacenter}.consul", key.node)
            }
            Host::Address(address) => format!("{}.addr.{datacenter}.consul", format_hex(address)),
        };
        let addresses = self.resolve(host).unwrap_or_default();
        ConsulTarget { name, port, weight: instance.weight.unwrap_or_default(), addresses }
    }

    /// Returns the addresses of a host, or `None` for a name outside the client's networks.
    fn resolve(&self, host: Host<'_>) -> Option<Vec<IpAddr>> {
        match host {
            Host::Address(address) => Some(vec![address]),
            Host::Name(name) => match self.names.answer(self.scope, name, QueryKind::Any, self.turn) {
                Answer::NotClusterName => None,
                Answer::Addresses(addresses) => Some(addresses),
                _ => Some(Vec::new()),
            },
        }
    }

    /// Returns the addresses of the hosts. Without any, returns the first foreign name as an alias.
    fn addresses<'a>(&self, hosts: impl IntoIterator<Item = Host<'a>>) -> ConsulAnswer {
        let (mut addresses, mut alias, mut seen) = (Vec::new(), None, BTreeSet::new());
        for host in hosts {
            match (self.resolve(host), host) {
                (None, Host::Name(name)) => alias = alias.or(Some(name)),
                (found, _) => addresses.extend(found.into_iter().flatten().filter(|it| seen.insert(*it))),
            }
        }
        if let Some(name) = alias.filter(|_| addresses.is_empty()) {
            return ConsulAnswer::Alias(name.to_owned(), Vec::new());
        }
        addresses.retain(|address| self.kind.matches_family(address));
        addresses.truncate(INSTANCES_MAX);
        ConsulAnswer::Addresses(addresses)
    }
}

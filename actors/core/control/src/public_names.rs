//! Judges where the host names of the routes lead, and how the entry name is delegated.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use shoal_agent::public_names::{AddressCheck, Delegation, PublicNames, WatchedName};
use shoal_model::{Node, Timestamp, is_in_zone};
use shoal_state::ingress::{self, ENTRY_CACHE_TIME, EntryName, public_addresses};
use shoal_state::store::State;

use crate::lists::listed;

/// Number of name servers that is enough, and that fits in a response of 512 bytes.
const NAME_SERVERS_MAX: usize = 6;
/// Maximum number of names in a message.
pub(crate) const NAMES_MAX: usize = 5;

/// Returns the names that visitors look up, and whether each is served over TLS.
#[must_use]
pub fn names_of_routes(state: &State) -> BTreeMap<String, bool> {
    let mut names = BTreeMap::<String, bool>::new();
    if state.ingress().enabled().is_none() {
        return names;
    }

    for route in ingress::routes(state) {
        // Clients resolve `.localhost` themselves.
        let is_public = |host: &&str| !host.starts_with('*') && !is_in_zone(host, "localhost");
        for host in route.rule.hosts().into_iter().filter(is_public) {
            *names.entry(host.to_owned()).or_default() |= route.uses_tls();
        }
    }
    names
}

/// Why some or all visitors of a name fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameFault<'a> {
    DownNode {
        address: IpAddr,
        node: &'a Node,
    },
    /// The address has worked before, or another one of the name works.
    Unreachable {
        address: IpAddr,
        cause: &'a str,
    },
    /// The name has worked before.
    Unresolved {
        cause: &'a str,
    },
}

/// The ingress nodes, by their public addresses.
#[derive(Debug)]
pub struct NameJudge<'a>(BTreeMap<IpAddr, &'a Node>);

impl<'a> NameJudge<'a> {
    #[must_use]
    pub fn new(state: &'a State) -> Self {
        let mut nodes = BTreeMap::new();

        // Nodes can share an address, such as that of their router. It works while one of them is up.
        for node in ingress::nodes(state) {
            for address in public_addresses(node) {
                let known = nodes.entry(address).or_insert(node);
                if !is_absent(node) {
                    *known = node;
                }
            }
        }
        Self(nodes)
    }

    /// Returns the faults that certainly affect visitors. A name that has never worked has none,
    /// because many routers do not let a host reach its own public address.
    #[must_use]
    pub fn faults(&self, name: &'a WatchedName) -> Vec<NameFault<'a>> {
        let WatchedName { last, proven, .. } = name;
        let has_working_address = last.addresses.values().any(|result| *result == AddressCheck::Passed);
        let mut faults = Vec::new();

        for (&address, result) in &last.addresses {
            match (self.0.get(&address), result) {
                // The entry name stops leading to such a node by itself.
                (Some(node), _) if is_absent(node) && last.is_delegated => {}
                (Some(node), _) if node.is_down() => faults.push(NameFault::DownNode { address, node }),
                (Some(node), _) if node.in_maintenance() => {}
                // A host may be unable to reach only its own address.
                (node, AddressCheck::Failed(cause))
                    if proven.contains(&address) || has_working_address && node.is_none() =>
                {
                    faults.push(NameFault::Unreachable { address, cause });
                }
                _ => {}
            }
        }

        let failure = last.failure.as_ref().filter(|failure| !failure.is_temporary && !proven.is_empty());
        faults.extend(failure.map(|failure| NameFault::Unresolved { cause: &failure.cause }));
        faults
    }

    /// Returns whether an address is that of an ingress node that is in service.
    pub(crate) fn should_answer(&self, address: IpAddr) -> bool {
        self.0.get(&address).is_some_and(|node| !is_absent(node))
    }

    /// Returns whether one of a name server's addresses is not that of an ingress node, or it has none.
    pub(crate) fn is_stale(&self, addresses: &BTreeSet<IpAddr>) -> bool {
        addresses.is_empty() || addresses.iter().any(|address| self.is_foreign(*address))
    }

    pub(crate) fn is_foreign(&self, address: IpAddr) -> bool {
        !self.0.contains_key(&address)
    }
}

fn is_absent(node: &Node) -> bool {
    node.is_down() || node.in_maintenance()
}

impl NameFault<'_> {
    /// Describes the fault of `names`, without details of a probe, which a tenant must not learn.
    #[must_use]
    pub fn describe(&self, names: &str) -> String {
        match self {
            Self::DownNode { address, node } => {
                format!("the DNS record {address} of {names} leads to node {}, which is down", node.name())
            }
            Self::Unreachable { address, .. } => {
                format!("the DNS record {address} of {names} does not lead to this cluster")
            }
            Self::Unresolved { .. } => format!("the DNS lookup of {names} fails"),
        }
    }
}

/// Returns the entry name, and its delegation if that is known.
pub(crate) fn entry<'a>(
    state: &'a State,
    names: &'a PublicNames,
) -> Option<(&'a EntryName, Option<&'a Delegation>)> {
    let entry = state.ingress().enabled()?.entry.as_ref()?;
    Some((entry, names.delegation.as_ref().filter(|delegation| delegation.name == entry.name)))
}

/// Returns the name servers that the nodes should announce, if they differ from the stored ones. A forged
/// response cannot add a stranger's server.
#[must_use]
pub fn changed_name_servers(state: &State, names: &PublicNames) -> Option<Vec<String>> {
    let (entry, delegation) = entry(state, names)?;
    let judge = NameJudge::new(state);

    let valid = delegation?.servers.iter().filter(|(_, addresses)| !judge.is_stale(addresses));
    let servers = Vec::from_iter(valid.map(|(name, _)| name.clone()).take(NAME_SERVERS_MAX));
    (servers != entry.name_servers).then_some(servers)
}

fn name_server_of<'a>(delegation: Option<&'a Delegation>, node: &Node) -> Option<&'a str> {
    let own = public_addresses(node);
    let mut servers = delegation?.servers.iter();
    servers.find(|(_, addresses)| own.iter().any(|it| addresses.contains(it))).map(|(name, _)| name.as_str())
}

/// Returns the nodes that should be name servers, with their present names. Those that are come first.
pub(crate) fn name_servers<'a>(
    state: &'a State,
    delegation: Option<&'a Delegation>,
) -> Vec<(&'a Node, Option<&'a str>)> {
    let mut nodes =
        Vec::from_iter(ingress::nodes(state).map(|node| (node, name_server_of(delegation, node))));
    nodes.sort_by_key(|(node, server)| (server.is_none(), node.manager.is_none(), node.name()));
    nodes.truncate(NAME_SERVERS_MAX);
    nodes
}

/// Returns the records that the parent zone of the entry name needs, as lines of a zone file.
#[must_use]
pub fn delegation_records(state: &State, names: &PublicNames) -> Vec<String> {
    let Some((EntryName { name, .. }, delegation)) = entry(state, names) else { return Vec::new() };
    let (label, parent) = name.split_once('.').unwrap_or((name, ""));

    let is_unused = |server: &String| delegation.is_none_or(|it| !it.servers.contains_key(server));
    let mut unused = (1..).map(|number| format!("{label}-ns{number}.{parent}")).filter(is_unused);

    let mut records = Vec::new();
    for (node, server) in name_servers(state, delegation) {
        let server = server.map(str::to_owned).or_else(|| unused.next()).unwrap_or_default();
        records.push(format!("{name}. NS {server}."));

        for address in public_addresses(node) {
            records.push(format!("{server}. {} {address}", if address.is_ipv4() { "A" } else { "AAAA" }));
        }
    }
    records
}

/// Names the routes whose visitors depend on the entry name. Empty if there are none.
#[must_use]
pub fn users_of_entry_name(state: &State, names: &PublicNames) -> String {
    let is_alias = |name: &String| names.names.get(name).is_some_and(|it| it.last.is_delegated);
    listed(names_of_routes(state).into_keys().filter(is_alias), NAMES_MAX)
}

/// Returns how much longer the visitors of the entry name may use a node that is about to leave.
#[must_use]
pub fn remaining_cache_time(state: &State, node: &Node, now: Timestamp) -> Duration {
    let answers = state.ingress().enabled().is_some_and(|it| it.entry.is_some() && it.runs_on(node));
    let since = ingress::withdrawn_since(state, node).filter(|_| answers);

    since.map_or(Duration::ZERO, |since| since.plus(ENTRY_CACHE_TIME).since(now))
}

/// Describes what the absence of a node means for visitors.
#[must_use]
pub fn effects_of_absence(state: &State, names: &PublicNames, node: &Node) -> Vec<String> {
    let Some(settings) = state.ingress().enabled().filter(|it| it.runs_on(node)) else { return Vec::new() };
    if ingress::nodes(state).all(|other| other.id == node.id || other.is_down()) {
        return vec!["all routes are down meanwhile: no other node serves the ingress".to_owned()];
    }

    let mut effects = Vec::new();
    if let Some(EntryName { name, .. }) = &settings.entry {
        effects
            .push(format!("stop answering for {name}, and wait {} s for caches", ENTRY_CACHE_TIME.as_secs()));
    }

    let direct = listed(names.leading_to(&public_addresses(node)), NAMES_MAX);
    if !direct.is_empty() {
        effects.push(format!("some visitors of {direct} fail meanwhile: a DNS record leads to this host"));
    }
    effects
}

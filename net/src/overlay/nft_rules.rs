//! Pure functions that compute the overlay namespace's nftables rules, routes and neighbor entries
//! from the local state and the overlay table.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use shoal_agent::overlay::{GatewaySubnets, OverlayTable, VirtualIp};
use shoal_model::{BRIDGE_PREFIX, NetworkId, NetworkInfo, NodeId};

use super::drop_counters::DropReason;

use crate::host::links::mac_address_text;
use crate::host::rtnetlink::{Route, TRANSPARENT_MARK, Target};

/// Name of the TUN device that carries packets to other nodes.
pub(super) const DEVICE: &str = shoal_model::TUNNEL_DEVICE;

/// Name of Shoal's nftables table.
pub(super) const RULES: &str = "shoal";

/// The networks and addresses present on this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct LocalNetworks {
    /// Networks with local tasks.
    pub(super) networks: BTreeMap<NetworkId, Arc<NetworkInfo>>,
    /// Addresses of local tasks and their networks.
    pub(super) addresses: BTreeMap<IpAddr, NetworkId>,
    /// Addresses of the tasks on nodes that do not respond to this one.
    pub(super) unreachable: BTreeSet<IpAddr>,

    /// Whether bridged traffic passes through netfilter.
    pub(super) bridge_filter: bool,
    /// Whether the tunnel device to other hosts is in use.
    pub(super) device: bool,
    /// Starting offset for round-robin load balancing of virtual IPs. It differs between nodes, so
    /// that their first connections do not all go to the same task.
    pub(super) round_robin_offset: u16,
}

impl LocalNetworks {
    fn bridges(&self) -> impl Iterator<Item = (String, &Arc<NetworkInfo>)> {
        self.networks.values().map(|network| (network.id.bridge(), network))
    }

    /// Returns the backends of `vip` that get new connections from this host.
    fn targets(&self, vip: &VirtualIp) -> Vec<IpAddr> {
        let mut targets = Vec::from_iter(vip.backends.iter().copied());
        let mut prefer = |is_preferred: &dyn Fn(&IpAddr) -> bool| {
            if targets.iter().any(is_preferred) {
                targets.retain(is_preferred);
            }
        };

        prefer(&|ip| vip.prefers_local && self.addresses.contains_key(ip));
        prefer(&|ip| !self.unreachable.contains(ip));
        targets
    }
}

fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// nftables syntax for one address family.
struct Family {
    v4: bool,
    /// `ip` or `ip6`.
    keyword: &'static str,
    /// Address type used in set declarations.
    kind: &'static str,
}

const FAMILIES: [Family; 2] = [
    Family { v4: true, keyword: "ip", kind: "ipv4_addr" },
    Family { v4: false, keyword: "ip6", kind: "ipv6_addr" },
];

/// Shoal's nftables table. Sets and chains that depend on tasks are stored separately, so that they
/// can be updated incrementally.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Rules {
    /// Sets and maps by name, each with its type and elements. Element values are empty for sets.
    sets: BTreeMap<String, (String, BTreeMap<String, String>)>,
    /// Chains by name, each with its single rule.
    chains: BTreeMap<String, String>,
    /// The counters and base chains. A change here requires rewriting the whole table.
    base: String,
}

impl Rules {
    /// Returns an `nft` script that atomically replaces the whole table.
    pub(super) fn whole(&self) -> String {
        let mut text = format!("add table inet {RULES}\ndelete table inet {RULES}\ntable inet {RULES} {{\n");
        for (name, (kind, elements)) in &self.sets {
            let all = list(elements.iter().map(|(key, to)| format!("{key}{to}")));
            let all = if all.is_empty() { String::new() } else { format!("elements = {{ {all} }} ") };
            let _ = writeln!(text, "  {name} {{ type {kind}; {all}}}");
        }
        for (name, rule) in &self.chains {
            let _ = writeln!(text, "  chain {name} {{\n    {rule}\n  }}");
        }
        text + &self.base + "}\n"
    }

    /// Returns an `nft` script that atomically turns `before` into these rules, or `None` if the
    /// whole table must be replaced.
    pub(super) fn change(&self, before: &Self) -> Option<String> {
        if self.base != before.base {
            return None;
        }
        let mut text = String::new();
        for (name, rule) in &self.chains {
            if before.chains.get(name) != Some(rule) {
                let _ = writeln!(text, "add chain inet {RULES} {name}\nflush chain inet {RULES} {name}");
                let _ = writeln!(text, "add rule inet {RULES} {name} {rule}");
            }
        }
        for (name, (_, elements)) in &self.sets {
            // Every `Rules` value declares the same sets.
            let had = &before.sets.get(name)?.1;
            // Element commands take the bare name, without the `map` or `set` keyword.
            let name = name.split(' ').next_back().unwrap_or_default();
            let gone: Vec<&String> = had.keys().filter(|key| elements.get(*key) != had.get(*key)).collect();
            let new = elements.iter().filter(|(key, to)| had.get(*key) != Some(to));
            let new: Vec<String> = new.map(|(key, to)| format!("{key}{to}")).collect();
            if !gone.is_empty() {
                let _ = writeln!(text, "delete element inet {RULES} {name} {{ {} }}", list(gone));
            }
            if !new.is_empty() {
                let _ = writeln!(text, "add element inet {RULES} {name} {{ {} }}", list(new));
            }
        }
        for name in before.chains.keys().filter(|name| !self.chains.contains_key(*name)) {
            let _ = writeln!(text, "flush chain inet {RULES} {name}\ndelete chain inet {RULES} {name}");
        }
        Some(text)
    }
}

/// Builds the nftables rules for this host.
pub(super) fn rules(here: &LocalNetworks, table: &OverlayTable) -> Rules {
    let mut rules = Rules::default();
    let vips: Vec<_> =
        table.vips().filter(|(_, behind)| here.networks.contains_key(&behind.network)).collect();
    for family in &FAMILIES {
        let Family { keyword, kind, v4 } = family;
        let mut leads = BTreeMap::new();
        let (mut dead, mut waiting) = (BTreeMap::new(), BTreeMap::new());
        for (address, behind) in vips.iter().filter(|(address, _)| address.is_ipv4() == *v4) {
            if behind.backends.is_empty() {
                if behind.is_replacing { &mut waiting } else { &mut dead }
                    .insert(address.to_string(), String::new());
                continue;
            }
            let name = format!("virtual_{}", address.to_string().replace(['.', ':'], "_"));
            leads.insert(address.to_string(), format!(" : goto {name}"));
            let targets = here.targets(behind);
            let count = targets.len();
            let backends = targets.iter().cycle().skip(usize::from(here.round_robin_offset) % count);
            let turns = backends.take(count).enumerate().map(|(turn, ip)| format!("{turn} : {ip}"));
            let rule = format!("dnat {keyword} to numgen inc mod {count} map {{ {} }}", list(turns));
            rules.chains.insert(name, rule);
        }
        let plain = |keys: Vec<String>| keys.into_iter().map(|key| (key, String::new())).collect();
        let own = here.addresses.keys().filter(|ip| ip.is_ipv4() == *v4).map(|ip| format!("{ip} . {ip}"));
        let mut set = |name: String, kind: String, elements| drop(rules.sets.insert(name, (kind, elements)));
        set(format!("map {keyword}_virtual"), format!("{kind} : verdict"), leads);
        set(format!("set {keyword}_dead"), (*kind).to_owned(), dead);
        set(format!("set {keyword}_self"), format!("{kind} . {kind}"), plain(own.collect()));
        set(format!("set {keyword}_waiting"), (*kind).to_owned(), waiting);
    }
    rules.base = [
        counters(),
        source_rules(here, table),
        prerouting_rules(),
        postrouting_rules(here),
        filter_rules(here),
    ]
    .concat();
    // Drop ICMP redirects, which would reveal the backend behind a virtual IP to the sender.
    let _ = write!(
        rules.base,
        "  chain output {{\n    type filter hook output priority 0; policy accept;\n    oifname \"{BRIDGE_PREFIX}*\" \
         icmp type redirect drop\n    oifname \"{BRIDGE_PREFIX}*\" icmpv6 type nd-redirect drop\n  }}\n"
    );
    rules
}

fn counters() -> String {
    DropReason::ALL.map(|why| format!("  counter {} {{ packets 0 bytes 0 }}\n", why.counter())).concat()
}

/// Returns the rule suffix that counts a packet under `why` and drops it.
fn reject(why: DropReason) -> String {
    format!("counter name \"{}\" drop", why.counter())
}

/// Builds the rules that drop packets with a spoofed source address.
fn source_rules(here: &LocalNetworks, table: &OverlayTable) -> String {
    let mut text =
        "  chain sources {\n    type filter hook prerouting priority -300; policy accept;\n".to_owned();
    // Outside clients cause the connections between proxies, and must not fill the conntrack table.
    let (nodes, length) = NodeId::TUNNEL_RANGE;
    let _ = writeln!(text, "    iifname \"{DEVICE}\" ip daddr {nodes}/{length} notrack accept");
    // Replies to an IPv6 client of a published port. They can arrive through any of the task's networks.
    let _ = writeln!(
        text,
        "    meta nfproto ipv6 iifname \"{BRIDGE_PREFIX}*\" socket transparent 1 meta mark set {TRANSPARENT_MARK} accept"
    );
    text.push_str(&gateway_rules(here, table));
    let foreign = reject(DropReason::Foreign);
    for (bridge, network) in here.bridges() {
        for Family { keyword, v4, .. } in &FAMILIES {
            // Neighbor discovery uses link-local and unspecified addresses.
            let link_local = if *v4 { "" } else { " ip6 saddr != fe80::/10 ip6 saddr != ::" };
            let pools = network.pools.iter().filter(|pool| pool.subnet.addr().is_ipv4() == *v4);
            let outside: Vec<_> = pools.map(|pool| format!(" {keyword} saddr != {}", pool.subnet)).collect();
            let outside = outside.concat() + link_local;
            if !outside.is_empty() {
                let _ = writeln!(text, "    iifname \"{bridge}\"{outside} {foreign}");
            }
        }
        // Any socket can choose its IPv6 source. With a virtual IP as the source, it would create
        // conntrack entries that exempt later connections to that address from NAT.
        for pool in network.pools.iter().filter(|pool| pool.gateway.is_ipv6()) {
            let unassigned = format!("ip6 saddr {} ip6 saddr . ip6 saddr != @ip6_self", pool.subnet);
            let _ = writeln!(text, "    iifname \"{bridge}\" {unassigned} {foreign}");
        }
    }
    text.push_str("  }\n  chain untracked {\n    type filter hook output priority -300; policy accept;\n");
    text + &format!("    oifname \"{DEVICE}\" ip daddr {nodes}/{length} notrack\n  }}\n")
}

/// A local network for which gateway tasks route other subnets.
struct RoutedNetwork<'a> {
    bridge: String,
    /// The network's own IPv4 subnet.
    subnet: IpNet,
    /// The mark of its packets, and the number of its routing table. Each network has its own,
    /// because several can have a gateway for the same subnet.
    mark: u32,
    gateways: &'a GatewaySubnets,
}

fn routed_networks<'a>(
    here: &'a LocalNetworks,
    table: &'a OverlayTable,
) -> impl Iterator<Item = RoutedNetwork<'a>> {
    here.networks.values().filter_map(move |network| {
        let gateways = table.gateway_subnets(network.id)?;
        let (subnet, mark) = network.pools.iter().find_map(|pool| match pool.gateway {
            // The address is unique and survives restarts. Small numbers belong to other tables.
            IpAddr::V4(address) if address.octets()[0] != 0 => Some((pool.subnet, address.to_bits())),
            _ => None,
        })?;
        Some(RoutedNetwork { bridge: network.id.bridge(), subnet, mark, gateways })
    })
}

/// Builds the rules that select a network's routing table, and let local gateway tasks send from
/// their subnets.
///
/// ARP requests have no mark, so proxy ARP does not cover these subnets. A tenant's task, which cannot
/// add a route, would otherwise reach them by binding a socket to its overlay interface.
fn gateway_rules(here: &LocalNetworks, table: &OverlayTable) -> String {
    let pools = here.networks.values().flat_map(|network| &network.pools);
    let subnets: Vec<IpNet> = pools.filter(|pool| pool.gateway.is_ipv4()).map(|pool| pool.subnet).collect();
    // A set must not have overlapping ranges.
    let overlays = list(IpNet::aggregate(&subnets));
    let external = format!("ip saddr < {} ip saddr != {{ {overlays} }}", NodeId::TUNNEL_RANGE.0);

    let mut text = String::new();
    for RoutedNetwork { bridge, subnet, mark, gateways } in routed_networks(here, table) {
        let _ = writeln!(text, "    ip saddr {subnet} meta mark set {mark}");

        let tasks: BTreeSet<IpAddr> = gateways.values().flatten().copied().collect();
        for task in tasks.into_iter().filter(|task| here.addresses.contains_key(task)) {
            let sender = format!("iifname \"{bridge}\" ether saddr {}", mac_address_text(task));
            for (routed, _) in gateways.iter().filter(|(_, tasks)| tasks.contains(&task)) {
                let _ = writeln!(text, "    {sender} ip saddr {routed} {external} ip daddr {subnet} accept");
            }

            // Path MTU discovery needs the errors of routers on the way, whose addresses are not granted.
            let _ = writeln!(text, "    {sender} icmp type destination-unreachable ip saddr set {task}");
        }
    }
    text
}

/// Computes the routes to gateway tasks, by table. Without a local task, the tunnel chooses one.
pub(super) fn gateway_routes(here: &LocalNetworks, table: &OverlayTable) -> BTreeMap<u32, Vec<Route>> {
    let mut tables = BTreeMap::<u32, Vec<Route>>::new();

    for network in routed_networks(here, table) {
        for (routed, tasks) in network.gateways {
            let target = match tasks.iter().find(|task| here.addresses.contains_key(*task)) {
                Some(task) => Target::Gateway(network.bridge.clone(), *task),
                None if here.device => Target::Device(DEVICE.to_owned()),
                None => continue,
            };
            tables.entry(network.mark).or_default().push(Route { destination: *routed, target });
        }
    }
    tables
}

fn prerouting_rules() -> String {
    let mut text =
        "  chain prerouting {\n    type nat hook prerouting priority -110; policy accept;\n".to_owned();
    for Family { keyword, .. } in &FAMILIES {
        let _ = writeln!(text, "    iifname \"{BRIDGE_PREFIX}*\" {keyword} daddr vmap @{keyword}_virtual");
    }
    text + "  }\n"
}

fn postrouting_rules(here: &LocalNetworks) -> String {
    let mut text =
        "  chain postrouting {\n    type nat hook postrouting priority 90; policy accept;\n".to_owned();
    for Family { keyword, .. } in &FAMILIES {
        // A task that reaches itself through a virtual IP would otherwise see its own address as the
        // source, and its reply would bypass NAT.
        let _ =
            writeln!(text, "    ct status dnat {keyword} saddr . {keyword} daddr @{keyword}_self masquerade");
    }
    if !here.bridge_filter {
        // Without bridge filtering, replies between tasks on one bridge bypass NAT.
        let _ = writeln!(text, "    ct status dnat oifname \"{BRIDGE_PREFIX}*\" masquerade");
    }
    text + "  }\n"
}

fn filter_rules(here: &LocalNetworks) -> String {
    // The kernel treats virtual IPs as local addresses, so those without backends arrive here.
    let mut text = "  chain input {\n    type filter hook input priority -10; policy accept;\n".to_owned();
    for Family { keyword, .. } in &FAMILIES {
        // The client retransmits, and then reaches the replacement.
        let _ = writeln!(text, "    {keyword} daddr @{keyword}_waiting drop");
        let _ = writeln!(text, "    {keyword} daddr @{keyword}_dead meta l4proto tcp reject with tcp reset");
        let _ = writeln!(text, "    {keyword} daddr @{keyword}_dead reject");
    }
    // The kernel accepts packets for any local address on every interface, and the Consul API grants
    // access by the gateway that a client connects to.
    let (entering, (nodes, length)) = (reject(DropReason::Entering), NodeId::TUNNEL_RANGE);
    let _ = writeln!(text, "    iifname \"{DEVICE}\" ip daddr != {nodes}/{length} {entering}");
    text.push_str("    ct state established,related accept\n");
    for (bridge, network) in here.bridges() {
        for gateway in network.pools.iter().map(|pool| pool.gateway) {
            let keyword = if gateway.is_ipv4() { "ip" } else { "ip6" };
            let _ = writeln!(text, "    iifname \"{bridge}\" {keyword} daddr {gateway} accept");
        }
    }
    let _ = writeln!(
        text,
        "    iifname \"{BRIDGE_PREFIX}*\" meta l4proto {{ tcp, udp }} th dport {{ 8500, 8600 }} {entering}"
    );
    text.push_str("  }\n  chain forward {\n    type filter hook forward priority -10; policy drop;\n");
    // The tunnel checks the networks of the packets that it carries.
    let _ = writeln!(text, "    iifname \"{DEVICE}\" oifname \"{BRIDGE_PREFIX}*\" accept");
    let _ = writeln!(text, "    iifname \"{BRIDGE_PREFIX}*\" oifname \"{DEVICE}\" meta nfproto ipv6 accept");
    let _ = writeln!(
        text,
        "    iifname \"{BRIDGE_PREFIX}*\" oifname \"{DEVICE}\" ip daddr != {nodes}/{length} accept"
    );
    for (bridge, _) in here.bridges() {
        let _ = writeln!(text, "    iifname \"{bridge}\" oifname \"{bridge}\" accept");
    }
    text + "    " + &reject(DropReason::CrossNetwork) + "\n  }\n"
}

/// Computes the routes to virtual IPs and to other hosts.
pub(super) fn routes(here: &LocalNetworks, table: &OverlayTable) -> BTreeSet<Route> {
    let mut routes = BTreeSet::new();
    for (address, behind) in table.vips() {
        if here.networks.contains_key(&behind.network) {
            // A local route makes the host respond to ARP for the virtual IP, so its traffic passes
            // through the NAT rules.
            routes.insert(Route { destination: address.into(), target: Target::Local });
        }
    }
    if here.device {
        for pool in here.networks.values().flat_map(|network| &network.pools) {
            routes.insert(Route { destination: pool.subnet, target: Target::Device(DEVICE.to_owned()) });
        }
    }
    routes
}

/// Returns the bridge and address pairs that need proxy NDP entries. IPv4 needs none, because proxy
/// ARP covers all addresses routed elsewhere.
pub(super) fn neighbours(here: &LocalNetworks, table: &OverlayTable) -> BTreeSet<(String, IpAddr)> {
    let endpoints = table.reachable().map(|(address, endpoint)| (address, endpoint.network));
    let all = endpoints.chain(table.vips().map(|(address, behind)| (address, behind.network)));
    let elsewhere = all.filter(|(address, _)| address.is_ipv6() && !here.addresses.contains_key(address));
    elsewhere.filter_map(|(address, id)| Some((here.networks.get(&id)?.id.bridge(), address))).collect()
}

#[cfg(test)]
mod tests {
    use shoal_model::{Balance, Pool};

    use super::super::tests::{change, info, ip};
    use super::*;

    fn here(bridge_filter: bool) -> LocalNetworks {
        let network = info(1);
        LocalNetworks {
            addresses: BTreeMap::from([(ip("10.1.0.3"), network.id)]),
            networks: BTreeMap::from([(network.id, network)]),
            unreachable: BTreeSet::new(),
            bridge_filter,
            device: true,
            round_robin_offset: 0,
        }
    }

    /// Returns the lines of a base chain, starting with its hook and policy.
    fn chain<'a>(text: &'a str, name: &str) -> Vec<&'a str> {
        let body = text.split_once(&format!("  chain {name} {{\n")).unwrap().1;
        body.lines().take_while(|line| *line != "  }").map(str::trim).collect()
    }

    fn dual_stack() -> LocalNetworks {
        let (mut here, pool) = (here(true), Pool::new("fd00::/64".parse().unwrap(), None).unwrap());
        Arc::make_mut(here.networks.values_mut().next().unwrap()).pools.push(pool);
        here
    }

    #[test]
    fn virtual_ip_maps_to_backends_or_is_rejected() {
        let mut table = OverlayTable::default();
        table.follow(&change(1, "10.1.0.2", &["10.1.0.3", "10.1.0.4"]));
        table.follow(&change(2, "10.1.0.9", &[]));
        let text = rules(&here(true), &table).whole();
        assert!(text.contains("dnat ip to numgen inc mod 2 map { 0 : 10.1.0.3, 1 : 10.1.0.4 }"), "{text}");
        assert!(text.contains("set ip_dead { type ipv4_addr; elements = { 10.1.0.9 } }"), "{text}");
        assert!(text.contains("elements = { 10.1.0.3 . 10.1.0.3 }"), "{text}");
        assert!(!text.contains("ct status dnat oifname"), "{text}");
        let text = rules(&LocalNetworks { round_robin_offset: 3, ..here(false) }, &table).whole();
        assert!(text.contains("map { 0 : 10.1.0.4, 1 : 10.1.0.3 }"), "{text}");
        assert!(text.contains("ct status dnat oifname \"shl-*\" masquerade"), "{text}");
    }

    #[test]
    fn virtual_ip_avoids_unreachable_backends_unless_all_are() {
        let mut table = OverlayTable::default();
        table.follow(&change(1, "10.1.0.2", &["10.1.0.4", "10.1.0.5"]));
        let (_, vip) = table.vips().next().unwrap();
        let [first, second] = ["10.1.0.4", "10.1.0.5"].map(ip);

        let targets = |unreachable| LocalNetworks { unreachable, ..here(true) }.targets(vip);
        assert_eq!(targets([first].into()), [second]);
        assert_eq!(targets([first, second].into()), [first, second]);
    }

    #[test]
    fn local_balancing_keeps_virtual_ip_on_a_host_that_has_a_backend() {
        for (balance, first, expected) in [
            (Balance::Local, "10.1.0.3", "mod 1 map { 0 : 10.1.0.3 }"),
            (Balance::Local, "10.1.0.4", "mod 2 map { 0 : 10.1.0.4, 1 : 10.1.0.5 }"),
            (Balance::PerRequest, "10.1.0.3", "mod 2 map { 0 : 10.1.0.3, 1 : 10.1.0.5 }"),
        ] {
            let mut added = change(1, "10.1.0.2", &[first, "10.1.0.5"]);
            Arc::make_mut(added.after.as_mut().unwrap()).options.balance = balance;
            let mut table = OverlayTable::default();
            table.follow(&added);

            let text = rules(&here(true), &table).whole();
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn clients_of_a_virtual_ip_wait_for_a_replacement() {
        let (mut table, mut replacing) = (OverlayTable::default(), change(1, "10.1.0.2", &[]));
        Arc::make_mut(replacing.after.as_mut().unwrap()).options.is_replacing = true;
        table.follow(&replacing);
        let waiting = rules(&here(true), &table);
        let text = waiting.whole();
        assert!(text.contains("set ip_waiting { type ipv4_addr; elements = { 10.1.0.2 } }"), "{text}");
        assert!(text.contains("set ip_dead { type ipv4_addr; }"), "{text}");
        assert_eq!(chain(&text, "input")[1], "ip daddr @ip_waiting drop");
        table.follow(&change(1, "10.1.0.2", &["10.1.0.3"]));
        let update = rules(&here(true), &table).change(&waiting).unwrap();
        assert!(update.contains("delete element inet shoal ip_waiting { 10.1.0.2 }"), "{update}");
    }

    #[test]
    fn consul_ports_are_open_only_at_the_gateway_of_the_own_network() {
        let text = rules(&here(true), &OverlayTable::default()).whole();
        let expected = [
            "ct state established,related accept".to_owned(),
            format!("iifname \"{}\" ip daddr 10.1.0.1 accept", info(1).id.bridge()),
            format!(
                "iifname \"shl-*\" meta l4proto {{ tcp, udp }} th dport {{ 8500, 8600 }} {}",
                reject(DropReason::Entering)
            ),
        ];
        assert!(chain(&text, "input").ends_with(&expected.each_ref().map(String::as_str)), "{text}");
    }

    #[test]
    fn incremental_update_contains_only_differences() {
        let mut table = OverlayTable::default();
        for (service, address, tasks) in [
            (1, "10.1.0.2", &["10.1.0.3", "10.1.0.4"][..]),
            (2, "10.1.0.9", &[]),
            (3, "10.1.0.7", &["10.1.0.8"]),
        ] {
            table.follow(&change(service, address, tasks));
        }
        let before = rules(&here(true), &table);
        assert_eq!(before.change(&before).as_deref(), Some(""));
        table.follow(&change(1, "10.1.0.2", &["10.1.0.4"]));
        table.follow(&change(2, "10.1.0.9", &["10.1.0.5"]));
        table.follow(&change(3, "10.1.0.7", &[]));
        let after = rules(&here(true), &table);
        let lines = [
            "add chain inet shoal virtual_10_1_0_2",
            "flush chain inet shoal virtual_10_1_0_2",
            "add rule inet shoal virtual_10_1_0_2 dnat ip to numgen inc mod 1 map { 0 : 10.1.0.4 }",
            "add chain inet shoal virtual_10_1_0_9",
            "flush chain inet shoal virtual_10_1_0_9",
            "add rule inet shoal virtual_10_1_0_9 dnat ip to numgen inc mod 1 map { 0 : 10.1.0.5 }",
            "delete element inet shoal ip_virtual { 10.1.0.7 }",
            "add element inet shoal ip_virtual { 10.1.0.9 : goto virtual_10_1_0_9 }",
            "delete element inet shoal ip_dead { 10.1.0.9 }",
            "add element inet shoal ip_dead { 10.1.0.7 }",
            "flush chain inet shoal virtual_10_1_0_7",
            "delete chain inet shoal virtual_10_1_0_7",
        ];
        let output = after.change(&before).unwrap();
        assert_eq!(output.lines().collect::<Vec<_>>(), lines);
        // A different set of networks changes the base chains, which requires a full rewrite.
        let more = LocalNetworks { networks: BTreeMap::new(), ..here(true) };
        assert_eq!(rules(&more, &table).change(&after), None);
    }

    #[test]
    fn drop_rules_are_counted_by_reason() {
        let text = rules(&here(true), &OverlayTable::default()).whole();
        for why in DropReason::ALL {
            let name = why.counter();
            assert!(text.contains(&format!("  counter {name} {{ packets 0 bytes 0 }}")), "{text}");
            assert!(text.contains(&format!(" counter name \"{name}\" drop")), "{text}");
        }
        let is_refusal = |line: &&str| !line.contains("redirect") && !line.contains("_waiting");
        let mut drops = text.lines().filter(|line| line.ends_with(" drop")).filter(is_refusal);
        assert!(drops.all(|line| line.contains("counter name")), "{text}");
    }

    #[test]
    fn spoofed_sources_are_dropped_before_routing() {
        let text = source_rules(&here(true), &OverlayTable::default());
        let (from, foreign) = (format!("iifname \"{}\"", info(1).id.bridge()), reject(DropReason::Foreign));
        for rule in [
            "hook prerouting".to_owned(),
            format!("{from} ip saddr != 10.1.0.0/16 {foreign}"),
            // The network has no IPv6 subnet, but its containers can still send IPv6 packets.
            format!("{from} ip6 saddr != fe80::/10 ip6 saddr != :: {foreign}"),
        ] {
            assert!(text.contains(&rule), "{rule}: {text}");
        }
        let text = source_rules(&dual_stack(), &OverlayTable::default());
        for rule in [
            format!("{from} ip6 saddr != fd00::/64 ip6 saddr != fe80::/10 ip6 saddr != :: {foreign}"),
            format!("{from} ip6 saddr fd00::/64 ip6 saddr . ip6 saddr != @ip6_self {foreign}"),
        ] {
            assert!(text.contains(&rule), "{rule}: {text}");
        }
    }

    #[test]
    fn only_a_local_gateway_task_sends_from_its_subnet() {
        let (here, bridge) = (here(true), info(1).id.bridge());
        let destination: IpNet = "10.63.0.0/24".parse().unwrap();
        let exception = "ether saddr 02:42:0a:01:00:03 ip saddr 10.63.0.0/24 ip saddr < 240.0.0.0 \
                         ip saddr != { 10.1.0.0/16 } ip daddr 10.1.0.0/16 accept";

        for (task, target, is_local) in [
            ("10.1.0.3", Target::Gateway(bridge, ip("10.1.0.3")), true),
            ("10.1.0.4", Target::Device(DEVICE.to_owned()), false),
        ] {
            let (mut table, mut vpn) = (OverlayTable::default(), change(1, "10.1.0.2", &[task]));
            Arc::make_mut(vpn.after.as_mut().unwrap()).networks[0].gateway_subnets.push(destination);
            table.follow(&vpn);

            let text = source_rules(&here, &table);
            assert_eq!(
                (text.contains("10.63.0.0"), text.contains(exception)),
                (is_local, is_local),
                "{text}"
            );
            let errors = format!("icmp type destination-unreachable ip saddr set {task}\n");
            assert_eq!(text.contains(&errors), is_local, "{text}");

            let expected = BTreeMap::from([(0x0a01_0001, vec![Route { destination, target }])]);
            assert_eq!(gateway_routes(&here, &table), expected);
        }
    }

    #[test]
    fn networks_without_local_tasks_add_no_rules_or_routes() {
        let mut table = OverlayTable::default();
        table.follow(&change(2, "10.1.0.9", &["10.1.0.8"]));
        let elsewhere = LocalNetworks { networks: BTreeMap::new(), ..here(true) };
        assert!(!rules(&elsewhere, &table).whole().contains("10.1.0.8"));
        assert_eq!(routes(&elsewhere, &table), BTreeSet::new());
    }

    #[test]
    fn packets_are_forwarded_only_within_a_network_and_through_the_tunnel() {
        let mut here = here(true);
        here.networks.insert(info(2).id, info(2));
        let text = rules(&here, &OverlayTable::default()).whole();
        let [first, second] =
            [1, 2].map(|id| format!("iifname \"{0}\" oifname \"{0}\" accept", info(id).id.bridge()));
        let expected: [&str; 7] = [
            "type filter hook forward priority -10; policy drop;",
            r#"iifname "shoal0" oifname "shl-*" accept"#,
            r#"iifname "shl-*" oifname "shoal0" meta nfproto ipv6 accept"#,
            // Containers must not reach the proxies of other nodes.
            r#"iifname "shl-*" oifname "shoal0" ip daddr != 240.0.0.0/5 accept"#,
            &first,
            &second,
            &reject(DropReason::CrossNetwork),
        ];
        assert_eq!(chain(&text, "forward"), expected);
    }

    #[test]
    fn routes_cover_virtual_ips_and_subnets() {
        let mut table = OverlayTable::default();
        table.follow(&change(1, "10.1.0.2", &["10.1.0.3"]));
        let here = dual_stack();
        let to = |destination: &str, device: &str| {
            let target = Target::Device(device.to_owned());
            Route { destination: destination.parse().unwrap(), target }
        };
        let expected = [
            to("fd00::/64", DEVICE),
            to("10.1.0.0/16", DEVICE),
            Route { destination: "10.1.0.2/32".parse().unwrap(), target: Target::Local },
        ];
        assert_eq!(routes(&here, &table), BTreeSet::from(expected));
    }
}

//! The host's nftables rules for published ports.
//!
//! Users save the whole ruleset and load it at boot or on a reload. It is loaded in one transaction, so
//! nothing here may make that fail, such as an interface index or a table with an owner.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use shoal_model::Protocol;

use super::LocalPorts;
use super::conflicts::Conflict;
use super::iptables::Accepted;
use crate::host::rtnetlink::TRANSPARENT_MARK;
use crate::mesh::table::BindAddress;

pub(super) const TABLE: &str = shoal_agent::mesh::PORTS_TABLE;
/// The mark of packets from IPv6 clients, for which iptables consults `DOCKER-USER`.
pub(super) const IPV6_CLIENT_MARK: u32 = TRANSPARENT_MARK + 1;

/// How IPv4 clients on other hosts and in containers reach the proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ipv4Clients {
    /// Through this address of the ingress namespace.
    Forwarded(Ipv4Addr),
    /// Like the host's own programs.
    Local,
    Refused,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Rules {
    pub(super) ports: BTreeSet<BindAddress>,
    pub(super) conflicts: BTreeMap<BindAddress, Conflict>,
    pub(super) ipv4: Ipv4Clients,
    /// The primary name of the gateway bridge.
    pub(super) bridge: Option<String>,
    pub(super) accepted: Accepted,
    pub(super) listeners: (LocalPorts, Option<LocalPorts>),
}

impl Rules {
    /// Returns whether external clients of `to` are sent to the proxy.
    pub(super) fn serves(&self, protocol: Protocol, to: SocketAddr) -> bool {
        let any = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        [None, Some(any), Some(to.ip())].into_iter().any(|address| {
            let port = BindAddress { protocol, number: to.port(), address };
            let is_taken = |conflict: &Conflict| conflict.is_total() || conflict.addresses.contains(&to.ip());
            self.ports.contains(&port) && !self.conflicts.get(&port).is_some_and(is_taken)
        })
    }

    /// Declares the sets of one IP version: the ports on all addresses, those on specific addresses,
    /// and the addresses and ports of other programs.
    fn sets(&self, is_ipv4: bool) -> String {
        let (mut all, mut bound, mut taken) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        let is_version = |address: &IpAddr| address.is_ipv4() == is_ipv4;
        for port in self.ports.iter().filter(|port| port.address.as_ref().is_none_or(is_version)) {
            let key =
                format!("{} . {}", if port.protocol == Protocol::Tcp { "tcp" } else { "udp" }, port.number);
            let conflict = self.conflicts.get(port);
            if conflict.is_some_and(Conflict::is_total) {
                continue;
            }
            let others =
                conflict.into_iter().flat_map(|conflict| &conflict.addresses).filter(|it| is_version(it));
            taken.extend(others.map(|address| format!("{address} . {key}")));
            match port.address.filter(|address| !address.is_unspecified()) {
                Some(address) => bound.insert(format!("{address} . {key}")),
                None => all.insert(key),
            };
        }
        let (ip, address) = if is_ipv4 { ("ip", "ipv4_addr . ") } else { ("ip6", "ipv6_addr . ") };
        let set = |name: &str, address: &str, elements: BTreeSet<String>| {
            let elements = Vec::from_iter(elements).join(", ");
            let elements =
                if elements.is_empty() { elements } else { format!("elements = {{ {elements} }} ") };
            format!("  set {ip}_{name} {{ type {address}inet_proto . inet_service; {elements}}}\n")
        };
        set("all", "", all) + &set("bound", address, bound) + &set("taken", address, taken)
    }

    /// Returns an `nft` script that atomically replaces the table.
    pub(super) fn script(&self) -> String {
        let mut chains = vec![self.local_chain()];
        if let Ipv4Clients::Forwarded(ingress) = self.ipv4 {
            chains.extend(forwarding_chains(
                ingress,
                self.bridge.as_deref(),
                self.accepted != Accepted::None,
            ));
        }
        // Reserved ports also have transparent sockets, and their clients must be forwarded.
        let mark = format!("socket transparent 1 fib daddr type != local meta mark set {TRANSPARENT_MARK}");
        // This follows iptables' mangle table, in which `CONNMARK --restore-mark` would erase the mark.
        chains.push(chain("replies", "filter", "prerouting", -140, &[mark]));
        let sets = self.sets(true) + &self.sets(false);
        // This shows in a listing without the sets' elements that a saved copy has replaced the table.
        let digest = BuildHasherDefault::<DefaultHasher>::new().hash_one(&sets);
        let chains = chains.concat() + &format!("  chain ports_{digest:x} {{\n  }}\n");
        format!(
            "add table inet {TABLE}\ndelete table inet {TABLE}\ntable inet {TABLE} {{\n{sets}{chains}}}\n"
        )
    }

    /// Builds the chain that passes packets for the host to the proxy's loopback sockets.
    fn local_chain(&self) -> String {
        // If the proxy's response is the first packet that conntrack sees of a UDP flow, the client's
        // packets count as replies. Real replies have a socket that waits for them.
        let skipped = [
            "ct direction reply meta l4proto != udp",
            "ct direction reply socket transparent 0",
            "ct status dnat",
        ];
        let mut rules = Vec::from(skipped.map(|condition| format!("{condition} return")));
        let is_open = [("ipv4", self.ipv4 == Ipv4Clients::Local), ("ipv6", self.accepted == Accepted::All)];
        let closed = is_open.iter().filter(|(_, is_open)| !is_open);
        rules.extend(closed.map(|(version, _)| format!("meta nfproto {version} iif != lo return")));
        rules.push("fib daddr type != local return".into());
        // Local clients reach a local program if there is one, such as a resolver on 127.0.0.53.
        rules.push("iif lo socket transparent 0 return".into());
        let (v4, v6) = self.listeners;
        for (ip, at, ports) in [("ip", "127.0.0.1", Some(v4)), ("ip6", "[::1]", v6)] {
            let Some(LocalPorts { tcp, udp }) = ports else { continue };
            let mark = if ip == "ip6" { format!(" meta mark set {IPV6_CLIENT_MARK}") } else { String::new() };
            rules.push(format!("{ip} daddr . meta l4proto . th dport @{ip}_taken return"));
            for (protocol, port) in [("tcp", tcp), ("udp", udp)] {
                let deliver = format!("tproxy {ip} to {at}:{port}{mark} accept");
                rules.extend(published(ip).map(|port| format!("meta l4proto {protocol} {port} {deliver}")));
            }
        }
        chain("local", "filter", "prerouting", -90, &rules)
    }
}

/// Returns the two conditions of which one matches a packet for a published port.
fn published(ip: &str) -> [String; 2] {
    let version = if ip == "ip" { "ipv4" } else { "ipv6" };
    [
        format!("meta nfproto {version} meta l4proto . th dport @{ip}_all"),
        format!("{ip} daddr . meta l4proto . th dport @{ip}_bound"),
    ]
}

/// Unless `is_open`, only the connections that are already translated are forwarded.
fn forwarding_chains(ingress: Ipv4Addr, bridge: Option<&str>, is_open: bool) -> [String; 4] {
    // NAT precedes the kernel's check for loopback addresses that arrive from the network.
    let skipped =
        ["fib daddr type != local", "ip daddr 127.0.0.0/8", "ip daddr . meta l4proto . th dport @ip_taken"];
    let mut translate: Vec<_> = skipped.iter().map(|condition| format!("{condition} return")).collect();
    if is_open {
        translate.extend(published("ip").map(|port| format!("{port} dnat ip to {ingress}")));
    }
    // A packet that conntrack does not recognize is not translated, and the host would reset its
    // connection.
    let invalid = published("ip").map(|port| format!("ct state invalid {port} drop"));
    // The engine does the same for containers on its other bridges.
    let masquerade =
        Vec::from_iter(bridge.map(|bridge| format!("ip daddr {ingress} iifname {bridge:?} masquerade")));
    // After `conntrack -F`, a packet of the proxy can create its connection's entry in reverse.
    let known =
        |bridge| ["status dnat", "direction reply"].map(|ct| format!("oifname {bridge:?} ct {ct} accept"));
    let direct = bridge.into_iter().flat_map(known).chain(["drop".into()]);
    let direct = Vec::from_iter(direct.map(|rule| format!("ip daddr {ingress} {rule}")));
    [
        chain("translate", "nat", "prerouting", -101, &translate),
        chain("input", "filter", "input", -10, &invalid),
        chain("forward", "filter", "forward", -10, &direct),
        chain("postrouting", "nat", "postrouting", 99, &masquerade),
    ]
}

fn chain(name: &str, kind: &str, hook: &str, priority: i32, rules: &[String]) -> String {
    let rules = rules.join("\n    ");
    format!(
        "  chain {name} {{\n    type {kind} hook {hook} priority {priority}; policy accept;\n    {rules}\n  }}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(ipv4: Ipv4Clients) -> Rules {
        let port = |protocol, number, address| BindAddress { protocol, number, address };
        let ports =
            [port(Protocol::Tcp, 80, None), port(Protocol::Udp, 53, Some([192, 0, 2, 1].into()))].into();
        let listeners = (LocalPorts { tcp: 1, udp: 2 }, None);
        Rules {
            ports,
            conflicts: BTreeMap::new(),
            ipv4,
            bridge: Some("docker_gwbridge".into()),
            accepted: Accepted::All,
            listeners,
        }
    }

    #[test]
    fn ports_are_served_on_their_addresses_only() {
        let serves = |protocol, to: &str| rules(Ipv4Clients::Local).serves(protocol, to.parse().unwrap());
        assert!(serves(Protocol::Tcp, "198.51.100.1:80") && serves(Protocol::Udp, "192.0.2.1:53"));
        assert!(!serves(Protocol::Udp, "198.51.100.1:53") && !serves(Protocol::Udp, "192.0.2.1:80"));
    }

    #[test]
    fn external_clients_never_bypass_forwarding() {
        for ipv4 in [Ipv4Clients::Forwarded([172, 18, 255, 254].into()), Ipv4Clients::Refused] {
            let script = rules(ipv4).script();
            assert!(
                script.find("meta nfproto ipv4 iif != lo return").unwrap() < script.find("tproxy").unwrap()
            );
            assert_eq!(script.contains("dnat ip to"), ipv4 != Ipv4Clients::Refused);
        }
    }
}

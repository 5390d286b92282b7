//! The nftables rules in the namespace of a tenant's task, which keep it away from the hosts.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use shoal_agent::mesh::{Perimeter, PerimeterHost};
use shoal_model::{GATEWAY_BRIDGE, Outbound, Protocol};

use crate::dns::host_resolvers;
use crate::host::addresses::{all_networks, networks_where};
use crate::host::links;

/// The device group of a task's overlay interfaces. Their subnets would not identify them: one can
/// contain a host's address, and a task can bind a socket to any interface.
pub(super) const OVERLAY_GROUP: u32 = 5301;

/// Loopback, link-local, multicast and broadcast addresses, and the clouds' metadata services.
const RESERVED_V4: &str =
    "0.0.0.0/8, 127.0.0.0/8, 169.254.0.0/16, 224.0.0.0/4, 255.255.255.255, 168.63.129.16, 100.100.100.200";
const RESERVED_V6: &str = "fe80::/10, ff00::/8, fd00:ec2::254, fd20:ce::254";

/// The part of the rules that is the same for all tasks of a host.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Surroundings {
    perimeter: Arc<Perimeter>,
    /// This host's addresses with their prefixes.
    own: BTreeSet<IpNet>,
    /// The subnets of the engine's bridges, whose settings may let containers reach each other.
    bridges: BTreeSet<IpNet>,
    resolvers: BTreeSet<IpAddr>,
}

impl Surroundings {
    /// Reads the settings of the calling thread's host.
    pub(super) fn read(perimeter: Arc<Perimeter>) -> io::Result<Self> {
        // They are reserved anyway, and change whenever a container starts.
        let is_link_local = |net: &IpNet| matches!(net.addr(), IpAddr::V6(ip) if ip.is_unicast_link_local());
        let own = all_networks()?.into_iter().filter(|net| !is_link_local(net)).collect();

        let gateway = links::primary_name(GATEWAY_BRIDGE);
        let bridges = networks_where(|name| gateway.as_deref() == Some(name) || is_engine_bridge(name))?;
        let bridges = bridges.iter().map(IpNet::trunc).collect();

        let resolvers = host_resolvers().filter(|it| !it.is_loopback()).collect();
        Ok(Self { perimeter, own, bridges, resolvers })
    }

    /// Returns the addresses on which a host receives packets, including those for a whole subnet.
    fn closed(&self) -> BTreeSet<IpAddr> {
        let subnets = self.own.iter().filter(|net| net.prefix_len() + 1 < net.max_prefix_len());
        let shared = subnets.flat_map(|net| [net.network(), net.broadcast()]);
        let nodes = self.perimeter.hosts.values().flat_map(PerimeterHost::addresses);
        self.own.iter().map(IpNet::addr).chain(shared).chain(nodes).collect()
    }

    /// Returns the host-mode ports by address.
    fn host_ports(&self) -> BTreeSet<(IpAddr, String)> {
        let own = BTreeSet::from_iter(self.own.iter().map(IpNet::addr));
        let mut open = BTreeSet::new();
        for host in self.perimeter.hosts.values() {
            // The bridges of other hosts have the same addresses as those of this one.
            for address in host.addresses().filter(|it| own.contains(it) == own.contains(&host.advertised)) {
                open.extend(
                    host.ports.iter().map(|port| (address, format!("{address} . {}", port_key(port)))),
                );
            }
        }
        open
    }

    /// Returns an `nft` script that atomically replaces the rules of a task of `tenant`.
    ///
    /// Only connections that have arrived through the gateway bridge may be answered. Within its
    /// own networks, a tenant could forge one from a closed address.
    ///
    /// Source ports are random, because the host's NAT keeps them. A task that chose one of the
    /// host's ports would receive the requests to it, which would count as replies.
    pub(super) fn rules(&self, tenant: &str) -> String {
        let granted = self.perimeter.outbound.get(tenant).into_iter().flatten();
        let resolvers = self.resolvers.iter().map(|it| Outbound { range: (*it).into(), port: Some(53) });
        let exceptions: String = granted.copied().chain(resolvers).map(exception).collect();
        let hosts =
            by_family(self.closed().into_iter().map(|it| (it, it.to_string())), "daddr", "goto hosts");
        let host_ports = by_family(self.host_ports(), "daddr . meta l4proto . th dport", "accept");
        let ingress = rule("meta l4proto . th dport", self.perimeter.ingress.iter().map(port_key), "accept");
        // A set must not have overlapping ranges.
        let bridges = IpNet::aggregate(&self.bridges.iter().copied().collect());
        let bridges = by_family(bridges.iter().map(|it| (it.addr(), it.to_string())), "daddr", "goto closed");
        format!(
            "add table inet shoal_tenant
delete table inet shoal_tenant
table inet shoal_tenant {{
  chain closed {{
    ct state invalid drop
    meta l4proto tcp reject with tcp reset
    reject
  }}
  chain hosts {{
{ingress}{host_ports}    goto closed
  }}
  chain input {{
    type filter hook input priority 0; policy accept;
    iif != lo iifgroup != {OVERLAY_GROUP} ct direction original ct mark set 1
  }}
  chain output {{
    type filter hook output priority 0; policy accept;
    oif lo accept
    oifgroup {OVERLAY_GROUP} accept
    ct direction reply ct mark 1 accept
    icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert, mld-listener-report, mld2-listener-report }} accept
{exceptions}    ip daddr {{ {RESERVED_V4} }} goto closed
    ip6 daddr {{ {RESERVED_V6} }} goto closed
{hosts}{bridges}  }}
  chain forward {{
    type filter hook forward priority 0; policy drop;
  }}
  chain postrouting {{
    type nat hook postrouting priority 90; policy accept;
    oif != lo oifgroup != {OVERLAY_GROUP} meta l4proto {{ tcp, udp }} masquerade to :32768-65535 fully-random
  }}
}}
"
        )
    }
}

/// Recognizes the names that the engine gives to bridges. Another bridge can be the host's uplink.
fn is_engine_bridge(name: &str) -> bool {
    let is_network_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    name == "docker0" || name.strip_prefix("br-").is_some_and(is_network_id)
}

fn port_key((protocol, number): &(Protocol, u16)) -> String {
    let protocol = match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
        Protocol::Sctp => "sctp",
    };
    format!("{protocol} . {number}")
}

fn exception(Outbound { range, port }: Outbound) -> String {
    let port = port.map(|port| format!(" meta l4proto {{ tcp, udp }} th dport {port}")).unwrap_or_default();
    format!("    {} daddr {range}{port} accept\n", if range.addr().is_ipv4() { "ip" } else { "ip6" })
}

/// Returns a rule that matches a set, or nothing for an empty set, which `nft` would reject.
fn rule(selector: &str, elements: impl Iterator<Item = String>, verdict: &str) -> String {
    let elements = Vec::from_iter(elements).join(", ");
    if elements.is_empty() { elements } else { format!("    {selector} {{ {elements} }} {verdict}\n") }
}

/// Returns a [`rule`] for each IP version, given the elements with their addresses.
fn by_family(elements: impl IntoIterator<Item = (IpAddr, String)>, selector: &str, verdict: &str) -> String {
    let (v4, v6): (Vec<_>, Vec<_>) = elements.into_iter().partition(|(address, _)| address.is_ipv4());
    [("ip", v4), ("ip6", v6)]
        .map(|(ip, all)| rule(&format!("{ip} {selector}"), all.into_iter().map(|(_, text)| text), verdict))
        .concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(mut perimeter: Perimeter, outbound: &[&str]) -> String {
        let own = ["192.0.2.1/24", "172.18.0.1/16", "2001:db8::1/128"].map(|it| it.parse().unwrap()).into();
        let resolvers = [IpAddr::from([169, 254, 169, 254])].into();
        perimeter.outbound.insert("shop".into(), outbound.iter().map(|it| it.parse().unwrap()).collect());
        let bridges = ["172.18.0.0/16", "172.18.1.0/24", "fd78::/64"].map(|it| it.parse().unwrap()).into();
        Surroundings { perimeter: Arc::new(perimeter), own, bridges, resolvers }.rules("shop")
    }

    #[test]
    fn bridges_of_the_engine_are_closed_after_the_published_ports() {
        let text = rules(Perimeter::default(), &[]);
        let positions =
            ["goto hosts", "ip daddr { 172.18.0.0/16 } goto closed", "ip6 daddr { fd78::/64 } goto closed"];
        assert!(positions.map(|rule| text.find(rule).expect(rule)).is_sorted(), "{text}");

        let names = ["docker0", "br-0123456789ab", "br-lan", "vmbr0"];
        assert_eq!(names.map(is_engine_bridge), [true, true, false, false]);
    }

    #[test]
    fn hosts_are_closed_except_for_their_published_ports() {
        let host = |number: u8, port| {
            let reported = vec![[172, 18, 0, 1].into(), format!("2001:db8::{number}").parse().unwrap()];
            let (advertised, ports) = ([192, 0, 2, number].into(), [(Protocol::Tcp, port)].into());
            (shoal_model::NodeId::from_u128(number.into()), PerimeterHost { advertised, reported, ports })
        };
        let hosts = [host(1, 443), host(2, 5432)].into();
        let text =
            rules(Perimeter { hosts, ingress: [(Protocol::Udp, 8080)].into(), outbound: [].into() }, &[]);
        for rule in [
            "ip daddr { 172.18.0.0, 172.18.0.1, 172.18.255.255, 192.0.2.0, 192.0.2.1, 192.0.2.2, 192.0.2.255 } goto hosts",
            "ip6 daddr { 2001:db8::1, 2001:db8::2 } goto hosts",
            "meta l4proto . th dport { udp . 8080 } accept",
            "th dport { 172.18.0.1 . tcp . 443, 192.0.2.1 . tcp . 443, 192.0.2.2 . tcp . 5432 } accept",
            "th dport { 2001:db8::1 . tcp . 443, 2001:db8::2 . tcp . 5432 } accept",
        ] {
            assert!(text.contains(rule), "{rule}: {text}");
        }
    }

    #[test]
    fn exceptions_precede_the_reserved_ranges_and_published_ports_do_not() {
        let text = rules(Perimeter::default(), &["192.0.2.2@5432", "fd00::/8"]);
        let positions = [
            "ip daddr 192.0.2.2/32 meta l4proto { tcp, udp } th dport 5432 accept",
            "ip6 daddr fd00::/8 accept",
            "ip daddr 169.254.169.254/32 meta l4proto { tcp, udp } th dport 53 accept",
            RESERVED_V4,
            RESERVED_V6,
            "goto hosts",
        ];
        assert!(positions.map(|rule| text.find(rule).expect(rule)).is_sorted(), "{text}");
        assert!(!text.contains("{  }"), "{text}");
    }
}

//! Finds the ports that the host's firewall blocks, by evaluating its rules for a new connection
//! from or to another host.
//!
//! The client's address and interface are unknown, and so are many kinds of match. A rule that
//! depends on them may or may not apply. A port is only reported if it is blocked either way.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use shoal_model::Protocol;

use super::{Check, Finding, FirewallRules, HostFacts, NodeFacts};
use crate::mesh::PORTS_TABLE;

/// Maximum number of rules evaluated for one port. After that, the port counts as open.
const STEPS_MAX: usize = 100_000;
/// The kernel's limit for nested jumps in nftables.
const DEPTH_MAX: usize = 16;

pub(super) fn check(mut check: Check, rules: &FirewallRules, facts: &NodeFacts) -> Vec<Finding> {
    let uses_nat = facts.host.as_ref().is_ok_and(HostFacts::has_kernel_data_path);
    if uses_nat {
        for error in [&rules.iptables, &rules.nftables].into_iter().filter_map(|rules| rules.as_ref().err()) {
            check.warn(
                format!("failed to read the firewall's rules: {error}"),
                "Install the packages iptables and nftables",
            );
        }
    }
    let mut tables: Vec<_> = rules.iptables.iter().map(|listing| parse_iptables(listing)).collect();
    tables.extend(rules.nftables.iter().flat_map(|listing| parse_nftables(listing, rules.is_ipv6)));

    // NAT forwards the IPv4 clients of published ports, so the input rules do not apply to them. The
    // proxy's table has no NAT if the engine does not use iptables.
    let ports_table = tables.iter().find(|table| table.name.is_some_and(|name| name.ends_with(PORTS_TABLE)));
    let passes_input = rules.is_ipv6 || !uses_nat || ports_table.is_some_and(|table| !table.has_nat);
    let published = facts.member().into_iter().flat_map(|member| &member.ports);
    let published = published.filter(|port| passes_input && port.is_external);
    let published =
        published.map(|port| (port.protocol, port.number, format!("published by {}", port.service)));
    let own = (Protocol::Udp, facts.node_port, "which other nodes connect to".to_owned());
    for (protocol, port, purpose) in [own].into_iter().chain(published) {
        let protocol = match protocol {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
            Protocol::Sctp => "sctp",
        };
        if let Some(table) = tables.iter().find(|table| table.blocks(Hook::Input, protocol, port)) {
            let message = format!("the firewall blocks port {port}/{protocol}, {purpose}");
            check.warn(message, table.remedy(Hook::Input, protocol, port));
        }
    }

    let port = facts.peers().first().map_or(facts.node_port, |peer| peer.addr.port());
    if let Some(table) = tables.iter().find(|table| table.blocks(Hook::Output, "udp", port)) {
        let message = format!("the firewall blocks outgoing traffic to port {port}/udp of other nodes");
        check.warn(message, table.remedy(Hook::Output, "udp", port));
    }

    if rules.iptables.is_err() && rules.nftables.is_err() {
        return check.or_skipped("the daemon cannot read the firewall's rules");
    }
    let others = if passes_input { " or a published port" } else { "" };
    check.or_ok(format!("no rule blocks UDP port {}{others} for all clients", facts.node_port))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hook {
    Input,
    Output,
}

#[derive(Debug)]
struct BaseChain<'a> {
    name: &'a str,
    hook: Hook,
    policy_accepts: bool,
}

/// Whether a rule's conditions other than protocol and port hold.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Applies {
    Never,
    Maybe,
    #[default]
    Always,
}

#[derive(Debug, Default)]
enum Verdict<'a> {
    #[default]
    Continue,
    Accept,
    Drop,
    Return,
    Jump(&'a str),
    Goto(&'a str),
}

#[derive(Debug, Default)]
struct Rule<'a> {
    applies: Applies,
    /// `None` matches every protocol or port.
    protocols: Option<Vec<&'a str>>,
    ports: Option<Vec<RangeInclusive<u16>>>,
    verdict: Verdict<'a>,
}

/// The rules of iptables' filter table, or of one nftables table.
#[derive(Debug, Default)]
struct Table<'a> {
    /// The family and name of an nftables table.
    name: Option<&'a str>,
    base_chains: Vec<BaseChain<'a>>,
    has_nat: bool,
    chains: BTreeMap<&'a str, Vec<Rule<'a>>>,
}

/// The ways in which a packet can leave a chain without being dropped.
#[derive(Clone, Copy, Default)]
struct Exits {
    accepts: bool,
    returns: bool,
}

impl Table<'_> {
    fn blocks(&self, hook: Hook, protocol: &str, port: u16) -> bool {
        self.base_chains.iter().filter(|chain| chain.hook == hook).any(|chain| {
            let mut steps = STEPS_MAX;
            let exits = self.walk(chain.name, (protocol, port), 0, &mut steps);
            !(exits.accepts || exits.returns && chain.policy_accepts)
        })
    }

    fn walk(&self, chain: &str, packet: (&str, u16), depth: usize, steps: &mut usize) -> Exits {
        const ACCEPTS: Exits = Exits { accepts: true, returns: false };
        // A target that is not a chain, such as NFQUEUE, may accept the packet.
        let Some(rules) = self.chains.get(chain).filter(|_| depth <= DEPTH_MAX) else { return ACCEPTS };
        let mut returns = false;
        for rule in rules {
            let Some(left) = steps.checked_sub(1) else { return ACCEPTS };
            *steps = left;
            if !rule.may_match(packet) {
                continue;
            }
            let (exits, continues) = match rule.verdict {
                Verdict::Continue => continue,
                Verdict::Accept => return ACCEPTS,
                Verdict::Drop => (Exits::default(), false),
                Verdict::Return => (Exits { accepts: false, returns: true }, false),
                Verdict::Goto(target) => (self.walk(target, packet, depth + 1, steps), false),
                Verdict::Jump(target) => {
                    let exits = self.walk(target, packet, depth + 1, steps);
                    (Exits { returns: false, ..exits }, exits.returns)
                }
            };
            if exits.accepts {
                return ACCEPTS;
            }
            returns |= exits.returns;
            if !continues && rule.applies == Applies::Always {
                return Exits { accepts: false, returns };
            }
        }
        Exits { accepts: false, returns: true }
    }

    fn remedy(&self, hook: Hook, protocol: &str, port: u16) -> String {
        let has_rules = |chain| self.chains.get(chain).is_some_and(|rules| !rules.is_empty());
        let (chain, allow) = match hook {
            Hook::Input => ("input", "allow"),
            Hook::Output => ("output", "allow out"),
        };

        match self.name {
            None if has_rules("ufw-before-input") || has_rules("ufw6-before-input") => {
                format!("Run `ufw {allow} {port}/{protocol}`")
            }
            None => format!(
                "Add `-p {protocol} --dport {port} -j ACCEPT` to the start of the {} chain",
                chain.to_uppercase()
            ),
            Some("inet firewalld") if hook == Hook::Input => {
                format!(
                    "Run `firewall-cmd --permanent --add-port={port}/{protocol}`, then `firewall-cmd --reload`"
                )
            }
            Some(table) => {
                format!(
                    "Add `{protocol} dport {port} accept` to the {chain} chain of the nftables table {table}"
                )
            }
        }
    }
}

impl Rule<'_> {
    fn may_match(&self, (protocol, port): (&str, u16)) -> bool {
        self.applies != Applies::Never
            && self.protocols.as_ref().is_none_or(|protocols| protocols.contains(&protocol))
            && self.ports.as_ref().is_none_or(|ranges| ranges.iter().any(|range| range.contains(&port)))
    }

    fn restrict(&mut self, applies: Applies) {
        self.applies = self.applies.min(applies);
    }

    fn match_ports(&mut self, list: &str) {
        let range = |item: &str| {
            let (first, last) = item.split_once([':', '-']).unwrap_or((item, item));
            Some(first.parse::<u16>().ok()?..=last.parse::<u16>().ok()?)
        };
        match items(list).map(range).collect() {
            Some(ranges) => self.ports = Some(ranges),
            None => self.restrict(Applies::Maybe),
        }
    }

    fn match_states(&mut self, list: &str) {
        if !items(list).any(|state| state.eq_ignore_ascii_case("new")) {
            self.restrict(Applies::Never);
        }
    }

    fn match_interfaces(&mut self, list: &str) {
        let is_internal = |name: &str| name == "lo" || name.starts_with("docker");
        self.restrict(if items(list).all(is_internal) { Applies::Never } else { Applies::Maybe });
    }
}

/// Splits a value such as `80,443`, `{ 80, 443 }` or `"lo"`.
fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split([',', ' ', '{', '}', '"']).filter(|item| !item.is_empty())
}

/// Splits a rule into words. A quoted string or a set in braces is one word.
fn words(line: &str) -> Vec<&str> {
    let (mut words, mut rest) = (Vec::new(), line.trim());
    while let Some(first) = rest.chars().next() {
        let end = match first {
            '"' => rest[1..].find('"').map(|at| at + 2),
            '{' => rest.find('}').map(|at| at + 1),
            _ => rest.find(' '),
        };
        let (word, tail) = rest.split_at(end.unwrap_or(rest.len()));
        words.push(word);
        rest = tail.trim_start();
    }
    words
}

fn parse_iptables(listing: &str) -> Table<'_> {
    let mut table = Table::default();
    for line in listing.lines() {
        match &words(line)[..] {
            ["-P", name @ ("INPUT" | "OUTPUT"), policy] => {
                let hook = if *name == "INPUT" { Hook::Input } else { Hook::Output };
                table.base_chains.push(BaseChain { name, hook, policy_accepts: *policy == "ACCEPT" });
                table.chains.entry(*name).or_default();
            }
            ["-N", chain] => {
                table.chains.entry(*chain).or_default();
            }
            ["-A", chain, rule @ ..] => table.chains.entry(*chain).or_default().push(iptables_rule(rule)),
            _ => {}
        }
    }
    table
}

fn iptables_rule<'a>(mut words: &[&'a str]) -> Rule<'a> {
    let mut rule = Rule::default();
    while !words.is_empty() {
        let mut length = 2;
        match *words {
            ["-j", target, ..] => {
                rule.verdict = match target {
                    "ACCEPT" => Verdict::Accept,
                    "DROP" | "REJECT" => Verdict::Drop,
                    "RETURN" => Verdict::Return,
                    "LOG" | "NFLOG" => Verdict::Continue,
                    chain => Verdict::Jump(chain),
                };
                break;
            }
            ["-g", chain, ..] => rule.verdict = Verdict::Goto(chain),
            ["-p", protocol, ..] => rule.protocols = Some(vec![protocol]),
            ["--dport" | "--dports", ports, ..] => rule.match_ports(ports),
            ["--ctstate" | "--state", states, ..] => rule.match_states(states),
            ["-i" | "-o", interface, ..] => rule.match_interfaces(interface),
            ["--dst-type", "MULTICAST" | "BROADCAST", ..] => rule.restrict(Applies::Never),
            ["--dst-type", "LOCAL", ..]
            | ["--comment", _, ..]
            | ["-m", "tcp" | "udp" | "multiport" | "conntrack" | "state" | "addrtype" | "comment", ..] => {}
            // Skip the negated option, so that its value is an unknown word.
            ["!", _, ..] => rule.restrict(Applies::Maybe),
            _ => {
                rule.restrict(Applies::Maybe);
                length = 1;
            }
        }
        words = &words[length..];
    }
    rule
}

fn parse_nftables(listing: &str, is_ipv6: bool) -> Vec<Table<'_>> {
    let (mut tables, mut chain) = (Vec::<Table<'_>>::new(), None);
    for line in listing.lines() {
        if let Some(name) = line.strip_prefix("table ") {
            tables.push(Table { name: name.strip_suffix(" {"), ..Table::default() });
        }
        let Some(table) = tables.last_mut() else { continue };
        match (chain, &words(line)[..]) {
            (None, ["flags", flags]) if flags.contains("dormant") => table.name = None,
            (None, ["chain", name, ..]) => {
                table.chains.entry(*name).or_default();
                chain = Some(*name);
            }
            (_, ["}"]) => chain = None,
            // `iptables -S` prints the rules that iptables has added more completely.
            (Some("INPUT" | "OUTPUT"), ["type", ..])
                if matches!(table.name, Some("ip filter" | "ip6 filter")) => {}
            (Some(name), ["type", "filter", "hook", hook @ ("input" | "output"), rest @ ..]) => {
                let hook = if *hook == "input" { Hook::Input } else { Hook::Output };
                table.base_chains.push(BaseChain { name, hook, policy_accepts: !rest.contains(&"drop;") });
            }
            (Some(_), ["type", "nat", ..]) => table.has_nat = true,
            (Some(name), rule) => table.chains.entry(name).or_default().push(nftables_rule(rule)),
            (None, _) => {}
        }
    }
    let family = if is_ipv6 { "ip6 " } else { "ip " };
    tables
        .retain(|table| table.name.is_some_and(|name| name.starts_with("inet ") || name.starts_with(family)));
    tables
}

fn nftables_rule<'a>(mut words: &[&'a str]) -> Rule<'a> {
    let mut rule = Rule::default();
    loop {
        let mut length = 3;
        match *words {
            // A comparison other than equality. Its operands are then unknown words.
            [_, "!=", ..] | [_, _, "!=" | "!" | "<" | "<=" | ">" | ">=" | "&" | ".", ..] => {
                rule.restrict(Applies::Maybe);
                length = 2;
            }
            ["ct", "state", "vmap", map, ..] if !map.contains("new") => {
                rule.restrict(Applies::Never);
                break;
            }
            // The verdict depends on a lookup or on another program.
            ["vmap" | "queue" | "xt", ..] | [_, "vmap", ..] | [_, _, "vmap", ..] => {
                rule.verdict = Verdict::Accept;
                break;
            }
            ["ct", "state", states, ..] => rule.match_states(states),
            ["ct", "status", "dnat", ..] | ["icmp" | "icmpv6" | "igmp", "type", _, ..] => {
                rule.restrict(Applies::Never)
            }
            [protocol @ ("tcp" | "udp" | "sctp"), field, value, ..] => {
                rule.protocols = Some(vec![protocol]);
                if field == "dport" { rule.match_ports(value) } else { rule.restrict(Applies::Maybe) }
            }
            ["th", "dport", ports, ..] => rule.match_ports(ports),
            ["meta", "l4proto", list, ..] | ["ip", "protocol", list, ..] | ["ip6", "nexthdr", list, ..]
                if !list.starts_with('@') =>
            {
                rule.protocols = Some(items(list).collect());
            }
            ["iif" | "iifname" | "oif" | "oifname", interfaces, ..] => {
                rule.match_interfaces(interfaces);
                length = 2;
            }
            ["counter", "packets", _, "bytes", _, ..] => length = 5,
            ["log", "prefix", _, ..] => {}
            [word, ref rest @ ..] => {
                let target = rest.first().copied().unwrap_or_default();
                rule.verdict = match word {
                    "accept" => Verdict::Accept,
                    "drop" | "reject" => Verdict::Drop,
                    "return" => Verdict::Return,
                    "jump" => Verdict::Jump(target),
                    "goto" => Verdict::Goto(target),
                    _ => {
                        rule.restrict(Applies::Maybe);
                        words = rest;
                        continue;
                    }
                };
                break;
            }
            [] => break,
        }
        words = &words[length..];
    }
    rule
}

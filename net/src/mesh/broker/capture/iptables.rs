//! The iptables rules for published ports, which correspond to Swarm's `DOCKER-INGRESS` chain.
//!
//! They accept forwarded clients right after `DOCKER-USER`, and before the engine's rules would drop
//! them. The engine inserts its rules at the top of the chain, so their position needs checking.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use super::rules::IPV6_CLIENT_MARK;
use crate::host::tools::run;

pub(super) const COMMENT: &str = "-m comment --comment shoal-ingress";
const USER_CHAIN: &str = "DOCKER-USER";

pub(super) fn list(tool: &str) -> Result<String, String> {
    run(tool, &["-w", "5", "-S"], "")
}

fn apply(tool: &str, commands: Vec<String>) -> Result<(), String> {
    commands.iter().try_for_each(|command| {
        run(tool, &["-w", "5"].into_iter().chain(command.split(' ')).collect::<Vec<_>>(), "").map(drop)
    })
}

fn rules_of<'a>(listing: &'a str, chain: &str) -> Vec<&'a str> {
    listing
        .lines()
        .filter_map(|line| line.strip_prefix("-A ")?.strip_prefix(chain)?.strip_prefix(' '))
        .collect()
}

fn has_user_chain(listing: &str) -> bool {
    listing.lines().any(|line| line.strip_prefix("-N ") == Some(USER_CHAIN))
}

/// Returns the rules of the user's chain that may deny a client.
pub(super) fn restrictions(listing: &str) -> Vec<&str> {
    let may_deny = |rule: &&str| {
        let mut words = rule.split(' ').skip_while(|word| !matches!(*word, "-j" | "-g"));
        words.nth(1).is_some_and(|target| !matches!(target, "RETURN" | "ACCEPT" | "LOG" | "NFLOG" | "TCPMSS"))
    };
    rules_of(listing, USER_CHAIN).into_iter().filter(may_deny).collect()
}

/// Returns whether IPv6 clients may be accepted. Swarm does not serve them, so a host that restricts
/// only IPv4 clients, or only forwarded ones, would be open to everyone.
fn accepts_ipv6(v4: &str, v6: &str) -> bool {
    let needs_forwarding = |rule: &&str| rule.split([' ', ',']).any(|word| matches!(word, "-o" | "DNAT"));
    let (v4, v6) = (restrictions(v4), restrictions(v6));
    (v4.is_empty() || !v6.is_empty()) && !v6.iter().any(needs_forwarding)
}

/// Returns the ports that rules of the user match together with the destination `address`.
fn ports_at(listing: &str, address: Ipv4Addr) -> BTreeSet<u16> {
    let destination = format!(" -d {address}/32 ");
    let rules = listing.lines().filter(|rule| rule.contains(&destination) && !rule.starts_with("-A DOCKER "));
    rules
        .filter_map(|rule| rule.split(' ').skip_while(|word| *word != "--dport").nth(1)?.parse().ok())
        .collect()
}

/// Returns the commands that make `wanted` Shoal's only rules in `chain`. They go right after the rule
/// `after`, or to the top if that is missing.
fn commands(listing: &str, chain: &str, after: Option<&str>, wanted: &[String]) -> Vec<String> {
    let rules = rules_of(listing, chain);
    let (ours, others): (Vec<&str>, Vec<&str>) = rules.iter().partition(|rule| rule.contains(COMMENT));
    let position = others.iter().position(|rule| Some(*rule) == after).map_or(0, |at| at + 1);
    if ours == wanted && rules[position..].starts_with(&ours) {
        return Vec::new();
    }
    // The first rule can be the jump that protects the others, so it goes last and comes first.
    let deletes = ours.iter().rev().map(|rule| format!("-D {chain} {rule}"));
    let inserts = wanted.iter().zip(position + 1..).map(|(rule, at)| format!("-I {chain} {at} {rule}"));
    deletes.chain(inserts).collect()
}

/// With `is_flushed`, only open connections are accepted. The jump to the user's chain is then not
/// restored, because its absence is the only trace of the flush.
fn forward_commands(listing: &str, ingress: Option<Ipv4Addr>, is_flushed: bool) -> Vec<String> {
    let jump = format!("-j {USER_CHAIN}");
    // A firewall reload can restore the user's chain without the engine's jump to it.
    let lacks_jump = has_user_chain(listing) && !rules_of(listing, "FORWARD").contains(&jump.as_str());
    let state = if is_flushed { "RELATED,ESTABLISHED" } else { "DNAT" };
    let rules = |ingress| {
        let accept = [
            format!("-d {ingress}/32 -m conntrack --ctstate {state} {COMMENT} -j ACCEPT"),
            format!("-s {ingress}/32 -m conntrack --ctstate RELATED,ESTABLISHED {COMMENT} -j ACCEPT"),
        ];
        (lacks_jump && !is_flushed).then(|| format!("{COMMENT} {jump}")).into_iter().chain(accept)
    };
    commands(listing, "FORWARD", Some(&jump), &Vec::from_iter(ingress.into_iter().flat_map(rules)))
}

/// Which clients on other hosts may be accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Accepted {
    All,
    Ipv4,
    /// The user's restrictions were lost in a flush. Swarm's ports would be closed as well.
    None,
}

/// The host's iptables rules.
#[derive(Debug, Default)]
pub(super) struct Firewall {
    /// Whether the user's chain could deny a client when it was last in effect.
    was_restricted: bool,
    /// The ports whose rules name the address to which Swarm forwards clients, as ufw-docker's do.
    pub(super) swarm_ports: BTreeSet<u16>,
}

impl Firewall {
    /// Returns whether both the user's restrictions and the jump to them were removed. Deleting a single
    /// rule keeps the jump, and the engine restores the jump at startup.
    fn is_flushed(&mut self, listing: &str) -> bool {
        let has_jump = rules_of(listing, "FORWARD").iter().any(|rule| rule.ends_with(USER_CHAIN));
        let is_restricted = !restrictions(listing).is_empty();
        self.was_restricted = is_restricted || self.was_restricted && !has_jump;
        self.was_restricted && !is_restricted
    }

    /// Puts the rules in place, given the result of listing those for IPv4.
    pub(super) fn sync(
        &mut self,
        v4: Result<String, String>,
        ingress: Option<Ipv4Addr>,
    ) -> Result<Accepted, String> {
        let v4 = match v4 {
            Err(_) if ingress.is_none() => String::new(),
            listed => listed?,
        };
        let is_flushed = self.is_flushed(&v4);
        // Swarm's ingress namespace has the second address of the gateway bridge.
        let swarm = ingress.map(|ingress| Ipv4Addr::from_bits(ingress.to_bits().saturating_add(2)));
        self.swarm_ports = swarm.map(|address| ports_at(&v4, address)).unwrap_or_default();
        apply("iptables", forward_commands(&v4, ingress, is_flushed))?;
        // The host may lack IPv6.
        let v6 = list("ip6tables").unwrap_or_default();
        // IPv6 clients are not forwarded, so they do not pass the chain by themselves.
        let jump = format!("! -i lo -m mark --mark {IPV6_CLIENT_MARK:#x} {COMMENT} -j {USER_CHAIN}");
        let wanted: Vec<String> = (!restrictions(&v6).is_empty()).then_some(jump).into_iter().collect();
        apply("ip6tables", commands(&v6, "INPUT", None, &wanted))?;
        Ok(match (is_flushed, accepts_ipv6(&v4, &v6)) {
            (true, _) => Accepted::None,
            (false, true) => Accepted::All,
            (false, false) => Accepted::Ipv4,
        })
    }
}

pub(super) fn remove() {
    for (tool, chain) in [("iptables", "FORWARD"), ("ip6tables", "INPUT")] {
        if let Err(error) = apply(tool, commands(&list(tool).unwrap_or_default(), chain, None, &[])) {
            tracing::warn!(error, "failed to remove a firewall rule");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INGRESS: Option<Ipv4Addr> = Some(Ipv4Addr::new(172, 18, 255, 254));

    /// Applies the commands for a `FORWARD` chain, and returns its rules with `ours` for Shoal's.
    fn synced(rules: &[&str]) -> Vec<String> {
        let mut rules: Vec<String> = rules.iter().map(ToString::to_string).collect();
        let listing = |rules: &[String]| {
            rules.iter().fold("-N DOCKER-USER\n".to_owned(), |text, rule| text + "-A FORWARD " + rule + "\n")
        };
        for command in forward_commands(&listing(&rules), INGRESS, false) {
            match command.split_at("-I FORWARD ".len()) {
                ("-D FORWARD ", rule) => rules.retain(|it| it != rule),
                (_, rule) => {
                    let (position, rule) = rule.split_once(' ').unwrap();
                    rules.insert(position.parse::<usize>().unwrap() - 1, rule.into());
                }
            }
        }
        assert_eq!(forward_commands(&listing(&rules), INGRESS, false), Vec::<String>::new());
        rules.into_iter().map(|rule| if rule.contains(COMMENT) { "ours".into() } else { rule }).collect()
    }

    #[test]
    fn rules_directly_follow_the_user_chain() {
        let (user, engine, stale) =
            ("-j DOCKER-USER", "-j DOCKER-FORWARD", format!("-d 10.0.0.1/32 {COMMENT} -j ACCEPT"));
        assert_eq!(synced(&["-j f2b", user, engine]), ["-j f2b", user, "ours", "ours", engine]);
        assert_eq!(synced(&[&stale, user, engine, &stale]), [user, "ours", "ours", engine]);
    }

    #[test]
    fn missing_jump_is_restored_until_the_engine_adds_its_own() {
        let (user, own) = ("-j DOCKER-USER", format!("{COMMENT} -j DOCKER-USER"));
        let restored = forward_commands("-N DOCKER-USER\n", INGRESS, false);
        assert_eq!((restored.len(), &restored[0]), (3, &format!("-I FORWARD 1 {own}")));
        assert_eq!(synced(&[user, &own]), [user, "ours", "ours"]);
    }

    #[test]
    fn rules_for_an_address_are_found_outside_the_engines_chain() {
        let listing = "-A ufw-user-forward -d 172.18.0.2/32 -p tcp -m tcp --dport 80 -j ACCEPT
-A ufw-user-forward -d 172.18.0.3/32 -p tcp -m tcp --dport 81 -j ACCEPT
-A DOCKER -d 172.18.0.2/32 ! -i docker_gwbridge -p tcp -m tcp --dport 82 -j ACCEPT";
        assert_eq!(ports_at(listing, Ipv4Addr::new(172, 18, 0, 2)), [80].into());
    }

    #[test]
    fn only_a_flush_of_restrictions_closes_the_ports() {
        let (empty, jump) = ("-N DOCKER-USER\n", "-N DOCKER-USER\n-A FORWARD -j DOCKER-USER\n");
        let (rule, mut firewall) = ("-A DOCKER-USER -i eth0 -j DROP\n", Firewall::default());
        for (listing, is_flushed, event) in [
            ("", false, "a flush without restrictions"),
            (&format!("{jump}{rule}"), false, "a new rule"),
            (jump, false, "its deletion"),
            (&format!("{jump}{rule}"), false, "a new rule"),
            ("", true, "nft flush ruleset"),
            (empty, true, "a new chain"),
            (&format!("{empty}{rule}"), false, "the restored rule"),
            (empty, true, "iptables -F"),
            (jump, false, "an engine restart"),
        ] {
            assert_eq!(firewall.is_flushed(listing), is_flushed, "after {event}");
        }
    }

    #[test]
    fn ipv6_is_refused_unless_its_rules_can_apply() {
        let chain = |rule: &str| format!("-A DOCKER-USER {rule}\n-A DOCKER-USER -j RETURN\n");
        let accepts = |v4, v6| accepts_ipv6(&chain(v4), &chain(v6));
        let (open, closed) = ("-i eth0 -j ACCEPT", "-i eth0 -j DROP");
        assert!(accepts(open, open) && accepts(closed, closed) && accepts(open, closed));
        assert!(!accepts(closed, open) && !accepts("-j ufw-user-forward", open));
        assert!(!accepts(closed, "-i eth0 -o docker_gwbridge -j DROP"));
        assert!(!accepts(open, "-m conntrack --ctstate NEW,DNAT -j DROP"));
    }
}

//! The iptables rules for published ports, which correspond to Swarm's `DOCKER-INGRESS` chain.
//!
//! They accept forwarded clients right after `DOCKER-USER`, and before the engine's rules would drop
//! them. The engine inserts its rules at the top of the chain, so their position needs checking.

use std::net::Ipv4Addr;

use super::rules::IPV6_CLIENT_MARK;
use crate::host::tools::run;

const COMMENT: &str = "-m comment --comment shoal-ingress";
const USER_CHAIN: &str = "DOCKER-USER";

fn list(tool: &str) -> Result<String, String> {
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
fn restrictions(listing: &str) -> Vec<&str> {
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

/// Returns the commands that make `wanted` Shoal's only rules in `chain`. They go right after the rule
/// `after`, or to the top if that is missing.
fn commands(listing: &str, chain: &str, after: Option<&str>, wanted: &[String]) -> Vec<String> {
    let rules = rules_of(listing, chain);
    let (ours, others): (Vec<&str>, Vec<&str>) = rules.iter().partition(|rule| rule.contains(COMMENT));
    let position = others.iter().position(|rule| Some(*rule) == after).map_or(0, |at| at + 1);
    if ours == wanted && rules[position..].starts_with(&ours) {
        return Vec::new();
    }
    let deletes = ours.iter().map(|rule| format!("-D {chain} {rule}"));
    deletes.chain(wanted.iter().rev().map(|rule| format!("-I {chain} {} {rule}", position + 1))).collect()
}

fn forward_commands(listing: &str, ingress: Option<Ipv4Addr>) -> Vec<String> {
    let jump = format!("-j {USER_CHAIN}");
    let accept = |ingress| {
        [
            format!("-d {ingress}/32 -m conntrack --ctstate DNAT {COMMENT} -j ACCEPT"),
            format!("-s {ingress}/32 -m conntrack --ctstate RELATED,ESTABLISHED {COMMENT} -j ACCEPT"),
        ]
    };
    let wanted: Vec<String> = ingress.into_iter().flat_map(accept).collect();
    // A firewall reload can restore the user's chain without the engine's jump to it.
    if !wanted.is_empty() && has_user_chain(listing) && !rules_of(listing, "FORWARD").contains(&jump.as_str())
    {
        let listing = format!("-A FORWARD {jump}\n{listing}");
        return [vec![format!("-I FORWARD {jump}")], commands(&listing, "FORWARD", Some(&jump), &wanted)]
            .concat();
    }
    commands(listing, "FORWARD", Some(&jump), &wanted)
}

/// Puts the rules in place. Returns whether IPv6 clients may be accepted.
pub(super) fn sync(ingress: Option<Ipv4Addr>) -> Result<bool, String> {
    let v4 = match list("iptables") {
        Err(_) if ingress.is_none() => String::new(),
        listed => listed?,
    };
    apply("iptables", forward_commands(&v4, ingress))?;
    // The host may lack IPv6.
    let v6 = list("ip6tables").unwrap_or_default();
    // IPv6 clients are not forwarded, so they do not pass the chain by themselves.
    let jump = format!("! -i lo -m mark --mark {IPV6_CLIENT_MARK:#x} {COMMENT} -j {USER_CHAIN}");
    let wanted: Vec<String> = (!restrictions(&v6).is_empty()).then_some(jump).into_iter().collect();
    apply("ip6tables", commands(&v6, "INPUT", None, &wanted))?;
    Ok(accepts_ipv6(&v4, &v6))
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
        for command in forward_commands(&listing(&rules), INGRESS) {
            match command.split_at("-I FORWARD ".len()) {
                ("-D FORWARD ", rule) => rules.retain(|it| it != rule),
                (_, rule) if rule.starts_with('-') => rules.insert(0, rule.into()),
                (_, rule) => {
                    let (position, rule) = rule.split_once(' ').unwrap();
                    rules.insert(position.parse::<usize>().unwrap() - 1, rule.into());
                }
            }
        }
        assert_eq!(forward_commands(&listing(&rules), INGRESS), Vec::<String>::new());
        rules.into_iter().map(|rule| if rule.contains(COMMENT) { "ours".into() } else { rule }).collect()
    }

    #[test]
    fn rules_directly_follow_the_user_chain() {
        let (user, engine, stale) =
            ("-j DOCKER-USER", "-j DOCKER-FORWARD", format!("-d 10.0.0.1/32 {COMMENT} -j ACCEPT"));
        assert_eq!(synced(&["-j f2b", user, engine]), ["-j f2b", user, "ours", "ours", engine]);
        assert_eq!(synced(&[&stale, user, engine, &stale]), [user, "ours", "ours", engine]);
        assert_eq!(synced(&[engine]), [user, "ours", "ours", engine]);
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

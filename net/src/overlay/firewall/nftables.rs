//! Exceptions in other programs' nftables tables, such as firewalld's or `/etc/nftables.conf`.

use std::collections::BTreeSet;

use shoal_model::{BRIDGE_PREFIX, TUNNEL_DEVICE};

use crate::host::tools::run;
use crate::overlay::nft_rules::{GATEWAY_PORTS, RULES};

const COMMENT: &str = "comment \"shoal overlay\"";
const FIREWALLD: &str = "inet firewalld";

/// A chain in the output of `nft list`.
struct Chain<'a> {
    /// The table's family and name, such as `inet filter`.
    table: &'a str,
    name: &'a str,
    lines: Vec<&'a str>,
}

impl Chain<'_> {
    /// Returns `input` or `forward` if this is a firewall chain that Shoal may modify.
    fn hook(&self) -> Option<&str> {
        let (family, table) = self.table.split_once(' ')?;
        // Adding a native nftables rule to a table that iptables manages would make that table
        // unreadable for iptables.
        let is_iptables = family != "inet"
            && matches!(table, "filter" | "mangle" | "security")
            && matches!(self.name, "INPUT" | "FORWARD");
        if is_iptables
            || !matches!(family, "inet" | "ip" | "ip6")
            || matches!(table, RULES | "docker-bridges")
        {
            return None;
        }
        let hook = self.lines.iter().find_map(|line| line.strip_prefix("type filter hook "))?;
        hook.split(' ').next().filter(|hook| matches!(*hook, "input" | "forward"))
    }

    fn exceptions(&self) -> Vec<String> {
        let mut words = self.lines.iter().flat_map(|line| line.split([' ', ';', ',']));
        let may_deny = words.any(|word| matches!(word, "drop" | "reject" | "jump" | "goto" | "vmap"));
        let bridges = format!("\"{BRIDGE_PREFIX}*\"");
        let tunnel = format!("\"{TUNNEL_DEVICE}\"");
        match self.hook().filter(|_| may_deny) {
            Some("input") => GATEWAY_PORTS
                .map(|(protocol, port)| format!("iifname {bridges} {protocol} dport {port} ct status dnat"))
                .into(),
            // This is safe, because Shoal's own table drops traffic between different bridges.
            Some(_) => [(&bridges, &tunnel), (&tunnel, &bridges), (&bridges, &bridges)]
                .map(|(from, to)| format!("iifname {from} oifname {to}"))
                .into(),
            None => Vec::new(),
        }
    }

    /// Returns the commands that replace Shoal's rules in this chain with `exceptions`. Returns no
    /// commands if the chain already has exactly as many Shoal rules as there are `exceptions`.
    fn commands(&self, exceptions: &[String]) -> Vec<String> {
        let Self { table, name, lines } = self;
        let handles: Vec<_> =
            lines.iter().filter_map(|line| line.split_once(COMMENT)?.1.strip_prefix(" # ")).collect();
        if handles.len() == exceptions.len() {
            return Vec::new();
        }
        let deletes = handles.iter().map(|handle| format!("delete rule {table} {name} {handle}\n"));
        let inserts =
            exceptions.iter().map(|rule| format!("insert rule {table} {name} {rule} accept {COMMENT}\n"));
        deletes.chain(inserts).collect()
    }
}

fn chains(listing: &str) -> Vec<Chain<'_>> {
    let (mut chains, mut table) = (Vec::new(), "");
    let mut lines = listing.lines();
    while let Some(line) = lines.next() {
        let header = line.split(" {").next().unwrap_or_default();
        if let Some(name) = header.strip_prefix("table ") {
            table = name;
        } else if let Some(name) = header.strip_prefix("\tchain ") {
            let lines = lines.by_ref().take_while(|line| *line != "\t}").map(str::trim).collect();
            chains.push(Chain { table, name, lines });
        }
    }
    chains
}

/// Calls `update` with each firewall table and its listing. Returns the first error.
fn for_each_table(update: impl Fn(&str, &str) -> Result<(), String>) -> Result<(), String> {
    let all = run("nft", &["list", "chains"], "")?;
    let tables: BTreeSet<_> =
        chains(&all).iter().filter(|chain| chain.hook().is_some()).map(|chain| chain.table).collect();
    let mut result = Ok(());
    for table in tables {
        // --terse omits set elements: block lists can be very large.
        let listing = run("nft", &["--handle", "--terse", "list", "table", table], "");
        let updated = listing.and_then(|listing| update(table, &listing));
        result = result.and(updated);
    }
    result
}

fn missing_exceptions(listing: &str) -> String {
    chains(listing).iter().flat_map(|chain| chain.commands(&chain.exceptions())).collect()
}

fn apply(commands: &str) -> Result<(), String> {
    if commands.is_empty() { Ok(()) } else { run("nft", &["-f", "-"], commands).map(drop) }
}

/// Whether firewalld has assigned the tunnel to a zone.
fn tunnel_has_zone(table: &str, listing: &str) -> bool {
    let tunnel = format!("iifname \"{TUNNEL_DEVICE}\"");
    table == FIREWALLD && listing.lines().any(|line| line.contains(&tunnel) && !line.contains(COMMENT))
}

/// Adds or removes Shoal's interfaces in firewalld's runtime configuration.
fn change_trusted_zone(action: &str) -> Result<(), String> {
    let tunnel = format!("--{action}-interface={TUNNEL_DEVICE}");
    let bridges = format!("--{action}-interface={BRIDGE_PREFIX}+");
    run("firewall-cmd", &["--zone=trusted", &bridges, &tunnel], "").map(drop)
}

pub(super) fn sync() -> Result<(), String> {
    for_each_table(|table, listing| match apply(&missing_exceptions(listing)) {
        Err(_) if tunnel_has_zone(table, listing) => Ok(()),
        // Since version 2.2, firewalld locks its table against changes by other programs.
        Err(error) if table == FIREWALLD && error.contains("not permitted") => change_trusted_zone("add"),
        result => result,
    })
}

pub(super) fn remove() {
    let result = for_each_table(|table, listing| {
        apply(&chains(listing).iter().flat_map(|chain| chain.commands(&[])).collect::<String>())?;
        if tunnel_has_zone(table, listing) { change_trusted_zone("remove") } else { Ok(()) }
    });
    if let Err(error) = result {
        tracing::info!(error, "failed to remove firewall rules");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(table: &str, chain: &str, policy: &str, rules: &[&str]) -> String {
        let rules: String = rules.iter().map(|rule| format!("\t\t{rule} # handle 7\n")).collect();
        missing_exceptions(&format!(
            "table {table} {{ # handle 1\n\tchain {chain} {{ # handle 2\n\
             \t\ttype filter hook input priority filter; policy {policy};\n{rules}\t}}\n}}\n"
        ))
    }

    #[test]
    fn exceptions_are_added_only_to_chains_that_deny_traffic() {
        assert!(changes("ip filter", "input", "drop", &[]).starts_with("insert rule ip filter input "));
        assert_eq!(changes(FIREWALLD, "filter_INPUT", "accept", &["jump zones"]).lines().count(), 3);
        assert_eq!(changes("inet filter", "input", "accept", &["counter"]), "");
        for table in ["ip filter", "ip6 mangle", "inet shoal", "ip docker-bridges", "bridge filter"] {
            assert_eq!(changes(table, "INPUT", "drop", &[]), "", "{table}");
        }
    }

    #[test]
    fn incomplete_exceptions_are_replaced_without_touching_other_rules() {
        let own = format!("udp dport 15353 accept {COMMENT}");
        assert_eq!(changes("inet host", "in", "drop", &[&own, &own, &own, "reject"]), "");
        let repair = changes("inet host", "in", "drop", &[&own, "reject"]);
        assert!(repair.starts_with("delete rule inet host in handle 7\ninsert "), "{repair}");
        assert_eq!(repair.lines().count(), 4);
    }
}

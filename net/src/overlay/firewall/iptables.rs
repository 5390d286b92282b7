//! Exceptions in the iptables chains that ufw and the engine use.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_model::{BRIDGE_PREFIX, TUNNEL_DEVICE};

use crate::host::tools::run;
use crate::overlay::nft_rules::GATEWAY_PORTS;

const TOOLS: [&str; 2] = ["iptables", "ip6tables"];
/// Time for the engine to finish changing the rules of a container.
const RECHECK_DELAY: Duration = Duration::from_millis(500);

/// Every filter rule that Shoal may add, as `iptables -S` prints it, and whether it is needed.
fn filter_rules(listing: &str) -> Vec<(String, bool)> {
    let bridges = format!("{BRIDGE_PREFIX}+");
    // The jump to `DOCKER-USER` is missing after a flush, and when the engine does not use iptables
    // for this address family.
    let has_engine_rules = listing.lines().any(|line| line == "-A FORWARD -j DOCKER-USER");
    let mut rules = Vec::new();
    for (protocol, port) in GATEWAY_PORTS {
        // Only packets to the container's own gateway are redirected to this port.
        let to = format!("-p {protocol} -m {protocol} --dport {port} -m conntrack --ctstate DNAT");
        rules.push((format!("INPUT -i {bridges} {to} -j ACCEPT"), true));
    }
    for (chain, needed) in [("DOCKER-USER", has_engine_rules), ("FORWARD", !has_engine_rules)] {
        rules.push((format!("{chain} -i {bridges} -o {TUNNEL_DEVICE} -j ACCEPT"), needed));
        rules.push((format!("{chain} -i {TUNNEL_DEVICE} -o {bridges} -j ACCEPT"), needed));
    }
    // For traffic within a bridge. Shoal's own table drops traffic between different bridges.
    rules.push((format!("FORWARD -i {bridges} -o {bridges} -j ACCEPT"), !has_engine_rules));
    rules
}

/// Returns a `raw` table rule that accepts packets from the tunnel. The rule stands in for the
/// engine's `trusted_host_interfaces` option on bridges created without that option. The options of
/// an existing bridge cannot be changed, and recreating the bridge would disconnect its containers.
fn raw_rule() -> String {
    format!("PREROUTING -i {TUNNEL_DEVICE} -j ACCEPT")
}

/// Whether the engine's raw rules drop tunnel packets for a container on one of Shoal's bridges.
fn drops_tunnel_packets(listing: &str) -> bool {
    let (trust, protect) = (format!("-i {TUNNEL_DEVICE} -j ACCEPT"), format!("! -i {BRIDGE_PREFIX}"));
    let mut trusted = BTreeSet::new();
    let rules = listing.lines().filter_map(|line| line.strip_prefix("-A PREROUTING -d ")?.split_once(' '));
    for (address, rule) in rules {
        if rule == trust {
            trusted.insert(address);
        } else if rule.starts_with(&protect) && rule.ends_with("-j DROP") && !trusted.contains(address) {
            return true;
        }
    }
    false
}

struct Table {
    tool: &'static str,
    name: &'static str,
    listing: String,
}

impl Table {
    /// Returns `None` if the host lacks the tool, the table or the address family.
    fn read(tool: &'static str, name: &'static str) -> Option<Self> {
        let listing = run(tool, &["-w", "5", "-t", name, "-S"], "");
        let listing = listing.inspect_err(|error| tracing::debug!(error, "failed to list firewall rules"));
        Some(Self { tool, name, listing: listing.ok()? })
    }

    fn run(&self, action: &str, rule: &str) -> Result<(), String> {
        let args: Vec<_> = ["-w", "5", "-t", self.name, action].into_iter().chain(rule.split(' ')).collect();
        run(self.tool, &args, "").map(drop)
    }

    fn set(&self, rule: &str, needed: bool) -> Result<(), String> {
        let copies = self.listing.lines().filter(|line| line.strip_prefix("-A ") == Some(rule)).count();
        match (needed, copies) {
            // Check with `-C` before inserting. This iptables version may print the rule
            // differently, so the rule can exist even though it was not found in the listing.
            (true, 0) => self.run("-C", rule).or_else(|_| self.run("-I", rule)),
            (true, _) => Ok(()),
            (false, _) => (0..copies).try_for_each(|_| self.run("-D", rule)),
        }
    }
}

/// Returns the `raw` table if it lacks [`raw_rule`] and keeps dropping tunnel packets.
fn table_needing_raw_rule(mut read: impl FnMut() -> Option<Table>) -> Option<Table> {
    let needs_rule = |raw: &Table| !raw.listing.contains(&raw_rule()) && drops_tunnel_packets(&raw.listing);
    read().filter(needs_rule)?;
    // When a container stops, the engine deletes the container's accept rule before its drop rule.
    // In between, the bridge appears to lack the `trusted_host_interfaces` option. Wait and read
    // the table again to rule out that temporary state.
    std::thread::sleep(RECHECK_DELAY);
    read().filter(needs_rule)
}

/// Adds the missing iptables exceptions and deletes obsolete ones. Continues after a failure and
/// returns the first error.
pub(super) fn sync() -> Result<(), String> {
    let mut results = Vec::new();
    for tool in TOOLS {
        if let Some(filter) = Table::read(tool, "filter") {
            results
                .extend(filter_rules(&filter.listing).iter().map(|(rule, needed)| filter.set(rule, *needed)));
        }
        // Once added, the rule is kept, because the next container on the bridge needs the rule
        // too.
        if let Some(raw) = table_needing_raw_rule(|| Table::read(tool, "raw")) {
            results.push(raw.set(&raw_rule(), true));
        }
    }
    results.into_iter().collect()
}

pub(super) fn remove() {
    let filter = filter_rules("").into_iter().map(|(rule, _)| rule).collect();
    for (name, rules) in [("filter", filter), ("raw", vec![raw_rule()])] {
        for table in TOOLS.into_iter().filter_map(|tool| Table::read(tool, name)) {
            for error in rules.iter().filter_map(|rule| table.set(rule, false).err()) {
                tracing::warn!(error, "failed to remove a firewall rule");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forward_chain_is_used_only_without_engine_rules() {
        let uses =
            |listing, chain| filter_rules(listing).iter().any(|(rule, on)| *on && rule.starts_with(chain));
        let (intact, flushed) = ("-N DOCKER-USER\n-A FORWARD -j DOCKER-USER\n", "-N DOCKER-USER\n");
        assert!(uses(intact, "DOCKER-USER") && !uses(intact, "FORWARD"));
        assert!(uses(flushed, "FORWARD") && !uses(flushed, "DOCKER-USER"));
    }

    #[test]
    fn stopping_a_container_does_not_add_a_raw_table_exception() {
        let needs_rule = |listings: [&str; 2]| {
            let tables = listings.map(|text| Table { tool: "iptables", name: "raw", listing: text.into() });
            let mut tables = tables.into_iter();
            table_needing_raw_rule(|| tables.next()).is_some()
        };
        let drop = "-A PREROUTING -d 10.128.0.3/32 ! -i shl-a -j DROP\n";
        assert!(!needs_rule([drop, ""]));
        assert!(needs_rule([drop, drop]));
    }

    #[test]
    fn raw_drop_rule_on_shoal_bridge_blocks_tunnel_unless_accept_rule_precedes_it() {
        let accept = "-A PREROUTING -d 10.128.0.3/32 -i shoal0 -j ACCEPT\n";
        let drop = "-A PREROUTING -d 10.128.0.3/32 ! -i shl-a -j DROP\n";
        let port = "-A PREROUTING -d 10.128.0.4/32 ! -i shl-b -p tcp -m tcp --dport 80 -j DROP\n";
        assert!(drops_tunnel_packets(drop));
        assert!(drops_tunnel_packets(&[drop, accept].concat()));
        assert!(drops_tunnel_packets(&[accept, drop, port].concat()));
        assert!(!drops_tunnel_packets(&[accept, drop].concat()));
        assert!(!drops_tunnel_packets("-A PREROUTING -d 172.17.0.2/32 ! -i docker0 -j DROP\n"));
    }
}

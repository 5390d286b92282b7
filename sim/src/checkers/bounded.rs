//! Checks that a node's resource usage is bounded by the cluster size and does not grow with
//! uptime. Usage is read from the node's metrics, as an operator would see it.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_actors::node::Node;
use shoal_model::time_scale::TimeScale;
use shoal_state::store::State;
use shoal_wire::Protocol;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::transport::fabric::Fabric;

/// Interval between checks at the default time scale.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of connections between two nodes: one in each direction per protocol, except the
/// protocol between datacenters.
const CONNECTIONS: u64 = 2 * (Protocol::ALL.len() as u64 - 1);
/// Maximum number of temporary hosts beyond those in the plan.
const OUTSIDERS: u64 = 2;
/// Maximum number of Raft voters.
const VOTERS: u64 = 7;
/// Allowance for log entries appended while a snapshot is written and the log is purged.
const ENTRIES: u64 = 1_000;
/// Allowance for the tokio tasks of an idle node.
const ACTORS: u64 = 64;
/// Allowance for service tasks that are created and removed between two checks.
const TRANSIENT_ALLOWANCE: u64 = 64;
/// Resident memory allowance in bytes: a base for the process, plus an amount per node.
const MEMORY: (u64, u64) = (512 << 20, 32 << 20);

/// The cluster dimensions from which the bounds are computed.
#[derive(Debug, Clone, Copy, Default)]
struct Size {
    hosts: u64,
    tasks: u64,
    /// The snapshot interval, and the number of log entries kept for slow followers.
    snapshots: (u64, u64),
    /// Whether all faults have ended and the cluster has recovered.
    healthy: bool,
}

impl Size {
    /// Returns the connection limit per node. The limit doubles during faults, because a broken
    /// connection and its replacement can coexist.
    const fn connections(&self) -> u64 {
        CONNECTIONS * (self.hosts + OUTSIDERS) * if self.healthy { 1 } else { 2 }
    }

    const fn transient_allowance(&self) -> u64 {
        if self.healthy { 0 } else { TRANSIENT_ALLOWANCE }
    }

    /// Returns the upper bound of each per-node metric.
    fn per_node_bounds(&self) -> [(&'static str, u64); 8] {
        let nodes = self.hosts + OUTSIDERS;
        [
            ("shoal_transport_connections", self.connections()),
            ("shoal_dispatcher_sessions", nodes),
            ("shoal_gossip_members_alive", nodes),
            ("shoal_tasks_local", self.tasks + self.transient_allowance()),
            ("shoal_tasks_reports_pending", self.tasks + self.transient_allowance()),
            ("shoal_raft_log_entries", self.snapshots.0 + self.snapshots.1 + ENTRIES),
            ("shoal_raft_voters", VOTERS),
            ("shoal_process_resident_memory_bytes", MEMORY.0 + MEMORY.1 * self.hosts),
        ]
    }

    /// Returns the upper bounds of resources shared by all nodes in this process.
    fn process_bounds(&self) -> [(&'static str, u64); 2] {
        let nodes = self.hosts + OUTSIDERS;
        [
            ("simulated connections", nodes * self.connections() / 2),
            ("tokio tasks", nodes * (ACTORS + self.connections()) + 2 * self.tasks),
        ]
    }
}

/// Parses Prometheus text into integer values by metric name.
fn page(text: &str) -> BTreeMap<&str, u64> {
    let metric = |line: &'_ str| -> Option<(usize, u64)> {
        let (name, value) = line.split_once(' ')?;
        Some((name.len(), value.parse().ok()?))
    };
    text.lines().filter_map(|line| metric(line).map(|(end, value)| (&line[..end], value))).collect()
}

fn exceeded(
    size: &Size,
    owner: &str,
    most: &[(&'static str, u64)],
    metric: impl Fn(&str) -> u64,
) -> Vec<String> {
    let over = most.iter().filter(|(name, most)| metric(name) > *most);
    over.map(|(name, most)| {
        format!("{owner}: {name}: {} exceeds the limit of {most} for {size:?}", metric(name))
    })
    .collect()
}

/// Metrics that every node must export, so that a rename cannot silently disable this checker.
const REQUIRED_METRICS: [&str; 3] =
    ["shoal_transport_connections", "shoal_tasks_local", "shoal_process_resident_memory_bytes"];

fn missing_metrics(owner: &str, page: &BTreeMap<&str, u64>) -> Vec<String> {
    let missing = REQUIRED_METRICS.iter().filter(|name| !page.contains_key(*name));
    missing.map(|name| format!("{owner} does not export {name}")).collect()
}

pub struct Bounded {
    fabric: Fabric,
    size: Size,
    every: Duration,
    next: Option<Instant>,
}

impl Bounded {
    #[must_use]
    pub fn new(hosts: usize, fabric: Fabric, time_scale: TimeScale) -> Self {
        let size = Size { hosts: hosts as u64, ..Size::default() };
        Self { fabric, size, every: time_scale.of(POLL_INTERVAL), next: None }
    }

    /// Checks all running nodes if the interval has elapsed.
    pub fn observe(&mut self, nodes: &BTreeMap<usize, Node>, states: &BTreeMap<usize, State>) -> Vec<String> {
        if self.next.is_some_and(|next| Instant::now() < next) {
            return Vec::new();
        }
        self.next = Some(Instant::now() + self.every);
        self.check_now(nodes, states)
    }

    /// Runs the final check with the stricter bounds for a recovered cluster.
    pub fn final_check(
        &mut self,
        nodes: &BTreeMap<usize, Node>,
        states: &BTreeMap<usize, State>,
    ) -> Vec<String> {
        self.size = Size { healthy: true, hosts: self.size.hosts, ..Size::default() };
        self.check_now(nodes, states)
    }

    fn learn(&mut self, states: &BTreeMap<usize, State>) {
        for state in states.values() {
            // Keep the maximum, because a node that was down may still hold tasks that the other
            // nodes have already removed.
            self.size.tasks = self.size.tasks.max(state.tasks().len() as u64);
            if let Some(cluster) = state.cluster() {
                let raft = &cluster.spec.raft;
                self.size.snapshots = (raft.snapshot_interval, raft.log_entries_for_slow_followers);
            }
        }
    }

    fn check_now(&mut self, nodes: &BTreeMap<usize, Node>, states: &BTreeMap<usize, State>) -> Vec<String> {
        self.learn(states);
        let mut found = Vec::new();
        for (host, node) in nodes {
            let text = node.metrics().encode();
            let page = page(&text);
            let metric = |name: &str| page.get(name).copied().unwrap_or(0);
            found.extend(missing_metrics(&format!("h{host}"), &page));
            found.extend(exceeded(&self.size, &format!("h{host}"), &self.size.per_node_bounds(), metric));
        }
        let (connections, tasks) = (self.fabric.connections(), Handle::current().metrics().num_alive_tasks());
        let metrics = self.size.process_bounds().into_iter().zip([connections, tasks]);
        let shared: BTreeMap<&str, u64> = metrics.map(|((name, _), value)| (name, value as u64)).collect();
        found.extend(exceeded(&self.size, "all", &self.size.process_bounds(), |name| {
            shared.get(name).copied().unwrap_or(0)
        }));
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: Size = Size { hosts: 3, tasks: 10, snapshots: (100, 10), healthy: true };

    #[test]
    fn metric_above_bound_is_reported_by_name() {
        let check = |text: &str| {
            let page = page(text);
            exceeded(&SIZE, "h1", &SIZE.per_node_bounds(), |name| page.get(name).copied().unwrap_or(0))
        };
        let good =
            "# HELP x y\nshoal_transport_connections 70\nshoal_tasks_local 10\nshoal_raft_log_entries 1110\n";
        assert!(check(good).is_empty());
        let leak = check("shoal_transport_connections 71\nshoal_tasks_local 11\n# EOF\n");
        assert_eq!(leak.len(), 2);
        assert!(
            leak[0].starts_with("h1: shoal_transport_connections: 71 exceeds the limit of 70"),
            "{leak:?}"
        );
    }

    #[test]
    fn missing_metric_is_reported() {
        let page = page("shoal_transport_connections 1\nshoal_process_resident_memory_bytes 1\n");
        assert_eq!(missing_metrics("h1", &page), ["h1 does not export shoal_tasks_local"]);
    }

    #[test]
    fn bounds_grow_with_cluster_size_and_faults() {
        let larger = Size { hosts: 6, tasks: 20, ..SIZE };
        let unhealthy = Size { healthy: false, ..SIZE };
        for (at, (name, most)) in SIZE.per_node_bounds().into_iter().enumerate() {
            assert!(
                larger.per_node_bounds()[at].1 >= most && unhealthy.per_node_bounds()[at].1 >= most,
                "the bound of {name} should not shrink with more hosts or with faults"
            );
        }
        assert!(
            larger.process_bounds() > SIZE.process_bounds()
                && unhealthy.process_bounds() > SIZE.process_bounds()
        );
    }

    #[test]
    fn every_bounded_metric_is_documented() {
        let known = include_str!("../../../docs/reference/metrics.md");
        for (name, _) in SIZE.per_node_bounds() {
            assert!(
                known.contains(&format!("`{name}` | gauge")),
                "{name} should be documented in metrics.md"
            );
        }
    }
}

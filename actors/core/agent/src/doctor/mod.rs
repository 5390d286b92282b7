//! The checks of `shoal doctor`. The daemon gathers the facts, and the functions here
//! turn them into findings with remedies.

mod cluster;
mod facts;
mod firewall;
mod host;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};
use shoal_model::host::Fault;
use shoal_model::{Node, NodeId, Role};

pub use facts::{
    BackupFacts, Certificate, EngineDetails, EngineSwarm, FirewallRules, HostFacts, KernelFacts, Link,
    MemberFacts, Membership, NodeFacts, PeerFacts, Port, Reachability, TaskContainer,
};

/// Maximum number of findings in another node's report.
const FINDINGS_MAX: usize = 64;
/// Maximum length of a text in a finding. With [`FINDINGS_MAX`], a report fits in one response.
const TEXT_BYTES_MAX: usize = 480;
/// Maximum number of problems that one check reports.
const PROBLEMS_PER_CHECK_MAX: usize = 5;

/// The result of a check, from the least to the most severe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Status {
    Ok,
    /// The check does not apply, or its facts are unavailable.
    Skipped,
    /// Something is likely to fail later, or fails for some workloads.
    Warning,
    /// The node or the cluster does not work correctly.
    Error,
}

impl Status {
    /// Returns the name in the API and the CLI.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Skipped => "skipped",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

/// One result of a check. A check has either its problems, or one finding without a problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The check's name, such as `disk`. It is a string, so that other versions can add checks.
    pub check: String,
    pub status: Status,
    pub message: String,
    /// What the operator should do. Empty unless `status` is a warning or an error.
    pub remedy: String,
}

/// The findings of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeReport {
    /// `None` outside a cluster.
    pub id: Option<NodeId>,
    pub name: String,
    pub findings: Vec<Finding>,
}

/// Collects the problems of one check.
struct Check {
    name: &'static str,
    problems: Vec<Finding>,
}

impl Check {
    fn new(name: &'static str) -> Self {
        Self { name, problems: Vec::new() }
    }

    fn finding(&self, status: Status, message: String, remedy: String) -> Finding {
        Finding { check: self.name.to_owned(), status, message, remedy }
    }

    fn report(&mut self, status: Status, message: impl Into<String>, remedy: impl Into<String>) {
        self.problems.push(self.finding(status, message.into(), remedy.into()));
    }

    fn add(&mut self, Fault { is_error, message, remedy }: Fault) {
        self.report(if is_error { Status::Error } else { Status::Warning }, message, remedy);
    }

    fn warn(&mut self, message: impl Into<String>, remedy: impl Into<String>) {
        self.report(Status::Warning, message, remedy);
    }

    fn fail(&mut self, message: impl Into<String>, remedy: impl Into<String>) {
        self.report(Status::Error, message, remedy);
    }

    /// Returns the most severe problems, or `summary` if there are none.
    fn or_ok(self, summary: impl Into<String>) -> Vec<Finding> {
        self.or(Status::Ok, summary.into())
    }

    fn or_skipped(self, reason: impl Into<String>) -> Vec<Finding> {
        self.or(Status::Skipped, reason.into())
    }

    fn or(mut self, status: Status, message: String) -> Vec<Finding> {
        if self.problems.is_empty() {
            return vec![self.finding(status, message, String::new())];
        }
        self.problems.sort_by_key(|problem| std::cmp::Reverse(problem.status));
        let omitted = self.problems.len().saturating_sub(PROBLEMS_PER_CHECK_MAX);
        self.problems.truncate(PROBLEMS_PER_CHECK_MAX);
        if let Some(last) = self.problems.last_mut().filter(|_| omitted > 0) {
            last.message = format!("{} ({omitted} more not shown)", last.message);
        }
        self.problems
    }
}

/// Runs every check on the facts of a node whose daemon is running.
#[must_use]
pub fn evaluate(facts: &NodeFacts) -> Vec<Finding> {
    let mut findings = cluster::membership(facts);
    match &facts.host {
        Ok(found) => findings.extend(
            [
                host::engine(found.engine.as_ref(), &host::abandoned_tasks(found, facts.member())),
                host::kernel(found),
                firewall::check(&found.firewall, facts),
                host::mtu(found, facts.peers()),
                host::disks(&found.disks),
            ]
            .concat(),
        ),
        Err(error) => {
            let mut check = Check::new("host");
            check.fail(
                format!("failed to inspect the host: {error}"),
                "Look for a hung file system or an overloaded host (dmesg, top)",
            );
            findings.extend(check.problems);
        }
    }
    findings.extend(
        [
            cluster::networking(facts),
            cluster::connectivity(facts.peers()),
            cluster::clock(facts.peers()),
            cluster::certificates(facts),
            cluster::backups(facts),
        ]
        .concat(),
    );
    limit(findings)
}

/// Returns the report for a node that a manager could not check.
#[must_use]
pub fn unchecked(status: Status, reason: &str) -> Vec<Finding> {
    let mut check = Check::new("daemon");
    check.report(
        status,
        format!("the node was not checked: {reason}"),
        "Try again in 10 s, or run `shoal doctor --local` on that node",
    );
    limit(check.problems)
}

/// Returns the report for the entry of a host that has joined again as another node, or `None` if `node`
/// is no such entry.
#[must_use]
pub fn stale_entry<'a>(node: &Node, mut all: impl Iterator<Item = &'a Node>) -> Option<Vec<Finding>> {
    let old = node.description.as_ref().filter(|_| node.is_down())?;
    let is_successor = |other: &&Node| {
        let Some(new) = &other.description else { return false };
        // Different hosts can have the same name, but then they usually were members at the same time.
        let is_same_host = !old.addr.is_empty() && new.addr == old.addr
            || new.hostname == old.hostname && other.meta.created_at >= node.status.since;
        is_same_host && other.meta.created_at > node.meta.created_at
    };
    let (id, successor) = (node.id, all.find(is_successor)?.id);
    let demote =
        if node.spec.role == Role::Manager { format!("shoal node demote {id} && ") } else { String::new() };
    let mut check = Check::new("cluster");
    check.warn(
        format!("the entry {id} is stale, because its host has joined again as node {successor}"),
        format!("Run `{demote}shoal node rm {id}`"),
    );
    Some(check.problems)
}

/// Limits the number and the size of findings, which may come from a worker.
#[must_use]
pub fn limit(mut findings: Vec<Finding>) -> Vec<Finding> {
    findings.truncate(FINDINGS_MAX);
    for Finding { check, message, remedy, .. } in &mut findings {
        for (text, bytes_max) in [(check, 24), (message, TEXT_BYTES_MAX), (remedy, TEXT_BYTES_MAX)] {
            text.retain(|c| !c.is_control());
            text.truncate(text.floor_char_boundary(bytes_max));
        }
    }
    findings
}

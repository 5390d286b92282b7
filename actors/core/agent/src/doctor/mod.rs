//! The checks of `shoal doctor` on one node: its [problems], and the probes that are too expensive
//! to run all the time. The daemon gathers the facts, and the functions here turn them into
//! findings with remedies.

mod blocked;
mod cluster;
mod facts;
mod firewall;
mod host;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};
use shoal_model::NodeId;
use shoal_model::host::Fault;
use shoal_model::problems::Problem;

use crate::problems;

pub use blocked::BlockedPath;
pub use facts::{
    EngineDetails, EngineSwarm, FirewallRules, HostFacts, KernelFacts, Link, MemberFacts, Membership,
    NodeFacts, PeerFacts, Port, Reachability, TaskContainer,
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

    /// Starts a check with its part of the node's problems, which it removes from `problems`.
    fn taking(name: &'static str, problems: &mut Vec<Problem>) -> Self {
        let mut check = Self::new(name);
        for problem in problems.extract_if(.., |problem| problem.kind.declaration().check == name) {
            check.add(problem.into());
        }
        check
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

    fn or(self, status: Status, message: String) -> Vec<Finding> {
        if self.problems.is_empty() {
            return vec![self.finding(status, message, String::new())];
        }
        self.into_problems()
    }

    /// Returns the most severe problems, in this order.
    fn into_problems(mut self) -> Vec<Finding> {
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
    let host_status = facts.host.as_ref().ok().map(|host| &host.status);
    let mut problems = problems::check(host_status, facts.member().map(|member| &member.status), facts.now);
    let mut check = |name| Check::taking(name, &mut problems);

    let mut findings = cluster::membership(check("cluster"), facts);
    match &facts.host {
        Ok(found) => {
            let abandoned_tasks = host::abandoned_tasks(found, facts.member());
            findings.extend(host::engine(check("engine"), found.engine.as_ref(), &abandoned_tasks));
            findings.extend(host::kernel(check("kernel"), found));
            findings.extend(firewall::check(check("firewall"), &found.firewall, facts));
            findings.extend(host::mtu(check("mtu"), found, facts.peers()));
            findings.extend(host::disks(check("disk"), &found.status.disks));
        }
        Err(error) => {
            let mut check = check("host");
            check.fail(
                format!("failed to inspect the host: {error}"),
                "Look for a hung file system or an overloaded host (dmesg, top)",
            );
            findings.extend(check.problems);
        }
    }

    findings.extend(cluster::networking(check("networking"), facts));
    findings.extend(cluster::connectivity(check("connectivity"), facts));
    findings.extend(cluster::clock(check("clock"), facts.peers()));
    findings.extend(cluster::certificates(check("certificates"), facts));
    findings.extend(cluster::backups(check("backups"), facts));

    // The remaining problems belong to checks that have no probe.
    while let Some(name) = problems.first().map(|problem| problem.kind.declaration().check) {
        findings.extend(Check::taking(name, &mut problems).into_problems());
    }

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

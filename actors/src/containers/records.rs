//! Serves the records of a node's cluster containers on a manager, and commits the node's reports.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_agent::attach;
use shoal_agent::container_reports::{ContainerCopy, REPORTS_MAX, accept_reports};
use shoal_model::{AttachmentId, NetworkId, NodeId};
use shoal_net::limits::RateLimiter;
use shoal_raft::RaftHandle;
use shoal_state::store::Command;
use shoal_wire::v1::{NetworkResponse, Outcome, RecordsRequest, RecordsResponse, WarningsResponse, storable};

use crate::clock::Clock;
use crate::manager_client::SUSPENDED;

/// Rate limit for container reports: each node may cause `REPORT_WRITES_MAX` writes per
/// `REPORT_WINDOW`. Each commit counts as `COMMIT_COST` additional writes.
const REPORT_WINDOW: Duration = Duration::from_secs(10);
const REPORT_WRITES_MAX: usize = 1000;
const COMMIT_COST: usize = 4;
/// Maximum number of name checks per node and `REPORT_WINDOW`. Each one scans all services.
const NAME_CHECKS_MAX: usize = 200;

pub(crate) struct RecordServer {
    raft: RaftHandle,
    clock: Clock,
    report_writes: Mutex<RateLimiter<NodeId>>,
    name_checks: Mutex<RateLimiter<NodeId>>,
}

impl RecordServer {
    pub(crate) fn new(raft: RaftHandle, clock: Clock) -> Self {
        let report_writes = Mutex::new(RateLimiter::new(REPORT_WINDOW, (usize::MAX, REPORT_WRITES_MAX)));
        let name_checks = Mutex::new(RateLimiter::new(REPORT_WINDOW, (usize::MAX, NAME_CHECKS_MAX)));
        Self { raft, clock, report_writes, name_checks }
    }

    /// Describes a network that `node` has containers in. Needs no leader, because a network never
    /// changes.
    pub(crate) fn network(&self, node: NodeId, id: NetworkId) -> NetworkResponse {
        let state = self.raft.state();
        let of_tasks = state.tasks_of_node(node).flat_map(|task| &task.networks);
        let mut memberships = of_tasks.chain(state.attachments_of_node(node).flat_map(|it| &it.networks));
        let is_member = !state.is_suspended(node) && memberships.any(|it| it.network.id == id);
        match state.network(id).filter(|_| is_member) {
            Some(network) => Outcome::Done(Arc::clone(network)),
            // Another manager may be more up to date.
            None => Outcome::Unavailable(format!("this node has no container in network {id}")),
        }
    }

    /// Returns the warnings about the names of one of the node's containers.
    pub(crate) fn name_warnings(&self, node: NodeId, id: AttachmentId) -> WarningsResponse {
        if !self.name_checks.lock().allows(node, tokio::time::Instant::now()) {
            return Outcome::Conflict("too many name checks: try again later".into());
        }
        let state = self.raft.state();
        match state.attachment(id).filter(|it| it.node == node && !state.is_suspended(node)) {
            Some(attachment) => Outcome::Done(attach::warnings(&state, attachment)),
            None => Outcome::Unavailable(format!("this node has no attachment {id}")),
        }
    }

    /// Handles a node's request about its cluster containers.
    pub(crate) async fn serve(&self, node: NodeId, request: &RecordsRequest) -> RecordsResponse {
        if let Err(error) = self.raft.read_index().await {
            return Outcome::Unavailable(error.to_string());
        }
        if self.raft.state().is_suspended(node) {
            return Outcome::Unavailable(SUSPENDED.into());
        }
        let RecordsRequest::Report(reports) = request else {
            return Outcome::Done(
                self.raft.state().containers_of_node(node).map(|it| ContainerCopy::from(&**it)).collect(),
            );
        };

        // A field that the log cannot hold would otherwise count as a change in every report.
        let reports = reports[..reports.len().min(REPORTS_MAX)].to_vec();
        let writes = match storable(reports, self.raft.state().needs()) {
            Ok(reports) => accept_reports(&self.raft.state(), node, &reports),
            Err(error) => return Outcome::Conflict(error.to_string()),
        };
        if writes.is_empty() {
            return Outcome::Done(Vec::new());
        }
        let now = tokio::time::Instant::now();
        if !(0..writes.len() + COMMIT_COST).all(|_| self.report_writes.lock().allows(node, now)) {
            return Outcome::Conflict("too many container reports: try again later".into());
        }
        match self.raft.propose(Command { at: (self.clock)(), writes, ..Command::default() }).await {
            Ok(_) => Outcome::Done(Vec::new()),
            Err(error) => Outcome::Unavailable(error.to_string()),
        }
    }
}

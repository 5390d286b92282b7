//! Removes and re-adds a voter while another voter is partitioned. Random faults almost never
//! produce this sequence.

use std::time::Duration;

use shoal_actors::api::NodeApi as _;
use shoal_actors::node::Node;
use shoal_model::time_scale::TimeScale;
use shoal_model::{NodeSpec, ObjectId, Role};
use shoal_state::store::{Command, Expect, Write};
use tokio::time::{sleep, timeout};

use crate::address::ip;
use crate::faults::MembershipChurn;
use crate::hooks::clock;
use crate::report::trace::Trace;
use crate::transport::fabric::Fabric;
use crate::world::{Nodes, VOTERS_MIN};

/// Proposal timeout. A slower call is assumed to have gone to a node that has since died.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Poll interval for a node's role. The interval is shorter than the time a promoted node takes to
/// become a voter.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Retry interval for a role change.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);

/// Changes node roles through any available manager.
#[derive(Clone)]
pub(crate) struct Roles {
    pub(crate) nodes: Nodes,
    pub(crate) trace: Trace,
    pub(crate) time_scale: TimeScale,
}

impl Roles {
    /// Proposes a role change for the node on `host` through the first running manager other than
    /// `but`.
    pub(crate) async fn ask(&self, host: usize, role: Role, but: Option<usize>) {
        let nodes = self.nodes.borrow().clone();
        let manager = nodes.into_iter().find(|(at, node)| Some(*at) != but && node.raft().is_some());
        let Some((_, manager)) = manager else { return };
        let Ok(state) = manager.state() else { return };
        let managers = state.nodes().filter(|node| node.spec.role == Role::Manager).count();
        let name = format!("h{host}");
        let found = state.nodes().find(|node| node.hostname() == name && node.spec.role != role);
        let Some(node) = found.filter(|_| role == Role::Manager || managers >= VOTERS_MIN) else {
            return;
        };
        let expects = vec![Expect::SpecVersion(ObjectId::Node(node.id), node.meta.spec_version)];
        let writes = vec![Write::NodeSpec(node.id, NodeSpec { role, ..node.spec.clone() })];
        let command = Command { at: clock()(), expects, writes, ..Command::default() };
        let response = timeout(self.time_scale.of(CALL_TIMEOUT), manager.propose(command)).await;
        self.trace.note(Some(host), format!("role change to {role}: {response:?}"));
    }

    /// Repeats the role change until the predicate `is` holds for the node.
    async fn retry_role_change(&self, host: usize, role: Role, but: usize, is: impl Fn(&Node) -> bool) {
        loop {
            self.ask(host, role, Some(but)).await;
            let becomes = async {
                while !self.nodes.borrow().get(&host).is_some_and(&is) {
                    sleep(POLL_INTERVAL).await;
                }
            };
            if timeout(self.time_scale.of(REQUEST_INTERVAL), becomes).await.is_ok() {
                return;
            }
        }
    }
}

/// Blocks and unblocks network links between hosts.
pub(crate) struct LinkControl {
    pub(crate) fabric: Fabric,
    pub(crate) hosts: usize,
}

impl LinkControl {
    /// Blocks or unblocks the links from `host` to all other hosts except `but`.
    fn alone(&self, host: usize, but: usize, blocked: bool) {
        for other in (1..=self.hosts).filter(|other| *other != host && *other != but) {
            self.fabric.network_faults(|network_faults| {
                network_faults.set_partitioned((ip(host), ip(other)), blocked)
            });
        }
    }

    /// Reconnects both isolated hosts.
    pub(crate) fn open(&self, churn: &MembershipChurn) {
        self.alone(churn.away, 0, false);
        self.alone(churn.again, 0, false);
    }

    /// Connects the partitioned host and the re-promoted host only to each other.
    fn pair(&self, churn: &MembershipChurn) {
        self.open(churn);
        self.alone(churn.away, churn.again, true);
        self.alone(churn.again, churn.away, true);
    }
}

/// Runs the churn sequence, then waits until it is aborted.
pub(crate) async fn membership_churn(churn: MembershipChurn, roles: Roles, ways: LinkControl) {
    let MembershipChurn { away, again, new } = churn;
    ways.alone(away, 0, true);
    let is_voter = |node: &Node| {
        let voters = node.raft().map(|raft| raft.voters()).unwrap_or_default();
        node.local().node_id.is_some_and(|id| voters.contains_key(&id))
    };
    roles.retry_role_change(new, Role::Manager, away, is_voter).await;
    roles.retry_role_change(again, Role::Worker, away, |node| node.raft().is_none()).await;
    roles.retry_role_change(again, Role::Manager, away, |node| node.raft().is_some()).await;
    roles.trace.note(Some(again), format!("can reach only h{away}"));
    ways.pair(&churn);
    std::future::pending().await
}

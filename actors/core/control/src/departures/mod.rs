//! Takes nodes out of service: saves their data, moves their tasks, and then removes them.
//!
//! [`decide`] derives each step from the state, so any leader can continue a departure. It lists the data
//! again before every step, and never loses more of it than an administrator has confirmed. The design
//! follows the drainer of Nomad.

mod data;
mod nodes;

use std::collections::BTreeSet;
use std::time::Duration;

use rand::Rng;
use shoal_model::waiting::STALL_MAX;
use shoal_model::{AuditRecord, DepartureId, Node, NodeId, ObjectId, Timestamp};
use shoal_state::departures::{
    Attempt, ConfirmedLoss, DepartingNode, Departure, DeparturePhase, DeparturePurpose, DepartureWrite,
};
use shoal_state::plan::Step;
use shoal_state::store::{State, Write};

use crate::volume_protection::PreflightPlan;

/// Time for which an obstacle may last. It can be a node that restarts, or that a new leader has yet to
/// hear from.
const OBSTACLE_MAX: Duration = Duration::from_secs(60);

/// The next action of a running departure.
#[derive(Debug, Clone, PartialEq)]
pub enum Decision {
    Commit {
        step: Step,
        /// Must succeed before the commit.
        preflight: Option<PreflightPlan>,
    },
    /// The departure has to [`stop`] if `reason` stays the same for `limit`.
    Wait { reason: String, limit: Duration },
}

impl Decision {
    const fn obstacle(reason: String) -> Self {
        Self::Wait { reason, limit: OBSTACLE_MAX }
    }

    const fn progress(reason: String) -> Self {
        Self::Wait { reason, limit: STALL_MAX }
    }
}

/// The inputs of [`decide`] that are not in the state.
#[derive(Debug, Clone)]
pub struct Circumstances {
    pub now: Timestamp,
    /// The managers that the leader can reach, including itself.
    pub reachable: BTreeSet<NodeId>,
    pub leader: Option<NodeId>,
}

/// Returns a departure that starts at once.
#[must_use]
pub fn new_departure(
    state: &State,
    id: DepartureId,
    purpose: DeparturePurpose,
    nodes: Vec<DepartingNode>,
    confirmed: Vec<ConfirmedLoss>,
) -> Departure {
    Departure {
        id,
        purpose,
        phase: DeparturePhase::Running,
        nodes,
        confirmed,
        attempted: BTreeSet::new(),
        moves: BTreeSet::new(),
        epoch: state.recovery().map(|recovery| recovery.epoch),
        requested_at: Timestamp::default(),
    }
}

/// Describes a node whose host stays as it is.
#[must_use]
pub fn departing(node: &Node) -> DepartingNode {
    let addr = node.description.as_ref().and_then(|it| it.addr.parse::<std::net::SocketAddr>().ok());

    DepartingNode {
        id: node.id,
        hostname: node.hostname().to_owned(),
        addr: addr.map(|addr| addr.ip().to_string()).unwrap_or_default(),
        former_role: node.spec.role,
        ssh_address: None,
        shares_engine: false,
    }
}

/// Returns the next step of a running departure, or its pending condition.
#[must_use]
pub fn decide(
    state: &State,
    departure: &Departure,
    circumstances: &Circumstances,
    rng: &mut dyn Rng,
) -> Decision {
    if departure.epoch != state.recovery().map(|recovery| recovery.epoch) {
        let reason = "the cluster was restored after the request".to_owned();
        return Decision::Wait { reason, limit: Duration::ZERO };
    }

    let nodes = departure.nodes.iter().filter_map(|it| state.node(it.id)).map(|node| &**node).collect();
    let planner = Planner { state, departure, nodes, circumstances };

    if !departure.removes() {
        // Without a window, the client has given up, and the node stays in service.
        let is_wanted = planner.nodes.iter().any(|node| node.in_maintenance());
        let switching = is_wanted.then(|| planner.save_data(rng)).flatten();
        return switching.unwrap_or_else(|| planner.complete(Step::default()));
    }

    // Volumes go first, because a drained node could not restart the tasks of a failed move.
    planner
        .check_nodes()
        .or_else(|| planner.save_data(rng))
        .or_else(|| planner.move_tasks())
        .or_else(|| planner.await_replicas())
        .or_else(|| planner.await_visitors())
        .or_else(|| planner.demote())
        .unwrap_or_else(|| planner.remove())
}

/// Returns the writes that stop a running departure until it is confirmed again.
#[must_use]
pub fn stop(state: &State, departure: &Departure, reason: String) -> Vec<Write> {
    let names: Vec<_> = departure.nodes.iter().map(|node| node.hostname.as_str()).collect();
    let text = format!("stopped taking {} out of service: {reason}", names.join(", "));

    let phase = DeparturePhase::Stopped(reason);
    let mut writes = vec![
        DepartureWrite::Advance { id: departure.id, phase, attempt: None }.into(),
        Write::audit(ObjectId::Cluster, AuditRecord::by_cluster(text)),
    ];
    writes.extend(end_windows(state, departure));
    writes
}

/// Returns the writes that end the maintenance windows of a removal. That of a reboot belongs to its client.
#[must_use]
pub fn end_windows(state: &State, departure: &Departure) -> Vec<Write> {
    let nodes = departure.nodes.iter().filter_map(|it| state.node(it.id));
    let own = nodes.filter(|node| departure.removes() && node.in_maintenance() && node.status.is_connected());
    own.map(|node| Write::NodeMaintenance(node.id, None)).collect()
}

/// Each of its stages returns `None` once it is complete.
struct Planner<'a> {
    state: &'a State,
    departure: &'a Departure,
    /// Those of the departure's nodes that are still members.
    nodes: Vec<&'a Node>,
    circumstances: &'a Circumstances,
}

impl Planner<'_> {
    /// Adds the write that records `step`, and that rejects it if the departure no longer runs.
    fn advance(&self, phase: DeparturePhase, attempt: Option<Attempt>, mut step: Step) -> Step {
        step.writes.insert(0, DepartureWrite::Advance { id: self.departure.id, phase, attempt }.into());
        step
    }

    fn complete(&self, step: Step) -> Decision {
        Decision::Commit { step: self.advance(DeparturePhase::Completed, None, step), preflight: None }
    }

    fn proceed(&self, step: Step) -> Decision {
        Decision::Commit { step: self.advance(DeparturePhase::Running, None, step), preflight: None }
    }
}

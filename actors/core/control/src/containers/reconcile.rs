//! The leader's decisions about cluster containers: it abandons unfinished creates, and applies the
//! failure policy to the containers of failed and removed nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_model::{
    AuditRecord, ClusterContainer, ContainerId, ExpressionKind, Node, NodeId, ObjectId, RestrictionCause,
    Timestamp,
};
use shoal_state::failure_policy::{FailurePolicy, replacement_delay};
use shoal_state::plan::{Plan, Step};
use shoal_state::store::{ContainerChange, Event, Expect, State, Write};

use crate::scheduler::constraint_filter;

/// Time after which the leader abandons a create whose manager has stopped renewing it.
pub const CREATE_EXPIRY: Duration = Duration::from_secs(30);
/// Interval at which the manager that creates a container renews its record.
pub const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// Interval for checking whether a container that waits for its node can now run on another one.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of containers in one step, which bounds the size of a command.
const STEP_CONTAINERS_MAX: usize = 128;

/// Decides when cluster containers are abandoned or rescheduled. The cost of a decision depends on
/// the number of unfinished creates and failed nodes, not on the total number of containers.
#[derive(Debug, Clone)]
pub struct ContainerReconciler {
    /// The start of the leader's term.
    since: Timestamp,
    /// The time at which each node's containers must be checked next.
    due: BTreeMap<NodeId, Timestamp>,
    /// The revision of each unfinished create, and when this leader first saw that revision. The
    /// timestamp in the record is not used, because it comes from another manager's clock.
    renewed: BTreeMap<ContainerId, (u64, Timestamp)>,
    /// Whether containers that cannot leave their node are checked again periodically.
    rechecks: bool,
}

impl ContainerReconciler {
    #[must_use]
    pub fn new(state: &State, since: Timestamp) -> Self {
        let nodes = state.containers().chain(state.obsolete_containers()).filter_map(|it| it.node);
        Self {
            since,
            due: nodes.map(|node| (node, Timestamp::default())).collect(),
            renewed: BTreeMap::new(),
            rechecks: true,
        }
    }

    /// Creates a reconciler without periodic checks, which would keep a dry run from ending.
    pub(crate) fn for_dry_run(state: &State, since: Timestamp) -> Self {
        Self { rechecks: false, ..Self::new(state, since) }
    }

    pub fn observe(&mut self, state: &State, event: &Event) {
        let mut mark = |node| self.due.insert(node, Timestamp::default());
        match event.object {
            ObjectId::Node(node) => drop(mark(node)),
            ObjectId::Cluster => {
                for node in state.nodes().filter(|node| node.is_down()) {
                    mark(node.id);
                }
            }
            ObjectId::Container(id) => {
                for copy in state.container(id).into_iter().chain(state.obsolete_copies_of(id)) {
                    let Some(node) = copy.node else { continue };
                    if state.node(node).is_none_or(|node| node.is_down()) || !copy.message.is_empty() {
                        mark(node);
                    }
                }
            }
            _ => {}
        }
    }

    pub fn decide(&mut self, state: &State, now: Timestamp) -> Plan {
        let mut plan = Plan::default();
        self.expire(state, now, &mut plan);
        for (id, at) in std::mem::take(&mut self.due) {
            let next = match state.node(id) {
                _ if at > now => Some(at),
                Some(node) => self.reconcile_node(state, node, now, &mut plan),
                None => {
                    reconcile_removed_node(state, id, &mut plan);
                    None
                }
            };
            if let Some(next) = next {
                self.due.insert(id, next);
                plan.wake(next);
            }
        }
        plan
    }

    fn expire(&mut self, state: &State, now: Timestamp, plan: &mut Plan) {
        let before = std::mem::take(&mut self.renewed);
        for container in state.unfinished_containers().filter(|container| container.generation == 0) {
            let revision = container.meta.revision;
            let seen = before.get(&container.id).filter(|seen| seen.0 == revision).map_or(now, |seen| seen.1);
            self.renewed.insert(container.id, (revision, seen));
            let expires_at = seen.plus(CREATE_EXPIRY);
            if expires_at > now {
                plan.wake(expires_at);
                continue;
            }
            plan.reasons.push(format!(
                "container {}: abandoned, because its creation did not finish",
                container.name
            ));
            plan.steps.push(Step {
                expects: vec![Expect::Revision(ObjectId::Container(container.id), revision)],
                writes: vec![ContainerChange::Abandon.to(container)],
            });
        }
    }

    /// Applies the failure policy to a node's containers. Returns when to check the node again.
    fn reconcile_node(
        &self,
        state: &State,
        node: &Node,
        now: Timestamp,
        plan: &mut Plan,
    ) -> Option<Timestamp> {
        let name = node.name();
        // A timestamp outside this leader's term comes from another leader's clock, so use the
        // start of the term instead.
        let down_at =
            Some(node.status.since).filter(|at| (self.since..=now).contains(at)).unwrap_or(self.since);
        let (mut lost, mut wake_times) = (Vec::new(), Vec::new());
        for container in state.containers_of_node(node.id) {
            let message = if !node.is_down() || !is_reschedulable(container) {
                String::new()
            } else if state.is_suspended(node.id) {
                format!("node {name} has not recovered from a restore: the container may run elsewhere")
            } else if node.in_maintenance() && container.spec.has_writable_mount {
                format!("node {name} is in maintenance: the container is kept until it returns")
            } else if let Some(obstacle) = obstacle(state, container, node.id) {
                wake_times.extend(self.rechecks.then(|| now.plus(RECHECK_INTERVAL)));
                format!("node {name} is down: {obstacle}")
            } else if let FailurePolicy::ReplaceAfter(delay) =
                FailurePolicy::of_container(state, container, node)
            {
                let delay = replacement_delay(node, delay);
                if down_at.plus(delay) <= now {
                    lost.push(&**container);
                    continue;
                }
                wake_times.push(down_at.plus(delay));
                let seconds = delay.as_secs();
                format!(
                    "node {name} is down: the container is rescheduled unless it returns within {seconds}s"
                )
            } else {
                format!("node {name} is down: the container is kept until it returns")
            };
            if message != container.message {
                plan.write(ContainerChange::Wait(message).to(container));
            }
        }
        let still_down = Expect::Revision(ObjectId::Node(node.id), node.meta.revision);
        reschedule(&lost, &format!("node {name} is down"), &still_down, plan);
        wake_times.into_iter().min()
    }
}

/// Returns whether the container has the `on-node-failure` policy and its original create request
/// has succeeded.
fn is_reschedulable(container: &ClusterContainer) -> bool {
    container.spec.reschedule_request.is_some() && (container.state.exists() || container.generation > 0)
}

fn reconcile_removed_node(state: &State, node: NodeId, plan: &mut Plan) {
    let mut lost = Vec::new();
    for container in state.containers_of_node(node) {
        if is_reschedulable(container) && obstacle(state, container, node).is_none() {
            lost.push(&**container);
        } else {
            let reason = format!("container {}: removed with its node", container.name);
            let writes = vec![ContainerChange::Remove.to(container), audit(container, &reason)];
            plan.steps.push(Step { expects: Vec::new(), writes });
            plan.reasons.push(reason);
        }
    }
    reschedule(&lost, "its node was removed", &Expect::Absent(ObjectId::Node(node)), plan);
    for copy in state.obsolete_containers().filter(|copy| copy.node == Some(node)) {
        plan.write(ContainerChange::Cleared.to(copy));
    }
}

fn reschedule(containers: &[&ClusterContainer], cause: &str, expect: &Expect, plan: &mut Plan) {
    for containers in containers.chunks(STEP_CONTAINERS_MAX) {
        let mut step = Step { expects: vec![expect.clone()], writes: Vec::new() };
        for container in containers {
            let reason = format!("container {}: rescheduled because {cause}", container.name);
            let change = ContainerChange::Reschedule(format!("rescheduled because {cause}"));
            step.expects.push(Expect::Exists(ObjectId::Container(container.id)));
            step.writes.extend([change.to(container), audit(container, &reason)]);
            plan.reasons.push(reason);
        }
        plan.steps.push(step);
    }
}

fn audit(container: &ClusterContainer, description: &str) -> Write {
    Write::audit(ObjectId::Container(container.id), AuditRecord::by_cluster(description))
}

/// Returns why the container can only run on `node`, or `None` if it can move. Rescheduling such a
/// container would not make it run, and its file system would be deleted when the node returns.
fn obstacle(state: &State, container: &ClusterContainer, node: NodeId) -> Option<String> {
    let spec = &container.spec;
    let mut volumes = spec.volumes.iter().filter_map(|name| state.cluster_volume(name));
    if let Some(volume) = volumes.find(|volume| volume.node == Some(node)) {
        return Some(format!("volume {} is on that node", volume.name));
    }
    if let Some(id) = spec.dependencies.first() {
        return Some(match state.container(*id) {
            Some(other) => format!("it must be on the same node as container {}", other.name),
            None => "it depends on a container that was removed".to_owned(),
        });
    }
    if let Some(revoked) = spec.permissions.iter().find(|it| !state.permissions().allows(it)) {
        return Some(format!("the cluster no longer allows {revoked}"));
    }
    for restriction in &spec.restrictions {
        if restriction.nodes.iter().any(|other| *other != node && state.node(*other).is_some()) {
            continue;
        }
        return Some(match &restriction.cause {
            RestrictionCause::FailedCreate => continue,
            RestrictionCause::ImageAffinity(expression) if expression.is_soft => continue,
            RestrictionCause::ImageAffinity(expression) => {
                format!("no other node matches affinity:{expression}")
            }
            RestrictionCause::Image => format!("no other node has image {}", spec.image),
            RestrictionCause::BindMount(path) | RestrictionCause::ClusterSocket(path) => {
                format!("bind mount {path} is on that node")
            }
            RestrictionCause::Network(name) => format!("network {name} is on that node"),
            RestrictionCause::Volume(name) => format!("volume {name} is on that node"),
            RestrictionCause::Dependency(name) => format!("it must be on the same node as container {name}"),
        });
    }
    let mut constraints =
        spec.expressions.iter().filter(|it| it.kind == ExpressionKind::Constraint && !it.is_soft);
    let unmatched = constraints.find(|constraint| {
        let passes = constraint_filter(constraint);
        !state.nodes().any(|other| other.id != node && passes(other))
    })?;
    Some(format!("no other node matches constraint:{unmatched}"))
}

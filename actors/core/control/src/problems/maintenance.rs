//! Recognizes the problems that follow from the planned maintenance of a node.

use std::collections::BTreeSet;

use shoal_model::labels::stack_of;
use shoal_model::problems::{Problem, ProblemKind, Subject};
use shoal_model::{Node, NodeId, Service, ServiceId, Timestamp};
use shoal_state::protection::Group;
use shoal_state::store::State;

use crate::task_text::{has_failed, node_name};

/// The problems that a node has while it stops or starts.
const OF_NODE: [ProblemKind; 10] = [
    ProblemKind::NodeDown,
    ProblemKind::NodeNotReady,
    ProblemKind::NodeDisconnected,
    ProblemKind::NodeUnknown,
    ProblemKind::TasksFailing,
    ProblemKind::HostUnchecked,
    ProblemKind::IpForwardingOff,
    ProblemKind::OverlayFailed,
    ProblemKind::DnsFailed,
    ProblemKind::IngressPortUnavailable,
];

/// Marks the problems that an open maintenance window explains as planned.
pub(super) fn mark_planned(state: &State, found: &mut [Problem], now: Timestamp) {
    for window in state.nodes().filter_map(|node| Window::of(state, node, now)) {
        let remedy = format!("Wait for the maintenance of node {} to end", node_name(window.node));

        for problem in found.iter_mut().filter(|problem| window.explains(problem)) {
            *problem = problem.clone().planned().with_remedy(remedy.as_str());
        }
    }
}

/// Returns whether maintenance explains that the manager `own` has no leader.
#[must_use]
pub fn is_leader_loss_planned(state: &State, own: NodeId, now: Timestamp) -> bool {
    let managers = || state.nodes().filter(|node| node.manager.is_some());
    let absent: Vec<_> = managers().filter(|node| is_open(node, now)).map(|node| node.id).collect();

    absent.contains(&own) || !absent.is_empty() && absent.len() * 2 >= managers().count()
}

/// The deadline is checked here too, because no window is removed while there is no leader.
fn is_open(node: &Node, now: Timestamp) -> bool {
    node.maintenance.is_some_and(|window| now < window.until)
}

/// An open maintenance window, and the workloads that it affects.
struct Window<'a> {
    state: &'a State,
    node: &'a Node,
    started_at: Timestamp,
    /// The services that have had a task on the node during the window.
    services: BTreeSet<ServiceId>,
    /// Those of `services` that run nowhere else.
    interrupted: Vec<&'a Service>,
}

impl<'a> Window<'a> {
    fn of(state: &'a State, node: &'a Node, now: Timestamp) -> Option<Self> {
        let started_at = node.maintenance.filter(|_| is_open(node, now))?.started_at;

        let tasks = state.tasks_of_node(node.id);
        let tasks = tasks.filter(|task| task.is_live() || task.meta.updated_at >= started_at);
        let services: BTreeSet<_> = tasks.map(|task| task.service_id).collect();

        let mut window = Self { state, node, started_at, services, interrupted: Vec::new() };
        for service in window.services.iter().filter_map(|id| state.service(*id)) {
            let mut elsewhere = state.tasks_of_service(service.id).filter(|it| it.node_id != Some(node.id));
            let is_interrupted = !service.spec.mode.is_job() && !elsewhere.any(|task| state.is_running(task));
            if is_interrupted && !window.fails_elsewhere(service.id) {
                window.interrupted.push(service);
            }
        }
        Some(window)
    }

    fn explains(&self, problem: &Problem) -> bool {
        match &problem.subject {
            Subject::Node { id, .. } => *id == self.node.id && OF_NODE.contains(&problem.kind),
            Subject::Service { id, .. } => self.explains_service(problem.kind, *id),
            Subject::Volumes { names, .. } => {
                let group = names.first().and_then(|name| Group::of(self.state, name));
                group.is_some_and(|group| self.explains_volumes(problem, &group))
            }
            _ => false,
        }
    }

    fn explains_service(&self, kind: ProblemKind, id: ServiceId) -> bool {
        let state = self.state;
        let mut live = state.tasks_of_service(id).filter(|task| task.is_live());
        if live.any(|task| task.node_id != Some(self.node.id) && state.is_on_down_node(task)) {
            return false;
        }

        match kind {
            ProblemKind::ServiceDown | ProblemKind::ServiceDegraded | ProblemKind::ServiceStarting => {
                self.interrupts(id) || self.services.contains(&id) && !self.fails_elsewhere(id)
            }
            ProblemKind::RouteFailing | ProblemKind::TaskNotServing | ProblemKind::ConnectionsRefused => {
                self.interrupts(id)
            }
            ProblemKind::JobFailed => self.services.contains(&id) && !self.fails_elsewhere(id),
            ProblemKind::PortUnavailable => state.nodes().count() == 1,
            _ => false,
        }
    }

    fn explains_volumes(&self, problem: &Problem, group: &Group<'_>) -> bool {
        let is_source = group.source == self.node.id;

        match problem.kind {
            ProblemKind::VolumeBackupFailing => is_source,
            ProblemKind::ReplicaFailing | ProblemKind::ReplicaImageMissing => {
                is_source || problem.instance == self.node.id.to_string()
            }
            // After a switchover, the node gets the replica only once its window has ended.
            ProblemKind::ReplicasMissing => group.services.iter().any(|it| self.services.contains(&it.id)),
            _ => false,
        }
    }

    /// Returns whether the service is interrupted, or one that it may need, such as its database.
    fn interrupts(&self, id: ServiceId) -> bool {
        let Some(service) = self.state.service(id) else { return false };
        self.interrupted.iter().any(|it| it.id == id || may_depend_on(service, it))
    }

    /// Returns whether a task of the service has failed on another node during the window.
    fn fails_elsewhere(&self, id: ServiceId) -> bool {
        let mut elsewhere = self.state.tasks_of_service(id).filter(|task| task.node_id != Some(self.node.id));
        elsewhere.any(|task| has_failed(task) && task.meta.updated_at >= self.started_at)
    }
}

/// Returns whether the services share a stack or a network.
fn may_depend_on(service: &Service, other: &Service) -> bool {
    let stack = stack_of(&service.spec.labels);
    let mut networks = service.spec.task.networks.iter().map(|it| it.network);

    stack.is_some() && stack == stack_of(&other.spec.labels)
        || networks.any(|network| other.spec.task.networks.iter().any(|it| it.network == network))
}

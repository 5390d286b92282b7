//! The orchestrator: reconciles each service's tasks with its spec, slot by slot.
//!
//! A *slot* is one replica of a service: a replica number or, for a global service, a node. A task
//! is *live* if it is meant to run and has not terminated. A task is *held back* while its desired
//! state is `Ready`, so that it does not start yet.
//!
//! Decisions are made in the `reconcile` module from the state and the current time. History such
//! as restart attempts and update progress is derived from the stored tasks. The [`Orchestrator`]
//! tracks which services need reconciling (are *dirty*) and when. None of that has to survive a
//! leader change, because a new leader starts by reconciling every service.

mod convergence;
mod counts;
mod drain;
mod global;
mod job_outcome;
mod job_run;
mod jobs;
mod maintenance;
mod mobility;
mod node_impact;
mod node_loss;
mod once;
mod outdated;
mod pass;
mod placement;
mod promotion;
pub(crate) mod reason;
mod rebalance;
mod reconcile;
mod replicated;
mod restart;
mod rolling_update;
mod rollout;
mod schedule;
mod slot;
mod slot_actions;
mod task_reaper;
mod traffic_hold;
mod volume_pins;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::Rng;
use shoal_faults::{Bug, is_injected};
use shoal_model::labels::stack_of;
use shoal_model::{Node, NodeId, ObjectId, ReleaseId, ServiceId, Task, TaskId, TaskState, Timestamp};
use shoal_state::plan::Plan;
use shoal_state::store::{Event, EventKind, State};

pub(crate) use convergence::Convergence;
pub use counts::{TaskCounts, task_counts};
pub(crate) use global::is_eligible;
pub use job_outcome::{JobOutcome, job_outcome};
pub(crate) use job_run::is_run_stopped;
pub use maintenance::{Departure, Evacuee, evacuation};
pub use mobility::{Obstacle, is_uneven};
pub use node_loss::hold_reason;
pub use outdated::{has_outdated_spec, outdated};
pub use pass::STOP_LIMIT;
use pass::{PassTimes, ReconcilePass};
pub use promotion::{PromoteError, promote};
pub(crate) use reason::StopReason;
pub use rebalance::has_failed_move;
use task_reaper::history_limit;

/// Number of steps after which no more services are added to a plan. The remaining services wait
/// for the next plan.
const STEPS_PER_PLAN: usize = 256;
/// Delay before planning again, in case the previous plan was never committed.
const RETRY: Duration = Duration::from_secs(1);

/// Reconciles services. It tracks which services need attention, and reads everything else from the
/// state.
///
/// The caller must wait until every step of a plan is committed or rejected before calling
/// [`Orchestrator::decide`] again. Otherwise the same tasks would be created twice. If a lost
/// commit response causes a duplicate anyway, a later pass shuts it down.
#[derive(Debug, Clone, Default)]
pub struct Orchestrator {
    services: BTreeSet<ServiceId>,
    /// When this leader's term began, by its clock.
    since: Timestamp,
    /// Nodes whose reservations must be rechecked.
    nodes: BTreeSet<NodeId>,
    /// The last seen version of each node.
    known: BTreeMap<NodeId, Arc<Node>>,
    globals: BTreeSet<ServiceId>,
    /// Services that are waiting for a task to start running. Any change to one of their tasks
    /// marks them dirty.
    watched: BTreeSet<ServiceId>,
    /// Services whose tasks depend on others in their stack. Any change to a task of that stack marks
    /// them dirty.
    followers: BTreeSet<ServiceId>,
    history_limit: u64,
    /// Nodes that have a maintenance window.
    in_maintenance: BTreeSet<NodeId>,
    /// When a move of each service last failed.
    failed_moves: BTreeMap<ServiceId, Timestamp>,
    wake_times: BTreeMap<ServiceId, Timestamp>,
    wakes: BTreeSet<(Timestamp, ServiceId)>,
    /// The service to start with if the previous plan was full.
    resume_at: Option<ServiceId>,
}

impl Orchestrator {
    /// Creates an orchestrator for a term that began at `since`. All services start out dirty.
    #[must_use]
    pub fn new(state: &State, since: Timestamp) -> Self {
        let is_global =
            |id: &ServiceId| state.service(*id).is_some_and(|service| service.spec.mode.is_global());
        let services: BTreeSet<_> =
            state.services().map(|service| service.id).chain(state.services_with_tasks()).collect();
        Self {
            since,
            globals: services.iter().copied().filter(is_global).collect(),
            services,
            nodes: state.nodes().map(|node| node.id).collect(),
            known: state.nodes().map(|node| (node.id, Arc::clone(node))).collect(),
            in_maintenance: state.nodes().filter(|node| node.in_maintenance()).map(|node| node.id).collect(),
            history_limit: history_limit(state),
            ..Self::default()
        }
    }

    /// Marks the services and nodes that `event` may affect as dirty. `state` already includes the
    /// event.
    pub fn observe(&mut self, state: &State, event: &Event) {
        match event.object {
            ObjectId::Cluster => {
                // A tenant's grant may have changed their nodes.
                self.services.extend(&self.globals);

                if self.history_limit != history_limit(state) {
                    self.history_limit = history_limit(state);
                    self.services.extend(state.services_with_tasks());
                }
            }
            ObjectId::Network(_)
            | ObjectId::Attachment(_)
            | ObjectId::Content(_)
            | ObjectId::Container(_) => {}
            ObjectId::Release(id) => self.observe_release(state, id),
            ObjectId::Node(id) => self.observe_node(state, id),
            ObjectId::Service(id) => {
                self.services.insert(id);
                match state.service(id) {
                    Some(service) if service.spec.mode.is_global() => self.globals.insert(id),
                    _ => self.globals.remove(&id),
                };
            }
            // Task deletions are ignored. Only the orchestrator deletes tasks, and the service
            // stays dirty after it does.
            ObjectId::Task(id) => {
                let Some(task) = state.task(id) else { return };
                if event.kind == EventKind::Created
                    || self.watched.contains(&task.service_id)
                    || task.joined_task.is_some()
                    || matters(state, task)
                {
                    self.services.insert(task.service_id);
                }
                self.wake_followers(state, task.service_id);
            }
        }
    }

    /// Marks the followers in the stack of `changed` as dirty, or all of them if it has been removed.
    fn wake_followers(&mut self, state: &State, changed: ServiceId) {
        let stack = |id: ServiceId| state.service(id).map(|service| stack_of(&service.spec.labels));
        let is_affected = |id: &&ServiceId| stack(changed).is_none_or(|it| Some(it) == stack(**id));
        self.services.extend(self.followers.iter().filter(is_affected));
    }

    /// The steps of a release can stop its jobs and hold back its updates.
    fn observe_release(&mut self, state: &State, id: ReleaseId) {
        let Some(release) = state.releases().get(id) else { return };
        let members = state.services().filter(|it| stack_of(&it.spec.labels) == Some(release.stack.as_str()));
        self.services.extend(members.map(|service| service.id));
    }

    fn observe_node(&mut self, state: &State, id: NodeId) {
        let now = state.node(id);
        if now.is_some_and(|node| node.in_maintenance()) {
            self.in_maintenance.insert(id);
        } else {
            self.in_maintenance.remove(&id);
        }

        let before = match now {
            Some(node) => self.known.insert(id, Arc::clone(node)),
            None => self.known.remove(&id),
        };
        if let (Some(before), Some(now)) = (&before, now)
            && !node_impact::differs(before, now)
        {
            return;
        }
        self.nodes.insert(id);
        self.services.extend(state.tasks_of_node(id).map(|task| task.service_id));
        if !is_injected(Bug::GlobalMissesNodes) {
            self.services.extend(self.globals.iter().copied());
        }
    }

    /// Reconciles the dirty services and returns a plan, which is empty if there is nothing to do.
    ///
    /// Services that produced steps stay dirty, so they are planned again if the steps are not
    /// committed.
    pub fn decide(&mut self, state: &State, now: Timestamp, rng: &mut dyn Rng) -> Plan {
        self.take_due(now);
        let evicted = self.evict(state);
        let mut plan = self.expire_windows(state, now);
        for id in self.turn() {
            if plan.steps.len() >= STEPS_PER_PLAN {
                self.resume_at = Some(id);
                plan.wake(now);
                break;
            }
            let mut pass = ReconcilePass::new(state, PassTimes { since: self.since, now }, rng, &evicted);
            pass.move_failed_at = self.failed_moves.remove(&id);
            reconcile::reconcile(&mut pass, id);
            self.failed_moves.extend(pass.move_failed_at.map(|at| (id, at)));
            if pass.awaits_running {
                self.watched.insert(id);
            } else {
                self.watched.remove(&id);
            }
            if pass.follows_stack {
                self.followers.insert(id);
            } else {
                self.followers.remove(&id);
            }
            let service_plan = pass.finish();
            if service_plan.is_empty() {
                self.services.remove(&id);
            } else {
                plan.wake(now.plus(RETRY));
            }
            self.set_wake(id, service_plan.wake_at);
            plan.steps.extend(service_plan.steps);
            plan.reasons.extend(service_plan.reasons);
        }
        if let Some((at, _)) = self.wakes.first() {
            plan.wake(*at);
        }
        plan
    }

    fn expire_windows(&self, state: &State, now: Timestamp) -> Plan {
        let mut plan = Plan::default();
        for node in self.in_maintenance.iter().filter_map(|id| state.node(*id)) {
            maintenance::expire(node, now, &mut plan);
        }

        if !plan.is_empty() {
            plan.wake(now.plus(RETRY));
        }
        plan
    }

    /// Returns the dirty services, starting with the first that did not fit into the previous plan.
    fn turn(&mut self) -> Vec<ServiceId> {
        let from = self.resume_at.take().unwrap_or_default();
        self.services.range(from..).chain(self.services.range(..from)).copied().collect()
    }

    /// Returns the earliest wake-up time among the services selected by `counts`.
    pub(crate) fn next_wake(&self, counts: impl Fn(ServiceId) -> bool) -> Option<Timestamp> {
        self.wakes.iter().find(|(_, id)| counts(*id)).map(|(at, _)| *at)
    }

    fn take_due(&mut self, now: Timestamp) {
        while let Some((at, id)) = self.wakes.first().copied()
            && at <= now
        {
            self.set_wake(id, None);
            self.services.insert(id);
        }
    }

    fn set_wake(&mut self, id: ServiceId, at: Option<Timestamp>) {
        if let Some(old) = self.wake_times.remove(&id) {
            self.wakes.remove(&(old, id));
        }
        if let Some(at) = at {
            self.wake_times.insert(id, at);
            self.wakes.insert((at, id));
        }
    }

    /// Returns the tasks that exceed their nodes' resources, and marks their services dirty.
    fn evict(&mut self, state: &State) -> BTreeMap<TaskId, StopReason> {
        let mut evicted = BTreeMap::new();
        self.nodes.retain(|id| {
            let before = evicted.len();
            node_impact::overcommitted(state, *id, &mut evicted);
            evicted.len() > before
        });
        self.services.extend(evicted.keys().filter_map(|id| state.task(*id)).map(|task| task.service_id));
        evicted
    }
}

/// Returns whether a task change may require reconciliation. Progress toward running matters only
/// during an update.
fn matters(state: &State, task: &Task) -> bool {
    task.status.state.is_terminal()
        || task.desired > TaskState::Running
        || state
            .service(task.service_id)
            .and_then(|service| service.update.as_ref())
            .is_some_and(|update| !update.state.is_completed())
}

//! Checks that restarts and updates follow their service's policies, by comparing consecutive
//! states.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_model::{
    Availability, NodeId, NodeState, PortMode, Service, ServiceId, Slot, Task, TaskState, UpdateConfig,
    UpdateOrder, has_latest_spec,
};
use shoal_state::store::State;

/// Compares each state with its predecessor. If the checker has missed a state in between, it does
/// not compare the two states.
#[derive(Default)]
pub(super) struct Policies {
    last: Option<State>,
    /// The last index at which each node was seen to be unschedulable.
    away: BTreeMap<NodeId, u64>,
}

/// Maximum number of log entries between a decision and its commit. A node that was down at the
/// time of the decision may be up again by the time the decision is committed.
const DECIDED_WITHIN: u64 = 8;

fn exited_on_its_own(task: &Task) -> bool {
    matches!(task.status.state, TaskState::Complete | TaskState::Failed | TaskState::Rejected)
}

/// Returns whether the task's desired state in `after` is past running.
fn stops(after: &State, task: &Task) -> bool {
    after.task(task.id).is_some_and(|now| now.desired > TaskState::Running)
}

/// Returns whether the task's node exists, and is neither down nor drained.
fn has_usable_node(state: &State, task: &Task) -> bool {
    task.node_id.and_then(|id| state.node(id)).is_some_and(|node| {
        node.status.state != NodeState::Down && node.spec.availability != Availability::Drain
    })
}

/// Returns the predecessor of `new`, if the predecessor exited on its own.
fn followed<'a>(before: &'a State, after: &State, new: &Task) -> Option<&'a Task> {
    let of_slot = before.tasks_of_service(new.service_id).filter(|task| task.slot == new.slot);
    let stopped: Vec<_> = of_slot
        .filter(|old| old.desired <= TaskState::Running)
        .filter(|old| after.task(old.id).is_none() || stops(after, old))
        .collect();

    // A slot can have a task on a lost node next to a failed replacement. The former is replaced.
    let is_lost = |task: &Task| task.node_id.is_some() && !has_usable_node(before, task);
    if stopped.iter().any(|task| is_lost(task) && !exited_on_its_own(task)) {
        return None;
    }

    let old = *stopped.first()?;
    let here = has_usable_node(before, old);
    // An update starts a new run of a job, even if the task spec stays the same.
    let is_new_run = before.service(new.service_id).is_some_and(|service| {
        service.spec.mode.is_job() && !has_latest_spec(service, old) && has_latest_spec(service, new)
    });
    (exited_on_its_own(old) && here && old.spec == new.spec && !is_new_run).then_some(old.as_ref())
}

impl Policies {
    pub(super) fn observe(&mut self, state: &State) -> Vec<String> {
        if self.last.as_ref().is_some_and(|last| last.applied() == state.applied()) {
            return Vec::new();
        }
        let away = state.nodes().filter(|node| !node.is_schedulable());
        self.away.extend(away.map(|node| (node.id, state.applied())));
        let before = self.last.replace(state.clone()).unwrap_or_default();
        if before.applied() > state.applied() {
            self.last = Some(before);
            return Vec::new();
        }
        if before.applied() + 1 != state.applied() {
            return Vec::new();
        }
        let mut found = Vec::new();
        let mut updated: BTreeMap<ServiceId, u64> = BTreeMap::new();
        for new in state.tasks().filter(|task| before.task(task.id).is_none()) {
            let Some(service) = state.service(new.service_id) else { continue };
            // Runs of a scheduled job are independent of each other.
            if state.schedule(service.id).is_some() {
                continue;
            }
            if let Some(old) = followed(&before, state, new) {
                // Use the previous service spec, because the log entry that creates the task may
                // also roll the update back, which changes the spec.
                let decided_by = before.service(new.service_id).unwrap_or(service);
                found.extend(restarted(&before, decided_by, old, new));
                continue;
            }
            if service.spec.mode.is_job() {
                // An updated job reruns all of its tasks.
                continue;
            }
            let Some(old) = self.outdated_task_replaced_by(&before, state, new) else { continue };
            if is_equivalent(old, new) {
                found.push(format!(
                    "task {} replaces running task {}, which has the same spec",
                    new.id, old.id
                ));
            }
            *updated.entry(service.id).or_default() += 1;
        }
        for (id, count) in updated {
            let Some(service) = state.service(id) else { continue };
            let parallelism = rollout(service).parallelism;
            let busy = self.updates_in_progress(&before, state, service);
            if parallelism > 0 && count + busy > parallelism {
                found.push(format!(
                    "{count} tasks of service {id} are updated while {busy} are still in progress, but the \
                     parallelism is {parallelism}"
                ));
            }
        }
        found.extend(self.stopped_too_early(&before, state));
        found
    }

    /// Returns whether a task in `before` runs on a healthy node that still satisfies its
    /// constraints.
    fn is_healthy(&self, before: &State, after: &State, task: &Task) -> bool {
        task.is_running_healthy()
            && task.desired == TaskState::Running
            && task.node_id.and_then(|id| before.node(id)).is_some_and(|node| {
                let back = !self.was_unavailable(node.id, after);
                let fits =
                    |task: &Task| task.spec.placement.constraints.iter().all(|wanted| wanted.matches(node));
                let wanted = after.service(task.service_id).map(|service| &service.spec.task.placement);
                let still_fits =
                    wanted.is_none_or(|wanted| wanted.constraints.iter().all(|it| it.matches(node)));
                node.is_schedulable() && back && fits(task) && still_fits
            })
    }

    /// Returns whether the node was unavailable recently enough to have influenced the latest
    /// decision.
    fn was_unavailable(&self, node: NodeId, now: &State) -> bool {
        self.away.get(&node).is_some_and(|at| at + DECIDED_WITHIN >= now.applied())
    }

    /// Counts the slots whose updated task has been created but is not running yet.
    fn updates_in_progress(&self, state: &State, after: &State, service: &Service) -> u64 {
        let is_newest = |task: &Task| task.spec_version >= service.task_spec_version;
        let waits = state.tasks_of_service(service.id).filter(|task| {
            let of_slot = || state.tasks_of_service(service.id).filter(|other| other.slot == task.slot);
            // A slot that has never had a node takes no capacity away.
            let was_scheduled = of_slot().any(|other| other.node_id.is_some() || other.attempts > 0);
            let participates = was_scheduled && of_slot().any(|other| !is_newest(other));
            // An update does not wait for tasks that failed, or are unhealthy.
            let has_failed = |task: &Task| task.status.state.is_terminal() || task.is_unhealthy();
            let fails = of_slot().any(|other| is_newest(other) && has_failed(other));
            let is_starting = task.desired <= TaskState::Running && task.status.state < TaskState::Running;
            let is_kept = after.task(task.id).is_some_and(|now| now.desired <= TaskState::Running);
            // If the node of a global task is unavailable, the update continues without that task.
            let is_suspended = matches!(task.slot, Slot::Node(node) if self.was_unavailable(node, after));
            is_newest(task) && is_starting && is_kept && participates && !fails && !is_suspended
        });
        waits.count() as u64
    }

    /// Reports healthy tasks of start-first services that are stopped before their replacement is
    /// running. The inactive tasks of a blue-green update have no traffic, and stop after a set time.
    fn stopped_too_early(&self, before: &State, after: &State) -> Vec<String> {
        let is_inactive = |task: &Task| before.rollout(task.service_id).is_some_and(|it| it.withholds(task));
        let stopped = before
            .tasks()
            .filter(|old| stops(after, old) && self.is_healthy(before, after, old) && !is_inactive(old));
        let alone = stopped.filter(|old| {
            let Some(service) = after.service(old.service_id) else { return false };
            let has_port = service.spec.endpoint.ports_in(PortMode::Host).next().is_some();
            let first = rollout(service).order == UpdateOrder::StartFirst && !has_port;
            let others = |state: &State| -> Vec<Arc<Task>> {
                let of_slot = state.tasks_of_service(old.service_id).filter(|task| task.slot == old.slot);
                of_slot
                    .filter(|task| task.id != old.id && task.desired <= TaskState::Running)
                    .cloned()
                    .collect()
            };
            let is_updated = others(after).iter().any(|task| task.spec_version > old.spec_version);
            let runs = |task: &Arc<Task>| task.status.state == TaskState::Running;
            first && is_updated && !others(before).iter().any(runs) && !others(after).iter().any(runs)
        });
        alone
            .map(|old| format!("task {} was stopped before its start-first replacement was running", old.id))
            .collect()
    }

    /// Returns the healthy but outdated task that `new` replaces.
    fn outdated_task_replaced_by<'a>(
        &self,
        before: &'a State,
        after: &State,
        new: &Task,
    ) -> Option<&'a Arc<Task>> {
        before.tasks_of_service(new.service_id).filter(|old| old.slot == new.slot).find(|old| {
            stops(after, old) && old.spec_version < new.spec_version && self.is_healthy(before, after, old)
        })
    }
}

/// Returns the service's update config, or its rollback config during a rollback.
fn rollout(service: &Service) -> UpdateConfig {
    let is_rolling_back = service.is_rolling_back();
    let config = if is_rolling_back { &service.spec.rollback } else { &service.spec.update };
    config.clone().unwrap_or_default()
}

/// Returns whether the tasks are equal in everything that would require a new container.
fn is_equivalent(old: &Task, new: &Task) -> bool {
    let (a, b) = (&old.spec, &new.spec);
    a.container == b.container
        && a.resources == b.resources
        && a.networks == b.networks
        && a.engine_network == b.engine_network
        && a.lease == b.lease
        && a.log_driver == b.log_driver
        && a.force_update == b.force_update
        && old.ports.len() == new.ports.len()
}

fn restarted(before: &State, service: &Service, old: &Task, new: &Task) -> Vec<String> {
    let policy = &service.spec.task.restart;
    let mut found = Vec::new();
    let waits = new.start_after.is_some_and(|at| at.since(new.meta.created_at) >= policy.delay);
    if !policy.delay.is_zero() && !waits {
        found.push(format!(
            "task {} replaced {} before the restart delay of {:?} had passed",
            new.id, old.id, policy.delay
        ));
    }
    // Count only the task exits that were reported early enough for the leader to know of them when
    // it made this decision.
    let was_known = |task: &Task| task.meta.revision + DECIDED_WITHIN <= before.applied();
    // The attempt count restarts if a service returns to an earlier spec.
    let is_current = |task: &Task| task.spec_version >= service.task_spec_version;
    let attempts = before.tasks_of_service(service.id).filter(|task| {
        let replaced = task.slot == new.slot && task.desired == TaskState::Shutdown;
        let known = replaced && exited_on_its_own(task) && was_known(task);
        known && task.spec == new.spec && is_current(task) == is_current(new)
    });
    let attempt = attempts.count() as u64 + 1;
    if policy.max_attempts > 0 && policy.window.is_zero() && attempt > policy.max_attempts {
        found.push(format!(
            "task {} is restart attempt {attempt}, but the limit is {}",
            new.id, policy.max_attempts
        ));
    }
    found
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use shoal_model::{
        EndpointSpec, Node, NodeId, NodeStatus, RestartPolicy, Rollout, RolloutStage, ServiceMode,
        ServiceSpec, TaskId, TaskSpec, TaskStatus, Timestamp,
    };
    use shoal_state::store::{Command, Write};

    use super::*;
    use crate::sample;

    const S: ServiceId = ServiceId::from_u128(1);

    fn apply(state: &mut State, writes: Vec<Write>) {
        let index = state.applied() + 1;
        let command = Command { at: Timestamp(1_000), writes, ..Command::default() };
        state.apply(index, 1, command).expect("the command should apply");
    }

    fn task(state: &State, number: u128, start_after: Option<Timestamp>) -> Write {
        let service = state.service(S).expect("the service should exist");
        Write::TaskCreate(
            Task {
                service_id: S,
                spec: Arc::clone(&service.spec.task),
                spec_version: service.meta.spec_version,
                start_after,
                status: TaskStatus { state: TaskState::Failed, ..TaskStatus::default() },
                ..sample::task(number)
            }
            .into(),
        )
    }

    /// Returns a state with a service and one failed task, a checker that has observed that state,
    /// and the service spec.
    fn restarting() -> (State, Policies, ServiceSpec) {
        let mut state = State::default();
        let restart =
            RestartPolicy { delay: Duration::from_secs(1), max_attempts: 1, ..RestartPolicy::default() };
        let spec = ServiceSpec {
            name: "s".into(),
            labels: BTreeMap::new(),
            mode: ServiceMode::Replicated { replicas: 1 },
            task: Arc::new(TaskSpec { restart, ..TaskSpec::default() }),
            update: None,
            rollback: None,
            endpoint: EndpointSpec::default(),
        };
        let service = Service::new(S, spec.clone());
        let node = Node { id: NodeId::from_u128(1), ..Node::default() };
        apply(&mut state, vec![Write::NodeCreate(Box::new(node)), Write::ServiceCreate(Box::new(service))]);
        let first = task(&state, 1, None);
        apply(&mut state, vec![first]);
        let mut policies = Policies::default();
        assert!(policies.observe(&state).is_empty());
        (state, policies, spec)
    }

    /// Returns the writes that replace task `number - 1` with task `number`.
    fn replacement_task(state: &State, number: u128, at: Option<Timestamp>) -> Vec<Write> {
        let stop = Write::TaskDesired(TaskId::from_u128(number - 1), TaskState::Shutdown);
        vec![stop, task(state, number, at)]
    }

    /// Applies enough empty entries for all task exits to count as known.
    fn wait(state: &mut State, policies: &mut Policies) {
        (0..DECIDED_WITHIN).for_each(|_| apply(state, Vec::new()));
        assert!(policies.observe(state).is_empty());
    }

    fn follow(
        state: &mut State,
        policies: &mut Policies,
        number: u128,
        at: Option<Timestamp>,
    ) -> Vec<String> {
        wait(state, policies);
        let writes = replacement_task(state, number, at);
        apply(state, writes);
        policies.observe(state)
    }

    #[test]
    fn old_task_may_stop_before_its_replacement_runs_only_if_it_has_no_traffic() {
        let green_live = RolloutStage::GreenLive { since: Timestamp(0) };

        for (stage, violations) in [(RolloutStage::BlueLive { promoted: false }, 1), (green_live, 0)] {
            let (mut state, _, mut spec) = restarting();
            let node = NodeId::from_u128(2);
            let status = NodeStatus { state: NodeState::Ready, ..NodeStatus::default() };
            let ready = Node { id: node, status, ..Node::default() };
            let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
            let old = Task { node_id: Some(node), status, ..sample::task(2) };
            let stop = Write::TaskDesired(old.id, TaskState::Shutdown);

            spec.update = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
            Arc::make_mut(&mut spec.task).container.image = "other".into();
            apply(&mut state, vec![Write::NodeCreate(Box::new(ready)), Write::TaskCreate(old.into())]);
            apply(&mut state, vec![Write::ServiceSpec(S, spec)]);

            let revision = state.applied();
            let rollout = Rollout { old_from: 0, old_until: revision, revision, stage };
            let new = task(&state, 3, None);
            apply(&mut state, vec![new, Write::Rollout(S, Some(rollout))]);

            let before = state.clone();
            apply(&mut state, vec![stop]);
            assert_eq!(Policies::default().stopped_too_early(&before, &state).len(), violations);
        }
    }

    #[test]
    fn replacement_of_a_lost_task_is_not_a_restart_of_another() {
        for (node_state, violations) in [(NodeState::Ready, 1), (NodeState::Down, 0)] {
            let (mut state, mut policies, _) = restarting();
            let status = NodeStatus { state: node_state, ..NodeStatus::default() };
            let node = Node { id: NodeId::from_u128(2), status, ..Node::default() };
            let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
            let other = Task { service_id: S, node_id: Some(node.id), status, ..sample::task(9) };
            let stop = Write::TaskDesired(other.id, TaskState::Shutdown);
            apply(&mut state, vec![Write::NodeCreate(Box::new(node)), Write::TaskCreate(other.into())]);
            wait(&mut state, &mut policies);

            let mut writes = replacement_task(&state, 2, None);
            writes.push(stop);
            apply(&mut state, writes);
            assert_eq!(policies.observe(&state).len(), violations);
        }
    }

    #[test]
    fn restart_without_delay_or_above_max_attempts_is_reported() {
        let (mut state, mut policies, _) = restarting();
        assert!(follow(&mut state, &mut policies, 2, Some(Timestamp(2_000))).is_empty());
        let found = follow(&mut state, &mut policies, 3, None);
        assert_eq!(found.len(), 2, "{found:?}");
    }

    #[test]
    fn recently_reported_exit_does_not_count_as_attempt() {
        let (mut state, mut policies, _) = restarting();
        assert!(follow(&mut state, &mut policies, 2, Some(Timestamp(2_000))).is_empty());
        let first = Arc::clone(state.task(TaskId::from_u128(1)).expect("the first task should exist"));
        let status = TaskStatus { message: "failed".into(), ..first.status.clone() };
        apply(&mut state, vec![Write::TaskStatus(first.id, status)]);
        assert!(policies.observe(&state).is_empty());
        let third = replacement_task(&state, 3, Some(Timestamp(2_000)));
        apply(&mut state, third);
        assert!(policies.observe(&state).is_empty());
    }

    #[test]
    fn attempt_count_resets_when_spec_is_restored() {
        let (mut state, mut policies, spec) = restarting();
        assert!(follow(&mut state, &mut policies, 2, Some(Timestamp(2_000))).is_empty());
        let mut other = spec.clone();
        Arc::make_mut(&mut other.task).container.image = "other".into();
        for spec in [other, spec] {
            apply(&mut state, vec![Write::ServiceSpec(S, spec)]);
            assert!(policies.observe(&state).is_empty());
        }
        let found = follow(&mut state, &mut policies, 3, Some(Timestamp(2_000)));
        assert!(found.is_empty(), "{found:?}");
    }

    #[test]
    fn attempts_are_counted_against_the_spec_in_effect_when_the_decision_was_made() {
        let (mut state, mut policies, spec) = restarting();
        let mut other = spec.clone();
        Arc::make_mut(&mut other.task).container.image = "other".into();
        for spec in [other.clone(), spec] {
            apply(&mut state, vec![Write::ServiceSpec(S, spec)]);
            policies.observe(&state);
        }
        let second = replacement_task(&state, 2, Some(Timestamp(2_000)));
        apply(&mut state, second);
        policies.observe(&state);
        wait(&mut state, &mut policies);
        // The entry that creates the third task changes the service, too.
        let mut third = replacement_task(&state, 3, Some(Timestamp(2_000)));
        third.push(Write::ServiceSpec(S, other));
        apply(&mut state, third);
        let found = policies.observe(&state);
        assert!(found.is_empty(), "{found:?}");
    }
}

//! Checks that failure delays are respected. If an interruption is shorter than the delay, tasks
//! must not be stopped or replaced, and cluster containers must not be rescheduled.
//!
//! Interruptions come from the fault schedule. The expected delays are copied from the
//! documentation. A fault on any host counts as an interruption, because a node can reconnect only
//! while the leader has a quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_model::labels::FAILURE_DELAY;
use shoal_model::time_scale::TimeScale;
use shoal_model::{
    Availability, ClusterContainer, Node, ObjectId, RotationStage, Service, ServiceMode, Task, TaskState,
};
use shoal_state::store::State;
use tokio::time::Instant;

use super::world_history::WorldSnapshot;
use crate::engine::activity::{Activity, Instance};
use crate::faults::Fault;
use crate::workload::apps::{AT_MOST_ONE_ENV, BIND_PATH, DATA_PATH, mounts_at};
use crate::workload::client::Pins;

const REPLICATED_DELAY: Duration = Duration::from_secs(2);
const SINGLE_DELAY: Duration = Duration::from_secs(10);
const WRITER_DELAY: Duration = Duration::from_secs(15);

/// Time for electing a leader and reconnecting after a fault. This time counts as part of the
/// interruption.
const RECOVERY: Duration = Duration::from_secs(3);
/// Time during which an interruption or a user's change counts as a possible cause of a
/// replacement.
const CAUSE_MAX: Duration = Duration::from_secs(30);
/// Time after a daemon restart during which the node may stop an at-most-one task early, because it
/// has lost track of the remaining lease time.
const AFTER_RESTART: Duration = Duration::from_secs(5);
/// Time for which a node that has missed the restart of a CA rotation can stay away. It rejects its
/// managers for a minute, and then has to reconnect.
const DISTRUST_MAX: Duration = Duration::from_secs(70);
/// Tolerance when comparing an interruption with a delay. The tolerance allows for the time that
/// passes between two checks.
const TOLERANCE: Duration = Duration::from_millis(50);

/// Parses a delay label in whole seconds, such as `10s`. Returns `None` for `never`.
pub(super) fn label_duration(text: &str) -> Option<Duration> {
    text.strip_suffix('s')?.parse().ok().map(Duration::from_secs)
}

/// Returns how long a node must be down before the task is replaced. `None` means never.
pub(super) fn expected_delay(state: &State, service: &Service, task: &Task, node: &Node) -> Option<Duration> {
    let container = &task.spec.container;
    if service.spec.mode.is_global() || mounts_at(container, DATA_PATH) {
        return None;
    }
    let cluster = state.cluster().map(|cluster| &cluster.spec.labels);
    let mut scopes = [Some(&service.spec.labels), Some(&node.spec.labels), cluster].into_iter().flatten();
    if let Some(text) = scopes.find_map(|labels| labels.get(FAILURE_DELAY.key)) {
        return label_duration(text);
    }
    Some(match service.spec.mode {
        _ if mounts_at(container, BIND_PATH) => WRITER_DELAY,
        ServiceMode::Replicated { replicas } if replicas > 1 => REPLICATED_DELAY,
        _ => SINGLE_DELAY,
    })
}

/// Returns how long a node must be down before the container is rescheduled. `None` means never.
fn container_delay(state: &State, container: &ClusterContainer, node: &Node) -> Option<Duration> {
    if container.spec.reschedule_request.is_none() || !container.spec.volumes.is_empty() {
        return None;
    }
    let cluster = state.cluster().map(|cluster| &cluster.spec.labels);
    let mut scopes = [Some(&container.spec.labels), Some(&node.spec.labels), cluster].into_iter().flatten();
    scopes
        .find_map(|labels| labels.get(FAILURE_DELAY.key))
        .map_or(Some(SINGLE_DELAY), |text| label_duration(text))
}

#[derive(Clone, Copy)]
enum StopCause {
    Replaced,
    StoppedByNode,
}

#[derive(Default)]
pub struct FailureDelays {
    time_scale: TimeScale,
    /// Start and end of recent interruptions. Interruptions that are less than [`RECOVERY`] apart
    /// are merged.
    interruptions: Vec<(Instant, Instant)>,
    /// When the daemon of each host was last not running.
    dead_at: BTreeMap<usize, Instant>,
    /// When a CA rotation was recently restarted or cancelled. Faults postpone it, because a node's
    /// wait only begins once it reaches a manager.
    distrust_start: Option<Instant>,
    /// The newest cluster state seen so far.
    state: State,
    /// When users last changed each node and service.
    changed_at: BTreeMap<ObjectId, Instant>,
}

impl FailureDelays {
    #[must_use]
    pub fn new(time_scale: TimeScale) -> Self {
        Self { time_scale, ..Self::default() }
    }

    /// Checks for premature replacements and stops. `has_malicious_worker` means that a malicious
    /// worker may be interrupting its node's session.
    pub fn observe(
        &mut self,
        snapshot: &WorldSnapshot<'_>,
        has_malicious_worker: bool,
        activity: &Activity,
        pins: &Pins,
    ) -> Vec<String> {
        let has_faults = !snapshot.faults.is_empty();
        let distrust_start = self.distrust_start.filter(|at| at.elapsed() <= DISTRUST_MAX);
        self.distrust_start = distrust_start.map(|at| if has_faults { Instant::now() } else { at });
        let may_distrust = distrust_start.is_some() && self.state.nodes().any(|it| it.is_down());
        if has_malicious_worker || may_distrust || has_faults {
            self.record_interruption();
        }
        self.dead_at.extend(snapshot.interrupted_hosts().map(|host| (host, Instant::now())));
        let newest = snapshot.states.values().max_by_key(|state| state.applied());
        let mut found = Vec::new();
        if let Some(state) = newest.filter(|state| state.applied() > self.state.applied()) {
            let before = std::mem::replace(&mut self.state, state.clone());
            self.record_changes(&before);
            found.extend(before.containers().filter_map(|old| self.rescheduled_too_early(old)));
            let is_moved =
                |it: &Instance| pins.iter().any(|(name, _)| it.volumes.iter().any(|v| v.name == *name));
            for instance in activity.running.iter().filter(|it| !is_moved(it)) {
                if self.is_replaced(&before, instance) {
                    found.extend(self.too_early(instance, StopCause::Replaced));
                }
            }
        }
        for instance in activity.self_stopped.iter().filter(|it| !self.may_stop(snapshot, it)) {
            if self.state.task(instance.task.id).is_some_and(|task| task.desired <= TaskState::Running) {
                found.extend(self.too_early(instance, StopCause::StoppedByNode));
            }
        }
        found
    }

    /// Returns whether the node may stop this task early. That is allowed if the host was wiped, or
    /// if the node has just restarted and lost track of the task's lease.
    fn may_stop(&self, snapshot: &WorldSnapshot<'_>, instance: &Instance) -> bool {
        let is_restarted = self.dead_at.get(&instance.host).is_some_and(|at| at.elapsed() <= AFTER_RESTART);
        snapshot.faults.contains(&Fault::Wipe(instance.host))
            || is_restarted && instance.has_env(AT_MOST_ONE_ENV)
    }

    fn record_interruption(&mut self) {
        let now = Instant::now();
        match self.interruptions.last_mut() {
            Some((_, end)) if now - *end <= self.time_scale.of(RECOVERY) => *end = now,
            _ => {
                self.interruptions.retain(|(_, end)| now - *end <= self.time_scale.of(CAUSE_MAX));
                self.interruptions.push((now, now));
            }
        }
    }

    fn record_changes(&mut self, before: &State) {
        let nodes = self.state.nodes().filter(|node| {
            before.node(node.id).is_some_and(|old| old.spec != node.spec || old.role != node.role)
        });
        let services = self.state.services().filter(|service| {
            before.service(service.id).is_some_and(|old| old.meta.spec_version != service.meta.spec_version)
        });
        let ids = nodes.map(|it| ObjectId::Node(it.id)).chain(services.map(|it| ObjectId::Service(it.id)));
        self.changed_at.extend(ids.map(|id| (id, Instant::now())));
        if let (Some(old), Some(new)) = (before.root_rotation(), self.state.root_rotation())
            && old.stage() != RotationStage::Finished
            && old.wanted().issuer != new.wanted().issuer
        {
            self.distrust_start = Some(Instant::now());
        }
    }

    fn is_recent(&self, at: Instant) -> bool {
        at.elapsed() <= self.time_scale.of(CAUSE_MAX)
    }

    /// Returns whether a running task has just received an identical replacement that no user
    /// requested.
    fn is_replaced(&self, before: &State, instance: &Instance) -> bool {
        let state = &self.state;
        let Some(old) = before.task(instance.task.id).filter(|old| old.is_live() && old.is_running_healthy())
        else {
            return false;
        };
        let Some(node) = old.node_id.and_then(|id| state.node(id)) else { return false };
        let Some(service) = state.service(old.service_id) else { return false };
        let is_changed = |id| self.changed_at.get(&id).is_some_and(|at| self.is_recent(*at));
        let is_requested = service.spec.mode.is_job()
            || service.spec.task != old.spec
            || state.rollout(service.id).is_some()
            || is_changed(ObjectId::Service(service.id))
            || is_changed(ObjectId::Node(node.id))
            || node.spec.availability == Availability::Drain
            || !old.spec.placement.constraints.iter().all(|constraint| constraint.matches(node));
        let has_failed = state.task(old.id).is_none_or(|now| !now.is_running_healthy());
        let mut slot = state.tasks_of_service(service.id).filter(|task| task.slot == old.slot);
        !is_requested && !has_failed && slot.any(|new| before.task(new.id).is_none() && new.spec == old.spec)
    }

    fn too_early(&self, instance: &Instance, ending: StopCause) -> Option<String> {
        let task = self.state.task(instance.task.id)?;
        let (service, node) = (self.state.service(task.service_id)?, self.state.node(task.node_id?)?);
        let (action, recovery, delay) = match ending {
            StopCause::Replaced => {
                ("replaced", self.time_scale.of(RECOVERY), expected_delay(&self.state, service, task, node))
            }
            // A node may stop a task only when its lease expires. The lease length depends only on
            // the service's own label.
            StopCause::StoppedByNode => {
                let label = service.spec.labels.get(FAILURE_DELAY.key).and_then(|text| label_duration(text));
                let delay = instance.has_env(AT_MOST_ONE_ENV).then(|| label.unwrap_or(SINGLE_DELAY));
                ("stopped by its node", Duration::ZERO, delay)
            }
        };
        let when = self.shorter_than(delay, recovery)?;
        Some(format!(
            "task {} of service {:?} on h{} was {action} {when}",
            task.id, service.spec.name, instance.host
        ))
    }

    fn rescheduled_too_early(&self, old: &ClusterContainer) -> Option<String> {
        // No delay applies if the previous copy was never created, or if its node was removed.
        self.state.container(old.id).filter(|new| old.state.exists() && new.generation > old.generation)?;
        let node = self.state.node(old.node?)?;
        let when =
            self.shorter_than(container_delay(&self.state, old, node), self.time_scale.of(RECOVERY))?;
        Some(format!("container {:?} on {} was rescheduled {when}", old.name, node.hostname()))
    }

    /// Describes the longest recent interruption, including the `recovery` time. Returns `None` if
    /// that interruption lasted at least `delay`.
    fn shorter_than(&self, delay: Option<Duration>, recovery: Duration) -> Option<String> {
        let recent = self.interruptions.iter().filter(|(_, end)| self.is_recent(*end));
        let lengths = recent.map(|(start, end)| (*end + recovery).min(Instant::now()) - *start);
        let longest = lengths.max().unwrap_or_default();
        let expected = delay.map_or_else(|| "never".to_owned(), |delay| format!("{delay:?}"));
        delay
            .is_none_or(|delay| longest + TOLERANCE < delay)
            .then(|| format!("after an interruption of {longest:?}, but its failure delay is {expected}"))
    }
}

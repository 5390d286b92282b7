//! Tracks the reservations of cluster containers, and assigns the pending ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::{ClusterContainer, ContainerId, ContainerState, NodeId, Resources, ServiceId, Timestamp};
use shoal_state::store::{ContainerChange, State};

use super::Scheduler;
use super::affinity_index::AffinityIndex;
use super::container_rules::capacity_demand;
use super::decide::{Outcome, REASON_INTERVAL};
use super::demand::Demand;
use super::explain::NodeVerdict;
use super::failures::Failures;
use super::filter::{Filter, Rejections};
use super::node_info::NodeTable;

/// Containers that did not fit are normally retried after every commit. If more than this many are
/// pending, they are retried only once per `RETRY_INTERVAL`.
const EAGER_RETRIES_MAX: usize = 16;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long a new container waits for nodes to report that one of its volumes was removed.
const VOLUME_REPORT_DELAY: Duration = Duration::from_secs(1);

/// The reservation of one copy of a container.
#[derive(Debug, Clone)]
pub(super) struct HeldCopy {
    pub(super) slot: u32,
    /// The container's state is `Pending` until the proposed assignment is committed.
    pub(super) container: Arc<ClusterContainer>,
    pub(super) is_obsolete: bool,
}

/// The scheduler's view of the cluster containers.
#[derive(Debug, Clone, Default)]
pub(super) struct Containers {
    /// Reservations by container and generation.
    held: BTreeMap<(ContainerId, u32), HeldCopy>,
    /// An index of `held`. See [`Scheduler::indexed`].
    pub(super) index: Option<AffinityIndex>,
    /// The pending containers, and when the scheduler last recorded why each one is waiting.
    pending: BTreeMap<ContainerId, Option<Timestamp>>,
    retried_at: Option<Timestamp>,
    /// Each node's recent failures since its last successful create, under the default service ID.
    pub(super) failures: Failures,
}

impl Containers {
    pub(super) fn build_index(&mut self) {
        let index = self.index.insert(AffinityIndex::default());
        self.held.values().for_each(|copy| index.insert(copy));
    }

    /// Returns the node index of an assigned or proposed container.
    pub(super) fn slot_of(&self, container: &ClusterContainer) -> Option<u32> {
        self.held.get(&(container.id, container.generation)).map(|copy| copy.slot)
    }

    /// Returns the assigned and proposed containers with their node indexes.
    pub(super) fn current(&self) -> impl Iterator<Item = (u32, &ClusterContainer)> {
        self.held.values().filter(|copy| !copy.is_obsolete).map(|copy| (copy.slot, &*copy.container))
    }

    /// Returns the containers that Compose is replacing with `new`. A rescheduled container
    /// replaces none, because it is started regardless of Compose.
    fn replaced_by(&self, new: &ClusterContainer) -> Vec<HeldCopy> {
        let Some(replica) = new.spec.compose_replica().filter(|_| new.generation == 0) else {
            return Vec::new();
        };
        let others = self.held.values().filter(|copy| !copy.is_obsolete && copy.container.id != new.id);
        others.filter(|copy| copy.container.spec.compose_replica() == Some(replica)).cloned().collect()
    }
}

impl Scheduler {
    /// Evaluates every node for a container, ordered by node ID. The container does not need to
    /// exist. If it exists, its own reservation is ignored.
    #[must_use]
    pub fn explain_container(&mut self, state: &State, container: &ClusterContainer) -> Vec<NodeVerdict> {
        self.with_demand(state, container, |table, demand| {
            let mut verdicts = table.verdicts(demand, Timestamp::default());
            verdicts.iter_mut().for_each(|verdict| verdict.name_port_holders(state, demand));
            verdicts
        })
    }

    /// Returns the node that a container would be assigned to, without reserving anything.
    ///
    /// # Errors
    /// Returns a message with the number of nodes that each filter rejected.
    pub fn choose_node(&mut self, state: &State, container: &ClusterContainer) -> Result<NodeId, String> {
        self.find_node(state, container).map(|(_, node)| node).map_err(|rejections| rejections.to_string())
    }

    /// Checks that a container's node has capacity for its new `resources`. An amount that does not
    /// grow always fits. `container` is the record before the change, which `state` may include.
    ///
    /// # Errors
    /// Returns a message that names the missing resources.
    pub fn check_resize(
        &mut self,
        state: &State,
        container: &ClusterContainer,
        resources: &Resources,
    ) -> Result<(), String> {
        let Some(slot) = self.containers.slot_of(container) else { return Ok(()) };
        let (old, grown) = (&container.spec.resources, |new, old| if new > old { new } else { 0 });
        let resources = Resources {
            nano_cpus: grown(resources.nano_cpus, old.nano_cpus),
            memory_bytes: grown(resources.memory_bytes, old.memory_bytes),
            ..Resources::default()
        };
        let demand = capacity_demand(state, container, resources);
        let missing = self.without(container, |it| it.table.missing_resources(slot as usize, &demand));
        if missing.is_empty() {
            return Ok(());
        }
        let node = self.table.node(slot).map_or("", |node| node.name());
        Err(format!("insufficient resources on node {node}: {}", missing.join(", ")))
    }

    /// Runs `evaluate` as if the container had no reservation.
    fn without<T>(&mut self, container: &ClusterContainer, evaluate: impl FnOnce(&mut Self) -> T) -> T {
        let own = self.containers.held.remove(&(container.id, container.generation));
        own.iter().for_each(|copy| self.release_copy(copy));
        let result = evaluate(self);
        own.into_iter().for_each(|copy| self.hold_copy(copy));
        result
    }

    /// Runs `evaluate` with a container's demand, as if neither the container nor those that it
    /// replaces had a reservation.
    fn with_demand<T>(
        &mut self,
        state: &State,
        container: &ClusterContainer,
        evaluate: impl FnOnce(&mut NodeTable, &Demand) -> T,
    ) -> T {
        let replaced = self.containers.replaced_by(container);
        self.without(container, |it| {
            replaced.iter().for_each(|old| it.table.release_container(old.slot, &old.container));
            let demand = it.container_demand(state, container, &replaced);
            let result = evaluate(&mut it.table, &demand);
            replaced.iter().for_each(|old| it.table.hold_container(old.slot, &old.container));
            result
        })
    }

    fn find_node(
        &mut self,
        state: &State,
        container: &ClusterContainer,
    ) -> Result<(u32, NodeId), Rejections> {
        // Expired failures were pruned at the start of the pass, so the time does not matter.
        let failing = self.containers.failures.failing(ServiceId::default(), 0, Timestamp::default());
        self.with_demand(state, container, |table, demand| {
            let found = table.best(demand, &failing).and_then(|slot| Some((slot, table.node(slot)?.id)));
            found.ok_or_else(|| table.container_rejections(demand))
        })
    }

    fn hold_copy(&mut self, copy: HeldCopy) {
        self.table.hold_container(copy.slot, &copy.container);
        self.containers.index.iter_mut().for_each(|index| index.insert(&copy));
        self.containers.held.insert((copy.container.id, copy.container.generation), copy);
    }

    /// Releases the reservation of a copy that was removed from `held`.
    fn release_copy(&mut self, copy: &HeldCopy) {
        self.table.release_container(copy.slot, &copy.container);
        self.containers.index.iter_mut().for_each(|index| index.remove(copy));
    }

    /// Adds a container that is not tracked yet.
    pub(super) fn add_container(&mut self, container: &Arc<ClusterContainer>, is_obsolete: bool) {
        if let Some(slot) = container.node.and_then(|node| self.table.slot(node)) {
            self.hold_copy(HeldCopy { slot, container: Arc::clone(container), is_obsolete });
        } else if container.state == ContainerState::Pending && !is_obsolete {
            self.containers.pending.insert(container.id, None);
        }
    }

    /// Releases the reservations of all copies of a container. Returns the generation and node
    /// index of its proposed assignment, if it had one.
    pub(super) fn release_container(&mut self, id: ContainerId) -> Option<(u32, u32)> {
        let mut proposed = None;
        let copies: Vec<_> = self.containers.held.extract_if((id, 0)..=(id, u32::MAX), |_, _| true).collect();
        for ((_, generation), copy) in copies {
            self.release_copy(&copy);
            if copy.container.state == ContainerState::Pending {
                proposed = Some((generation, copy.slot));
            }
        }
        proposed
    }

    /// Releases the reservations on the node at index `slot`, and returns the IDs of the affected
    /// containers.
    pub(super) fn release_containers_on(&mut self, slot: u32) -> Vec<ContainerId> {
        self.containers.failures.forget(slot);
        let copies: Vec<_> = self.containers.held.extract_if(.., |_, copy| copy.slot == slot).collect();
        copies.iter().for_each(|(_, copy)| self.release_copy(copy));
        copies.into_iter().map(|((id, _), _)| id).collect()
    }

    /// Counts a container that was removed before its node created it as a failure of that node. A
    /// node whose creates keep failing would otherwise stay the emptiest, and attract all of them.
    pub(super) fn record_create_result(&mut self, state: &State, id: ContainerId, at: Timestamp) {
        let mut copies = self.containers.held.range((id, 0)..=(id, u32::MAX)).map(|(_, copy)| copy);
        let creating = copies.find(|it| !it.is_obsolete && it.container.state == ContainerState::Creating);
        let Some(slot) = creating.map(|copy| copy.slot) else { return };
        let failures = &mut self.containers.failures;
        match state.container(id) {
            None => failures.record(ServiceId::default(), 0, slot, id.as_task(), at),
            Some(container) if container.state.exists() => failures.forget(slot),
            Some(_) => {}
        }
    }

    /// Synchronizes a container's reservations and queue entry with the cluster state.
    pub(super) fn sync_container(&mut self, state: &State, id: ContainerId) {
        let proposed = self.release_container(id);
        state.obsolete_copies_of(id).for_each(|copy| self.add_container(copy, true));
        let current = state.container(id);
        match (current.filter(|container| container.state == ContainerState::Pending), proposed) {
            // A proposed assignment keeps its reservation until it is committed or rejected.
            (Some(container), Some((generation, slot))) if container.generation == generation => {
                self.hold_copy(HeldCopy { slot, container: Arc::clone(container), is_obsolete: false });
            }
            (Some(_), _) => drop(self.containers.pending.entry(id).or_default()),
            (None, _) => {
                self.containers.pending.remove(&id);
                current.into_iter().for_each(|container| self.add_container(container, false));
            }
        }
    }

    /// Assigns the pending containers, oldest first, because a container can depend only on older
    /// ones.
    pub(super) fn decide_containers(&mut self, state: &State, now: Timestamp, outcome: &mut Outcome) {
        let Containers { pending, retried_at, failures, .. } = &mut self.containers;
        failures.prune(now);
        let retry_at = retried_at.and_then(|at| at.pending_until(RETRY_INTERVAL, now));
        let retry_at = retry_at.filter(|_| pending.len() > EAGER_RETRIES_MAX);
        match retry_at {
            Some(at) => outcome.wake(at),
            None => *retried_at = (!pending.is_empty()).then_some(now),
        }
        let due = pending.iter().filter(|(_, written_at)| written_at.is_none() || retry_at.is_none());
        let mut due: Vec<_> = due.filter_map(|(id, _)| state.container(*id)).collect();
        due.retain(|container| container.state == ContainerState::Pending);
        due.sort_by_key(|container| container.meta.created_at);
        for container in due {
            let planned = outcome.with_pins.as_ref().unwrap_or(state);
            match self.find_node(planned, container) {
                Ok((slot, node)) => {
                    let write = ContainerChange::Assign(node).to(container);
                    if !container.spec.volumes.is_empty() {
                        outcome.with_pins = Some(planned.assuming(vec![write.clone()], now));
                    }
                    self.containers.pending.remove(&container.id);
                    self.hold_copy(HeldCopy { slot, container: Arc::clone(container), is_obsolete: false });
                    outcome.reasons.push(format!("container {}: placed", container.name));
                    outcome.assigned.push((container.id.as_task(), slot, write));
                }
                Err(rejections) => match report_deadline(planned, container, &rejections, now) {
                    Some(at) => outcome.wake(at),
                    None => self.wait_container(container, rejections.to_string(), now, outcome),
                },
            }
        }
    }

    /// Records why a container is pending, unless the reason is unchanged or was updated too
    /// recently.
    fn wait_container(
        &mut self,
        container: &ClusterContainer,
        reason: String,
        now: Timestamp,
        outcome: &mut Outcome,
    ) {
        let written_at = self.containers.pending.entry(container.id).or_default();
        if container.message == reason {
            written_at.get_or_insert(container.meta.updated_at);
        } else if let Some(due) = written_at.and_then(|at| at.pending_until(REASON_INTERVAL, now)) {
            outcome.wake(due);
        } else {
            *written_at = Some(now);
            outcome.reasons.push(format!("container {}: {reason}", container.name));
            outcome.waiting.push(ContainerChange::Wait(reason).to(container));
        }
    }
}

/// Returns how long to postpone rejecting a new container, as a deadline. This applies if nodes
/// were excluded because another node has reported one of the container's volumes. That volume may
/// have just been removed, and the node needs time to report the removal.
fn report_deadline(
    state: &State,
    container: &ClusterContainer,
    rejections: &Rejections,
    now: Timestamp,
) -> Option<Timestamp> {
    let is_only_reported = |name: &String| {
        state.volume(name).is_some_and(|volume| volume.pins.is_empty())
            && state.cluster_volume(name).is_some_and(|volume| volume.node.is_none())
    };
    let may_be_stale =
        rejections.count(Filter::Volume) > 0 && container.spec.volumes.iter().any(is_only_reported);
    container.meta.created_at.pending_until(VOLUME_REPORT_DELAY, now).filter(|_| may_be_stale)
}

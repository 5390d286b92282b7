//! Moves the tasks off departing nodes, and ends their membership.

use std::time::Duration;

use shoal_model::waiting::{ReplicaProgress, STALL_MAX, Wait};
use shoal_model::{AuditRecord, Availability, Maintenance, Node, NodeSpec, NodeState, ObjectId, Role, Task};
use shoal_state::departures::DeparturePurpose;
use shoal_state::plan::Step;
use shoal_state::protection::Failure;
use shoal_state::storage::{pinned_volumes, unpin_unused};
use shoal_state::store::{Expect, Write};
use shoal_state::voters::{demotion_preconditions, keeps_quorum, other_managers};

use super::{Decision, Planner};
use crate::orchestrator::{evacuation, hold_reason};
use crate::public_names::remaining_cache_time;
use crate::readiness::exclusive_window;
use crate::scheduler::Scheduler;
use crate::volume_moves::name_of;
use crate::volume_protection::pending_replicas;

/// Longer than a stall, so that the departure stops before its window expires.
const WINDOW: Duration = STALL_MAX.saturating_mul(2);

fn is_ready(node: &Node) -> bool {
    node.status.state == NodeState::Ready
}

fn unchanged(node: &Node) -> Expect {
    Expect::SpecVersion(ObjectId::Node(node.id), node.meta.spec_version)
}

fn change(node: &Node, spec: NodeSpec, description: &str) -> Step {
    let record = Write::audit(ObjectId::Node(node.id), AuditRecord::by_cluster(description));
    Step { expects: vec![unchanged(node)], writes: vec![Write::NodeSpec(node.id, spec), record] }
}

impl Planner<'_> {
    fn is_forced(&self) -> bool {
        self.departure.purpose == DeparturePurpose::ForcedRemoval
    }

    /// Requires that a manager stays, and that each node is clearly live or dead. Recovering the volumes of
    /// one that is about to return would discard writes.
    pub(super) fn check_nodes(&self) -> Option<Decision> {
        // The departure itself removes all of its nodes in its last step.
        if let Some(gone) = self.departure.nodes.iter().find(|it| self.state.node(it.id).is_none()) {
            let reason = format!(
                "node {} was removed by another command, which may have lost its data",
                gone.hostname
            );
            return Some(Decision::Wait { reason, limit: Duration::ZERO });
        }

        let mut staying = self.state.nodes().filter(|node| !self.departure.has_node(node.id));
        if !staying.any(|node| node.spec.role == Role::Manager) {
            let reason = "the cluster would lose its last manager: run `shoal node promote` for another node";
            return Some(Decision::obstacle(reason.to_owned()));
        }

        let is_unclear = |node: &&&Node| !is_ready(node) && (!node.is_down() || node.in_maintenance());
        let unclear = self.nodes.iter().find(is_unclear).filter(|_| !self.is_forced())?;
        Some(Decision::obstacle(format!("node {} is neither ready nor known to be lost", unclear.name())))
    }

    /// A drain stops a task before it starts the next, so a maintenance window first moves all it can.
    pub(super) fn move_tasks(&self) -> Option<Decision> {
        let mut ready: Vec<_> = self.nodes.iter().copied().filter(|node| is_ready(node)).collect();
        ready.sort_by_key(|node| (node.spec.availability != Availability::Drain, !node.in_maintenance()));

        ready.into_iter().find_map(|node| match node.spec.availability {
            Availability::Drain => self.await_drain(node),
            _ => Some(self.start_drain(node)),
        })
    }

    fn start_drain(&self, node: &Node) -> Decision {
        let (state, now) = (self.state, self.circumstances.now);
        let expects = match exclusive_window(state, node.id) {
            Ok(expects) => expects,
            Err(other) => return Decision::progress(format!("node {} is in maintenance", other.node.name())),
        };

        let evacuees = evacuation(state, &mut Scheduler::new(state), node.id, now);
        let moving = evacuees.iter().find_map(|it| Some((it.task, it.departure.as_ref().ok()?)));

        match moving {
            Some((task, how)) if node.in_maintenance() => {
                Decision::progress(format!("task {} is moving off {}: {how}", task.slot_name(), node.name()))
            }
            Some(_) => {
                let window = Maintenance { started_at: now, until: now.plus(WINDOW) };
                let writes = vec![Write::NodeMaintenance(node.id, Some(window))];
                self.proceed(Step { expects, writes })
            }
            None => {
                let spec = NodeSpec { availability: Availability::Drain, ..node.spec.clone() };
                let mut step = change(node, spec, "drained the node for its removal");
                step.writes.extend(node.maintenance.map(|_| Write::NodeMaintenance(node.id, None)));
                self.proceed(step)
            }
        }
    }

    /// A task stays if its volumes were given up.
    fn await_drain(&self, node: &Node) -> Option<Decision> {
        let state = self.state;
        let stays = |task: &Task| {
            let service = state.service(task.service_id);
            hold_reason(state, task).is_some()
                && service.is_some_and(|it| !pinned_volumes(state, it, task).is_empty())
        };

        let task = state.tasks_of_node(node.id).find(|task| task.occupies_node() && !stays(task))?;
        Some(Decision::progress(format!("task {} has yet to stop on {}", task.slot_name(), node.name())))
    }

    /// A node's ingress closes with its demotion or its removal.
    pub(super) fn await_visitors(&self) -> Option<Decision> {
        let is_cached =
            |node: &Node| !remaining_cache_time(self.state, node, self.circumstances.now).is_zero();
        let node = self.nodes.iter().find(|node| !self.is_forced() && is_ready(node) && is_cached(node))?;

        Some(Decision::progress(format!("the address of {} has yet to expire from DNS caches", node.name())))
    }

    /// The replicas on a drained node protect their volumes until the new ones are complete.
    pub(super) fn await_replicas(&self) -> Option<Decision> {
        if self.is_forced() || !self.nodes.iter().any(|node| is_ready(node)) {
            return None;
        }

        let pending = pending_replicas(self.state, self.circumstances.now);
        let replica = pending.into_iter().max_by_key(|it| it.updates.copied_bytes)?;

        let progress = ReplicaProgress {
            volumes: &Vec::from_iter(replica.volumes),
            node: &name_of(self.state, replica.node),
            copied_bytes: replica.updates.copied_bytes,
            failure: replica.updates.failure.as_ref().map(Failure::summary),
        };
        let Wait { reason, limit } = progress.wait();
        Some(Decision::Wait { reason, limit })
    }

    /// Demotes one node at a time. Unreachable managers go first, because the quorum needs the others until
    /// those are gone. The leader goes last, which causes only one election.
    pub(super) fn demote(&self) -> Option<Decision> {
        let (state, circumstances) = (self.state, self.circumstances);
        if let Some(node) = self.nodes.iter().find(|it| it.spec.role == Role::Worker && it.manager.is_some())
        {
            return Some(Decision::progress(format!("node {} is still a manager", node.name())));
        }

        let managers = self.nodes.iter().filter(|node| node.spec.role == Role::Manager);
        let node = managers.min_by_key(|it| {
            (circumstances.reachable.contains(&it.id), circumstances.leader == Some(it.id))
        })?;

        let voters: Vec<_> = other_managers(state, node.id).filter(|it| it.manager.is_some()).collect();
        let reachable = voters.iter().filter(|other| circumstances.reachable.contains(&other.id)).count();
        if node.manager.is_some() && !keeps_quorum(voters.len(), reachable) {
            return Some(Decision::obstacle(format!(
                "without {}, the cluster would lose its quorum, with {reachable} of {} managers reachable",
                node.name(),
                voters.len()
            )));
        }

        let spec = NodeSpec { role: Role::Worker, ..node.spec.clone() };
        let mut step = change(node, spec, "demoted the node for its removal");
        step.expects.extend(demotion_preconditions(state, node.id));
        Some(self.proceed(step))
    }

    /// A live node is deleted before it leaves, so that it is never reported as down.
    pub(super) fn remove(&self) -> Decision {
        let mut step = Step::default();

        for node in &self.nodes {
            let record = AuditRecord::by_cluster(format!("removed node {}", node.name()));
            step.expects.push(Expect::Revision(ObjectId::Node(node.id), node.meta.revision));
            if is_ready(node) {
                step.writes.extend(unpin_unused(self.state, node.id));
            }
            step.writes.extend([Write::NodeRemove(node.id), Write::audit(ObjectId::Cluster, record)]);
        }
        self.complete(step)
    }
}

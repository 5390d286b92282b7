//! Operations on services with volumes or failure policies: deploy, drain and pin.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_actors::api::NodeApi as _;
use shoal_actors::node::Node;
use shoal_model::labels::{DRAIN_DEADLINE, FAILURE_DELAY};
use shoal_model::{
    AuditRecord, Availability, Node as NodeObject, NodeSpec, NodeState, ObjectId, Task, TaskState,
};
use shoal_state::storage::{self, PinRequest};
use shoal_state::store::{Expect, State, Write};

use super::services::Named;
use super::{Client, pick};
use crate::address::host_number;
use crate::engine::containers::Engine;
use crate::hooks::clock;
use crate::workload::apps::{App, Backups};
use crate::workload::operations::{Rollout, Shape};

/// Time for all nodes of a new cluster to report their volumes.
const REPORT_TIME: Duration = Duration::from_secs(1);
/// A run overrides the cluster's failure delay with probability `1 / OVERRIDE_EVERY`. It overrides
/// one node's failure delay independently, with the same probability.
const OVERRIDE_EVERY: u64 = 4;

/// The volumes that an operator has pinned, each with the chosen host.
pub type Pins = BTreeSet<(String, usize)>;

/// Returns the status message of a pending task, or the volume error that blocks a preparing task.
fn advice(state: &State, task: &Task) -> Option<String> {
    let fault = |volume: &String| Some(storage::data_fault(state, volume, task.node_id?)?.to_string());
    match task.status.state {
        TaskState::Pending => Some(task.status.message.clone()),
        TaskState::Preparing => task.volumes.keys().find_map(fault),
        _ => None,
    }
}

/// Returns the volume name from the command that a message suggests.
/// This operator pins the volume in all cases. The one of `runner::backups` restores and promotes.
fn suggested_volume(message: &str) -> Option<&str> {
    let hints = ["`shoal volume pin ", "`shoal volume restore ", "`shoal volume failover "];
    let (_, arguments) = hints.into_iter().find_map(|hint| message.split_once(hint))?;
    arguments.split([' ', '`']).next()
}

impl Client {
    /// Makes the first change to the cluster object. This change enables volume records and
    /// sometimes overrides failure delays. The delays never change afterwards, so the checkers know
    /// which delay applied to each decision.
    pub async fn configure_cluster(&self, node: &Node) {
        let Ok(state) = node.state() else { return };
        let mut writes = vec![Write::audit(ObjectId::Cluster, AuditRecord::by_cluster("configured"))];
        if let Some(cluster) = state.cluster().filter(|_| self.number().is_multiple_of(OVERRIDE_EVERY)) {
            let mut cluster = (**cluster).clone();
            cluster.spec.labels.insert(FAILURE_DELAY.key.to_owned(), "6s".to_owned());
            writes.push(Write::Cluster(Box::new(cluster)));
        }
        let nodes: Vec<_> = state.nodes().collect();
        if let Some(other) =
            pick(&nodes, self.number()).filter(|_| self.number().is_multiple_of(OVERRIDE_EVERY))
        {
            let mut spec = other.spec.clone();
            spec.labels.insert(FAILURE_DELAY.key.to_owned(), "8s".to_owned());
            writes.push(Write::NodeSpec(other.id, spec));
        }
        self.propose(node, "configure the cluster", Vec::new(), writes).await;
        tokio::time::sleep(REPORT_TIME).await;
    }

    /// Creates the application's service. If the service already exists, removes it first, without
    /// waiting for its containers to stop.
    pub(super) async fn deploy(&self, node: &Node, state: &State, app: App, replicas: u64, rollout: Rollout) {
        if let Some(service) = state.service_named(&app.name()) {
            self.remove_service(node, service).await;
        }
        let named = Named { name: app.name(), ..self.next_name() };
        self.create(node, state, named, replicas, Shape::App(app), rollout).await;
    }

    pub(super) async fn drain(&self, node: &Node, state: &State, number: u64, deadline_s: Option<u64>) {
        let nodes: Vec<_> = state.nodes().collect();
        let Some(other) = pick(&nodes, number) else { return };
        let mut spec = NodeSpec { availability: Availability::Drain, ..other.spec.clone() };
        spec.labels.remove(DRAIN_DEADLINE.key);
        spec.labels.extend(deadline_s.map(|seconds| (DRAIN_DEADLINE.key.to_owned(), format!("{seconds}s"))));
        let expects = vec![Expect::SpecVersion(ObjectId::Node(other.id), other.meta.spec_version)];
        let text = format!("drain {} with deadline {deadline_s:?}", other.hostname());
        self.propose(node, &text, expects, vec![Write::NodeSpec(other.id, spec)]).await;
    }

    /// Pins an already pinned volume to an arbitrary node, even one without a copy of its data.
    pub(super) async fn pin_any(&self, node: &Node, state: &State, number: u64) {
        let volumes: Vec<_> = state.volumes().filter(|(_, volume)| !volume.pins.is_empty()).collect();
        let is_permanent = |host: usize| host <= self.hosts;
        let nodes: Vec<_> =
            state.nodes().filter(|it| host_number(it.hostname()).is_some_and(is_permanent)).collect();
        if let (Some((volume, _)), Some(target)) = (pick(&volumes, number), pick(&nodes, number >> 32)) {
            self.pin(node, state, volume, target, None).await;
        }
    }

    /// Runs the `shoal volume pin` command that is suggested for a waiting task, as an operator
    /// would. The command is run only if the volume's node has been removed or has lost the data,
    /// or if several hosts have the volume.
    pub async fn resolve_volumes(&self, node: &Node, engines: &[Engine]) {
        let Ok(state) = node.state() else { return };
        if state.nodes().any(|it| it.status.state != NodeState::Ready) {
            return;
        }
        for task in state.tasks().filter(|task| task.is_live()) {
            let Some(advice) = advice(&state, task) else { continue };
            let Some(volume) = suggested_volume(&advice) else { continue };
            let has_copy = |it: &NodeObject| {
                let engine = host_number(it.hostname()).and_then(|host| engines.get(host - 1));
                engine.is_some_and(|engine| engine.volumes.contains(volume))
            };
            let holders: Vec<_> = state.nodes().filter(|it| has_copy(it)).collect();
            let mut pins = state.volume(volume).into_iter().flat_map(|it| it.pins.values());
            let is_removed = pins.any(|pin| state.node(pin.node).is_none());
            let Some(target) = holders.first().copied().or_else(|| state.nodes().next()) else { continue };
            if is_removed || holders.len() > 1 || advice.contains("bring back its data") {
                let has_own_pin = state.volume_pin(volume, &task.service_name).is_some();
                self.pin(node, &state, volume, target, has_own_pin.then_some(&task.service_name)).await;
                return;
            }
        }
    }

    async fn pin(
        &self,
        node: &Node,
        state: &State,
        volume: &str,
        target: &NodeObject,
        service: Option<&str>,
    ) {
        let request = PinRequest { volume, node: target, service, allow_empty: true, force: true };
        let Ok(mut step) = storage::pin(state, request, clock()()) else { return };

        // A task cannot start while its volumes are on different nodes.
        let mut volumes = vec![volume];
        let together = Backups::of_volume(volume).map(|backups| backups.volumes).unwrap_or_default();
        for &other in together.iter().filter(|other| **other != volume) {
            if let Ok(more) = storage::pin(state, PinRequest { volume: other, ..request }, clock()()) {
                step.expects.extend(more.expects);
                step.writes.extend(more.writes);
                volumes.push(other);
            }
        }

        // Record the pins first, because the change may be committed even if no response arrives.
        if let Some(host) = host_number(target.hostname()) {
            self.pins.borrow_mut().extend(volumes.into_iter().map(|volume| (volume.to_owned(), host)));
        }
        let text = format!("pin volume {volume} to {}", target.hostname());
        self.propose(node, &text, step.expects, step.writes).await;
    }
}

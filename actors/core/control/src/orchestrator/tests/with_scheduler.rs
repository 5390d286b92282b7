//! Runs the real scheduler in a [`World`], and models the volumes of its nodes.

use shoal_model::labels::Storage;
use shoal_model::{FoundCopy, MountKind, StampChange, UpdateOrder, VolumeCopy, VolumeId, VolumeScope};
use shoal_state::storage::creators;

use super::*;
use crate::scheduler::Scheduler;

pub(super) const OTHER: ServiceId = ServiceId::from_u128(901);

pub(super) fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

pub(super) fn with_mount(kind: MountKind, source: &str) -> TaskSpec {
    let mut task = spec("a");
    task.container.mounts.push(data_mount(kind, source));
    task
}

pub(super) fn with_volume(name: &str) -> TaskSpec {
    with_mount(MountKind::Volume, name)
}

impl World {
    /// Creates a cluster that uses the real scheduler, and whose nodes have reported no volumes.
    pub(super) fn scheduled(nodes: u128) -> Self {
        let mut world = Self { uses_scheduler: true, ..Self::new(nodes) };
        for node in world.state.nodes().map(|node| node.id).collect::<Vec<_>>() {
            world.write(Write::NodeVolumes { node, added: Vec::new(), removed: Vec::new() });
        }
        world
    }

    pub(super) fn run_scheduler(&mut self) -> bool {
        let plan = Scheduler::new(&self.state).decide(&self.state, self.now);
        self.wake_at = self.wake_at.into_iter().chain(plan.wake_at).min();
        let any = !plan.is_empty();
        self.commit_steps(plan.steps);
        any
    }

    /// Creates and stamps the volumes of a task that has started.
    pub(super) fn create_volumes(&mut self, node: NodeId, task: &Task) {
        let named = Storage::of(task, &BTreeMap::new()).volumes.into_iter().map(|mount| mount.name);
        for volume in named.chain(task.implicit_volumes.keys().cloned()) {
            let exists = self.state.volumes_of_node(node).any(|name| name == volume);
            if !exists {
                self.report_volume(node, &volume, VolumeScope::Local);
            }
        }
        for (name, claim) in &task.volumes {
            assert_eq!(claim.check(self.found(node, name)), Ok(()), "{task:?}");
            self.restamp(node, name, StampChange::Use(*claim, self.now));
        }
    }

    pub(super) fn found(&self, node: NodeId, name: &str) -> FoundCopy {
        self.state.volume(name).map_or(FoundCopy::Missing, |volume| volume.found_on(node))
    }

    pub(super) fn restamp(&mut self, node: NodeId, name: &str, change: StampChange) {
        let stamp = change.apply(self.found(node, name), VolumeId::from_u128(self.state.applied().into()));
        self.report_copy(node, name, FoundCopy::existing(stamp));
    }

    pub(super) fn report_copy(&mut self, node: NodeId, name: &str, found: FoundCopy) {
        let copy = VolumeCopy { scope: VolumeScope::Local, stamp: found.stamp(), created_by: None };
        let (added, removed) = match found {
            FoundCopy::Missing => (Vec::new(), vec![name.into()]),
            _ => (vec![(name.into(), copy)], Vec::new()),
        };
        self.write(Write::NodeVolumes { node, added, removed });
    }

    pub(super) fn report_volume(&mut self, node: NodeId, name: &str, scope: VolumeScope) {
        let copy = VolumeCopy { scope, stamp: None, created_by: creators(&self.state, node).remove(name) };
        self.write(Write::NodeVolumes { node, added: vec![(name.into(), copy)], removed: Vec::new() });
    }

    pub(super) fn wait(&mut self, time: Duration) {
        let end = self.now.plus(time);
        self.settle_within(time);
        self.now = end;
        self.act();
    }

    pub(super) fn set_label(&mut self, key: &str, value: &str) {
        self.change(S, |spec| drop(spec.labels.insert(key.into(), value.into())));
    }

    pub(super) fn set_order(&mut self, order: UpdateOrder, parallelism: u64) {
        self.change(S, |spec| spec.update = Some(UpdateConfig { order, parallelism, ..Default::default() }));
    }

    pub(super) fn force_update(&mut self) {
        self.change_task(S, |task| task.force_update += 1);
    }

    /// Returns the node number of each live, running task of the service, ordered by slot.
    pub(super) fn placement(&self, service: ServiceId) -> Vec<u128> {
        let tasks = self.state.tasks_of_service(service);
        let mut running: Vec<_> = tasks.filter(|task| task.is_live() && task.is_running_healthy()).collect();
        running.sort_by_key(|task| task.slot);
        running.iter().map(|task| task.node_id.unwrap().as_u128()).collect()
    }

    pub(super) fn live_ids(&self) -> BTreeSet<TaskId> {
        self.live().iter().map(|task| task.id).collect()
    }

    pub(super) fn stop_reason(&self, task: TaskId) -> &str {
        self.state.stop_record(task).map_or("", |record| &record.reason)
    }
}

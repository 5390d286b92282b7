//! Builds a state and its indexes from [`Record`]s, one at a time.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_model::{BundleError, ReleaseId, ServiceId, Task, TaskRecord, TaskSpec};

use super::addresses::{attachment_addresses, vips_of};
use super::task_specs::is_identical;
use super::{Record, State};
use crate::difference::shared;

/// Error returned when records are inconsistent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    #[error(transparent)]
    Task(#[from] BundleError),
    #[error("services {0} and {1} have the same name")]
    Name(ServiceId, ServiceId),
    #[error("release {0} refers to a missing service")]
    Release(ReleaseId),
}

/// Turns the records of [`State::records`] back into the state.
#[derive(Debug, Default)]
pub struct StateBuilder {
    state: State,
    known: State,
    /// The task specs by service and spec version.
    specs: BTreeMap<(ServiceId, u64), Vec<Arc<TaskSpec>>>,
}

impl State {
    /// Builds a state from its records.
    ///
    /// # Errors
    /// Returns an error if the records are inconsistent.
    pub fn from_records(records: impl IntoIterator<Item = Record>) -> Result<Self, RecordError> {
        let mut builder = StateBuilder::default();
        records.into_iter().try_for_each(|record| builder.add(record))?;
        Ok(builder.finish())
    }
}

impl StateBuilder {
    /// Creates a builder that reuses the objects of `known` if they are unchanged, so that loading
    /// a similar state needs little additional memory. It does not affect the result.
    #[must_use]
    pub fn sharing(known: State) -> Self {
        Self { known, ..Self::default() }
    }

    /// Adds the next record.
    ///
    /// # Errors
    /// Returns an error if it is inconsistent with the earlier ones.
    pub fn add(&mut self, record: Record) -> Result<(), RecordError> {
        let Self { state, known, .. } = self;
        match record {
            Record::Applied(index) => state.applied = index,
            Record::Needs(version) => state.needs = version,
            Record::Cluster(cluster) => state.cluster = Some(cluster),
            Record::Node(node) => {
                let id = node.id;
                state.nodes.insert(id, shared(node, known.nodes.get(&id)));
            }
            Record::RemovedNode(node, at) => _ = state.removed_nodes.insert(node, at),
            Record::Service(service) => {
                let id = service.id;
                if let Some(&other) = state.services_by_name.get(&service.spec.name) {
                    return Err(RecordError::Name(other, id));
                }
                state.index_service(&service);
                state.addresses.extend(vips_of(&service));
                state.services.insert(id, shared(service, known.services.get(&id)));
            }
            Record::TaskSpec(service, version, spec) => self.add_spec(service, version, spec),
            Record::Task(task) => self.add_task(*task)?,
            Record::Network(network) => _ = state.networks.insert(network.id, network),
            Record::Attachment(attachment) => {
                state.addresses.extend(attachment_addresses(&attachment.networks));
                state.attachments.insert(attachment.id, attachment);
            }
            Record::Bridges(network, nodes) => _ = state.bridges.insert(network, nodes.into_iter().collect()),
            Record::RetiredNetwork(network) => _ = state.retired.insert(network.id, network),
            Record::Content(content) => {
                let id = content.id;
                state.contents_by_name.insert(content.spec.key(), id);
                state.contents.insert(id, shared(content, known.contents.get(&id)));
            }
            Record::Schedule(service, status) => _ = state.schedules.insert(service, status),
            Record::Scale(service, status) => _ = state.scales.insert(service, status),
            Record::ManuallyScaled(service, at) => _ = state.manually_scaled_at.insert(service, at),
            Record::Changes(id, log) => _ = state.changes.insert(id, shared(log, known.changes.get(&id))),
            Record::Replacement(old, new) => _ = state.replacements.insert(old, new),
            Record::Preemption(service, slot, done) => _ = state.preemptions.insert((service, slot), done),
            Record::UnlockKey(key) => state.unlock_key = Some(key),
            Record::Rollout(service, rollout) => _ = state.rollouts.insert(service, rollout),
            Record::RootRotation(rotation) => state.root_rotation = Some(rotation),
            Record::NodeBehind(node, trust) => _ = state.nodes_behind.insert(node, trust),
            Record::RootKeyExposed(at) => state.root_key_exposed = Some(at),
            Record::Volume(name, volume) => {
                for node in volume.copies.keys() {
                    state.node_volumes.entry(*node).or_default().insert(name.clone());
                }
                let volume = shared(volume, known.volumes.get(&name));
                state.volumes.insert(name, volume);
            }
            Record::VolumesReported(node) => _ = state.node_volumes.entry(node).or_default(),
            Record::VolumeMove(moving) => _ = state.volume_moves.insert(moving.id, moving),
            Record::StopRecord(task, record) => _ = state.stop_records.insert(task, record),
            Record::Drain(node, at) => _ = state.drains.insert(node, at),
            Record::NodeKeys(node, keys) => _ = state.node_keys.insert(node, keys),
            Record::Container(record) => state.containers.restore(record, &known.containers),
            Record::Revision(id, number, spec) => {
                state.revisions.insert((id, number), shared(spec, known.revisions.get(&(id, number))));
            }
            Record::DiscoveryChanges(changes) => state.discovery_changes = changes,
            Record::Kv(record) => state.kv.restore(record, &known.kv),
            Record::Catalog(record) => Arc::make_mut(&mut state.catalog).restore(record, &known.catalog),
            Record::Peer(record) => state.peers.restore(record),
            Record::Token(record) => state.tokens.restore(record),
            Record::RemoteApi(settings) => state.remote_api = Some(settings),
            Record::Audit(record) => state.audit_log.insert(record),
            Record::Tenant(record) => state.tenants.restore(record),
            Record::Ingress(record) => state.ingress.restore(record),
            Record::Protection(record) => state.protection.restore(record),
            Record::Source(source) => state.sources.put(source),
            Record::Stack(stack) => state.stacks.put(stack),
            Record::Departure(departure) => state.departures.put(departure),
            Record::KeptAddress(address, id, slot) => _ = state.kept_addresses.insert(address, (id, slot)),
            Record::Upload(upload) => state.uploads.put(upload),
            Record::Notification(record) => state.notifications.restore(record),
            Record::Release(record) => state.releases.restore(record).map_err(RecordError::Release)?,
            Record::BackupKey(key) => state.backup_key = Some(key),
            Record::BackupKeyExposed(at) => state.backup_key_exposed = Some(at),
            Record::Recovery(recovery) => state.recovery = Some(recovery),
        }
        Ok(())
    }

    /// Returns the error that [`Self::add`] would return, but keeps only what later checks need.
    ///
    /// # Errors
    /// Returns an error if the record is inconsistent with the earlier ones.
    pub fn check(&mut self, record: Record) -> Result<(), RecordError> {
        match record {
            Record::Service(_) | Record::TaskSpec(..) | Record::Release(_) => self.add(record),
            Record::Task(task) => Ok(self.open_task(*task).map(drop)?),
            _ => Ok(()),
        }
    }

    /// Shares the spec with its service or an earlier version, which differs only in the number of
    /// replicas if the service was scaled.
    fn add_spec(&mut self, service: ServiceId, version: u64, spec: Arc<TaskSpec>) {
        let current = self.state.services.get(&service).map(|service| &service.spec.task);
        let known = self.known.task_specs.get(&(service, version)).into_iter().flat_map(|it| it.specs());
        let earlier = self.specs.last_key_value().into_iter().flat_map(|(_, specs)| specs);
        let equal =
            current.into_iter().chain(known).chain(earlier).find(|it| is_identical(it, &spec)).cloned();
        self.specs.entry((service, version)).or_default().push(equal.unwrap_or(spec));
    }

    fn open_task(&self, record: TaskRecord) -> Result<Task, BundleError> {
        let specs = self.specs.get(&record.spec_key()).map_or(&[][..], Vec::as_slice);
        record.open(specs)
    }

    fn add_task(&mut self, record: TaskRecord) -> Result<(), BundleError> {
        let task = self.open_task(record)?;
        let id = task.id;
        let task = shared(Arc::new(task), self.known.tasks.get(&id));
        self.state.index_task(&task);
        self.state.tasks.insert(id, task);
        Ok(())
    }

    #[must_use]
    pub fn finish(mut self) -> State {
        self.state.measure();
        self.state
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::{Service, ServiceMode, ServiceSpec, Slot, TaskId};

    use super::*;
    use crate::store::{Command, Write};

    fn service(id: u128) -> Service {
        let spec = ServiceSpec {
            name: "web".into(),
            labels: BTreeMap::new(),
            mode: ServiceMode::Global,
            task: Arc::default(),
            update: None,
            rollback: None,
            endpoint: Default::default(),
        };
        Service::new(ServiceId::from_u128(id), spec)
    }

    /// Returns a state whose tasks have one spec version, but two specs.
    fn state() -> State {
        let task = |id, force_update| {
            let spec = Arc::new(TaskSpec { force_update, ..TaskSpec::default() });
            let task =
                Task::new(TaskId::from_u128(id), ServiceId::from_u128(1), "web", Slot::Replica(1), spec);
            Write::TaskCreate(task.into())
        };
        let writes = vec![Write::ServiceCreate(Box::new(service(1))), task(3, 7), task(2, 0), task(1, 0)];
        let mut state = State::default();
        state.apply(1, 1, Command { writes, ..Command::default() }).unwrap();
        state
    }

    #[test]
    fn snapshot_with_duplicate_service_name_is_rejected() {
        let load =
            |ids: &[u128]| State::from_records(ids.iter().map(|id| Record::Service(service(*id).into())));
        assert!(load(&[1]).is_ok());
        assert!(matches!(load(&[1, 2]), Err(RecordError::Name(..))));
    }

    #[test]
    fn task_without_its_spec_is_rejected() {
        let state = state();
        let records = state.records().filter(|record| !matches!(record, Record::TaskSpec(..)));
        assert!(matches!(State::from_records(records), Err(RecordError::Task(_))));
    }

    #[test]
    fn each_task_spec_is_stored_once_and_shared_after_loading() {
        let state = state();
        assert_eq!(state.records().filter(|record| matches!(record, Record::TaskSpec(..))).count(), 2);
        let copies = state.records().map(|record| match record {
            Record::TaskSpec(id, version, spec) => Record::TaskSpec(id, version, Arc::new((*spec).clone())),
            other => other,
        });
        let loaded = State::from_records(copies).unwrap();
        assert_eq!(loaded, state);
        let spec = &loaded.service_named("web").unwrap().spec.task;
        assert_eq!(loaded.tasks().filter(|task| Arc::ptr_eq(&task.spec, spec)).count(), 2);
    }

    #[test]
    fn unchanged_tasks_are_shared_with_the_known_state() {
        let state = state();
        let mut builder = StateBuilder::sharing(state.clone());
        state.records().try_for_each(|record| builder.add(record)).unwrap();
        let loaded = builder.finish();
        assert_eq!(loaded.tasks().zip(state.tasks()).filter(|(a, b)| Arc::ptr_eq(a, b)).count(), 3);
    }
}

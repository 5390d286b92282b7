//! Applies task writes: creation, assignment, desired state and status reports.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_faults::{Bug, is_injected};
use shoal_model::labels::{overlap_conflict, stack_of, starts_first};
use shoal_model::release::ReleasePhase;
use shoal_model::version::ShoalVersion;
use shoal_model::{
    Mount, NodeId, ObjectId, PortConfig, Preemption, Service, ServiceId, ServiceSpec, Slot, Startup, Task,
    TaskId, TaskSpec, TaskState, TaskStatus, Timestamp,
};

use super::{ApplyError, Applying};
use crate::storage::{has_socket_in_stack, is_task_held, set_claims};
use crate::store::addresses::holds;
use crate::store::{EventKind, InlineTask, NewTask, SpecSource, State};

/// The version whose nodes know [`Startup::Compose`].
const STARTUP_SINCE: ShoalVersion = ShoalVersion::new(0, 5);
/// Maximum number of tasks that are searched for the predecessor of a new one.
const PREDECESSOR_CANDIDATES_MAX: usize = 256;

/// Returns the rules for a new task. They are not in the spec, so that an upgrade replaces no task,
/// and a client that updates one service cannot drop them.
fn startup(state: &State, id: ServiceId, slot: Slot) -> Startup {
    let stack = state.service(id).and_then(|service| stack_of(&service.spec.labels));
    let release = stack.and_then(|stack| state.releases.latest(stack));
    if state.needs() < STARTUP_SINCE || release.is_none_or(|release| release.project.is_none()) {
        return Startup::Swarm;
    }

    let mut others = state.tasks_of_service(id).take(PREDECESSOR_CANDIDATES_MAX);
    let is_replacement = others.any(|task| task.slot == slot && task.status.state == TaskState::Running);
    let awaits_engine = state.service(id).is_some_and(|service| is_routed_by_stack(state, service));
    Startup::Compose { is_replacement, awaits_engine }
}

/// Returns whether a proxy in the service's stack routes to its containers by their labels.
fn is_routed_by_stack(state: &State, service: &Service) -> bool {
    service.spec.task.container.labels.keys().any(|key| key.starts_with("traefik."))
        && has_socket_in_stack(state, service)
}

/// Returns whether a volume of a new task is meant to have other project files than `spec` names.
///
/// Those are the files of the release in progress, or else of the service that has changed last. A job
/// never decides, because it ends, and neither does a service that the project no longer has.
fn has_outdated_files(state: &State, id: ServiceId, spec: &TaskSpec) -> bool {
    let Some(service) = state.service(id) else { return false };
    let stack = stack_of(&service.spec.labels);
    let release = stack.and_then(|stack| state.releases.active(stack));
    let release =
        release.filter(|it| it.status.phase != ReleasePhase::RollingBack && !service.is_rolling_back());

    let is_orphan = |name: &str| {
        let good = stack.and_then(|stack| state.releases.last_successful(stack));
        let latest = stack.and_then(|stack| state.releases.latest(stack));
        good.into_iter().chain(latest).all(|release| release.service_named(name).is_none())
            && latest.is_some()
    };

    let wanted = |volume: &str| {
        let upload = |spec: &ServiceSpec| {
            spec.task.container.mounts.iter().filter(|it| it.source == volume).find_map(Mount::upload)
        };

        let released = release.and_then(|release| release.services.iter().find_map(|it| upload(&it.spec)));

        released.or_else(|| {
            let services = state.regular_services().filter(|it| {
                !it.spec.mode.is_job() && stack_of(&it.spec.labels) == stack && !is_orphan(&it.spec.name)
            });
            let uploads = services.filter_map(|it| Some((it.task_spec_version, upload(&it.spec)?)));
            uploads.max().map(|(_, upload)| upload)
        })
    };

    let mut checkouts =
        spec.container.mounts.iter().filter_map(|it| Some((&it.source, it.checkout.as_ref()?)));
    checkouts.any(|(volume, own)| wanted(volume).is_some_and(|upload| upload != own.upload))
}

impl Applying<'_> {
    pub(super) fn preempt(&mut self, id: TaskId, node: NodeId, victims: &[TaskId]) {
        let Some(task) = self.state.tasks.get(&id).cloned() else { return };
        if !task.is_live() || task.status.state > TaskState::Pending {
            return;
        }
        let done = Preemption { task: id, spec_version: task.spec_version, node, is_open: true };
        self.state.preemptions.insert((task.service_id, task.slot), done);
        victims.iter().for_each(|victim| self.task_desired(*victim, TaskState::Shutdown));
        self.put_task(task, EventKind::StatusChanged);
    }

    pub(super) fn task_create(&mut self, new: NewTask) -> Result<(), ApplyError> {
        let NewTask {
            id,
            service,
            slot,
            source,
            replaces,
            desired,
            start_after,
            restarts,
            attempts,
            message,
        } = new;
        if let Some(old) = replaces {
            self.task(old)?;
            self.state.replacements.insert(old, id);
        }
        let InlineTask { service_name, node_id, spec, spec_version, ports, networks, status } =
            self.resolve_source(source, service, slot)?;
        self.insert_task(Arc::new(Task {
            meta: self.fresh(),
            has_outdated_files: has_outdated_files(self.state, service, &spec),
            id,
            service_id: service,
            service_name,
            slot,
            node_id,
            spec,
            spec_version,
            ports,
            networks,
            joined_task: None,
            volumes: BTreeMap::new(),
            implicit_volumes: BTreeMap::new(),
            startup: startup(self.state, service, slot),
            desired,
            start_after,
            restarts,
            attempts,
            status: TaskStatus { message, ..status },
        }))
    }

    fn task(&self, id: TaskId) -> Result<&Arc<Task>, ApplyError> {
        self.state.tasks.get(&id).ok_or(ApplyError::NotFound(ObjectId::Task(id)))
    }

    fn resolve_source(
        &self,
        source: SpecSource,
        id: ServiceId,
        slot: Slot,
    ) -> Result<InlineTask, ApplyError> {
        let of = |spec: &ServiceSpec, version| (Arc::clone(&spec.task), version, spec.endpoint.host_ports());
        let service = self.service(id);
        let (mut spec, spec_version, ports) = match source {
            SpecSource::Inline(task) => return Ok(*task),
            SpecSource::Service => service.map(|service| of(&service.spec, service.meta.spec_version))?,
            SpecSource::Run(first) => of(&service?.spec, first),
            SpecSource::SameAs(other) => {
                let other = self.task(other)?;
                (Arc::clone(&other.spec), other.spec_version, other.ports.clone())
            }
            SpecSource::Previous => {
                let service = service?;
                let found = self.state.rollouts.get(&id).zip(service.previous_spec.as_ref());
                let (rollout, previous) = found.ok_or(ApplyError::NotFound(ObjectId::Service(id)))?;
                of(previous, rollout.old_until.saturating_sub(1))
            }
        };
        // An earlier revision can be from before the tenant adopted the service.
        let service = self.service(id)?;
        let confinement = &service.spec.task.confinement;
        if confinement.is_some() && spec.confinement != *confinement {
            Arc::make_mut(&mut spec).confinement.clone_from(confinement);
        }
        Ok(InlineTask {
            service_name: service.workload_name().into(),
            node_id: if let Slot::Node(node) = slot { Some(node) } else { None },
            spec,
            spec_version,
            ports,
            networks: Vec::new(),
            status: TaskStatus { state: TaskState::Pending, at: self.at, ..TaskStatus::default() },
        })
    }

    fn insert_task(&mut self, mut task: Arc<Task>) -> Result<(), ApplyError> {
        let id = task.id;
        if self.state.tasks.contains_key(&id) {
            return Err(ApplyError::Exists(ObjectId::Task(id)));
        }
        if self.state.is_held(task.service_id) {
            return Err(ApplyError::OutOfSequence(ObjectId::Service(task.service_id)));
        }
        let object = Arc::make_mut(&mut task);
        // Tasks share an equal spec with their service, as they do after a snapshot is loaded.
        if let Some(service) = self.state.services.get(&object.service_id)
            && !Arc::ptr_eq(&service.spec.task, &object.spec)
            && *service.spec.task == *object.spec
        {
            object.spec = Arc::clone(&service.spec.task);
        }
        self.state.index_task(&task);
        self.state.tasks.insert(id, task);
        self.event(ObjectId::Task(id), EventKind::Created);
        Ok(())
    }

    pub(super) fn put_task(&mut self, mut task: Arc<Task>, kind: EventKind) {
        let id = task.id;
        let object = Arc::make_mut(&mut task);
        self.touch(&mut object.meta, kind == EventKind::SpecChanged);
        self.state.tasks.insert(id, task);
        self.event(ObjectId::Task(id), kind);
    }

    pub(super) fn task_assign(
        &mut self,
        id: TaskId,
        node: NodeId,
        ports: Vec<PortConfig>,
        message: String,
        at: Timestamp,
    ) -> Result<(), ApplyError> {
        let Some(mut task) = self.state.tasks.get(&id).cloned() else { return Ok(()) };
        let waits = task.status.state <= TaskState::Pending && task.is_live();
        let placeable = task.node_id.is_none() || task.node_id == Some(node);
        if !(waits && placeable && self.state.nodes.contains_key(&node)) {
            return Ok(());
        }
        let service = self.state.service(task.service_id);
        let owner = service.and_then(|service| self.state.network_owner_task(service, &task.spec));
        let joined_task = owner.filter(|owner| owner.node_id == Some(node)).map(|owner| owner.id);
        if is_task_held(self.state, &task, node) || task.spec.network_owner.is_some() && joined_task.is_none()
        {
            return Err(ApplyError::OutOfSequence(ObjectId::Task(id)));
        }
        self.state.unindex_task(&task);
        let object = Arc::make_mut(&mut task);
        object.node_id = Some(node);
        object.ports = ports;
        object.joined_task = joined_task;
        set_claims(self.state, object);

        let mut fixed = self.state.inherit_addresses(object);
        fixed.extend(&object.spec.static_addresses);
        object.networks = self.state.allocate_addresses(&[], &object.spec.networks, &fixed)?;
        self.state.record_bridges(node, &object.networks);

        object.status = TaskStatus { state: TaskState::Assigned, at, message, ..TaskStatus::default() };
        self.state.index_task(&task);
        if let Some(done) = self.state.preemptions.get_mut(&(task.service_id, task.slot)) {
            done.is_open = false;
        }
        self.stop_recovered_rivals(&task);
        self.put_task(task, EventKind::SpecChanged);
        Ok(())
    }

    /// Stops the other tasks in the slot and on the node of `task` if they must not overlap. A
    /// node's checkpoint can bring one back after its replacement was planned.
    fn stop_recovered_rivals(&mut self, task: &Task) {
        let service = self.state.recovery().and_then(|_| self.state.service(task.service_id));
        if service.is_none_or(|it| starts_first(&it.spec) || overlap_conflict(&it.spec).is_none()) {
            return;
        }
        let rivals = self.state.tasks_of_service(task.service_id).filter(|other| {
            other.id != task.id && (other.slot, other.node_id) == (task.slot, task.node_id) && other.is_live()
        });
        for id in rivals.map(|other| other.id).collect::<Vec<_>>() {
            self.task_desired(id, TaskState::Shutdown);
        }
    }

    pub(super) fn task_desired(&mut self, id: TaskId, desired: TaskState) {
        let Some(mut task) = self.state.tasks.get(&id).cloned() else { return };
        if desired <= task.desired && !is_injected(Bug::DesiredStateRegresses) {
            return;
        }
        if holds(&task) && task.is_live() && desired > TaskState::Running {
            self.state.keep_addresses(&task);
        }
        Arc::make_mut(&mut task).desired = desired;
        self.put_task(task, EventKind::SpecChanged);
    }

    pub(super) fn task_status(&mut self, id: TaskId, mut status: TaskStatus) {
        let Some(mut task) = self.state.tasks.get(&id).cloned() else { return };
        let current = &task.status;
        let back = status.state < current.state && !is_injected(Bug::ObservedStateRegresses);
        // A terminal status is final, because later reports are less reliable.
        let ended = current.state.is_terminal() && status.state >= current.state;
        if back || ended {
            return;
        }
        // Only the managers know why the task was stopped. Keep that reason when the node reports
        // no error.
        if task.desired > TaskState::Running && status.state != TaskState::Complete && status.error.is_empty()
        {
            status.error.clone_from(&current.error);
        }
        if *current == status {
            return;
        }
        // The wait for the first health check is no stable run, and must not reset the backoff.
        let is_starting = current.state == TaskState::Starting && self.state.tracks_container_starts();
        let (held, is_stable) = (holds(&task), !is_starting && task.is_stable(self.at));
        let object = Arc::make_mut(&mut task);
        if is_stable {
            object.restarts = 0;
        }
        let container = status.container.clone().or_else(|| object.status.container.take());
        object.status = TaskStatus { container, ..status };
        if held && !holds(&task) {
            if task.desired <= TaskState::Running {
                self.state.keep_addresses(&task);
            }
            self.state.release_task_addresses(&task);
        }
        self.put_task(Arc::clone(&task), EventKind::StatusChanged);
        self.name_mounts(task.service_id, Some(&task));
        self.record_crash(&task);
    }
}

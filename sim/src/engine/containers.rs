//! A simulated container engine. Depending on the seed, containers fail, start slowly, crash or
//! hang on stop. Like a real engine, this one survives restarts of its node.

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use shoal_agent::task::{
    Controller, ControllerError, EngineProbe, ExitStatus, LocalContainer, Progress, RunState,
    StandaloneContainers, check_claims,
};
use shoal_model::template::TaskFile;
use shoal_model::{
    BoxFuture, ContainerState, ContainerStatus, EngineInfo, ListedVolume, NetworkId, NetworkInfo,
    NodeDescription, NodeId, Platform, Resources, Task, TaskId, TaskNetwork, TaskState,
};
use tokio::sync::{oneshot, watch};

use crate::engine::activity::{Activity, Instance};
use crate::engine::bridges::Bridges;
use crate::engine::daemon::Daemon;
use crate::engine::mesh::Slot;
use crate::engine::standalone::StandaloneEngine;
use crate::engine::volumes::Volumes;
use crate::report::event::EventKind;
use crate::report::trace::Trace;

/// Prefix of images that do not exist.
pub const ABSENT: &str = "absent:";

/// Image prefix of containers that fail shortly after starting.
pub const CRASHES: &str = "crash:";

/// Prefix of images whose containers ignore their stop signal.
pub const DEAF: &str = "deaf:";
/// Prefix of images whose containers exit on their own. The exit code follows, as in `ends:3`.
pub const ENDS: &str = "ends:";

/// The memory of each host.
pub const MEMORY_BYTES: u64 = 16 << 30;

/// Returns the exit code for an image whose containers exit on their own.
fn ends_with(image: &str) -> Option<i64> {
    let code = image
        .strip_prefix(ENDS)
        .and_then(|rest| rest.split(':').next())
        .map(|code| code.parse().unwrap_or(0));
    code.or_else(|| image.starts_with(CRASHES).then_some(1))
}

/// Per-container probability of each kind of failure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct FailureRates {
    /// Container creation fails permanently.
    pub prepare_fails: f64,
    /// The container exits shortly after it starts.
    pub crashes: f64,
    /// The container takes seconds to start.
    pub slow_starts: f64,
    /// The container ignores its stop signal and is killed after the grace period.
    pub slow_stops: f64,
    /// A container with a health check never becomes healthy, or later turns unhealthy.
    #[serde(default)]
    pub unhealthy: f64,
}

/// The planned health check results of a started container.
#[derive(Debug, Clone, Copy)]
struct Health {
    healthy_after: Duration,
    /// Time from `healthy_after` until the container turns unhealthy, or `None` if it stays
    /// healthy. If `never` is set, the container turns unhealthy without ever having been healthy.
    unhealthy_after: Option<Duration>,
    never: bool,
}

struct Container {
    state: watch::Sender<RunState>,
    number: u64,
    /// Whether the container has permanently failed its health check.
    unhealthy: bool,
    networks: BTreeSet<NetworkId>,
    instance: Arc<Instance>,
}

impl Container {
    fn runs(&self) -> bool {
        matches!(*self.state.borrow(), RunState::Running { .. })
    }

    /// Returns whether the container needs `network`. An exited container is kept only for its
    /// logs, so it needs no network.
    fn needs(&self, network: NetworkId) -> bool {
        self.networks.contains(&network) && !matches!(*self.state.borrow(), RunState::Exited(_))
    }
}

struct EngineState {
    containers: BTreeMap<TaskId, Container>,
    bridges: Bridges,
    rng: ChaCha8Rng,
    failure_rates: FailureRates,
    numbers: u64,
    /// Number of times the host was wiped.
    wipes: u64,
    /// Tasks whose container has been ready at some point: started, and healthy if it has a health
    /// check.
    ready: BTreeSet<TaskId>,
    /// Secrets and configs in this host's memory.
    files: BTreeMap<TaskId, Vec<TaskFile>>,
    activity: Activity,
}

/// One host's simulated engine. Cheap to clone.
#[derive(Clone)]
pub struct Engine {
    pub(crate) host: usize,
    inner: Arc<Mutex<EngineState>>,
    /// The routing mesh that sends traffic to this host's containers.
    pub(super) mesh: Slot,
    pub standalone: StandaloneEngine,
    pub volumes: Volumes,
    trace: Trace,
    pub(super) daemon: watch::Sender<Daemon>,
}

impl Engine {
    #[must_use]
    pub fn new(host: usize, seed: u64, mesh: Slot, trace: Trace) -> Self {
        let inner = EngineState {
            containers: BTreeMap::new(),
            bridges: Bridges::default(),
            rng: ChaCha8Rng::seed_from_u64(seed),
            failure_rates: FailureRates::default(),
            numbers: 0,
            wipes: 0,
            ready: BTreeSet::new(),
            files: BTreeMap::new(),
            activity: Activity::default(),
        };
        Self {
            host,
            inner: Arc::new(Mutex::new(inner)),
            mesh,
            standalone: StandaloneEngine::default(),
            volumes: Volumes::new(host),
            trace,
            daemon: watch::Sender::default(),
        }
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, EngineState> {
        self.inner.lock()
    }

    pub fn set_failure_rates(&self, failure_rates: FailureRates) {
        self.lock().failure_rates = failure_rates;
    }

    /// Returns the tasks whose containers are running.
    #[must_use]
    pub fn running(&self) -> Vec<TaskId> {
        self.lock().containers.iter().filter(|(_, c)| c.runs()).map(|(id, _)| *id).collect()
    }

    /// Adds the running containers and the events since the last call to `all`.
    pub fn collect_activity(&self, all: &mut Activity) {
        let EngineState { containers, activity, .. } = &mut *self.lock();
        all.started.append(&mut activity.started);
        all.self_stopped.append(&mut activity.self_stopped);
        all.running.extend(containers.values().filter(|c| c.runs()).map(|c| Arc::clone(&c.instance)));
    }

    /// Returns the number of running containers that mount a volume.
    #[must_use]
    pub fn users_of(&self, volume: &str) -> usize {
        let mounts = |container: &Container| container.instance.volumes.iter().any(|it| it.name == volume);
        self.lock().containers.values().filter(|container| container.runs() && mounts(container)).count()
    }

    /// Returns all tasks that have a container, running or not.
    #[must_use]
    pub fn all(&self) -> Vec<TaskId> {
        self.lock().containers.keys().copied().collect()
    }

    /// Returns the tasks whose secrets or configs are stored on this host.
    #[must_use]
    pub fn given(&self) -> Vec<TaskId> {
        self.lock().files.keys().copied().collect()
    }

    /// Returns whether the task's container is running.
    #[must_use]
    pub fn is_serving(&self, task: TaskId) -> bool {
        self.lock().containers.get(&task).is_some_and(Container::runs)
    }

    /// Returns whether the task's container is still starting and has never been ready.
    #[must_use]
    pub fn is_unready(&self, task: TaskId) -> bool {
        let inner = self.lock();
        let unready = |container: &Container| {
            matches!(
                *container.state.borrow(),
                RunState::Created | RunState::Running { healthy: Some(false) }
            )
        };
        inner.containers.get(&task).is_some_and(unready) && !inner.ready.contains(&task)
    }

    /// Simulates losing the host with all of its containers and volumes.
    pub fn wipe(&self) {
        let mut inner = self.lock();
        inner.containers.clear();
        inner.files.clear();
        inner.bridges = Bridges::default();
        inner.wipes += 1;
        self.standalone.wipe();
        self.volumes.wipe();
    }

    /// Simulates a host reboot, which kills all task containers and cluster containers.
    pub fn reboot(&self) {
        for copy in self.copies() {
            self.standalone.set_state(&copy.engine_id, ContainerState::Exited);
        }
        self.all().into_iter().filter(|task| self.is_serving(*task)).for_each(|task| {
            self.exit(task, 137);
            self.step(task, "exited");
        });
    }

    /// Removes the containers that have not started, whose volumes are about to be taken away.
    pub fn remove_unstarted(&self) {
        self.lock().containers.retain(|_, container| *container.state.borrow() != RunState::Created);
    }

    pub(super) fn wipes(&self) -> u64 {
        self.lock().wipes
    }

    pub(crate) fn note(&self, text: String) {
        self.trace.note(Some(self.host), text);
    }

    fn step(&self, task: TaskId, step: &str) {
        let event = EventKind::Task { host: self.host, task: task.to_string(), step: step.to_owned() };
        self.trace.event(event);
    }

    /// Creates the bridges for a container's networks.
    pub(crate) fn bridge(
        &self,
        memberships: &[TaskNetwork],
        node: Option<NodeId>,
    ) -> Result<(), ControllerError> {
        let EngineState { containers, bridges, .. } = &mut *self.lock();
        let needed = |id| self.standalone.is_held(id) || containers.values().any(|it| it.needs(id));
        bridges.create(memberships, node, needed)
    }

    /// Returns the networks that have a bridge on this engine.
    #[must_use]
    pub fn bridges(&self) -> Vec<Arc<NetworkInfo>> {
        self.lock().bridges.networks().cloned().collect()
    }

    /// Returns and clears the recorded network violations.
    #[must_use]
    pub fn take_violations(&self) -> Vec<String> {
        self.lock().bridges.take_violations()
    }

    /// Creates a container, unless the host has been wiped since `wipes` was read.
    fn make(&self, task: &Task, wipes: u64) -> Result<ContainerStatus, ControllerError> {
        let (id, image) = (task.id, &task.spec.container.image);
        if self.should_inject(|rates| rates.prepare_fails) || image.starts_with(ABSENT) {
            return Err(ControllerError::Task("simulated: no such image".into()));
        }
        let granted = task.spec.container.grants.len();
        let is_filled = |file: &TaskFile| !file.data.0.contains(&b'{');
        let is_given =
            self.lock().files.get(&id).map_or(0, |files| files.iter().filter(|f| is_filled(f)).count());
        if is_given != granted {
            return Err(ControllerError::Task("simulated: secrets or configs were not given".into()));
        }
        self.bridge(&task.networks, task.node_id)?;
        {
            let mut inner = self.lock();
            if inner.wipes != wipes {
                return Err(ControllerError::Unavailable("simulated machine is lost".into()));
            }
            if !inner.containers.contains_key(&id) {
                inner.numbers += 1;
                let number = inner.numbers;
                let state = watch::channel(RunState::Created).0;
                let networks = task.networks.iter().map(|membership| membership.network.id).collect();
                let volumes = self.volumes.mount(task);
                let instance = Arc::new(Instance { host: self.host, task: task.clone(), volumes });
                inner
                    .containers
                    .insert(id, Container { state, number, unhealthy: false, networks, instance });
            }
        }
        self.step(id, "prepared");
        self.status(id)
    }

    fn pause(&self, min_ms: u64, max_ms: u64) -> tokio::time::Sleep {
        let ms = self.lock().rng.random_range(min_ms..=max_ms);
        tokio::time::sleep(Duration::from_millis(ms))
    }

    /// Waits for as long as the creation of a container takes.
    pub(super) async fn creation_delay(&self) {
        self.pause(5, 50).await;
        if self.should_inject(|rates| rates.slow_starts) {
            self.pause(200, 5_000).await;
        }
    }

    pub(super) fn should_inject(&self, chance: impl Fn(&FailureRates) -> f64) -> bool {
        let mut inner = self.lock();
        let chance = chance(&inner.failure_rates);
        inner.rng.random::<f64>() < chance
    }

    fn status(&self, id: TaskId) -> Result<ContainerStatus, ControllerError> {
        let inner = self.lock();
        let container = inner.containers.get(&id).ok_or(ControllerError::NotFound(id))?;
        let exit_code = match &*container.state.borrow() {
            RunState::Exited(exit) => Some(exit.code),
            _ => None,
        };
        let container_id = format!("h{}-{}", self.host, container.number);
        let pid = u32::try_from(container.number).ok().filter(|_| container.runs());
        Ok(ContainerStatus { container_id, pid, exit_code, ..ContainerStatus::default() })
    }

    fn watch(&self, id: TaskId) -> Result<watch::Receiver<RunState>, ControllerError> {
        let inner = self.lock();
        inner.containers.get(&id).map(|c| c.state.subscribe()).ok_or(ControllerError::NotFound(id))
    }

    fn exit(&self, id: TaskId, code: i64) {
        if let Some(container) = self.lock().containers.get(&id) {
            container.state.send_if_modified(|state| {
                let ends = !matches!(state, RunState::Exited(_));
                if ends {
                    *state = RunState::Exited(ExitStatus { code, ..ExitStatus::default() });
                }
                ends
            });
        }
    }

    /// Randomly plans a container's health check results.
    fn health(&self) -> Health {
        let (healthy_after, unhealthy_after, never) = {
            let mut inner = self.lock();
            let rng = &mut inner.rng;
            (rng.random_range(50..3_000), rng.random_range(500..10_000), rng.random::<bool>())
        };
        let unhealthy = self.should_inject(|rates| rates.unhealthy);
        Health {
            healthy_after: Duration::from_millis(healthy_after),
            unhealthy_after: unhealthy.then(|| Duration::from_millis(unhealthy_after)),
            never,
        }
    }

    /// Applies the planned health transitions over time.
    async fn live(self, id: TaskId, health: Health) {
        tokio::time::sleep(health.healthy_after).await;
        if health.unhealthy_after.is_none() || !health.never {
            self.lock().ready.insert(id);
            self.turn(id, true);
        }
        if let Some(after) = health.unhealthy_after {
            tokio::time::sleep(after).await;
            self.turn(id, false);
        }
    }

    fn turn(&self, id: TaskId, healthy: bool) {
        let mut inner = self.lock();
        let Some(container) = inner.containers.get_mut(&id) else { return };
        container.unhealthy = !healthy;
        let turns = container.state.send_if_modified(|state| {
            let runs = matches!(state, RunState::Running { .. });
            if runs {
                *state = RunState::Running { healthy: Some(healthy) };
            }
            runs
        });
        drop(inner);
        if turns {
            self.step(id, if healthy { "healthy" } else { "unhealthy" });
        }
    }

    fn record_stop(&self, task: &Task) {
        let EngineState { containers, activity, .. } = &mut *self.lock();
        let is_desired = |c: &&Container| c.runs() && !c.unhealthy && task.desired <= TaskState::Running;
        activity
            .self_stopped
            .extend(containers.get(&task.id).filter(is_desired).map(|c| Arc::clone(&c.instance)));
    }

    fn is_unhealthy(&self, id: TaskId) -> bool {
        self.lock().containers.get(&id).is_some_and(|container| container.unhealthy)
    }

    /// Waits until the container exits or turns unhealthy. If `or_healthy` is set, also returns
    /// once the container is healthy.
    async fn wait_for_outcome(&self, id: TaskId, or_healthy: bool) -> Result<RunState, ControllerError> {
        let mut watched = self.watch(id)?;
        loop {
            let state = watched.borrow_and_update().clone();
            let waits = match state {
                // Report an unhealthy container as exited, although it keeps running.
                RunState::Running { healthy: Some(false) } if self.is_unhealthy(id) => {
                    let error = "unhealthy container".into();
                    return Ok(RunState::Exited(ExitStatus { code: 1, error, ..ExitStatus::default() }));
                }
                RunState::Running { healthy: Some(false) } => true,
                RunState::Running { .. } => !or_healthy,
                RunState::Created => !or_healthy,
                RunState::Exited(_) => false,
            };
            if !waits {
                return Ok(state);
            }
            if watched.changed().await.is_err() {
                return Err(ControllerError::NotFound(id));
            }
        }
    }

    async fn until_exit(&self, id: TaskId) -> Result<ExitStatus, ControllerError> {
        let mut state = self.watch(id)?;
        loop {
            if let RunState::Exited(exit) = &*state.borrow_and_update() {
                return Ok(exit.clone());
            }
            if state.changed().await.is_err() {
                return Err(ControllerError::NotFound(id));
            }
        }
    }
}

impl Controller for Engine {
    fn standalone(&self) -> Option<&dyn StandaloneContainers> {
        Some(self)
    }

    fn describe(&self) -> BoxFuture<'_, Result<NodeDescription, ControllerError>> {
        Box::pin(async move {
            self.respond().await?;
            Ok(NodeDescription {
                platform: Platform { os: "linux".into(), architecture: "x86_64".into() },
                resources: Resources {
                    nano_cpus: 8_000_000_000,
                    memory_bytes: MEMORY_BYTES,
                    ..Resources::default()
                },
                engine: EngineInfo { version: "simulated".into(), ..EngineInfo::default() },
                ..NodeDescription::default()
            })
        })
    }

    fn probe(&self) -> BoxFuture<'_, EngineProbe> {
        Box::pin(async { self.respond().await.map_or(EngineProbe::Refused, |()| EngineProbe::Responded) })
    }

    fn without_process(&self, mut containers: BTreeSet<String>) -> BoxFuture<'_, BTreeSet<String>> {
        for status in self.running().into_iter().filter_map(|task| self.status(task).ok()) {
            containers.remove(&status.container_id);
        }
        Box::pin(std::future::ready(containers))
    }

    fn volumes(&self) -> BoxFuture<'_, Result<BTreeMap<String, ListedVolume>, ControllerError>> {
        Box::pin(async { self.respond().await.map(|()| self.volumes.list()) })
    }

    fn volume_store(&self) -> Option<Arc<dyn shoal_state::storage::VolumeStore>> {
        Some(Arc::new(self.clone()))
    }

    fn drill_runner(&self) -> Option<&dyn shoal_state::storage::DrillRunner> {
        Some(self)
    }

    fn replica_store(&self) -> Option<Arc<dyn shoal_state::storage::ReplicaStore>> {
        Some(Arc::new(self.clone()))
    }

    fn volumes_changed(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.volumes.changed())
    }

    fn store_files(&self, task: TaskId, files: Vec<TaskFile>) -> BoxFuture<'_, Result<(), ControllerError>> {
        let given = self.ensure_responsive().map(|()| drop(self.lock().files.insert(task, files)));
        Box::pin(std::future::ready(given))
    }

    fn remove_files(&self, task: TaskId) {
        self.lock().files.remove(&task);
    }

    fn prepare<'a>(
        &'a self,
        task: &'a Task,
        _: Progress,
    ) -> BoxFuture<'a, Result<ContainerStatus, ControllerError>> {
        Box::pin(async move {
            self.respond().await?;
            // Like Docker, complete the request even if the caller is cancelled.
            let (reply, created) = oneshot::channel();
            let (engine, task, wipes) = (self.clone(), task.clone(), self.wipes());
            tokio::spawn(async move {
                engine.creation_delay().await;
                let checked = check_claims(&engine, &task, None).await;
                let _ = reply.send(checked.and_then(|()| engine.make(&task, wipes)));
            });
            created
                .await
                .unwrap_or_else(|_| Err(ControllerError::Unavailable("simulated engine is gone".into())))
        })
    }

    fn start<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ContainerStatus, ControllerError>> {
        Box::pin(async move {
            self.respond().await?;
            self.pause(50, 400).await;
            if self.should_inject(|rates| rates.slow_starts) {
                self.pause(1_000, 10_000).await;
            }
            self.respond().await?;
            let container = &task.spec.container;
            let ends = ends_with(&container.image);
            let crashes = self.should_inject(|rates| rates.crashes);
            let checked = container.healthcheck.is_some().then(|| self.health());
            let (ends_after, started) = {
                let mut inner = self.lock();
                let after = inner.rng.random_range(10..2_000);
                let container = inner.containers.get(&task.id).ok_or(ControllerError::NotFound(task.id))?;
                let started = container.state.send_if_modified(|state| {
                    let starts = *state == RunState::Created;
                    if starts {
                        *state = RunState::Running { healthy: checked.map(|_| false) };
                    }
                    starts
                });
                let instance = started.then(|| Arc::clone(&container.instance));
                inner.activity.started.extend(instance);
                if checked.is_none() {
                    inner.ready.insert(task.id);
                }
                (Duration::from_millis(after), started)
            };
            self.step(task.id, "started");
            if let Some(code) = ends.or_else(|| crashes.then_some(1)) {
                let (engine, id) = (self.clone(), task.id);
                tokio::spawn(async move {
                    tokio::time::sleep(ends_after).await;
                    engine.exit(id, code);
                    engine.step(id, "exited");
                });
            }
            if let Some(health) = checked.filter(|_| started) {
                tokio::spawn(self.clone().live(task.id, health));
            }
            self.status(task.id)
        })
    }

    fn wait_healthy<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<RunState, ControllerError>> {
        Box::pin(async move {
            self.respond().await?;
            self.long_poll(self.wait_for_outcome(task.id, true)).await
        })
    }

    fn wait<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ExitStatus, ControllerError>> {
        Box::pin(async move {
            self.respond().await?;
            match self.long_poll(self.wait_for_outcome(task.id, false)).await? {
                RunState::Exited(exit) => Ok(exit),
                state => Err(ControllerError::Unavailable(format!("{state:?} is not a terminal state"))),
            }
        })
    }

    fn stop<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ExitStatus, ControllerError>> {
        Box::pin(async move {
            self.respond().await?;
            // A task whose lease expires may be stopped without draining its connections.
            let must_drain = task.spec.lease.is_none() && self.is_serving(task.id);
            if let Some(mesh) = self.mesh.get().filter(|_| must_drain) {
                mesh.stops(task.id);
            }
            self.record_stop(task);
            self.pause(10, 100).await;
            let deaf = self.should_inject(|rates| rates.slow_stops)
                || task.spec.container.image.starts_with(DEAF) && self.is_serving(task.id);
            if deaf {
                tokio::time::sleep(task.spec.container.stop_grace()).await;
            }
            self.exit(task.id, if deaf { 137 } else { 143 });
            self.step(task.id, "stopped");
            self.until_exit(task.id).await
        })
    }

    fn stop_leased(&self, tracked: BTreeSet<TaskId>) -> BoxFuture<'_, Result<(), ControllerError>> {
        Box::pin(async move {
            self.respond().await?;

            let instances: Vec<_> = self
                .lock()
                .containers
                .values()
                .filter(|it| it.runs())
                .map(|it| Arc::clone(&it.instance))
                .collect();
            let tasks = instances.iter().map(|instance| &instance.task);
            let leased = tasks.filter(|task| task.spec.lease.is_some() && !tracked.contains(&task.id));
            try_join_all(leased.map(|task| self.stop(task))).await.map(drop)
        })
    }

    fn remove(&self, task: TaskId) -> BoxFuture<'_, Result<(), ControllerError>> {
        Box::pin(async move {
            self.respond().await?;
            self.pause(1, 10).await;
            self.exit(task, 137);
            self.lock().containers.remove(&task);
            self.step(task, "removed");
            Ok(())
        })
    }

    fn inspect(&self, task: TaskId) -> BoxFuture<'_, Result<LocalContainer, ControllerError>> {
        Box::pin(async move {
            self.respond().await?;
            let state = self.watch(task)?.borrow().clone();
            Ok(LocalContainer { task_id: task, state, status: self.status(task)? })
        })
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<LocalContainer>, ControllerError>> {
        Box::pin(async move {
            self.respond().await?;
            let ids: Vec<_> = self.lock().containers.keys().copied().collect();
            let mut found = Vec::with_capacity(ids.len());
            for id in ids {
                found.push(self.inspect(id).await?);
            }
            Ok(found)
        })
    }

    fn prune_networks<'a>(
        &'a self,
        _removed: &'a BTreeSet<NetworkId>,
    ) -> BoxFuture<'a, Result<BTreeSet<NetworkId>, ControllerError>> {
        Box::pin(async move {
            self.respond().await?;
            let EngineState { containers, bridges, .. } = &mut *self.lock();
            let is_needed = |id| self.standalone.is_held(id) || containers.values().any(|it| it.needs(id));
            Ok(bridges.prune(is_needed))
        })
    }

    fn leave_networks(&self) -> BoxFuture<'_, Result<(), ControllerError>> {
        Box::pin(async move {
            self.respond().await?;
            self.standalone.begin();
            let EngineState { containers, bridges, files, .. } = &mut *self.lock();
            // Like the Docker runtime, also remove the secrets of tasks that the node has forgotten.
            files.clear();
            bridges.prune(|id| containers.values().any(|it| it.needs(id)));
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use shoal_agent::task::conformance::{Programs, check};
    use shoal_model::{ContainerSpec, HealthConfig, TaskSpec};

    use super::*;
    use crate::sample;

    fn engine(seed: u64) -> Engine {
        Engine::new(1, seed, Slot::default(), Trace::new(false))
    }

    fn container(image: &str) -> ContainerSpec {
        ContainerSpec {
            image: image.to_owned(),
            stop_grace_period: Some(Duration::from_millis(500)),
            ..ContainerSpec::default()
        }
    }

    fn task(number: u128, container: ContainerSpec) -> Task {
        Task { spec: Arc::new(TaskSpec { container, ..TaskSpec::default() }), ..sample::task(number) }
    }

    async fn started(engine: &Engine, task: &Task) {
        engine.prepare(task, Arc::new(|_| {})).await.unwrap();
        engine.start(task).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn simulated_engine_satisfies_controller_contract() {
        let programs = Programs {
            pause: Arc::new(|| Box::pin(tokio::time::sleep(Duration::from_secs(3)))),
            sleeps: container("image:1"),
            exits_0: container("ends:0"),
            exits_3: container("ends:3:1"),
            ignores_stop_signal: container("deaf:1"),
            fails_to_prepare: container("absent:1"),
        };
        for seed in 0..20 {
            check(&engine(seed), &task(100, container("image:1")), &programs).await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn health_check_determines_readiness_and_its_failure_is_reported() {
        let test = ["CMD", "check"].map(str::to_owned).into();
        let healthcheck = Some(HealthConfig { test, ..HealthConfig::default() });
        let checked = task(1, ContainerSpec { healthcheck, ..container("image:1") });
        let (mut healthy, mut unhealthy) = (0, 0);
        for seed in 0..40 {
            let engine = engine(seed);
            engine.set_failure_rates(FailureRates { unhealthy: 0.5, ..FailureRates::default() });
            started(&engine, &checked).await;
            assert!(engine.is_unready(checked.id) && engine.is_serving(checked.id));
            match engine.wait_healthy(&checked).await.unwrap() {
                RunState::Running { healthy: Some(true) } => assert!(!engine.is_unready(checked.id)),
                state => {
                    assert!(matches!(&state, RunState::Exited(exit) if exit.code == 1), "{state:?}");
                    assert!(
                        engine.is_unready(checked.id),
                        "a container that was never healthy should be unready"
                    );
                }
            }
            match tokio::time::timeout(Duration::from_secs(60), engine.wait(&checked)).await {
                Ok(exit) => {
                    assert_eq!(exit.unwrap().error, "unhealthy container");
                    unhealthy += 1;
                }
                Err(_) => healthy += 1,
            }
        }
        assert!(
            healthy > 5 && unhealthy > 5,
            "expected more than 5 of each outcome, got {healthy} healthy and {unhealthy} unhealthy"
        );
    }
}

//! The `Controller` implementation for a Docker engine, accessed through its Unix socket.

mod waits;

use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use bollard::Docker;
use bollard::models::{ContainerCreateBody, ContainerCreateResponse, ContainerInspectResponse};
use bollard::query_parameters::{
    InspectContainerOptions, ListContainersOptionsBuilder, RemoveContainerOptionsBuilder,
    StartContainerOptions, StopContainerOptionsBuilder,
};
use shoal_agent::image::{ImageSource, ImageStore};
use shoal_agent::logs::LogSink;
use shoal_agent::task::startup::Listeners;
use shoal_agent::task::{
    CleanupOutcome, Controller, ControllerError, EngineProbe, ExitStatus, LocalContainer, Progress, RunState,
    StandaloneContainers, check_claims,
};
use shoal_model::host::CleanupThreshold;
use shoal_model::template::TaskFile;
use shoal_model::{
    BoxFuture, ContainerStatus, ListedVolume, NetworkId, NodeDescription, NodeId, PortMode, Task, TaskId,
    WritableMount,
};
use shoal_state::storage::{DrillRunner, ReplicaStore, TaskImage, VolumeError, VolumeStore};

use crate::bridges::Bridges;
use crate::call::{CHANGE_TIMEOUT, Failure, INSPECT_TIMEOUT, within};
use crate::early_checks::FindListeners;
use crate::files::Files;
use crate::freezer::Freezer;
use crate::gate::{Approved, Gate, JoinedContainer};
use crate::generic::Reservations;
use crate::id_map::IdMapCache;
use crate::images::{self, Cleanup, CleanupRun, Images, Loads, MeasureDisk, Owners, UploadStore};
use crate::log_limit::EngineDefaults;
use crate::logs::Collector;
use crate::mounts::{self, EngineDirectory};
use crate::probe::Prober;
use crate::processes::Processes;
use crate::socket::EngineClient;
use crate::volume_data::{Replicas, VolumeData};
use crate::volumes::{self, VolumeEvents};
use crate::{config, confinement, describe, labels, networks, state};

/// Effectively disables the client library's timeout. Each call has its own timeout, and streams
/// may run indefinitely.
const CLIENT_TIMEOUT_SECS: u64 = 1 << 31;
/// Time added to the grace period to form the timeout of a stop call.
const STOP_TIMEOUT_MARGIN: Duration = Duration::from_secs(30);
/// Maximum time by which finding its mounts delays the inspection of an at-most-one task.
const LEASED_MOUNTS_TIMEOUT: Duration = Duration::from_secs(1);

/// Cached details of a container, which save a lookup on each operation.
#[derive(Debug, Clone)]
struct Known {
    id: String,
    /// Whether the container has a health check. `None` until it has been inspected while running.
    checked: Option<bool>,
}

/// Manages one node's containers on a Docker engine.
pub struct DockerController {
    pub(crate) socket: String,
    pub(crate) node: NodeId,
    started_at: SystemTime,
    docker: OnceLock<Arc<EngineClient>>,
    known: Mutex<BTreeMap<TaskId, Known>>,
    pub(crate) bridges: Arc<Bridges>,
    gateway: networks::Gateway,
    /// Per-task locks, held while the container is created or removed.
    creating: Mutex<BTreeMap<TaskId, Arc<tokio::sync::Mutex<()>>>>,
    pub(crate) images: Images,
    promised: Reservations,
    pub(crate) files: Files,
    ids: IdMapCache,
    engine_dir: EngineDirectory,
    /// Unfinished tasks whose secret and config files were written by this daemon process. Their
    /// files are kept even if no container exists yet.
    given: Mutex<BTreeSet<TaskId>>,
    own: Box<config::OwnAddresses>,
    find_listeners: FindListeners,
    prober: Prober,
    processes: Processes,
    volume_events: VolumeEvents,
    restamped: Arc<tokio::sync::Notify>,
    volume_data: OnceLock<(Arc<VolumeData>, Arc<Replicas>)>,
    freezer: Option<Arc<Freezer>>,
    log_defaults: EngineDefaults,
    logs: Option<Collector>,
}

impl DockerController {
    /// Creates a controller for `node` on the engine at `socket_path` (with or without `unix://`).
    /// Connects lazily, so the engine may start later.
    #[must_use]
    pub fn connect(socket_path: &str, node: NodeId) -> Self {
        Self {
            socket: socket_path.strip_prefix("unix://").unwrap_or(socket_path).to_string(),
            node,
            started_at: SystemTime::now(),
            docker: OnceLock::new(),
            known: Mutex::default(),
            bridges: Arc::default(),
            creating: Mutex::default(),
            images: Images::default(),
            gateway: networks::Gateway::default(),
            promised: Reservations::default(),
            files: Files::new(node),
            ids: IdMapCache::default(),
            engine_dir: EngineDirectory::default(),
            given: Mutex::default(),
            own: Box::new(|| Ok(Vec::new())),
            find_listeners: |_| None,
            prober: Prober::default(),
            processes: Processes::default(),
            volume_events: VolumeEvents::default(),
            restamped: Arc::default(),
            volume_data: OnceLock::new(),
            freezer: None,
            log_defaults: EngineDefaults::default(),
            logs: None,
        }
    }

    /// Sets the path of a marker file that records that the daemon can see container processes in
    /// `/proc`. With the marker, exited containers are detected even if the engine is already down
    /// when the daemon starts.
    #[must_use]
    pub fn with_process_marker(self, path: PathBuf) -> Self {
        Self { processes: Processes::with_marker(path, &self.socket), ..self }
    }

    /// Sets the freezer that pauses containers for recovery points. Without it, only volumes that
    /// no container writes to can have them.
    #[must_use]
    pub fn with_freezer(self, freezer: Arc<Freezer>) -> Self {
        Self { freezer: Some(freezer), ..self }
    }

    pub(crate) fn volume_stores(&self) -> Option<&(Arc<VolumeData>, Arc<Replicas>)> {
        let docker = self.client().ok()?;
        Some(self.volume_data.get_or_init(|| {
            let data = VolumeData::new(
                Arc::clone(docker),
                self.node,
                Arc::clone(&self.restamped),
                self.freezer.clone(),
            );
            (Arc::new(data.clone()), Arc::new(Replicas::new(data)))
        }))
    }

    /// Sets the function that lists this host's addresses, used for ports that are restricted to
    /// certain addresses. Without it, only loopback addresses can be bound.
    #[must_use]
    pub fn with_addresses(
        self,
        own: impl Fn() -> std::io::Result<Vec<IpAddr>> + Send + Sync + 'static,
    ) -> Self {
        Self { own: Box::new(own), ..self }
    }

    /// Sets the function that lists a container's sockets, on which early health checks depend.
    #[must_use]
    pub fn with_listeners(self, find_listeners: fn(u32) -> Option<Listeners>) -> Self {
        Self { find_listeners, ..self }
    }

    /// Records the fetched images in `file`, and removes unused ones when the engine's disk reaches
    /// `threshold`.
    #[must_use]
    pub fn with_image_cleanup(
        mut self,
        file: PathBuf,
        threshold: Option<CleanupThreshold>,
        measure: MeasureDisk,
    ) -> Self {
        self.images.cleanup = Some(Cleanup::open(file, threshold, measure));
        self
    }

    /// Records in `file` which tenants may use each image that this node adds to its engine.
    #[must_use]
    pub fn with_image_owners(mut self, file: PathBuf) -> Self {
        self.images.owners = Owners::open(file);
        self
    }

    /// Records in `file` which images are being loaded, because a power loss can damage those.
    #[must_use]
    pub fn with_image_loads(mut self, file: PathBuf) -> Self {
        self.images.loads = Loads::open(file);
        self
    }

    /// Keeps the uploads of which this node is a holder in `directory`.
    #[must_use]
    pub fn with_upload_store(mut self, directory: PathBuf) -> Self {
        self.images.store = Some(UploadStore::open(directory));
        self
    }

    /// Copies the output of all tasks to `sink`. That work runs on `runtime`, and blocks its thread.
    #[must_use]
    pub fn with_logs(self, sink: Arc<dyn LogSink>, runtime: tokio::runtime::Handle) -> Self {
        Self { logs: Some(Collector::new(self.socket.clone().into(), sink, runtime)), ..self }
    }

    fn watch_log(&self, task: TaskId, state: &RunState, container: &str) {
        if let Some(logs) = self.logs.as_ref().filter(|_| *state != RunState::Created) {
            logs.watch(task, container);
        }
    }

    /// Returns whether a container that the engine lists as unhealthy is so only because of pauses.
    pub(crate) async fn is_unhealthy_from_pause(&self, id: &str) -> bool {
        let Some(freezer) = self.freezer.as_ref().filter(|it| it.health.knows(id)) else { return false };
        let Ok(docker) = self.docker() else { return false };

        let inspecting = docker.inspect_container(id, None::<InspectContainerOptions>);
        within(INSPECT_TIMEOUT, inspecting).await.is_ok_and(|mut container| {
            freezer.health.correct(&mut container);
            state::unhealthy_exit(&container).is_none()
        })
    }

    pub(crate) fn docker(&self) -> Result<&Docker, ControllerError> {
        self.client().map(|client| -> &Docker { client })
    }

    fn client(&self) -> Result<&Arc<EngineClient>, ControllerError> {
        if let Some(docker) = self.docker.get() {
            return Ok(docker);
        }
        let docker = EngineClient::new(&self.socket, CLIENT_TIMEOUT_SECS)
            .map_err(|error| Failure::Engine(error).unavailable())?;
        Ok(self.docker.get_or_init(|| Arc::new(docker)))
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<TaskId, Known>> {
        self.known.lock()
    }

    fn remember(&self, task: TaskId, id: &str) {
        self.known().entry(task).or_insert_with(|| Known { id: id.to_string(), checked: None }).id =
            id.to_string();
    }

    /// Drops the cache entry if `result` shows that the container no longer exists.
    fn forget_absent<T>(
        &self,
        task: TaskId,
        result: Result<T, ControllerError>,
    ) -> Result<T, ControllerError> {
        if matches!(result, Err(ControllerError::NotFound(_))) {
            self.known().remove(&task);
        }
        result
    }

    /// Returns the ID of the task's container on this node.
    async fn find(&self, task: TaskId) -> Result<String, ControllerError> {
        let known = self.known().get(&task).map(|known| known.id.clone());
        if let Some(id) = known {
            return Ok(id);
        }
        let found = self.list_labelled(Some(task)).await?.pop().ok_or(ControllerError::NotFound(task))?;
        let id = found.status.container_id;
        self.remember(task, &id);
        Ok(id)
    }

    async fn list_labelled(&self, task: Option<TaskId>) -> Result<Vec<LocalContainer>, ControllerError> {
        let label = task.map_or_else(|| labels::TASK_ID.into(), |id| format!("{}={id}", labels::TASK_ID));
        self.list_with_label(label).await
    }

    async fn list_with_label(&self, label: String) -> Result<Vec<LocalContainer>, ControllerError> {
        let wanted = vec![format!("{}={}", labels::NODE_ID, self.node), label];
        let filters = [("label".to_string(), wanted)].into();
        let options = ListContainersOptionsBuilder::default().all(true).filters(&filters).build();
        let listed = within(INSPECT_TIMEOUT, self.docker()?.list_containers(Some(options))).await;
        let listed = listed.map_err(Failure::unavailable)?;
        let listed: Vec<_> = listed.iter().filter_map(state::from_summary).collect();
        listed.iter().for_each(|it| self.watch_log(it.task_id, &it.state, &it.status.container_id));
        Ok(listed)
    }

    async fn inspect_state(&self, task: TaskId) -> Result<ContainerInspectResponse, ControllerError> {
        let id = self.find(task).await?;
        let call = self.docker()?.inspect_container(&id, None::<InspectContainerOptions>);
        let result = within(INSPECT_TIMEOUT, call).await.map_err(|failure| failure.into_inspect_error(task));
        let mut container = self.forget_absent(task, result)?;
        self.freezer.iter().for_each(|freezer| freezer.health.correct(&mut container));
        let (run, status) = state::from_inspect(&container);
        if let Some(pid) = status.pid {
            self.processes.observe(&id, pid);
        }
        self.watch_log(task, &run, &id);
        if let (RunState::Running { healthy }, Some(known)) = (run, self.known().get_mut(&task)) {
            known.checked = Some(healthy.is_some());
        }
        Ok(container)
    }

    async fn create(&self, task: &Task, progress: &Progress) -> Result<ContainerStatus, ControllerError> {
        let file = |number| self.files.path(task.id, number);
        let mut body = config::container(task, self.node, &*self.own, &file)?;
        let docker = self.docker()?;
        let mut image = Box::pin(self.images.get(docker, task, progress)).await?;
        config::set_image(&mut body, task, &image.reference);
        Box::pin(confinement::apply(docker, task, &mut image, &mut body)).await?;

        let joined = Box::pin(self.joined_container(task)).await?;
        if let Some(joined) = &joined {
            body.host_config.get_or_insert_default().network_mode = Some(joined.network_mode());
        }

        // The gate also checks the draft, so that nothing is created for a request that it rejects.
        let gate = Gate { joined, ..self.gate(task, task.id)? };
        Box::pin(gate.check(&body, &networks::Names::new())).await?;

        Box::pin(self.provide_volumes(task, &image.reference, &mut body)).await?;
        let _promise = self.promised.assign(docker, task, &mut body).await?;
        let bridges = self.bridges.create_for_task(docker, &task.networks).await?;
        networks::rename(&mut body, task, &bridges.names);
        mounts::create_missing_sources(&mut body);
        Box::pin(self.convert_copies(task)).await?;
        if let Some(store) = self.volume_store() {
            check_claims(&*store, task, None).await?;
        }
        Box::pin(self.provide_project_paths(task, None, progress, &mut body)).await?;
        let name = task.name();
        let status = loop {
            let unknown = self.log_defaults.apply(body.host_config.get_or_insert_default());
            let request = Box::pin(gate.check(&body, &bridges.names)).await?;
            image.expected_id = request.image_id().map(str::to_owned).or(image.expected_id);

            let result = self.create_uncancellable(docker, task.id, &name, request).await;
            let unknown = unknown.filter(|_| result.is_ok());
            let status = self.created(task, result, &bridges.names).await?;
            let Some(unknown) = unknown else { break status };
            if !self.log_defaults.learn(unknown, &self.inspect_state(task.id).await?) {
                break status;
            }
            // The log settings of a container cannot be changed.
            self.remove_container(task.id, &status.container_id).await?;
        };
        if image.expected_id.is_some()
            && status.pid.is_none()
            && status.exit_code.is_none()
            && self.inspect_state(task.id).await?.image != image.expected_id
        {
            self.removed(task.id).await?;
            return Err(ControllerError::Unavailable(
                "the image tag changed while the container was being created".into(),
            ));
        }
        Ok(status)
    }

    /// Fetches what a future task needs, while its predecessor still runs. An error fails the release
    /// or the move before any task stops, and is shown to the user. `Unavailable` and `Blocked` are retried.
    async fn prepare_ahead(&self, future: &TaskImage) -> Result<(), ControllerError> {
        let (TaskImage { task, container, user, check }, docker) = (future, self.docker()?);
        let progress: Progress = Arc::new(drop);

        let describe = |cause| format!("failed to fetch image {}: {cause}", container.image);
        match Box::pin(self.images.get_for(docker, *task, container, user, &progress)).await {
            Ok(_) => {}
            Err(ControllerError::Task(cause)) => return Err(ControllerError::Task(describe(cause))),
            Err(ControllerError::Unavailable(cause)) => {
                return Err(ControllerError::Unavailable(describe(cause)));
            }
            Err(error) => return Err(error),
        }

        // The images for other architectures are uploads too.
        for files in
            container.uploads().filter(|it| !container.uploaded_image.values().any(|image| image == it))
        {
            Box::pin(self.images.get_upload(docker, *task, files, &progress)).await?;
        }

        match check {
            Some(check) => Box::pin(self.check_checkouts(*task, container, check)).await,
            None => Ok(()),
        }
    }

    /// Returns the gate for the container of `task`, whose secrets are stored under `key`.
    pub(crate) fn gate<'a>(&'a self, task: &'a Task, key: TaskId) -> Result<Gate<'a>, ControllerError> {
        let numbers = 0..task.spec.container.grants.len();
        let secrets = numbers.filter_map(|number| self.files.path(key, number).ok()).collect();
        Ok(Gate { docker: self.docker()?, images: &self.images, task, secrets, joined: None })
    }

    /// Returns the container whose network namespace a task joins, if it joins one.
    async fn joined_container(&self, task: &Task) -> Result<Option<JoinedContainer>, ControllerError> {
        let Some(owner) = &task.spec.network_owner else { return Ok(None) };
        let missing =
            || ControllerError::Task(format!("failed to join the network of {owner}: its container is gone"));

        match self.inspect_state(task.joined_task.ok_or_else(missing)?).await {
            Ok(container) => Ok(Some(JoinedContainer::of(container))),
            Err(ControllerError::NotFound(_)) => Err(missing()),
            Err(error) => Err(error),
        }
    }

    /// Prepares the implicit volumes of a task, and adds their mounts to `body`.
    async fn provide_volumes(
        &self,
        task: &Task,
        image: &str,
        body: &mut ContainerCreateBody,
    ) -> Result<(), ControllerError> {
        if !task.implicit_volumes.is_empty() {
            let image = images::inspect(self.docker()?, image).await?;
            let mut declared = image.map(|image| image.volumes).unwrap_or_default();
            // A step can have another image than the one that declares its service's volumes.
            if task.spec.job_name.is_some()
                && let Some((data, _)) = self.volume_stores()
            {
                declared.extend(data.kept_paths(task).await.map_err(volume_error)?);
            }
            mounts::add_kept(body, task, &declared)?;
        }

        let Some((data, _)) = self.volume_stores() else { return Ok(()) };
        data.fill_directories(task).await?;
        Box::pin(data.check_mounts(&task.spec.container.mounts)).await.map_err(mount_error)?;
        data.provide(task).await.map_err(volume_error)
    }

    /// Handles the result of a create request and connects the container's remaining networks.
    async fn created(
        &self,
        task: &Task,
        result: Result<ContainerCreateResponse, Failure>,
        names: &networks::Names,
    ) -> Result<ContainerStatus, ControllerError> {
        let docker = self.docker()?;
        match result {
            Ok(made) => {
                self.remember(task.id, &made.id);
                networks::connect(docker, task, networks::others(task), &made.id, names, &BTreeSet::new())
                    .await?;
                Ok(ContainerStatus { container_id: made.id, ..ContainerStatus::default() })
            }
            Err(failure) if failure.status() == Some(409) => self.existing(task, failure, names).await,
            Err(failure) if is_missing_network(task, &failure) => {
                // The network was removed concurrently, by a user or another node on this engine.
                // The retry recreates it.
                Err(ControllerError::Unavailable(failure.message()))
            }
            // Any other 404 refers to a missing volume driver, runtime or image, not to the
            // container.
            Err(failure) if failure.status() == Some(404) => Err(ControllerError::Task(failure.message())),
            Err(failure) => Err(failure.into_change_error(task.id)),
        }
    }

    /// Creates the container in a spawned task that holds the task's lock. The engine finishes the
    /// request even if the caller is cancelled, so inspection and removal must wait for it, or the
    /// container and its networks would leak.
    pub(crate) async fn create_uncancellable(
        &self,
        docker: &Docker,
        task: TaskId,
        name: &str,
        request: Approved,
    ) -> Result<ContainerCreateResponse, Failure> {
        let (docker, name) = (docker.clone(), name.to_owned());
        let creating = self.creating(task).lock_owned().await;
        let call = tokio::spawn(async move {
            let made = request.create(&docker, &name, CHANGE_TIMEOUT).await;
            drop(creating);
            made
        });
        call.await.unwrap_or_else(|error| Err(Failure::Engine(std::io::Error::other(error).into())))
    }

    /// Returns the lock that is held while the engine creates or removes the task's container.
    pub(crate) fn creating(&self, task: TaskId) -> Arc<tokio::sync::Mutex<()>> {
        let mut creating = self.creating.lock();
        creating.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(creating.entry(task).or_default())
    }

    /// Handles a name conflict. Adopts the container from an earlier attempt for this task, and
    /// fails if the name belongs to another container.
    async fn existing(
        &self,
        task: &Task,
        conflict: Failure,
        names: &networks::Names,
    ) -> Result<ContainerStatus, ControllerError> {
        self.known().remove(&task.id);
        match self.inspect_state(task.id).await {
            Ok(container) => {
                let (run, status) = state::from_inspect(&container);
                if run == RunState::Created {
                    let connected_networks = networks::connected_to(&container);
                    let (docker, others, id) = (self.docker()?, networks::others(task), &status.container_id);
                    networks::connect(docker, task, others, id, names, &connected_networks).await?;
                }
                Ok(status)
            }
            Err(ControllerError::NotFound(_)) => Err(ControllerError::Task(conflict.message())),
            Err(error) => Err(error),
        }
    }

    async fn start_created(&self, of: &Task) -> Result<ContainerStatus, ControllerError> {
        let task = of.id;
        let id = self.find(task).await?;
        crate::other_writers::check_volumes(self.docker()?, of, self.node, self.started_at).await?;
        // Inspect the container, because the health check may be inherited from the image.
        let mut container = self.inspect_state(task).await?;
        config::check_health_command(&container)?;
        // An earlier call may have timed out after the start. A job must not run twice.
        if state::from_inspect(&container).0 == RunState::Created {
            let points = container.mounts.clone().unwrap_or_default();
            let _checkouts = Box::pin(self.check_out_for_start(of, &points)).await?;
            if let Some((data, _)) = self.volume_stores() {
                // The engine resolves these paths at the start, and data can have arrived since.
                Box::pin(data.check_mounts(&mounts::sources_of(&container))).await.map_err(mount_error)?;
            }
            let docker = self.docker()?;
            let start = || within(CHANGE_TIMEOUT, docker.start_container(&id, None::<StartContainerOptions>));
            let mut result = start().await;
            if result.as_ref().is_err_and(|failure| is_missing_network(of, failure)) {
                // A user, or another node on this engine, has removed the network because it was empty.
                let bridges = self.bridges.create_for_task(docker, &of.networks).await?;
                // After a failed start, an old engine keeps the IDs of the networks that it has found,
                // and a prune goes on to remove those too. Connecting replaces such an endpoint.
                networks::connect(docker, of, &of.networks, &id, &bridges.names, &BTreeSet::new()).await?;
                result = start().await;
            }
            let result = result.map_err(|failure| self.start_failure(task, failure));
            self.forget_absent(task, result)?;
            container = self.inspect_state(task).await?;
        }
        let (_, mut status) = state::from_inspect(&container);
        if of.ports.iter().any(|port| port.mode == PortMode::Host && port.published_port == 0) {
            status.ports = state::assigned_ports(&container, &of.ports);
        }
        status.mounts = self.mounts_of(&container).await?;
        Ok(status)
    }

    async fn mounts_of(
        &self,
        container: &ContainerInspectResponse,
    ) -> Result<Vec<WritableMount>, ControllerError> {
        let points = container.mounts.as_deref().unwrap_or_default();
        mounts::writable(self.docker()?, &self.engine_dir, points).await.map_err(Failure::unavailable)
    }

    fn start_failure(&self, task: TaskId, failure: Failure) -> ControllerError {
        // The engine also returns 404 for a missing network or executable.
        let gone = failure.message().to_lowercase().contains("no such container");
        match failure.status() {
            // The network driver withholds the interfaces of a tenant's task until it has its
            // rules.
            _ if failure.message().contains("failed to get link by name") => ControllerError::Unavailable(
                format!("the task's networks are not ready: {}", failure.message()),
            ),
            Some(404) if !gone => ControllerError::Task(failure.message()),
            _ => failure.into_change_error(task),
        }
    }

    async fn stopped(&self, task: &Task) -> Result<ExitStatus, ControllerError> {
        let id = self.find(task.id).await?;
        let grace = task.spec.container.stop_grace();
        let seconds = config::whole_seconds(grace);
        let options = StopContainerOptionsBuilder::default().t(seconds).build();
        let call = self.docker()?.stop_container(&id, Some(options));
        let result = within(grace.saturating_add(STOP_TIMEOUT_MARGIN), call).await;
        self.forget_absent(task.id, result.map_err(|failure| failure.into_inspect_error(task.id)))?;

        let container = self.inspect_state(task.id).await?;
        if task.spec.container.mounts.iter().any(|mount| mount.upload().is_some()) {
            self.settle_after_exit(container.mounts.as_deref().unwrap_or_default()).await;
        }
        match state::from_inspect(&container).0 {
            RunState::Exited(exit) => Ok(exit),
            RunState::Created => Ok(ExitStatus::default()),
            RunState::Running { .. } => {
                Err(ControllerError::Unavailable("the container is still running after being stopped".into()))
            }
        }
    }

    async fn removed(&self, task: TaskId) -> Result<(), ControllerError> {
        let _made = self.creating(task).lock_owned().await;
        let id = match self.find(task).await {
            Ok(id) => id,
            Err(ControllerError::NotFound(_)) => {
                self.logs.iter().for_each(|logs| logs.forget(task));
                self.bridges.remove_unused(self.docker()?).await;
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        if let Some(logs) = &self.logs {
            logs.finish(task).await;
        }
        if let Some((data, _)) = self.volume_stores() {
            Box::pin(data.release(&id)).await.map_err(volume_error)?;
        }
        self.remove_container(task, &id).await?;
        self.bridges.remove_unused(self.docker()?).await;
        Ok(())
    }

    /// Returns `None` if this controller removes no images.
    pub(crate) fn cleanup(&self) -> Result<Option<CleanupRun<'_>>, ControllerError> {
        let docker = self.docker()?;
        let parts = self.images.cleanup.as_ref().zip(self.images.source.get());

        Ok(parts.map(|(cleanup, cluster)| CleanupRun {
            cleanup,
            docker,
            socket: &self.socket,
            tasks: self,
            cluster: &**cluster,
            store: self.images.store.as_ref(),
        }))
    }

    pub(crate) async fn remove_container(&self, task: TaskId, id: &str) -> Result<(), ControllerError> {
        let options = RemoveContainerOptionsBuilder::default().force(true).v(true).build();
        let call = self.docker()?.remove_container(id, Some(options));
        match within(CHANGE_TIMEOUT, call).await.map_err(|failure| failure.into_inspect_error(task)) {
            Ok(()) | Err(ControllerError::NotFound(_)) => {
                self.known().remove(&task);
                self.logs.iter().for_each(|logs| logs.forget(task));
                self.volume_stores().iter().for_each(|(data, _)| data.release_copies());
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}

fn volume_error(error: VolumeError) -> ControllerError {
    match error {
        VolumeError::Unavailable(cause) => ControllerError::Unavailable(cause),
        error => ControllerError::Blocked(error.to_string()),
    }
}

pub(crate) fn mount_error(error: VolumeError) -> ControllerError {
    match error {
        VolumeError::Unavailable(cause) => ControllerError::Unavailable(cause),
        error => ControllerError::Task(error.to_string()),
    }
}

fn is_missing_network(task: &Task, failure: &Failure) -> bool {
    failure.status() == Some(404) && !task.networks.is_empty() && failure.message().contains("network")
}

impl Controller for DockerController {
    fn describe(&self) -> BoxFuture<'_, Result<NodeDescription, ControllerError>> {
        Box::pin(async {
            let info = within(INSPECT_TIMEOUT, self.docker()?.info()).await;
            let info = info.map_err(Failure::unavailable)?;

            let directory = info.docker_root_dir.clone();
            let mut description = describe::from_info(info);
            description.engine.volume_disk_bytes = describe::volume_disk_bytes(directory).await;
            Ok(description)
        })
    }

    fn use_images(&self, source: Arc<dyn ImageSource>) {
        // The source is set only once per node, so later calls are ignored.
        let _ = self.images.source.set(source);
    }

    fn image_store(&self) -> Option<&dyn ImageStore> {
        Some(self)
    }

    fn remove_unused_images(&self) -> BoxFuture<'_, Result<CleanupOutcome, ControllerError>> {
        Box::pin(async {
            Box::pin(self.sweep_project_paths()).await;
            if let Some((data, _)) = self.volume_stores()
                && let Err(error) = data.end_abandoned_imports().await
            {
                tracing::info!(%error, "postponed the removal of abandoned imports");
            }

            if let Err(error) = self.images.owners.prune(self.docker()?).await {
                tracing::info!(%error, "postponed the removal of the records of removed images");
            }

            match self.cleanup()? {
                Some(cleanup) => cleanup.run().await,
                None => Ok(CleanupOutcome::Unsupported),
            }
        })
    }

    fn store_files(&self, task: TaskId, files: Vec<TaskFile>) -> BoxFuture<'_, Result<(), ControllerError>> {
        Box::pin(async move {
            let ids = self.ids.get(self.docker()?).await.map_err(Failure::unavailable)?;
            self.given.lock().insert(task);
            self.files.put(task, &files, &ids).map_err(|error| {
                ControllerError::Task(format!("failed to write secrets and configs: {error}"))
            })
        })
    }

    fn remove_files(&self, task: TaskId) {
        self.given.lock().remove(&task);
        self.files.remove(task);
    }

    fn prepare<'a>(
        &'a self,
        task: &'a Task,
        progress: Progress,
    ) -> BoxFuture<'a, Result<ContainerStatus, ControllerError>> {
        Box::pin(async move { self.create(task, &progress).await })
    }

    fn start<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ContainerStatus, ControllerError>> {
        Box::pin(self.start_created(task))
    }

    fn wait_healthy<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<RunState, ControllerError>> {
        Box::pin(self.healthy(task))
    }

    fn addresses(&self, task: TaskId) -> BoxFuture<'_, Result<Vec<IpAddr>, ControllerError>> {
        Box::pin(async move {
            let container = self.inspect_state(task).await?;
            match container.id.as_deref().filter(|_| networks::has_overlay(&container)) {
                Some(id) => {
                    networks::gateway_addresses(self.docker()?, id).await.map_err(Failure::unavailable)
                }
                None => Ok(state::addresses(&container)),
            }
        })
    }

    fn probe(&self) -> BoxFuture<'_, EngineProbe> {
        Box::pin(async {
            let probe = self.prober.probe(&self.socket).await;
            if probe != EngineProbe::Responded {
                self.log_defaults.forget();
            }
            probe
        })
    }

    fn without_process(&self, containers: BTreeSet<String>) -> BoxFuture<'_, BTreeSet<String>> {
        Box::pin(self.processes.without_process(containers))
    }

    fn volumes(&self) -> BoxFuture<'_, Result<BTreeMap<String, ListedVolume>, ControllerError>> {
        Box::pin(async {
            // In this order, a volume that is settled in between is in both lists instead of none.
            let linked = match self.volume_stores() {
                Some((data, _)) => data.list_linked().await.map_err(volume_error)?,
                None => BTreeMap::new(),
            };
            let mut listed =
                volumes::list(self.docker()?, self.volume_stores().map(|(data, _)| &**data)).await?;
            listed.extend(linked);
            Ok(listed)
        })
    }

    fn prefetch_image<'a>(&'a self, image: &'a TaskImage) -> BoxFuture<'a, Result<(), ControllerError>> {
        Box::pin(self.prepare_ahead(image))
    }

    fn volume_store(&self) -> Option<Arc<dyn VolumeStore>> {
        Some(self.volume_stores()?.0.clone())
    }

    fn paused_times(&self) -> BTreeMap<TaskId, Duration> {
        self.freezer.as_ref().map(|it| it.health.paused_times(SystemTime::now())).unwrap_or_default()
    }

    fn drill_runner(&self) -> Option<&dyn DrillRunner> {
        Some(self)
    }

    fn replica_store(&self) -> Option<Arc<dyn ReplicaStore>> {
        Some(self.volume_stores()?.1.clone())
    }

    fn volumes_changed(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            tokio::select! {
                biased;
                () = self.restamped.notified() => {}
                () = self.volume_events.changed(&self.socket) => {}
            }
        })
    }

    fn wait<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ExitStatus, ControllerError>> {
        Box::pin(self.ended(task))
    }

    fn stop<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ExitStatus, ControllerError>> {
        Box::pin(self.stopped(task))
    }

    fn stop_leased(&self, tracked: BTreeSet<TaskId>) -> BoxFuture<'_, Result<(), ControllerError>> {
        Box::pin(async move {
            let (docker, leased) = (self.docker()?, self.list_with_label(labels::LEASE.into()).await?);
            let stops = leased.iter().filter(|it| !tracked.contains(&it.task_id)).map(|it| async move {
                // Without options, the engine uses the container's own grace period.
                let call = docker.stop_container(&it.status.container_id, None);
                within(CHANGE_TIMEOUT, call).await.map(drop).map_err(Failure::unavailable)
            });
            futures_util::future::join_all(stops).await.into_iter().collect()
        })
    }

    fn remove(&self, task: TaskId) -> BoxFuture<'_, Result<(), ControllerError>> {
        Box::pin(self.removed(task))
    }

    fn inspect(&self, task: TaskId) -> BoxFuture<'_, Result<LocalContainer, ControllerError>> {
        Box::pin(async move {
            let _made = self.creating(task).lock_owned().await;
            let container = self.inspect_state(task).await?;
            let (state, mut status) = state::from_inspect(&container);
            if state != RunState::Created {
                let mounts = self.mounts_of(&container);
                // The stop of an at-most-one task follows this call, and must not be late.
                let is_leased = container
                    .config
                    .iter()
                    .flat_map(|it| &it.labels)
                    .any(|it| it.contains_key(labels::LEASE));
                let limit = if is_leased { LEASED_MOUNTS_TIMEOUT } else { INSPECT_TIMEOUT };
                let mounts = tokio::time::timeout(limit, mounts).await;
                status.mounts = mounts.ok().and_then(Result::ok).unwrap_or_default();
            }
            Ok(LocalContainer { task_id: task, state, status })
        })
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<LocalContainer>, ControllerError>> {
        Box::pin(async {
            let listed = self.list_labelled(None).await?;
            let is_alive = |container: &&LocalContainer| !matches!(container.state, RunState::Exited(_));
            let living: BTreeSet<TaskId> =
                listed.iter().filter(is_alive).map(|container| container.task_id).collect();
            self.files.keep_only(|task| living.contains(&task) || self.given.lock().contains(&task));
            Ok(listed)
        })
    }

    fn create_gateway(&self) -> BoxFuture<'_, Result<Option<String>, ControllerError>> {
        Box::pin(async { self.gateway.create(self.docker()?).await.map_err(Failure::unavailable) })
    }

    fn prune_networks<'a>(
        &'a self,
        removed: &'a BTreeSet<NetworkId>,
    ) -> BoxFuture<'a, Result<BTreeSet<NetworkId>, ControllerError>> {
        Box::pin(async move { self.bridges.prune(self.docker()?, removed).await })
    }

    fn leave_networks(&self) -> BoxFuture<'_, Result<(), ControllerError>> {
        Box::pin(async {
            // The node is leaving and has no tasks, so it no longer needs a directory for secrets.
            self.files.remove_all();

            if let Some((data, _)) = self.volume_stores()
                && let Err(error) = data.sweep_files_for_good().await
            {
                tracing::warn!(%error, "failed to remove the copies of project files");
            }
            self.bridges.leave(self.docker()?).await
        })
    }

    fn standalone(&self) -> Option<&dyn StandaloneContainers> {
        Some(self)
    }
}

#[cfg(test)]
#[path = "controller_tests.rs"]
mod tests;

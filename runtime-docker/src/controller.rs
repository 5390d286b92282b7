//! The controller on a Docker engine, reached through its unix socket.

use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bollard::models::{ContainerCreateBody, ContainerCreateResponse, ContainerInspectResponse};
use bollard::query_parameters::{
    CreateContainerOptionsBuilder, InspectContainerOptions, ListContainersOptionsBuilder,
    RemoveContainerOptionsBuilder, StartContainerOptions, StopContainerOptionsBuilder,
};
use bollard::{API_DEFAULT_VERSION, Docker};
use shoal_core::model::{
    ContainerStatus, NetworkId, NodeDescription, NodeId, PortMode, Task, TaskId, VolumeScope,
};
use shoal_core::task::{
    BoxFuture, Controller, ControllerError, EngineProbe, ExitStatus, ImageSource, LocalContainer, Progress,
    RunState, StandaloneContainers, TaskFile,
};

use crate::bridges::Bridges;
use crate::call::{CHANGE_TIME_MAX, Failure, LOOK_TIME_MAX, within};
use crate::files::Files;
use crate::generic::Promised;
use crate::networks;
use crate::probe::Prober;
use crate::processes::Processes;
use crate::pull::{self, PullError};
use crate::volumes::{self, VolumeEvents};
use crate::{config, describe, labels, state, wait};

/// The client's own time-out; each call is bounded by a shorter one of ours, but a stream may go on for ever.
const CLIENT_TIME_MAX_S: u64 = 1 << 31;
/// How long a stop may take beyond its grace.
const STOP_TIME_EXTRA: Duration = Duration::from_secs(30);
/// Exit code after SIGKILL, be it from the kernel for lack of memory or from anybody else.
const KILLED: i64 = 137;
/// The engine may learn this long after a container's end that it was for lack of memory.
const MEMORY_NEWS: Duration = Duration::from_millis(250);
/// Between two looks at the health of a container that starts.
const HEALTH_POLL: Duration = Duration::from_millis(250);
/// Between two looks at the health of a container that runs.
const UNHEALTHY_POLL: Duration = Duration::from_secs(1);
/// Time to wait for the engine before the cached addresses of a container are used.
const ADDRESSES_TIMEOUT: Duration = Duration::from_millis(100);

type Answer<T> = Result<T, ControllerError>;

/// What is remembered of a container, so that a step needs no search.
#[derive(Debug, Clone)]
struct Known {
    id: String,
    /// Whether its health is checked, once that was seen.
    checked: Option<bool>,
    /// From the last inspection. Lets traffic reach the container during an engine outage.
    addresses: Vec<IpAddr>,
}

/// Containers of one node on a Docker engine.
pub struct DockerController {
    socket: String,
    node: NodeId,
    docker: OnceLock<Docker>,
    known: Mutex<BTreeMap<TaskId, Known>>,
    pub(crate) bridges: Arc<Bridges>,
    /// Tasks whose containers are being made or removed.
    making: Mutex<BTreeMap<TaskId, Arc<tokio::sync::Mutex<()>>>>,
    /// Where images are looked for before they are pulled.
    images: OnceLock<Arc<dyn ImageSource>>,
    pub(crate) promised: Promised,
    files: Files,
    /// Tasks that were given files in this life of the program, and have not ended.
    given: Mutex<BTreeSet<TaskId>>,
    own: Box<config::OwnAddresses>,
    prober: Prober,
    processes: Processes,
    volume_events: VolumeEvents,
}

impl DockerController {
    /// Containers of the node `node` on the engine behind `socket_path` (with or without `unix://`). Does not reach
    /// for the engine yet: it may come later.
    #[must_use]
    pub fn connect(socket_path: &str, node: NodeId) -> Self {
        Self {
            socket: socket_path.strip_prefix("unix://").unwrap_or(socket_path).to_string(),
            node,
            docker: OnceLock::new(),
            known: Mutex::default(),
            bridges: Arc::default(),
            making: Mutex::default(),
            images: OnceLock::new(),
            promised: Promised::default(),
            files: Files::new(node),
            given: Mutex::default(),
            own: Box::new(|| Ok(Vec::new())),
            prober: Prober::default(),
            processes: Processes::default(),
            volume_events: VolumeEvents::default(),
        }
    }

    /// Records in this file that container processes are visible to the daemon. Exited containers
    /// are then detected even if the engine is already down when the daemon starts.
    #[must_use]
    pub fn with_process_marker(self, path: PathBuf) -> Self {
        Self { processes: Processes::with_marker(path, &self.socket), ..self }
    }

    /// With what tells the addresses of this host: ports that name some are bound at those. Without it a host has its loopback alone.
    #[must_use]
    pub fn with_addresses(
        self,
        own: impl Fn() -> std::io::Result<Vec<IpAddr>> + Send + Sync + 'static,
    ) -> Self {
        Self { own: Box::new(own), ..self }
    }

    pub(crate) fn docker(&self) -> Answer<&Docker> {
        if let Some(docker) = self.docker.get() {
            return Ok(docker);
        }
        let docker = Docker::connect_with_unix(&self.socket, CLIENT_TIME_MAX_S, API_DEFAULT_VERSION)
            .map_err(|error| Failure::Engine(error).unavailable())?;
        Ok(self.docker.get_or_init(|| docker))
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<TaskId, Known>> {
        self.known.lock()
    }

    fn remember(&self, task: TaskId, id: &str) {
        self.known()
            .entry(task)
            .or_insert_with(|| Known { id: id.to_string(), checked: None, addresses: Vec::new() })
            .id = id.to_string();
    }

    /// A container that is not there is not remembered either.
    fn forget_absent<T>(&self, task: TaskId, result: Answer<T>) -> Answer<T> {
        if matches!(result, Err(ControllerError::NotFound(_))) {
            self.known().remove(&task);
        }
        result
    }

    /// The engine's id of a task's container on this node.
    async fn find(&self, task: TaskId) -> Answer<String> {
        let known = self.known().get(&task).map(|known| known.id.clone());
        if let Some(id) = known {
            return Ok(id);
        }
        let found = self.list_labelled(Some(task)).await?.pop().ok_or(ControllerError::NotFound(task))?;
        let id = found.status.container_id;
        self.remember(task, &id);
        Ok(id)
    }

    async fn list_labelled(&self, task: Option<TaskId>) -> Answer<Vec<LocalContainer>> {
        let label = task.map_or_else(|| labels::TASK_ID.into(), |id| format!("{}={id}", labels::TASK_ID));
        self.list_with_label(label).await
    }

    async fn list_with_label(&self, label: String) -> Answer<Vec<LocalContainer>> {
        let wanted = vec![format!("{}={}", labels::NODE_ID, self.node), label];
        let filters = [("label".to_string(), wanted)].into();
        let options = ListContainersOptionsBuilder::default().all(true).filters(&filters).build();
        let listed = within(LOOK_TIME_MAX, self.docker()?.list_containers(Some(options))).await;
        let listed = listed.map_err(Failure::unavailable)?;
        Ok(listed.iter().filter_map(state::of_summary).collect())
    }

    async fn look(&self, task: TaskId) -> Answer<ContainerInspectResponse> {
        let id = self.find(task).await?;
        let call = self.docker()?.inspect_container(&id, None::<InspectContainerOptions>);
        let result = within(LOOK_TIME_MAX, call).await.map_err(|failure| failure.of_look(task));
        let container = self.forget_absent(task, result)?;
        let (run, status) = state::of_inspect(&container);
        if let Some(pid) = status.pid {
            self.processes.observe(&id, pid);
        }
        if let Some(known) = self.known().get_mut(&task) {
            known.addresses = state::addresses(&container);
        }
        if let (RunState::Running { healthy }, Some(known)) = (run, self.known().get_mut(&task)) {
            known.checked = Some(healthy.is_some());
        }
        Ok(container)
    }

    async fn create(&self, task: &Task, progress: &Progress) -> Answer<ContainerStatus> {
        let file = |number| self.files.path(task.id, number);
        let mut body = config::container(task, self.node, &*self.own, &file)?;
        let _promise = self.give_generic(task, &mut body).await?;
        let docker = self.docker()?;
        let bridges = self.bridges.make(docker, &task.networks).await?;
        networks::rename(&mut body, task, &bridges.names);
        let name = task.name();
        let create = || self.create_to_the_end(docker, task.id, &name, &body);
        // An image that is there costs no question; one that is not shows in the answer.
        let mut result = create().await;
        if let Err(failure) = &result
            && failure.status() == Some(404)
            && failure.message().contains("No such image")
        {
            let missing = failure.message();
            let spec = &task.spec.container;
            if self.has_loaded(task, progress).await {
                result = create().await;
            }
            if !result.as_ref().is_err_and(|failure| failure.message().contains("No such image")) {
                return self.created(task, result, &bridges.names).await;
            }
            match pull::pull(docker, &spec.image, spec.options.registry_auth.as_ref(), progress).await {
                Ok(()) => result = create().await,
                Err(PullError::Refused(reason)) => {
                    return Err(ControllerError::Task(format!("{missing}: {reason}")));
                }
                Err(PullError::Unavailable(error)) => return Err(error),
            }
        }
        self.created(task, result, &bridges.names).await
    }

    /// Whether the engine got the task's image from another node. A registry is asked only then: it may be far away, or not there at all.
    async fn has_loaded(&self, task: &Task, progress: &Progress) -> bool {
        let Some(source) = self.images.get() else { return false };
        let image = &task.spec.container.image;
        progress(format!("looking for {image} on other nodes"));
        match source.load(task.id, image).await {
            Ok(is_loaded) => is_loaded,
            Err(error) => {
                tracing::info!(task = %task.id, image, error, "the image does not come from another node");
                false
            }
        }
    }

    /// What became of a request to make a container.
    async fn created(
        &self,
        task: &Task,
        result: Result<ContainerCreateResponse, Failure>,
        names: &networks::Names,
    ) -> Answer<ContainerStatus> {
        let docker = self.docker()?;
        match result {
            Ok(made) => {
                self.remember(task.id, &made.id);
                networks::connect(docker, task, &made.id, names, &BTreeSet::new()).await?;
                Ok(ContainerStatus { container_id: made.id, ..ContainerStatus::default() })
            }
            Err(failure) if failure.status() == Some(409) => self.existing(task, failure, names).await,
            Err(failure)
                if failure.status() == Some(404)
                    && !task.networks.is_empty()
                    && failure.message().contains("network") =>
            {
                // Somebody removed it meanwhile, or another node that shares this engine did: it is made anew.
                Err(ControllerError::Unavailable(failure.message()))
            }
            // Here, 404 is a volume driver, a runtime, an image after all: never the container.
            Err(failure) if failure.status() == Some(404) => Err(ControllerError::Task(failure.message())),
            Err(failure) => Err(failure.of_change(task.id)),
        }
    }

    /// Have a container made. The engine ends what it has begun though the step is given up; whoever looks for the container or
    /// removes it waits for that, or would leave it, and with it its networks.
    async fn create_to_the_end(
        &self,
        docker: &Docker,
        task: TaskId,
        name: &str,
        body: &ContainerCreateBody,
    ) -> Result<ContainerCreateResponse, Failure> {
        let options = CreateContainerOptionsBuilder::default().name(name).build();
        let (docker, body) = (docker.clone(), body.clone());
        let making = self.making(task).lock_owned().await;
        let call = tokio::spawn(async move {
            let made = within(CHANGE_TIME_MAX, docker.create_container(Some(options), body)).await;
            drop(making);
            made
        });
        call.await.unwrap_or_else(|error| Err(Failure::Engine(std::io::Error::other(error).into())))
    }

    /// Held while the engine makes the task's container.
    fn making(&self, task: TaskId) -> Arc<tokio::sync::Mutex<()>> {
        let mut making = self.making.lock();
        making.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(making.entry(task).or_default())
    }

    /// The name is taken: by an earlier try of this very task, or by a container that is not ours.
    async fn existing(
        &self,
        task: &Task,
        conflict: Failure,
        names: &networks::Names,
    ) -> Answer<ContainerStatus> {
        self.known().remove(&task.id);
        match self.look(task.id).await {
            Ok(container) => {
                let (run, status) = state::of_inspect(&container);
                if run == RunState::Created {
                    let in_already = networks::of_container(&container);
                    let docker = self.docker()?;
                    networks::connect(docker, task, &status.container_id, names, &in_already).await?;
                }
                Ok(status)
            }
            Err(ControllerError::NotFound(_)) => Err(ControllerError::Task(conflict.message())),
            Err(error) => Err(error),
        }
    }

    async fn start_created(&self, of: &Task) -> Answer<ContainerStatus> {
        let task = of.id;
        let id = self.find(task).await?;
        let call = self.docker()?.start_container(&id, None::<StartContainerOptions>);
        let result = within(CHANGE_TIME_MAX, call).await;
        let result = result.map_err(|failure| self.start_failure(task, failure));
        self.forget_absent(task, result)?;
        let container = self.look(task).await?;
        let (_, mut status) = state::of_inspect(&container);
        if of.ports.iter().any(|port| port.mode == PortMode::Host && port.published_port == 0) {
            status.ports = state::chosen_ports(&container, &of.ports);
        }
        Ok(status)
    }

    fn start_failure(&self, task: TaskId, failure: Failure) -> ControllerError {
        // The engine says 404 too where a network or the program inside is missing.
        let gone = failure.message().to_lowercase().contains("no such container");
        match failure.status() {
            Some(404) if !gone => ControllerError::Task(failure.message()),
            _ => failure.of_change(task),
        }
    }

    async fn healthy(&self, task: TaskId) -> Answer<RunState> {
        if self.known().get(&task).is_some_and(|known| known.checked == Some(false)) {
            return Ok(RunState::Running { healthy: None });
        }
        loop {
            let container = self.look(task).await?;
            let (run, _) = state::of_inspect(&container);
            if let Some(verdict) = state::verdict(&container) {
                return Ok(RunState::Exited(verdict));
            }
            if run != (RunState::Running { healthy: Some(false) }) {
                return Ok(run);
            }
            tokio::time::sleep(HEALTH_POLL).await;
        }
    }

    async fn ended(&self, task: TaskId) -> Answer<ExitStatus> {
        let id = self.find(task).await?;
        loop {
            if self.checked(task).await? {
                tokio::select! {
                    biased;
                    ended = self.not_running(task, &id) => ended?,
                    unhealthy = self.unhealthy(task) => return unhealthy,
                }
            } else {
                self.not_running(task, &id).await?;
            }
            if let (RunState::Exited(exit), _) = state::of_inspect(&self.look(task).await?) {
                return if exit.code == KILLED { self.killed(task, exit).await } else { Ok(exit) };
            }
            // Not started yet, or started again by somebody.
            tokio::time::sleep(HEALTH_POLL).await;
        }
    }

    async fn checked(&self, task: TaskId) -> Answer<bool> {
        let known = self.known().get(&task).and_then(|known| known.checked);
        if let Some(checked) = known {
            return Ok(checked);
        }
        self.look(task).await?;
        Ok(self.known().get(&task).and_then(|known| known.checked).unwrap_or(false))
    }

    /// The exit status of a container that was killed: the engine may learn a moment later that it ran out of memory.
    async fn killed(&self, task: TaskId, exit: ExitStatus) -> Answer<ExitStatus> {
        if exit.oom_killed {
            return Ok(exit);
        }
        tokio::time::sleep(MEMORY_NEWS).await;
        match self.look(task).await.map(|container| state::of_inspect(&container).0) {
            Ok(RunState::Exited(later)) => Ok(later),
            _ => Ok(exit),
        }
    }

    async fn not_running(&self, task: TaskId, id: &str) -> Answer<()> {
        let ended = wait::not_running(&self.socket, id).await;
        self.forget_absent(task, ended.map_err(|error| Failure::Engine(error).of_look(task)))
    }

    async fn unhealthy(&self, task: TaskId) -> Answer<ExitStatus> {
        loop {
            tokio::time::sleep(UNHEALTHY_POLL).await;
            let container = self.look(task).await?;
            if let Some(verdict) = state::verdict(&container) {
                return Ok(verdict);
            }
        }
    }

    async fn stopped(&self, task: &Task) -> Answer<ExitStatus> {
        let id = self.find(task.id).await?;
        let grace = task.spec.container.stop_grace();
        let seconds = config::whole_seconds(grace);
        let options = StopContainerOptionsBuilder::default().t(seconds).build();
        let call = self.docker()?.stop_container(&id, Some(options));
        let result = within(grace.saturating_add(STOP_TIME_EXTRA), call).await;
        self.forget_absent(task.id, result.map_err(|failure| failure.of_look(task.id)))?;
        match state::of_inspect(&self.look(task.id).await?).0 {
            RunState::Exited(exit) => Ok(exit),
            RunState::Created => Ok(ExitStatus::default()),
            RunState::Running { .. } => Err(ControllerError::Unavailable("it runs on after its stop".into())),
        }
    }

    async fn removed(&self, task: TaskId) -> Answer<()> {
        let _made = self.making(task).lock_owned().await;
        let id = match self.find(task).await {
            Ok(id) => id,
            Err(ControllerError::NotFound(_)) => {
                self.bridges.look(self.docker()?).await;
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        let options = RemoveContainerOptionsBuilder::default().force(true).v(true).build();
        let call = self.docker()?.remove_container(&id, Some(options));
        match within(CHANGE_TIME_MAX, call).await.map_err(|failure| failure.of_look(task)) {
            Ok(()) | Err(ControllerError::NotFound(_)) => {
                self.known().remove(&task);
                self.bridges.look(self.docker()?).await;
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}

impl Controller for DockerController {
    fn describe(&self) -> BoxFuture<'_, Answer<NodeDescription>> {
        Box::pin(async {
            let info = within(LOOK_TIME_MAX, self.docker()?.info()).await;
            Ok(describe::of_info(info.map_err(Failure::unavailable)?))
        })
    }

    fn use_images(&self, source: Arc<dyn ImageSource>) {
        // The node has one source for as long as it lives.
        let _ = self.images.set(source);
    }

    fn give_files(&self, task: TaskId, files: Vec<TaskFile>) -> BoxFuture<'_, Answer<()>> {
        self.given.lock().insert(task);
        let put = self.files.put(task, &files);
        let refused =
            |error: std::io::Error| ControllerError::Task(format!("its secrets and configs: {error}"));
        Box::pin(std::future::ready(put.map_err(refused)))
    }

    fn forget_files(&self, task: TaskId) {
        self.given.lock().remove(&task);
        self.files.remove(task);
    }

    fn prepare<'a>(&'a self, task: &'a Task, progress: Progress) -> BoxFuture<'a, Answer<ContainerStatus>> {
        Box::pin(async move { self.create(task, &progress).await })
    }

    fn start<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Answer<ContainerStatus>> {
        Box::pin(self.start_created(task))
    }

    fn wait_healthy(&self, task: TaskId) -> BoxFuture<'_, Answer<RunState>> {
        Box::pin(self.healthy(task))
    }

    fn addresses(&self, task: TaskId) -> BoxFuture<'_, Answer<Vec<IpAddr>>> {
        Box::pin(async move {
            let cached = self.known().get(&task).map(|known| known.addresses.clone()).unwrap_or_default();
            if cached.is_empty() {
                return Ok(state::addresses(&self.look(task).await?));
            }
            match tokio::time::timeout(ADDRESSES_TIMEOUT, self.look(task)).await {
                Err(_) | Ok(Err(ControllerError::Unavailable(_))) => Ok(cached),
                Ok(container) => Ok(state::addresses(&container?)),
            }
        })
    }

    fn probe(&self) -> BoxFuture<'_, EngineProbe> {
        Box::pin(self.prober.probe(&self.socket))
    }

    fn without_process(&self, containers: BTreeSet<String>) -> BoxFuture<'_, BTreeSet<String>> {
        Box::pin(self.processes.without_process(containers))
    }

    fn volumes(&self) -> BoxFuture<'_, Answer<BTreeMap<String, VolumeScope>>> {
        Box::pin(async { volumes::list(self.docker()?).await })
    }

    fn volumes_changed(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.volume_events.changed(&self.socket))
    }

    fn wait(&self, task: TaskId) -> BoxFuture<'_, Answer<ExitStatus>> {
        Box::pin(self.ended(task))
    }

    fn stop<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Answer<ExitStatus>> {
        Box::pin(self.stopped(task))
    }

    fn stop_leased(&self, tracked: BTreeSet<TaskId>) -> BoxFuture<'_, Answer<()>> {
        Box::pin(async move {
            let (docker, leased) = (self.docker()?, self.list_with_label(labels::LEASE.into()).await?);
            let stops = leased.iter().filter(|it| !tracked.contains(&it.task_id)).map(|it| async move {
                // Without options, the engine uses the container's own grace period.
                let call = docker.stop_container(&it.status.container_id, None);
                within(CHANGE_TIME_MAX, call).await.map_err(Failure::unavailable)
            });
            futures_util::future::join_all(stops).await.into_iter().collect()
        })
    }

    fn remove(&self, task: TaskId) -> BoxFuture<'_, Answer<()>> {
        Box::pin(self.removed(task))
    }

    fn inspect(&self, task: TaskId) -> BoxFuture<'_, Answer<LocalContainer>> {
        Box::pin(async move {
            let _made = self.making(task).lock_owned().await;
            let (state, status) = state::of_inspect(&self.look(task).await?);
            Ok(LocalContainer { task_id: task, state, status })
        })
    }

    fn list(&self) -> BoxFuture<'_, Answer<Vec<LocalContainer>>> {
        Box::pin(async {
            let listed = self.list_labelled(None).await?;
            let lives = |container: &&LocalContainer| !matches!(container.state, RunState::Exited(_));
            let living: BTreeSet<TaskId> =
                listed.iter().filter(lives).map(|container| container.task_id).collect();
            self.files.keep_only(|task| living.contains(&task) || self.given.lock().contains(&task));
            Ok(listed)
        })
    }

    fn restore_networks<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Answer<()>> {
        Box::pin(async move {
            // One that was removed meanwhile needs none, and would not let go of them.
            self.look(task.id).await?;
            self.bridges.make(self.docker()?, &task.networks).await.map(drop)
        })
    }

    fn tidy_networks<'a>(
        &'a self,
        removed: &'a BTreeSet<NetworkId>,
    ) -> BoxFuture<'a, Answer<BTreeSet<NetworkId>>> {
        Box::pin(async move { self.bridges.tidy(self.docker()?, removed).await })
    }

    fn leave_networks(&self) -> BoxFuture<'_, Answer<()>> {
        Box::pin(async { self.bridges.leave(self.docker()?).await })
    }

    fn standalone(&self) -> Option<&dyn StandaloneContainers> {
        Some(self)
    }
}

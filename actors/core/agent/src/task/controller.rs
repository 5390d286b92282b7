//! The container runtime interface. The Docker, child process and simulator runtimes implement it
//! and pass the same conformance suite.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::template::TaskFile;
use shoal_model::{
    BoxFuture, ContainerFault, ContainerStatus, ListedVolume, NetworkId, NodeDescription, Task, TaskId,
};
use shoal_state::storage::{DrillRunner, ReplicaStore, TaskImage, VolumeStore};

use super::EngineProbe;
use super::standalone::StandaloneContainers;
use crate::image::{ImageSource, ImageStore};

/// Callback for progress messages, such as "pulling layer 2 of 5".
pub type Progress = Arc<dyn Fn(String) + Send + Sync>;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ControllerError {
    /// A permanent error caused by the task, such as a missing image or an invalid mount.
    #[error("{0}")]
    Task(String),
    /// The runtime is unresponsive or restarting. The operation is retried and the task does not
    /// fail.
    #[error("container runtime unavailable: {0}")]
    Unavailable(String),
    /// A volume of the task does not have its data. The operation is retried.
    #[error("{0}")]
    Blocked(String),
    /// The task has no container.
    #[error("task {0} has no container")]
    NotFound(TaskId),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExitStatus {
    pub code: i64,
    /// Whether the container was killed for running out of memory.
    pub oom_killed: bool,
    /// The runtime's error message, or empty if there is none.
    pub error: String,
}

impl ExitStatus {
    /// Copies the exit code and the out-of-memory flag into `container` and clears its PID.
    pub fn record(&self, container: &mut ContainerStatus) {
        container.pid = None;
        container.exit_code = Some(self.code);
        if self.oom_killed {
            container.fault = ContainerFault::OutOfMemory;
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RunState {
    /// Created but not started.
    Created,
    /// Running. `healthy` is `None` without a health check, and `Some(false)` until the first check
    /// passes.
    Running {
        healthy: Option<bool>,
    },
    Exited(ExitStatus),
}

/// A container that is labeled with this node's ID and a task ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalContainer {
    pub task_id: TaskId,
    pub state: RunState,
    pub status: ContainerStatus,
}

/// The result of [`Controller::remove_unused_images`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CleanupOutcome {
    /// The runtime never removes images.
    Unsupported,
    /// There is enough disk space, or the runtime has fetched no images.
    NotNeeded,
    /// Disk space was low or uploads had expired, and this number of images was removed.
    Removed(u64),
}

/// A node's container runtime. It only touches containers that carry the node's label.
pub trait Controller: Send + Sync + 'static {
    /// Returns the node's resources, platform and engine. The caller fills in `hostname` and
    /// `addr`.
    fn describe(&self) -> BoxFuture<'_, Result<NodeDescription, ControllerError>>;

    /// Sets the source from which the runtime fetches images. Does nothing by default.
    fn use_images(&self, _source: Arc<dyn ImageSource>) {}

    /// Returns `None` if the runtime has no images.
    fn image_store(&self) -> Option<&dyn ImageStore> {
        None
    }

    /// Removes images that the runtime has fetched and that neither the cluster nor the user needs:
    /// uploads always, and others if disk space is low.
    fn remove_unused_images(&self) -> BoxFuture<'_, Result<CleanupOutcome, ControllerError>> {
        Box::pin(std::future::ready(Ok(CleanupOutcome::Unsupported)))
    }

    /// Fetches the image and the project files of a task that this node is about to get, while its
    /// predecessor still runs. Does nothing by default.
    fn prefetch_image<'a>(&'a self, _image: &'a TaskImage) -> BoxFuture<'a, Result<(), ControllerError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Stores a task's secrets and configs before its container is created. They are kept only in
    /// memory, until `remove_files` is called.
    fn store_files(&self, _task: TaskId, files: Vec<TaskFile>) -> BoxFuture<'_, Result<(), ControllerError>> {
        let why = "secrets and configs need a container engine, and this node has none";
        let given = if files.is_empty() { Ok(()) } else { Err(ControllerError::Task(why.to_owned())) };
        Box::pin(std::future::ready(given))
    }

    /// Removes a finished task's secrets and configs from the host, whether or not the task
    /// started.
    fn remove_files(&self, _task: TaskId) {}

    /// Pulls the image if needed and creates the container without starting it. Idempotent: an
    /// existing container is left unchanged, and its status has a PID or exit code if it was
    /// started. A runtime with volumes calls [`check_claims`](super::check_claims) just before the
    /// creation, for which the engine would create missing volumes.
    fn prepare<'a>(
        &'a self,
        task: &'a Task,
        progress: Progress,
    ) -> BoxFuture<'a, Result<ContainerStatus, ControllerError>>;

    /// Starts the prepared container. Succeeds if it is already running.
    fn start<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ContainerStatus, ControllerError>>;

    /// Waits until the container is healthy or has exited. Returns immediately without a health
    /// check. An unhealthy container counts as exited, as in [`wait`](Self::wait), unless the task
    /// has [`Startup::Compose`](shoal_model::Startup::Compose).
    fn wait_healthy<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<RunState, ControllerError>>;

    /// Waits until the container exits. If it becomes unhealthy first, returns a failed exit status
    /// with an error message, although the container may still be running. The time of the task's
    /// status is that at which it became ready.
    fn wait<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ExitStatus, ControllerError>>;

    /// Checks whether the engine responds. Does not return while the engine hangs.
    fn probe(&self) -> BoxFuture<'_, EngineProbe> {
        Box::pin(std::future::ready(EngineProbe::Responded))
    }

    /// Returns the subset of the given container IDs that certainly have no process. Works without
    /// the engine.
    fn without_process(&self, _containers: BTreeSet<String>) -> BoxFuture<'_, BTreeSet<String>> {
        Box::pin(std::future::ready(BTreeSet::new()))
    }

    /// Lists the named volumes that store persistent data. A failure must not be returned as an
    /// empty list.
    fn volumes(&self) -> BoxFuture<'_, Result<BTreeMap<String, ListedVolume>, ControllerError>> {
        Box::pin(std::future::ready(Ok(BTreeMap::new())))
    }

    /// Stops the containers of at-most-one tasks, except those in `tracked`. The node cannot renew
    /// the lease of a container whose task it does not track.
    fn stop_leased(&self, _tracked: BTreeSet<TaskId>) -> BoxFuture<'_, Result<(), ControllerError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Resolves when [`volumes`](Self::volumes) may have changed since this future was first
    /// polled.
    fn volumes_changed(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    /// Returns access to the data of local volumes, or `None` if the runtime has no volumes.
    fn volume_store(&self) -> Option<Arc<dyn VolumeStore>> {
        None
    }

    /// Returns access to the replicas of volumes, or `None` if the runtime has no volumes.
    fn replica_store(&self) -> Option<Arc<dyn ReplicaStore>> {
        None
    }

    /// Returns the interface for testing backups, or `None` if the runtime has no volumes.
    fn drill_runner(&self) -> Option<&dyn DrillRunner> {
        None
    }

    /// Returns the total time for which each task has been paused for recovery points, including a
    /// pause in progress.
    fn paused_times(&self) -> BTreeMap<TaskId, Duration> {
        BTreeMap::new()
    }

    /// Returns whether tasks must drain their connections before they are stopped.
    fn drains(&self) -> bool {
        false
    }

    /// Stops routing traffic to the task and waits for open connections to finish, up to the
    /// service's drain timeout.
    fn drain<'a>(&'a self, _task: &'a Task) -> BoxFuture<'a, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Returns the addresses at which this host can reach the running container, if any. Those in
    /// overlay networks are not among them.
    fn addresses(&self, _task: TaskId) -> BoxFuture<'_, Result<Vec<IpAddr>, ControllerError>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// Sends the stop signal, kills the container after the grace period, and returns its exit
    /// status.
    fn stop<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ExitStatus, ControllerError>>;

    /// Removes the container and those of its anonymous volumes that the cluster has not named,
    /// killing it if necessary. Succeeds if it does not exist.
    fn remove(&self, task: TaskId) -> BoxFuture<'_, Result<(), ControllerError>>;

    fn inspect(&self, task: TaskId) -> BoxFuture<'_, Result<LocalContainer, ControllerError>>;

    /// Lists this node's containers, including exited ones.
    fn list(&self) -> BoxFuture<'_, Result<Vec<LocalContainer>, ControllerError>>;

    /// Removes networks that no container needs and returns the ones that remain. A network in
    /// `removed` is deleted even if exited containers still refer to it.
    fn prune_networks<'a>(
        &'a self,
        _removed: &'a BTreeSet<NetworkId>,
    ) -> BoxFuture<'a, Result<BTreeSet<NetworkId>, ControllerError>> {
        Box::pin(std::future::ready(Ok(BTreeSet::new())))
    }

    /// Creates the runtime's part of the data path unless it exists: the gateway bridge of a Docker
    /// engine. Returns the name of its interface if the bridge existed.
    fn create_gateway(&self) -> BoxFuture<'_, Result<Option<String>, ControllerError>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Removes all cluster networks from the runtime. Called when the node leaves, after its tasks
    /// have been removed.
    fn leave_networks(&self) -> BoxFuture<'_, Result<(), ControllerError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns the standalone container interface, or `None` if the runtime does not support it.
    fn standalone(&self) -> Option<&dyn StandaloneContainers> {
        None
    }
}

//! What a container runtime must be able to do. Implemented by the Docker engine, by plain child
//! processes, and by the simulator; all pass the same suite.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;

use super::standalone::StandaloneContainers;
use super::{EngineProbe, TaskFile};
use crate::model::{ContainerFault, ContainerStatus, NetworkId, NodeDescription, Task, TaskId, VolumeScope};

pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Receives a line of progress ("pulling layer 2 of 5") while a step runs.
pub type Progress = Arc<dyn Fn(String) + Send + Sync>;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ControllerError {
    /// The task itself is at fault (no such image, bad mount): trying again is useless.
    #[error("{0}")]
    Task(String),
    /// The runtime does not answer or is restarting: the step is tried again, the task is not blamed.
    #[error("container runtime unavailable: {0}")]
    Unavailable(String),
    /// There is no container of that task.
    #[error("no container of task {0}")]
    NotFound(TaskId),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExitStatus {
    pub code: i64,
    /// Killed for lack of memory.
    pub oom_killed: bool,
    /// The runtime's error text; empty if there is none.
    pub error: String,
}

impl ExitStatus {
    /// Record it on its container.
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
    /// Made, not started.
    Created,
    /// Runs; `healthy` is `None` without a health check, and `Some(false)` until the first success.
    Running {
        healthy: Option<bool>,
    },
    Exited(ExitStatus),
}

/// A container found on this node that bears this node's and a task's label.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalContainer {
    pub task_id: TaskId,
    pub state: RunState,
    pub status: ContainerStatus,
}

/// Where a runtime gets images that it lacks, before it asks a registry.
pub trait ImageSource: Send + Sync + 'static {
    /// Give this node's engine the image of a task that is to run here. Returns whether anybody had it.
    fn load<'a>(&'a self, task: TaskId, image: &'a str) -> BoxFuture<'a, Result<bool, String>>;
}

/// A container runtime, seen by one node: it only ever touches containers that carry the node's label.
pub trait Controller: Send + Sync + 'static {
    /// What this node has and is: resources, platform, engine. `hostname` and `addr` are filled in by the caller.
    fn describe(&self) -> BoxFuture<'_, Result<NodeDescription, ControllerError>>;

    /// Ask there for images from now on.
    fn use_images(&self, _source: Arc<dyn ImageSource>) {}

    /// Keep the secrets and configs of a task for its container, which is made next: in memory alone, and until they are forgotten.
    fn give_files(&self, _task: TaskId, files: Vec<TaskFile>) -> BoxFuture<'_, Result<(), ControllerError>> {
        let why = "secrets and configs need a container engine, and this node has none";
        let given = if files.is_empty() { Ok(()) } else { Err(ControllerError::Task(why.to_owned())) };
        Box::pin(std::future::ready(given))
    }

    /// The task has ended, however far it came: nothing of its secrets and configs stays on this host.
    fn forget_files(&self, _task: TaskId) {}

    /// Fetch the image if it is missing and make the container, not started. Doing it twice is fine: one that is there already is left as it
    /// is, and its status has a process id or an exit code if it was started.
    fn prepare<'a>(
        &'a self,
        task: &'a Task,
        progress: Progress,
    ) -> BoxFuture<'a, Result<ContainerStatus, ControllerError>>;

    /// Start the prepared container. Starting a running one is fine.
    fn start<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ContainerStatus, ControllerError>>;

    /// Wait until the container is healthy (at once if there is no health check), or has ended. One that was found unhealthy
    /// for good counts as ended, as with [`wait`](Self::wait).
    fn wait_healthy(&self, task: TaskId) -> BoxFuture<'_, Result<RunState, ControllerError>>;

    /// Wait until the container ends. With a health check it also returns, as a failed exit, once unhealthy:
    /// then with an error text, and the container may still run.
    fn wait(&self, task: TaskId) -> BoxFuture<'_, Result<ExitStatus, ControllerError>>;

    /// Checks whether the engine responds. Does not return while the engine hangs.
    fn probe(&self) -> BoxFuture<'_, EngineProbe> {
        Box::pin(std::future::ready(EngineProbe::Responded))
    }

    /// Returns those of the container IDs that certainly have no process, without using the engine.
    fn without_process(&self, _containers: BTreeSet<String>) -> BoxFuture<'_, BTreeSet<String>> {
        Box::pin(std::future::ready(BTreeSet::new()))
    }

    /// Lists the named volumes that keep data. A failure must not be returned as an empty list.
    fn volumes(&self) -> BoxFuture<'_, Result<BTreeMap<String, VolumeScope>, ControllerError>> {
        Box::pin(std::future::ready(Ok(BTreeMap::new())))
    }

    /// Stops the containers of at-most-one tasks, except those in `tracked`. Without its task, the node
    /// cannot renew a container's lease.
    fn stop_leased(&self, _tracked: BTreeSet<TaskId>) -> BoxFuture<'_, Result<(), ControllerError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Resolves when [`volumes`](Self::volumes) may have changed since this future was first polled.
    fn volumes_changed(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    /// Whether tasks have traffic that must end before they are stopped.
    fn drains(&self) -> bool {
        false
    }

    /// Give the task no more traffic, and wait until what is under way has ended, for as long as its service allows.
    fn drain<'a>(&'a self, _task: &'a Task) -> BoxFuture<'a, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Addresses at which the running container answers on this host; none if nobody can reach it.
    fn addresses(&self, _task: TaskId) -> BoxFuture<'_, Result<Vec<IpAddr>, ControllerError>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// Ask it to stop with its stop signal, kill it after the grace, and return how it ended.
    fn stop<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ExitStatus, ControllerError>>;

    /// Remove the container, killing it if need be, with its anonymous volumes. A missing one is fine.
    fn remove(&self, task: TaskId) -> BoxFuture<'_, Result<(), ControllerError>>;

    fn inspect(&self, task: TaskId) -> BoxFuture<'_, Result<LocalContainer, ControllerError>>;

    /// All of this node's containers, ended ones too.
    fn list(&self) -> BoxFuture<'_, Result<Vec<LocalContainer>, ControllerError>>;

    /// Remove what the runtime has of networks that no container needs, and tell of which it still has something. Those
    /// in `removed` are no more: containers that have ended do not need them.
    fn tidy_networks<'a>(
        &'a self,
        _removed: &'a BTreeSet<NetworkId>,
    ) -> BoxFuture<'a, Result<BTreeSet<NetworkId>, ControllerError>> {
        Box::pin(std::future::ready(Ok(BTreeSet::new())))
    }

    /// Make the networks of a prepared container again that its engine has lost since.
    fn restore_networks<'a>(&'a self, _task: &'a Task) -> BoxFuture<'a, Result<(), ControllerError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Remove all that the runtime has of the cluster's networks: the node leaves, and its tasks are gone.
    fn leave_networks(&self) -> BoxFuture<'_, Result<(), ControllerError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Its standalone containers; none where there cannot be any.
    fn standalone(&self) -> Option<&dyn StandaloneContainers> {
        None
    }
}

//! A `Controller` that runs tasks as plain processes instead of containers.

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use shoal_agent::task::{Controller, ControllerError, ExitStatus, LocalContainer, Progress, RunState};
use shoal_model::{
    BoxFuture, ContainerStatus, EngineInfo, NodeDescription, NodeId, Platform, Resources, Task, TaskId,
};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::cgroup;
use crate::group::{kill_all, signal};
use crate::launch::Launch;
use crate::log_writer::LogWriter;
use crate::proc::{self, ProcessId};
use crate::record::{Record, TaskDir};

/// Poll interval for a process that an earlier run of the daemon started. It is not a child of this
/// daemon, so its exit cannot be awaited.
const ADOPTED_POLL: Duration = Duration::from_millis(250);
/// Fallback poll interval for a child process, whose exit also wakes the waiter directly.
const CHILD_POLL: Duration = Duration::from_secs(30);
/// Maximum time to wait for the wrapper shell (see `launch.rs`) to install its signal handlers.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
const SETTLE_POLL: Duration = Duration::from_millis(2);
/// Maximum time to wait for a killed process to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs tasks as plain child processes.
pub struct ProcessController {
    dir: PathBuf,
    node: NodeId,
    hostname: String,
    programs: BTreeMap<String, Vec<String>>,
    logs: LogWriter,
    /// Per-task flag that becomes `true` when the child process exits.
    ends: Mutex<BTreeMap<TaskId, watch::Receiver<bool>>>,
}

impl ProcessController {
    /// Opens the controller for `node`, with one subdirectory per task in `dir`, and adopts
    /// processes that are still running.
    ///
    /// `log_writer` is a command line that runs [`write_logs`](crate::write_logs). The directory is
    /// appended as its last argument.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be created or read.
    pub fn open(dir: &Path, node: NodeId, hostname: &str, log_writer: Vec<String>) -> io::Result<Self> {
        // Make the path absolute, because the log writer has a different working directory.
        let dir = std::path::absolute(dir)?;
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        TaskDir::clean(&dir)?;
        Ok(Self {
            node,
            hostname: hostname.to_string(),
            programs: BTreeMap::new(),
            logs: LogWriter::new(log_writer, &dir),
            dir,
            ends: Mutex::default(),
        })
    }

    /// Maps an image name to a program. A task with that image and no command runs `arguments`
    /// followed by its own arguments.
    #[must_use]
    pub fn with_program(mut self, image: &str, arguments: Vec<String>) -> Self {
        self.programs.insert(image.to_string(), arguments);
        self
    }

    /// Returns the task's directory, which holds `stdout.log`, `stderr.log` and their rotated `.1`
    /// files.
    #[must_use]
    pub fn task_dir(&self, task: TaskId) -> PathBuf {
        self.dir.join(task.to_string())
    }

    fn ends(&self) -> MutexGuard<'_, BTreeMap<TaskId, watch::Receiver<bool>>> {
        self.ends.lock()
    }

    fn launch(&self, task: &Task) -> Result<Launch, ControllerError> {
        Launch::of(task, &self.hostname, &self.programs).map_err(ControllerError::Task)
    }

    fn read(&self, task: TaskId) -> Result<(TaskDir, Record), ControllerError> {
        let dir = TaskDir::new(&self.dir, task);
        let record = dir.read().map_err(unavailable)?.ok_or(ControllerError::NotFound(task))?;
        if record.node != self.node.to_string() {
            return Err(ControllerError::NotFound(task));
        }
        Ok((dir, record))
    }

    fn inspect_container(&self, task: TaskId) -> Result<LocalContainer, ControllerError> {
        let (dir, record) = self.read(task)?;
        let (state, pid) = dir.state(&record);
        let mut status = ContainerStatus { container_id: record.name, pid, ..ContainerStatus::default() };
        if let RunState::Exited(exit) = &state {
            exit.record(&mut status);
        }
        Ok(LocalContainer { task_id: task, state, status })
    }

    fn make(&self, task: &Task) -> Result<ContainerStatus, ControllerError> {
        match self.inspect_container(task.id) {
            Ok(found) => return Ok(found.status),
            Err(ControllerError::NotFound(_)) => {}
            Err(error) => return Err(error),
        }
        self.launch(task)?;
        let (name, node) = (task.name(), self.node.to_string());
        let record = Record { name, node, process: None, killed: false, cgroups: Vec::new() };
        TaskDir::new(&self.dir, task.id).write(&record).map_err(unavailable)?;
        Ok(ContainerStatus { container_id: record.name, ..ContainerStatus::default() })
    }

    async fn run(&self, task: &Task) -> Result<ContainerStatus, ControllerError> {
        let found = self.inspect_container(task.id)?;
        if found.state != RunState::Created {
            return Ok(found.status);
        }
        let (dir, mut record) = self.read(task.id)?;
        let launch = self.launch(task)?;
        let limits = &task.spec.resources.limits;
        if cgroup::is_required(limits) {
            let (groups, limit_errors) = cgroup::make(&task.id.to_string(), limits);
            record.cgroups = groups;
            dir.write(&record).map_err(unavailable)?;
            for problem in limit_errors {
                tracing::warn!(task = %task.id, problem, "failed to apply resource limit; running the task without it");
            }
        }
        let output = self.logs.pipes(task.id).map_err(unavailable)?;
        let spawned = launch.spawn(&dir, task, &record.cgroups, output);
        let mut child =
            spawned.map_err(|error| ControllerError::Task(format!("failed to start process: {error}")))?;
        record.process = child.id().and_then(ProcessId::of);
        let (ended, end) = watch::channel(false);
        self.ends().insert(task.id, end);
        tokio::spawn(async move {
            // The exit code is read from the exit file. This only reaps the shell and wakes
            // waiters.
            let _ = child.wait().await;
            let _ = ended.send(true);
        });
        dir.write(&record).map_err(unavailable)?;
        if let Some(process) = &record.process {
            // A signal sent before the shell has set its traps would kill it and lose the exit
            // code.
            let deadline = Instant::now() + SETTLE_TIMEOUT;
            while !dir.is_settled(process) && Instant::now() < deadline {
                tokio::time::sleep(SETTLE_POLL).await;
            }
        }
        let pid = record.process.map(|process| process.pid);
        Ok(ContainerStatus { container_id: record.name, pid, ..ContainerStatus::default() })
    }

    async fn ended(&self, task: TaskId) -> Result<ExitStatus, ControllerError> {
        loop {
            // Get the receiver before checking the state, so that an exit in between is not missed.
            let end = self.ends().get(&task).cloned();
            if let RunState::Exited(exit) = self.inspect_container(task)?.state {
                return Ok(exit);
            }
            match end {
                Some(mut end) if !*end.borrow() => {
                    // Check the state again after an exit, a dropped sender or a timeout.
                    let _ = tokio::time::timeout(CHILD_POLL, end.wait_for(|ended| *ended)).await;
                }
                _ => tokio::time::sleep(ADOPTED_POLL).await,
            }
        }
    }

    fn process(&self, task: TaskId) -> Result<Option<ProcessId>, ControllerError> {
        let (dir, record) = self.read(task)?;
        Ok(match dir.state(&record) {
            (RunState::Running { .. }, Some(pid)) => ProcessId::of(pid),
            _ => None,
        })
    }

    async fn stopped(&self, task: &Task) -> Result<ExitStatus, ControllerError> {
        if self.inspect_container(task.id)?.state == RunState::Created {
            return Ok(ExitStatus::default());
        }
        if let Some(process) = self.process(task.id)? {
            // Fall back to SIGTERM if the spec is no longer valid, for example because another
            // version started the task.
            let number = self.launch(task).map_or(libc::SIGTERM, |launch| launch.stop_signal());
            signal(&process, number).map_err(unavailable)?;
            let grace = task.spec.container.stop_grace();
            if let Ok(result) = tokio::time::timeout(grace, self.ended(task.id)).await {
                return result;
            }
        }
        self.kill(task.id).await
    }

    async fn kill(&self, task: TaskId) -> Result<ExitStatus, ControllerError> {
        let deadline = Instant::now() + KILL_TIMEOUT;
        while let Some(process) = self.process(task)? {
            let (dir, record) = self.read(task)?;
            if !record.killed {
                dir.write(&Record { killed: true, ..record }).map_err(unavailable)?;
            }
            signal(&process, libc::SIGKILL).map_err(unavailable)?;
            if Instant::now() >= deadline {
                return Err(ControllerError::Unavailable(format!(
                    "process {} did not exit after SIGKILL",
                    process.pid
                )));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        match self.inspect_container(task)?.state {
            RunState::Exited(exit) => Ok(exit),
            _ => Ok(ExitStatus::default()),
        }
    }

    async fn removed(&self, task: TaskId) -> Result<(), ControllerError> {
        let (dir, record) = match self.read(task) {
            Ok(found) => found,
            Err(ControllerError::NotFound(_)) => return Ok(()),
            Err(error) => return Err(error),
        };
        self.kill(task).await?;
        let deadline = Instant::now() + KILL_TIMEOUT;
        loop {
            kill_all(&cgroup::members(&record.cgroups));
            match cgroup::remove(&record.cgroups) {
                Ok(()) => break,
                Err(error) if Instant::now() >= deadline => return Err(unavailable(error)),
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
        dir.remove().map_err(unavailable)?;
        self.ends().remove(&task);
        Ok(())
    }

    fn all(&self) -> Result<Vec<LocalContainer>, ControllerError> {
        let mut found = Vec::new();
        for entry in std::fs::read_dir(&self.dir).map_err(unavailable)? {
            let name = entry.map_err(unavailable)?.file_name();
            let Some(task) = name.to_str().and_then(|name| name.parse::<TaskId>().ok()) else { continue };
            match self.inspect_container(task) {
                Ok(container) => found.push(container),
                Err(ControllerError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }
}

/// Maps disk and kernel errors to `Unavailable`, because they are not the task's fault.
fn unavailable(error: io::Error) -> ControllerError {
    ControllerError::Unavailable(error.to_string())
}

impl Controller for ProcessController {
    fn describe(&self) -> BoxFuture<'_, Result<NodeDescription, ControllerError>> {
        let cpus = std::thread::available_parallelism().map_or(1, |cpus| cpus.get() as u64);
        let description = NodeDescription {
            hostname: self.hostname.clone(),
            platform: Platform { os: "linux".into(), architecture: std::env::consts::ARCH.into() },
            resources: Resources {
                nano_cpus: cpus * 1_000_000_000,
                memory_bytes: proc::memory_bytes(),
                ..Resources::default()
            },
            engine: EngineInfo { version: "process".into(), ..EngineInfo::default() },
            addr: String::new(),
        };
        Box::pin(async { Ok(description) })
    }

    fn prepare<'a>(
        &'a self,
        task: &'a Task,
        _progress: Progress,
    ) -> BoxFuture<'a, Result<ContainerStatus, ControllerError>> {
        Box::pin(async move {
            if let Some(membership) = task.networks.first() {
                let message = format!(
                    "network {}: networks require a container engine, because processes share the \
                     host's addresses",
                    membership.network.name
                );
                return Err(ControllerError::Task(message));
            }
            self.make(task)
        })
    }

    fn start<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ContainerStatus, ControllerError>> {
        Box::pin(self.run(task))
    }

    fn wait_healthy<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<RunState, ControllerError>> {
        // Tasks with health checks are rejected, so any running process counts as healthy.
        Box::pin(async move { Ok(self.inspect_container(task.id)?.state) })
    }

    fn addresses(&self, _: TaskId) -> BoxFuture<'_, Result<Vec<IpAddr>, ControllerError>> {
        // Processes share the host's network.
        Box::pin(std::future::ready(Ok(vec![IpAddr::V4(Ipv4Addr::LOCALHOST)])))
    }

    fn wait<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ExitStatus, ControllerError>> {
        Box::pin(self.ended(task.id))
    }

    fn stop<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ExitStatus, ControllerError>> {
        Box::pin(self.stopped(task))
    }

    fn remove(&self, task: TaskId) -> BoxFuture<'_, Result<(), ControllerError>> {
        Box::pin(self.removed(task))
    }

    fn inspect(&self, task: TaskId) -> BoxFuture<'_, Result<LocalContainer, ControllerError>> {
        Box::pin(async move { self.inspect_container(task) })
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<LocalContainer>, ControllerError>> {
        Box::pin(async move { self.all() })
    }
}

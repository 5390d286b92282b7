//! Pauses the containers that write to the volumes of a round, and runs their commands.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bollard::models::{ContainerSummary, ContainerSummaryStateEnum as Status};
use bollard::query_parameters::InspectContainerOptions;
use shoal_model::labels::{Label, PointCommands, VOLUME_AFTER, VOLUME_BEFORE, VOLUME_PAUSE};
use shoal_state::storage::{Round, VolumeError};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::timeout;

use super::capture::{Paused, Writers};
use super::output::Output as _;
use super::pipe::Pipe;
use super::{VolumeData, engine_error};
use crate::call::{INSPECT_TIMEOUT, within};
use crate::exec::{CommandError, execute};
use crate::freezer::{Cgroup, interrupted};
use crate::labels::{TASK_ID, task_of};

const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// The containers of a round. Its methods block, and must run outside the runtime.
pub(super) struct Containers {
    pub(super) data: VolumeData,
    pub(super) round: Round,
    pub(super) runtime: Handle,
    /// Keeps the commands of other rounds from changing the files that this one captures.
    pub(super) turns: Arc<Mutex<()>>,
    pub(super) turn: Option<OwnedMutexGuard<()>>,
}

pub(super) fn is_running(container: &ContainerSummary) -> bool {
    matches!(container.state, Some(Status::RUNNING | Status::PAUSED))
}

impl Containers {
    /// Returns the containers that mount one of the volumes, running or not, by ID.
    async fn list(&self) -> Result<BTreeMap<String, ContainerSummary>, VolumeError> {
        let mut all = BTreeMap::new();
        for volume in &self.round.volumes {
            let users = self.data.users(&volume.name, true).await?;
            all.extend(users.into_iter().filter_map(|user| Some((user.id.clone()?, user))));
        }
        Ok(all)
    }

    /// Returns whether each container that can write to the volumes is running, by ID.
    async fn writers(&self) -> Result<BTreeMap<String, bool>, VolumeError> {
        let mut writers = BTreeMap::<String, ContainerSummary>::new();
        for volume in &self.round.volumes {
            let found = self.data.writers(&volume.name).await?;
            writers.extend(found.into_iter().filter_map(|it| Some((it.id.clone()?, it))));
        }

        writers.iter().for_each(|(id, container)| self.record_task(id, container));
        Ok(writers.into_iter().map(|(id, container)| (id, is_running(&container))).collect())
    }

    /// Lets the checks in the catalog allow for the pauses of a task's container.
    fn record_task(&self, id: &str, container: &ContainerSummary) {
        if let Some(freezer) = &self.data.freezer
            && let Some(task) = task_of(container).and_then(|task| task.parse().ok())
            && self.data.is_task(container)
        {
            freezer.health.set_task(id, task);
        }
    }

    /// Returns whether a container has been created or started since `writers` were listed.
    fn has_started_since(&self, writers: &BTreeMap<String, bool>) -> io::Result<bool> {
        let later = self.runtime.block_on(self.writers()).map_err(io::Error::other)?;
        Ok(later.iter().any(|(id, is_running)| writers.get(id).is_none_or(|was| *is_running && !was)))
    }

    /// Returns the cgroups of running containers, by ID.
    async fn cgroups(&self, running: &[&String]) -> io::Result<BTreeMap<String, Cgroup>> {
        let mut cgroups = BTreeMap::new();
        for &id in running {
            let inspecting = self.data.docker.inspect_container(id, None::<InspectContainerOptions>);
            let inspected = within(INSPECT_TIMEOUT, inspecting).await;
            let container = inspected.map_err(|failure| io::Error::other(engine_error(&failure)))?;

            let pid = container.state.and_then(|state| state.pid).filter(|pid| *pid > 0);
            cgroups.insert(id.clone(), Cgroup::of(id, pid.ok_or_else(interrupted)?)?);
        }
        Ok(cgroups)
    }

    /// Runs one of the two commands in every container that has it, even after one has failed.
    fn run_commands(
        &self,
        label: &Label<String>,
        select: fn(&PointCommands) -> Option<&String>,
        pipe: &mut Pipe,
    ) -> io::Result<()> {
        let running = async {
            let mut result = Ok(());
            for (task, commands) in &self.round.commands {
                let Some(command) = select(commands) else { continue };
                let is_own = |it: &ContainerSummary| {
                    let label = it.labels.as_ref().and_then(|labels| labels.get(TASK_ID));
                    is_running(it) && self.data.is_task(it) && label == Some(&task.to_string())
                };

                // A skipped command could leave an old or incomplete dump in the recovery point.
                let ended = match self.list().await?.into_iter().find(|(_, it)| is_own(it)) {
                    Some((id, _)) => execute(&self.data.docker, &id, command, commands.timeout).await,
                    None => Err(CommandError::NotRunning),
                };
                let ended =
                    ended.map_err(|cause| VolumeError::Conflict(format!("the command in {label} {cause}")));
                result = result.and(ended);
            }
            result
        };
        self.wait_for(running, pipe).map_err(io::Error::other)
    }

    /// Waits for the commands of other rounds. A cancelled round gives up, so that the threads of
    /// repeated attempts do not pile up behind a command that hangs.
    fn await_turn(&self, pipe: &mut Pipe) -> io::Result<OwnedMutexGuard<()>> {
        let cancelled = pipe.cancelled();
        let waiting = async {
            tokio::select! {
                biased;
                error = cancelled => Err(error),
                turn = Arc::clone(&self.turns).lock_owned() => Ok(turn),
            }
        };
        self.wait_for(waiting, pipe)
    }

    /// Keeps the target waiting until `work` ends, even if the round is cancelled.
    fn wait_for<T>(&self, work: impl Future<Output = T>, pipe: &mut Pipe) -> T {
        let mut work = Box::pin(work);
        loop {
            match self.runtime.block_on(async { timeout(KEEP_ALIVE_INTERVAL, &mut work).await }) {
                Ok(result) => return result,
                Err(_) => drop(pipe.keep_alive()),
            }
        }
    }
}

impl Writers for Containers {
    fn has_commands(&self) -> bool {
        !self.round.commands.is_empty()
    }

    fn run_before(&mut self, pipe: &mut Pipe) -> io::Result<()> {
        if self.has_commands() {
            self.turn = Some(self.await_turn(pipe)?);
        }
        self.run_commands(&VOLUME_BEFORE, |commands| commands.before.as_ref(), pipe)
    }

    fn run_after(&mut self, pipe: &mut Pipe) -> io::Result<()> {
        let Some(_turn) = self.turn.take() else { return Ok(()) };
        self.run_commands(&VOLUME_AFTER, |commands| commands.after.as_ref(), pipe)
    }

    fn pause(&mut self, work: &mut Paused<'_>) -> io::Result<Option<Duration>> {
        let writers = self.runtime.block_on(self.writers()).map_err(io::Error::other)?;
        let running: Vec<_> =
            writers.iter().filter(|(_, is_running)| **is_running).map(|(id, _)| id).collect();

        let Some(limit) = self.round.pause else {
            work(None)?;
            return Ok((running.is_empty() && !self.has_started_since(&writers)?).then_some(Duration::ZERO));
        };

        let pause = if running.is_empty() {
            work(None).map(|()| Duration::ZERO)
        } else {
            let freezer = self.data.freezer.as_ref();
            let freezer = freezer.ok_or_else(|| io::Error::other("this node cannot pause containers"))?;
            let cgroups = self.runtime.block_on(self.cgroups(&running))?;
            freezer.pause(&cgroups, limit, |deadline| work(Some(deadline)))
        };
        let pause = pause.map_err(|error| match error.kind() {
            ErrorKind::TimedOut => io::Error::other(VolumeError::Conflict(format!(
                "copying the last changes needs a pause of more than {limit:?}: run `shoal volume store` on the \
                 volume's host (for a bind mount, keep its directory on XFS or btrfs), or raise {VOLUME_PAUSE}"
            ))),
            _ => error,
        })?;

        if self.has_started_since(&writers)? { Err(interrupted()) } else { Ok(Some(pause)) }
    }
}

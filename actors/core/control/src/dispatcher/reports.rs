//! Validates task status reports and merges them until they are proposed.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use shoal_faults::{Bug, is_injected};
use shoal_model::limits::PORTS_MAX;
use shoal_model::{NodeId, Task, TaskId, TaskState, TaskStatus, WritableMount};
use shoal_state::store::{State, Write};

/// Maximum length of a status message or error, in bytes. Longer texts are truncated.
pub const TEXT_BYTES_MAX: usize = 4096;
/// Maximum length of a container ID, in bytes. Docker's IDs have 64.
const ID_BYTES_MAX: usize = 256;
/// Approximate size limit for the reports in one command, in bytes.
const DRAIN_BYTES: usize = 512 << 10;

/// Reason for rejecting a task status report.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReportRejection {
    /// The task does not exist, or no longer exists.
    #[error("unknown task {0}")]
    UnknownTask(TaskId),
    /// The task is not assigned to the reporting node.
    #[error("task {task} is not assigned to node {node}")]
    NotAssignedToNode {
        task: TaskId,
        /// The reporting node.
        node: NodeId,
    },
    /// Only managers may set this state.
    #[error("task {task} cannot be reported as {}", state.as_str())]
    ManagerOnlyState { task: TaskId, state: TaskState },
}

/// Task status reports waiting to be proposed. Keeps only the most advanced status of each task.
#[derive(Debug, Clone, Default)]
pub struct Reports {
    pending: BTreeMap<TaskId, TaskStatus>,
}

impl Reports {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of tasks with a pending report.
    #[must_use]
    pub fn len(&self) -> usize {
        self.pending.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Queues a node's report for one of its tasks. Reports that change nothing are dropped.
    ///
    /// # Errors
    /// Returns an error if the node may not report this status. An unknown task does not imply a
    /// faulty node, because the task may have just been deleted.
    pub fn take(
        &mut self,
        state: &State,
        node: NodeId,
        id: TaskId,
        mut status: TaskStatus,
    ) -> Result<(), ReportRejection> {
        let task = state.task(id).ok_or(ReportRejection::UnknownTask(id))?;
        if task.node_id != Some(node) || task.status.state < TaskState::Assigned {
            return Err(ReportRejection::NotAssignedToNode { task: id, node });
        }
        let is_node_state = (TaskState::Assigned..=TaskState::Rejected).contains(&status.state);
        if !is_node_state {
            return Err(ReportRejection::ManagerOnlyState { task: id, state: status.state });
        }
        shorten(&mut status);
        if !state.tracks_container_starts()
            && status.state == TaskState::Starting
            && !status.is_unhealthy()
            && let Some(container) = &mut status.container
        {
            container.pid = None;
        }
        if !is_new(task, &status) {
            return Ok(());
        }
        match self.pending.entry(id) {
            Entry::Vacant(entry) => {
                entry.insert(status);
            }
            Entry::Occupied(mut entry) => {
                let known = entry.get();
                if advances(known, &status) {
                    let container = status.container.take().or_else(|| known.container.clone());
                    entry.insert(TaskStatus { container, ..status });
                }
            }
        }
        Ok(())
    }

    /// Removes up to `most` reports and returns them as writes, terminal states first. Skips
    /// reports that have become redundant.
    pub fn drain(&mut self, state: &State, most: usize) -> Vec<Write> {
        let mut ids: Vec<(bool, TaskId)> =
            self.pending.iter().map(|(id, status)| (!status.state.is_terminal(), *id)).collect();
        ids.sort_unstable();
        let mut writes = Vec::with_capacity(most.min(ids.len()));
        let mut bytes = 0;
        for (_, id) in ids {
            if writes.len() >= most || bytes >= DRAIN_BYTES {
                break;
            }
            if let Some(status) = self.pending.remove(&id)
                && state.task(id).is_some_and(|task| is_new(task, &status))
            {
                let write = Write::TaskStatus(id, status);
                bytes += write.bytes_max().unwrap_or_default();
                writes.push(write);
            }
        }
        writes
    }
}

fn is_new(task: &Task, status: &TaskStatus) -> bool {
    advances(&task.status, status)
}

/// Returns whether `next` may follow `known`: a later state, or the same state with other details.
/// Terminal states are final.
fn advances(known: &TaskStatus, next: &TaskStatus) -> bool {
    let back = next.state < known.state && !is_injected(Bug::ObservedStateRegresses);
    !known.state.is_terminal() && !back && next != known
}

/// Truncates the texts and the lists of a status to their limits.
pub fn shorten(status: &mut TaskStatus) {
    truncate(&mut status.message, TEXT_BYTES_MAX);
    truncate(&mut status.error, TEXT_BYTES_MAX);
    if let Some(container) = &mut status.container {
        truncate(&mut container.container_id, ID_BYTES_MAX);
        if container.ports.len() > PORTS_MAX && !is_injected(Bug::ReportedPortsUnlimited) {
            container.ports = container.ports[..PORTS_MAX].to_vec();
        }

        container.mounts.truncate(WritableMount::COUNT_MAX);
        container.mounts.shrink_to_fit();
        for path in container.mounts.iter_mut().flat_map(|it| [&mut it.source, &mut it.target]) {
            truncate(path, WritableMount::PATH_BYTES_MAX);
            *path = path.replace(char::is_control, "?");
        }
    }
}

fn truncate(text: &mut String, most: usize) {
    if text.len() > most {
        let end = (0..=most).rev().find(|end| text.is_char_boundary(*end)).unwrap_or_default();
        // Truncating in place would keep the allocation.
        *text = text[..end].to_owned();
    }
}

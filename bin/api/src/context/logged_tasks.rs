//! The removed tasks whose lines the logs of a service have recently included.
//!
//! The Docker CLI inspects the task of each line, and aborts if it does not exist.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_agent::logs::FoundLine;
use shoal_model::{NodeId, ServiceId, TaskId};
use tokio::time::Instant;

/// Far more tasks than fit into the buffers of one response.
const TASKS_MAX: usize = 4_096;
const LIFETIME: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy)]
pub(crate) struct LoggedTask {
    pub(crate) id: TaskId,
    pub(crate) service: ServiceId,
    pub(crate) node: NodeId,
    /// `None` for the task of a global service.
    pub(crate) slot: Option<u64>,
}

#[derive(Default)]
pub(crate) struct LoggedTasks(Mutex<VecDeque<(Instant, LoggedTask)>>);

impl LoggedTasks {
    pub(crate) fn add(&self, FoundLine { node, source, .. }: &FoundLine) {
        let slot = source.name.rsplit('.').next().and_then(|slot| slot.parse().ok());
        let mut tasks = self.0.lock();
        tasks.push_back((
            Instant::now(),
            LoggedTask { id: source.task, service: source.service, node: *node, slot },
        ));
        if tasks.len() > TASKS_MAX {
            tasks.pop_front();
        }
    }

    pub(crate) fn get(&self, id: TaskId) -> Option<LoggedTask> {
        let tasks = self.0.lock();
        tasks.iter().rfind(|(at, task)| task.id == id && at.elapsed() < LIFETIME).map(|(_, task)| *task)
    }
}

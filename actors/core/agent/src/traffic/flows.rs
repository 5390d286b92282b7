//! What a node reports, on request, about the connections and requests of its tasks.

use std::cmp::Reverse;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use shoal_model::{Protocol, ServiceId, TaskId};

use super::paths::{PathCounts, PathLabel, top_paths};

/// These limits keep a report within the 64 KiB of a worker's response.
const TASKS_MAX: usize = 400;
const FLOWS_MAX: usize = 1_000;
/// Maximum number of paths that are reported for one service.
pub const SERVICE_PATHS_MAX: usize = 18;
/// Maximum number of services in a query for paths.
pub const PATH_SERVICES_MAX: usize = 20;
/// Maximum number of destinations that are reported for one task.
const TASK_FLOWS_MAX: usize = 128;

/// What a manager wants to know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrafficQuery {
    /// The connections that the node's tasks have opened. The node keeps watching them for a while.
    Connections,
    /// The paths in the routes of these services.
    Paths(Vec<ServiceId>),
}

/// A node's response to a [`TrafficQuery`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficReport {
    pub tasks: Vec<TaskFlows>,
    pub paths: Vec<(ServiceId, Vec<(PathLabel, PathCounts)>)>,
}

/// The connections that one task has opened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskFlows {
    pub task: TaskId,
    pub flows: Vec<(Destination, FlowCounts)>,
    /// Whether the task has further destinations, or could not be examined.
    pub is_incomplete: bool,
}

/// The address that a task has used, before any translation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Destination {
    pub address: IpAddr,
    pub port: u16,
    pub protocol: Protocol,
}

impl Destination {
    #[must_use]
    pub const fn new(address: SocketAddr, protocol: Protocol) -> Self {
        Self { address: address.ip().to_canonical(), port: address.port(), protocol }
    }
}

/// The open connections to one destination, and those of the last two minutes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowCounts {
    pub open: u32,
    pub closed: u32,
    /// Attempts that the destination has answered with a reset.
    pub refused: u32,
    /// Attempts that have got no TCP response for a second or more.
    pub unanswered: u32,
}

impl FlowCounts {
    pub const fn add(&mut self, other: Self) {
        self.open = self.open.saturating_add(other.open);
        self.closed = self.closed.saturating_add(other.closed);
        self.refused = self.refused.saturating_add(other.refused);
        self.unanswered = self.unanswered.saturating_add(other.unanswered);
    }

    #[must_use]
    pub const fn failed(self) -> u32 {
        self.refused.saturating_add(self.unanswered)
    }
}

impl TrafficReport {
    /// Cuts all lists to their limits. The tasks get equal shares, so that none hides another's
    /// connections. Private addresses, which include those of services, are cut last.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        self.tasks.sort_by_key(|task| task.flows.is_empty());
        self.tasks.truncate(TASKS_MAX);

        let total = |share: usize| self.tasks.iter().map(|task| task.flows.len().min(share)).sum::<usize>();
        let share = (1..=TASK_FLOWS_MAX).rfind(|share| total(*share) <= FLOWS_MAX).unwrap_or(1);

        for task in self.tasks.iter_mut().filter(|task| task.flows.len() > share) {
            task.flows.sort_by_key(|(to, counts)| {
                Reverse((is_private(to.address), counts.failed() > 0, counts.open, counts.closed))
            });
            task.flows.truncate(share);
            task.is_incomplete = true;
        }

        self.paths.truncate(PATH_SERVICES_MAX);
        for (_, paths) in &mut self.paths {
            *paths = top_paths(std::mem::take(paths), SERVICE_PATHS_MAX);
        }
        self
    }
}

const fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_private(),
        IpAddr::V6(address) => address.is_unique_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(id: u128, addresses: impl IntoIterator<Item = IpAddr>) -> TaskFlows {
        let flow =
            |address| (Destination { address, port: 80, protocol: Protocol::Tcp }, FlowCounts::default());
        TaskFlows {
            task: TaskId::from_u128(id),
            flows: addresses.into_iter().map(flow).collect(),
            is_incomplete: false,
        }
    }

    #[test]
    fn crawlers_hide_neither_their_database_nor_other_tasks() {
        let database = IpAddr::from([10, 0, 0, 2]);
        let crawler = |id| task(id, (0..=255).map(|last| [192, 0, 2, last].into()).chain([database]));
        let tasks = (1..=20).map(crawler).chain([task(0, [database])]).collect();

        let report = TrafficReport { tasks, ..TrafficReport::default() }.bounded();

        assert!(report.tasks.iter().map(|task| task.flows.len()).sum::<usize>() <= FLOWS_MAX);
        for task in &report.tasks {
            assert_eq!(task.flows[0].0.address, database);
            assert_eq!(task.is_incomplete, task.task != TaskId::from_u128(0));
        }
    }
}

//! Tracks task failures per node, so that a node where a service keeps failing is chosen last.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_model::{ServiceId, TaskId, Timestamp};

/// Time for which a failure counts against a node.
const WINDOW: Duration = Duration::from_secs(5 * 60);
/// Number of recent failures after which a node is chosen last.
const FAILURE_THRESHOLD: usize = 5;

/// Recent failures by service, revision and node, at most [`FAILURE_THRESHOLD`] for each.
#[derive(Debug, Clone, Default)]
pub(super) struct Failures {
    seen: BTreeMap<(ServiceId, u64), BTreeMap<u32, BTreeMap<TaskId, Timestamp>>>,
}

impl Failures {
    /// Records a task failure on a node. Idempotent.
    pub(super) fn record(
        &mut self,
        service: ServiceId,
        version: u64,
        slot: u32,
        task: TaskId,
        at: Timestamp,
    ) {
        let tasks = self.seen.entry((service, version)).or_default().entry(slot).or_default();
        tasks.insert(task, at);
        if tasks.len() > FAILURE_THRESHOLD
            && let Some(oldest) = tasks.iter().min_by_key(|(id, at)| (**at, **id)).map(|(id, _)| *id)
        {
            tasks.remove(&oldest);
        }
    }

    /// Returns the sorted indexes of the nodes where this revision has recently failed too often.
    pub(super) fn failing(&self, service: ServiceId, version: u64, now: Timestamp) -> Vec<u32> {
        let Some(nodes) = self.seen.get(&(service, version)) else { return Vec::new() };
        let recent = |tasks: &BTreeMap<TaskId, Timestamp>| {
            tasks.values().filter(|at| now.since(**at) < WINDOW).count() >= FAILURE_THRESHOLD
        };
        nodes.iter().filter(|(_, tasks)| recent(tasks)).map(|(slot, _)| *slot).collect()
    }

    /// Drops expired failures.
    pub(super) fn prune(&mut self, now: Timestamp) {
        self.seen.retain(|_, nodes| {
            nodes.retain(|_, tasks| {
                tasks.retain(|_, at| now.since(*at) < WINDOW);
                !tasks.is_empty()
            });
            !nodes.is_empty()
        });
    }

    pub(super) fn forget(&mut self, slot: u32) {
        for nodes in self.seen.values_mut() {
            nodes.remove(&slot);
        }
    }

    #[cfg(test)]
    pub(super) fn entries(&self) -> impl Iterator<Item = (ServiceId, u64, u32, TaskId, Timestamp)> + '_ {
        self.seen.iter().flat_map(|((service, version), nodes)| {
            nodes.iter().flat_map(|(slot, tasks)| {
                tasks.iter().map(|(task, at)| (*service, *version, *slot, *task, *at))
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn five_recent_task_failures_mark_node_as_failing_for_that_service() {
        let (service, mut failures) = (ServiceId::from_u128(1), Failures::default());
        for number in 0..5 {
            assert!(failures.failing(service, 3, Timestamp(60_000)).is_empty());
            for _ in 0..2 {
                let at = Timestamp(u64::try_from(number).expect("the number should fit in u64") * 10_000);
                failures.record(service, 3, 7, TaskId::from_u128(number), at);
            }
        }
        assert_eq!(failures.failing(service, 3, Timestamp(60_000)), [7]);
        assert!(failures.failing(service, 4, Timestamp(60_000)).is_empty());
        assert!(failures.failing(service, 3, Timestamp(300_000)).is_empty());
        failures.prune(Timestamp(345_000));
        assert!(failures.seen.is_empty());
    }
}

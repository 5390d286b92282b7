//! Finds recent OOM kills in the kernel's counters, which also include child processes.

use std::collections::BTreeMap;
use std::time::Instant;

use shoal_agent::metrics_cache::{OOM_KILL_RELEVANCE, REPORT_ITEMS_MAX};
use shoal_model::TaskId;

#[derive(Debug, Clone, Copy, Default)]
struct Counter {
    kills: u64,
    /// When the counter last rose, if that was recently.
    rose_at: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct OomKills {
    counters: BTreeMap<TaskId, Counter>,
    /// The kills in the first sample precede the daemon's start, and can be of any age.
    has_baseline: bool,
}

impl OomKills {
    /// Replaces the counters of all tasks.
    pub(super) fn record(&mut self, counts: impl Iterator<Item = (TaskId, u64)>, now: Instant) {
        let before = std::mem::take(&mut self.counters);

        for (task, kills) in counts {
            let known = before.get(&task).copied().unwrap_or_default();
            let rose_at = if self.has_baseline && kills > known.kills {
                Some(now)
            } else {
                known.rose_at.filter(|at| now.duration_since(*at) < OOM_KILL_RELEVANCE)
            };
            self.counters.insert(task, Counter { kills, rose_at });
        }

        self.has_baseline = true;
    }

    pub(super) fn recent(&self) -> Vec<(TaskId, u64)> {
        let recent = self.counters.iter().filter(|(_, counter)| counter.rose_at.is_some());
        recent.map(|(task, counter)| (*task, counter.kills)).take(REPORT_ITEMS_MAX).collect()
    }
}

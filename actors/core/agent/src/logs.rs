//! The logs that each node retains for its tasks, and the merging of their search results.
//!
//! All times are in nanoseconds since the Unix epoch, on the clock of the task's host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_model::fields::InfoSince;
use shoal_model::{NodeId, ServiceId, TaskId, Timestamp};

/// Maximum length of a line's text in bytes. A longer line is stored as several.
pub const LINE_BYTES_MAX: usize = 64 << 10;
/// Maximum length of a name in a [`LogSource`].
const NAME_BYTES_MAX: usize = 256;

/// The task that wrote a log. It is stored with the lines, which outlive the task and its service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogSource {
    pub task: TaskId,
    pub service: ServiceId,
    pub service_name: String,
    /// The name of the task's slot, such as `web.1`.
    pub name: String,
    /// Empty if the service belongs to no stack.
    pub stack: String,
    /// Empty if the service belongs to the administrators.
    pub tenant: String,
    pub tenant_created_at: Timestamp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogStream {
    Stdout,
    Stderr,
    /// The output of the health check that made the task fail.
    Health,
    /// A message of Shoal about the log itself, such as a gap.
    Notice,
}

impl LogStream {
    pub const ALL: [Self; 4] = [Self::Stdout, Self::Stderr, Self::Health, Self::Notice];

    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
            Self::Health => "health",
            Self::Notice => "notice",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLine {
    pub at: u64,
    pub stream: LogStream,
    /// Has no line terminator, but may contain control characters.
    pub text: String,
}

/// How far a container's log has been stored. For standard output and standard error, it has the
/// time of the last line and the number of lines with that time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPosition(pub [(u64, u32); 2]);

/// Stores the lines that a runtime reads from its containers. The methods may block on the disk.
pub trait LogSink: Send + Sync {
    /// Returns the position after the stored lines of a container that was created at `created_at`.
    fn position(&self, source: &LogSource, created_at: u64) -> LogPosition;
    /// Stores lines. After a crash, either both they and the `position` are stored, or neither.
    fn append(&self, source: &LogSource, lines: &[LogLine], position: Option<LogPosition>);
    /// Writes the task's buffered lines, because they cannot be read from its container again.
    fn flush(&self, task: TaskId);
}

/// The logs that the users of a tenant may read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantLogs {
    pub name: String,
    /// Excludes the logs of a removed tenant with the same name.
    pub created_at: Timestamp,
    /// The tenant's current services, whose earlier tasks may predate the tenant.
    pub services: BTreeSet<ServiceId>,
    /// The names and creation times of the user's other tenants. An older node returns only the logs of
    /// their current services.
    #[serde(with = "InfoSince::<4>")]
    pub others: Vec<(String, Timestamp)>,
}

/// A search. A line must match all fields, and the default value of each matches every line.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogQuery {
    pub stack: Option<String>,
    /// Names of services.
    pub services: BTreeSet<String>,
    /// Excludes earlier services with the same name.
    pub service_id: Option<ServiceId>,
    /// The name of a slot, or a prefix of a task's ID.
    pub task: Option<String>,
    pub excluded_tasks: BTreeSet<TaskId>,
    pub excluded_streams: Vec<LogStream>,
    pub tenant: Option<TenantLogs>,
    /// Inclusive.
    pub since: u64,
    /// Exclusive.
    pub until: Option<u64>,
    /// Text that a line contains, ignoring the case of ASCII letters.
    pub text: String,
    /// A regular expression that matches a part of the line.
    pub regex: String,
    pub newest_first: bool,
}

impl LogQuery {
    /// Returns whether a service with this name can have matching lines.
    #[must_use]
    pub fn admits_service(&self, name: &str) -> bool {
        (self.services.is_empty() || self.services.contains(name))
            && self.stack.as_ref().is_none_or(|stack| name.starts_with(stack))
    }

    #[must_use]
    pub fn admits_source(&self, source: &LogSource) -> bool {
        let is_task = |task: &String| *task == source.name || source.task.to_string().starts_with(task);
        let is_owner = |it: &TenantLogs| {
            (it.name == source.tenant && it.created_at == source.tenant_created_at)
                || it
                    .others
                    .iter()
                    .any(|(name, at)| *name == source.tenant && *at == source.tenant_created_at)
                || it.services.contains(&source.service)
        };
        self.admits_service(&source.service_name)
            && self.stack.as_ref().is_none_or(|stack| *stack == source.stack)
            && self.service_id.is_none_or(|id| id == source.service)
            && self.task.as_ref().is_none_or(is_task)
            && self.tenant.as_ref().is_none_or(is_owner)
            && !self.excluded_tasks.contains(&source.task)
    }

    /// Returns whether any time from `first` to `last` is in the range.
    #[must_use]
    pub fn admits_times(&self, first: u64, last: u64) -> bool {
        last >= self.since && self.until.is_none_or(|until| first < until)
    }

    #[must_use]
    pub fn admits_line(&self, at: u64, stream: LogStream) -> bool {
        self.admits_times(at, at) && !self.excluded_streams.contains(&stream)
    }

    /// Returns the position of a time in the order of the results. It is below [`LogBatch::END`].
    #[must_use]
    pub fn rank(&self, at: u64) -> u64 {
        let last = LogBatch::END - 1;
        if self.newest_first { last.saturating_sub(at) } else { at.min(last) }
    }
}

/// A part of one node's results.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogBatch {
    pub sources: Vec<LogSource>,
    /// The lines in the order of the results, each with an index into `sources`.
    pub lines: Vec<(u32, LogLine)>,
    /// The lowest [rank](LogQuery::rank) that a later line can have.
    pub progress: u64,
}

impl LogBatch {
    /// The `progress` of the last batch.
    pub const END: u64 = u64::MAX;
}

/// A line in the results of a search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundLine {
    /// The node that returned the line.
    pub node: NodeId,
    pub source: Arc<LogSource>,
    pub line: LogLine,
}

/// Merges the results of several nodes by time. It holds at most one batch of each node.
#[derive(Debug)]
pub struct LogMerge {
    query: LogQuery,
    /// The progress of each node that has more results.
    progress: BTreeMap<NodeId, u64>,
    /// Lines by rank and order of arrival.
    lines: BTreeMap<(u64, u64), FoundLine>,
    received: u64,
}

impl LogMerge {
    pub fn new(query: LogQuery, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        let progress = nodes.into_iter().map(|node| (node, 0)).collect();
        Self { query, progress, lines: BTreeMap::new(), received: 0 }
    }

    /// Returns the node whose next batch is needed, or `None` if all have finished.
    #[must_use]
    pub fn awaited(&self) -> Option<NodeId> {
        self.progress.iter().min_by_key(|(_, progress)| **progress).map(|(node, _)| *node)
    }

    /// Adds a node's batch. The node is untrusted, so lines that the query excludes are dropped, as
    /// are those of tasks for which `is_foreign` holds.
    pub fn add(&mut self, node: NodeId, batch: LogBatch, is_foreign: impl Fn(TaskId) -> bool) {
        let Some(progress) = self.progress.get_mut(&node) else { return };
        let admit = |source: LogSource| {
            let names = [&source.service_name, &source.name, &source.stack, &source.tenant];
            let is_valid = names.iter().all(|name| name.len() <= NAME_BYTES_MAX);
            (is_valid && self.query.admits_source(&source) && !is_foreign(source.task))
                .then(|| Arc::new(source))
        };
        let sources: Vec<_> = batch.sources.into_iter().map(admit).collect();
        *progress = batch.progress.max(*progress);
        for (index, line) in batch.lines {
            let source = sources.get(index as usize).and_then(Option::clone);
            if let Some(source) = source.filter(|_| self.query.admits_line(line.at, line.stream)) {
                let rank = self.query.rank(line.at);
                *progress = rank.max(*progress);
                self.received += 1;
                self.lines.insert((rank, self.received), FoundLine { node, source, line });
            }
        }
        if *progress == LogBatch::END {
            self.end(node);
        }
    }

    /// Stops waiting for a node.
    pub fn end(&mut self, node: NodeId) {
        self.progress.remove(&node);
    }

    /// Removes and returns the lines that no node can precede anymore.
    pub fn take_ready(&mut self) -> Vec<FoundLine> {
        let frontier = self.progress.values().copied().min().unwrap_or(LogBatch::END);
        let later = self.lines.split_off(&(frontier, u64::MAX));
        std::mem::replace(&mut self.lines, later).into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn line(at: u64) -> LogLine {
        LogLine { at, stream: LogStream::Stdout, text: String::new() }
    }

    fn source(task: u128, service_name: &str, tenant: &str) -> LogSource {
        let (task, service) = (TaskId::from_u128(task), ServiceId::from_u128(task));
        LogSource {
            task,
            service,
            service_name: service_name.into(),
            tenant: tenant.into(),
            ..LogSource::default()
        }
    }

    #[test]
    fn tenant_reads_logs_by_stored_owner_and_never_by_name() {
        let tenant = TenantLogs {
            name: "shop".into(),
            services: [ServiceId::from_u128(2)].into(),
            others: vec![("blog".into(), Timestamp(0)), ("former".into(), Timestamp(1))],
            ..TenantLogs::default()
        };
        let query = LogQuery { tenant: Some(tenant), ..LogQuery::default() };
        let sources = [(1, "shop"), (2, ""), (3, ""), (4, "former")].map(|it| source(it.0, "shop_web", it.1));
        assert_eq!(sources.map(|it| query.admits_source(&it)), [true, true, false, false]);
        assert!(query.admits_source(&source(6, "blog_web", "blog")));
        let predecessor = LogSource { tenant_created_at: Timestamp(1), ..source(5, "shop_web", "shop") };
        assert!(!query.admits_source(&predecessor));
    }

    #[test]
    fn lines_that_a_node_should_not_have_returned_are_dropped() {
        let (node, services) = (NodeId::from_u128(1), ["web".to_owned()].into());
        let mut merge = LogMerge::new(LogQuery { services, since: 5, ..LogQuery::default() }, [node]);
        let sources = vec![source(1, "web", ""), source(2, "db", ""), source(3, "web", "")];
        let lines = [(0, 4), (0, 5), (1, 6), (2, 7), (9, 8)].map(|(index, at)| (index, line(at))).into();
        merge.add(node, LogBatch { sources, lines, progress: LogBatch::END }, |task| task.as_u128() == 3);
        assert_eq!(merge.take_ready().iter().map(|it| it.line.at).collect::<Vec<_>>(), [5]);
        assert_eq!(merge.awaited(), None);
    }

    proptest! {
        #[test]
        fn results_of_all_nodes_are_merged_by_time(
            mut logs in vec(vec(0..50u64, 0..20), 1..5), size in 1..5usize, newest_first: bool,
        ) {
            let query = LogQuery { newest_first, ..LogQuery::default() };
            logs.iter_mut().for_each(|times| times.sort_by_key(|at| query.rank(*at)));
            let (mut expected, mut found) = (logs.concat(), Vec::new());
            expected.sort_by_key(|at| query.rank(*at));
            let mut merge = LogMerge::new(query.clone(), (0..logs.len() as u128).map(NodeId::from_u128));
            while let Some(node) = merge.awaited() {
                let times = &mut logs[node.as_u128() as usize];
                let lines = times.drain(..size.min(times.len())).map(|at| (0, line(at))).collect();
                let progress = times.first().map_or(LogBatch::END, |at| query.rank(*at));
                merge.add(node, LogBatch { sources: vec![LogSource::default()], lines, progress }, |_| false);
                found.extend(merge.take_ready().iter().map(|it| it.line.at));
                prop_assert!(merge.lines.len() <= size * logs.len());
            }
            prop_assert_eq!(found, expected);
        }
    }
}

//! The loop that samples metrics, stores them and sends them to the managers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::alerts::Alert;
use shoal_agent::metrics::{REPORT_INTERVAL, SAMPLE_INTERVAL, Sample, Subject};
use shoal_agent::metrics_cache::NodeMetrics;
use shoal_model::{AlertKind, Metric, NodeId, ServiceId, TaskId, Timestamp};
use shoal_net::{Endpoint, Peer};
use shoal_raft::RaftHandle;
use shoal_state::store::State;
use shoal_wire::Kind;

use super::Metrics;
use super::alert_watch::{AlertWatch, Watched};
use super::meter::MetricsReader;
use crate::clock::Clock;
use crate::logs::LogStore;
use crate::peer_addresses::PeerAddresses;
use crate::role::WhileManager;
use crate::task_runner::{RunningTask, TaskRunnerHandle};

/// Timeout for sending metrics to a manager. There is no retry, because the next sample replaces
/// the unsent metrics. The timeout must expire before the next sample is due. Otherwise, an
/// unreachable manager would make each node skip every second sample.
const SEND_TIMEOUT: Duration = REPORT_INTERVAL.saturating_sub(Duration::from_secs(1));

/// Interval between scans of the history for trends.
const POLL_INTERVAL: Duration = Duration::from_secs(300);

pub(crate) struct Recorder {
    pub(crate) node_metrics: Arc<Metrics>,
    pub(crate) node: NodeId,
    /// The hostname.
    pub(crate) name: String,
    pub(crate) runner: TaskRunnerHandle,
    pub(crate) meter: MetricsReader,
    pub(crate) logs: Option<Arc<LogStore>>,
    pub(crate) endpoint: Endpoint,
    pub(crate) addresses: PeerAddresses,
    pub(crate) clock: Clock,
    pub(crate) raft: WhileManager<RaftHandle>,
}

/// Returns the time until the middle of the next reporting interval. Near a boundary, a late timer
/// would put two samples in one interval and none in the next.
pub(crate) fn until_next(now: Timestamp) -> Duration {
    let step = REPORT_INTERVAL.as_millis() as u64;
    let into = (now.0 + step / 2) % step;
    Duration::from_millis(step - into)
}

/// Returns whether samples should be written to the history now, which happens once in the middle
/// of each history step.
fn is_kept(now: Timestamp) -> bool {
    let (step, send_report) = (SAMPLE_INTERVAL.as_millis() as u64, REPORT_INTERVAL.as_millis() as u64);
    (now.0 % step).abs_diff(step / 2) < send_report / 2
}

impl Recorder {
    /// Runs until the task runner stops.
    pub(crate) async fn run(mut self) {
        let mut is_written = true;
        let (mut watch, mut alerts, mut last_check) = (AlertWatch::default(), Vec::new(), Timestamp(0));
        let mut reported: BTreeMap<Subject, Vec<Sample>> = BTreeMap::new();
        let mut failed = self.runner.stats().failed_total;
        loop {
            tokio::time::sleep(until_next((self.clock)())).await;
            let Ok(running) = self.runner.running().await else { return };
            let Some(measured) = self.meter.measure(&running).await else { continue };
            let disk = measured.node.get(Metric::Disk).map_or(0, |used| (used * 100.0).ceil() as u8);
            self.node_metrics.disk_used_percent.store(disk, std::sync::atomic::Ordering::Relaxed);
            let node_metrics =
                NodeMetrics { alerts: alerts.clone(), log_error: self.log_error(), ..measured };
            let now = (self.clock)();
            let task = |(id, sample): &(TaskId, Sample)| (Subject::Task(*id), *sample);
            let service = |(id, sample)| (Subject::Service(id), sample);
            let all = self
                .services(&node_metrics, now)
                .into_iter()
                .map(service)
                .chain(node_metrics.tasks.iter().map(task));
            for (subject, sample) in all.chain([(Subject::Node(self.node), node_metrics.node_with_traffic())])
            {
                reported.entry(subject).or_default().push(sample);
            }
            self.send_report(&node_metrics).await;
            if !is_kept(now) {
                continue;
            }
            let before = std::mem::replace(&mut failed, self.runner.stats().failed_total);
            let restarts = Sample::default().with(Metric::Restarts, failed.saturating_sub(before) as f32);
            reported.entry(Subject::Node(self.node)).or_default().push(restarts);
            let written = self.keep(now, std::mem::take(&mut reported)).await;
            if let Err(error) = &written
                && is_written
            {
                tracing::warn!(%error, "failed to write metrics history; it will have a gap until writes succeed again");
            }
            is_written = written.is_ok();
            if now.since(last_check) >= POLL_INTERVAL {
                last_check = now;
                (watch, alerts) = self.check(watch, self.watched(&running), now).await;
            }
        }
    }

    fn log_error(&self) -> String {
        let stats = self.logs.as_ref().map(|logs| logs.stats()).unwrap_or_default();
        let write = stats.write_error.map(|error| format!("fails to store logs: {error}"));
        write.or_else(|| Some(format!("fails to forward logs: {}", stats.forward_error?))).unwrap_or_default()
    }

    /// Returns the series in this node's history that are checked for trends.
    fn watched(&self, running: &[RunningTask]) -> Vec<Watched> {
        let watched =
            |subject, kind, name: &str, limit| Watched { subject, kind, name: name.to_owned(), limit };
        let mut all = vec![watched(Subject::Node(self.node), AlertKind::Disk, &self.name, 1.0)];
        let limited = running.iter().filter(|task| task.memory_max > 0);
        all.extend(limited.map(|task| {
            watched(Subject::Task(task.id), AlertKind::Memory, &task.name, task.memory_max as f64)
        }));
        for service in self.raft.get().map(|raft| raft.state()).iter().flat_map(State::services) {
            let (subject, name) = (Subject::Service(service.id), &service.spec.name);
            all.extend(
                [AlertKind::Restarts, AlertKind::Refused].map(|kind| watched(subject, kind, name, 0.0)),
            );
        }
        all
    }

    async fn check(
        &self,
        mut watch: AlertWatch,
        all: Vec<Watched>,
        now: Timestamp,
    ) -> (AlertWatch, Vec<Alert>) {
        let last_check = self.node_metrics.with_history(move |history| {
            let alerts = watch.check(history, &all, now);
            Ok((watch, alerts))
        });
        last_check.await.unwrap_or_default()
    }

    /// Returns per-service metrics aggregated over all nodes. Empty on workers.
    fn services(&self, own: &NodeMetrics, now: Timestamp) -> Vec<(ServiceId, Sample)> {
        let Some(state) = self.raft.get().map(|raft| raft.state()) else { return Vec::new() };
        let mut cache = self.node_metrics.cache.lock();
        cache.take(self.node, own.clone(), now);
        cache.forget(now);
        cache.record_services(&state, now)
    }

    async fn keep(&self, now: Timestamp, reported: BTreeMap<Subject, Vec<Sample>>) -> std::io::Result<()> {
        let samples: Vec<_> =
            reported.into_iter().map(|(subject, samples)| (subject, Sample::mean(&samples))).collect();
        self.node_metrics.with_history(move |history| history.write(now, &samples).map(drop)).await
    }

    /// Sends this node's metrics to all other managers.
    async fn send_report(&self, node_metrics: &NodeMetrics) {
        let peers = self.addresses.other_managers(self.node).into_iter();
        let send_report = |peer: Peer| async move {
            if let Err(error) = self.endpoint.call(&peer, Kind::Metrics, node_metrics, SEND_TIMEOUT).await {
                tracing::debug!(%error, manager = ?peer.node_id, "failed to send metrics to manager");
            }
        };
        futures_util::future::join_all(peers.map(send_report)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_taken_in_the_middle_of_each_step() {
        let mut kept = 0;
        for now in (0..150_000).step_by(7) {
            let next = now + until_next(Timestamp(now)).as_millis() as u64;
            assert!(next > now && next - now <= 3_000 && next % 3_000 == 1_500, "{now}");
        }
        // Timers fire slightly late, never early.
        for at in (1_500..150_000).step_by(3_000) {
            kept += usize::from(is_kept(Timestamp(at + 200)));
        }
        assert_eq!(kept, 10, "one sample should be stored every 15 s");
    }
}

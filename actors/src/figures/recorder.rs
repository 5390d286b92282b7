//! The loop that measures, keeps and tells.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_core::figures::{Figure, NodeFigures, SAMPLE_EVERY, Sample, Subject, TELL_EVERY};
use shoal_core::model::{NodeId, ServiceId, TaskId, Timestamp};
use shoal_core::store::State;
use shoal_core::trends::{Trend, TrendKind};
use shoal_net::{Endpoint, Peer};
use shoal_wire::{Kind, codec};

use super::Figures;
use super::meter::Meter;
use super::trend_watch::{TrendWatch, Watched};
use crate::clock::Clock;
use crate::peer_addresses::PeerAddresses;
use crate::task_runner::{RunningTask, TaskRunnerHandle};

/// Time for a manager to take this node's figures: the next ones make good for those that were lost. It ends before they are due, or a lost
/// manager would make every node skip each second measurement.
const TELL_MAX: Duration = TELL_EVERY.saturating_sub(Duration::from_secs(1));

/// How often the history is looked at for what people should know.
const LOOK_EVERY: Duration = Duration::from_secs(300);

pub(crate) struct Recorder {
    pub(crate) figures: Arc<Figures>,
    pub(crate) node: NodeId,
    /// The host's name.
    pub(crate) name: String,
    pub(crate) runner: TaskRunnerHandle,
    pub(crate) meter: Meter,
    pub(crate) endpoint: Endpoint,
    pub(crate) addresses: PeerAddresses,
    pub(crate) clock: Clock,
    /// The cluster's state, while this node is a manager.
    pub(crate) state: Box<dyn Fn() -> Option<State> + Send + Sync>,
}

/// Until the middle of the next step: near its end a late timer would put two samples into one, and none into the next.
pub(crate) fn until_next(now: Timestamp) -> Duration {
    let step = TELL_EVERY.as_millis() as u64;
    let into = (now.0 + step / 2) % step;
    Duration::from_millis(step - into)
}

/// Whether what was told is kept now: once in each step of the history, in the middle of that, too.
fn is_kept(now: Timestamp) -> bool {
    let (step, tell) = (SAMPLE_EVERY.as_millis() as u64, TELL_EVERY.as_millis() as u64);
    (now.0 % step).abs_diff(step / 2) < tell / 2
}

impl Recorder {
    /// Until the task runner stops.
    pub(crate) async fn run(mut self) {
        let mut is_written = true;
        let (mut watch, mut trends, mut looked) = (TrendWatch::default(), Vec::new(), Timestamp(0));
        let mut told: BTreeMap<Subject, Vec<Sample>> = BTreeMap::new();
        let mut failed = self.runner.stats().failed_total;
        loop {
            tokio::time::sleep(until_next((self.clock)())).await;
            let Ok(running) = self.runner.running().await else { return };
            let Some(measured) = self.meter.measure(&running).await else { continue };
            let figures = NodeFigures { trends: trends.clone(), ..measured };
            let now = (self.clock)();
            let task = |(id, sample): &(TaskId, Sample)| (Subject::Task(*id), *sample);
            let service = |(id, sample)| (Subject::Service(id), sample);
            let all =
                self.services(&figures, now).into_iter().map(service).chain(figures.tasks.iter().map(task));
            for (subject, sample) in all.chain([(Subject::Node(self.node), figures.node_with_traffic())]) {
                told.entry(subject).or_default().push(sample);
            }
            self.tell(&figures).await;
            if !is_kept(now) {
                continue;
            }
            let before = std::mem::replace(&mut failed, self.runner.stats().failed_total);
            let restarts = Sample::default().with(Figure::Restarts, failed.saturating_sub(before) as f32);
            told.entry(Subject::Node(self.node)).or_default().push(restarts);
            let written = self.keep(now, std::mem::take(&mut told)).await;
            if let Err(error) = &written
                && is_written
            {
                tracing::warn!(%error, "the history of figures cannot be written: it has a gap until that works again");
            }
            is_written = written.is_ok();
            if now.since(looked) >= LOOK_EVERY {
                looked = now;
                (watch, trends) = self.look(watch, self.watched(&running), now).await;
            }
        }
    }

    /// All that this node has a history of, and that may end badly.
    fn watched(&self, running: &[RunningTask]) -> Vec<Watched> {
        let watched =
            |subject, kind, name: &str, limit| Watched { subject, kind, name: name.to_owned(), limit };
        let mut all = vec![watched(Subject::Node(self.node), TrendKind::Disk, &self.name, 1.0)];
        let limited = running.iter().filter(|task| task.memory_max > 0);
        all.extend(limited.map(|task| {
            watched(Subject::Task(task.id), TrendKind::Memory, &task.name, task.memory_max as f64)
        }));
        for service in (self.state)().iter().flat_map(State::services) {
            let (subject, name) = (Subject::Service(service.id), &service.spec.name);
            all.extend(
                [TrendKind::Restarts, TrendKind::Refused].map(|kind| watched(subject, kind, name, 0.0)),
            );
        }
        all
    }

    async fn look(
        &self,
        mut watch: TrendWatch,
        all: Vec<Watched>,
        now: Timestamp,
    ) -> (TrendWatch, Vec<Trend>) {
        let looked = self.figures.with_history(move |history| {
            let trends = watch.look(history, &all, now);
            Ok((watch, trends))
        });
        looked.await.unwrap_or_default()
    }

    /// What services use, as all nodes told: known to managers alone.
    fn services(&self, own: &NodeFigures, now: Timestamp) -> Vec<(ServiceId, Sample)> {
        let Some(state) = (self.state)() else { return Vec::new() };
        let mut board = self.figures.board.lock();
        board.take(self.node, own.clone(), now);
        board.forget(now);
        board.services(&state, now).into_iter().collect()
    }

    async fn keep(&self, now: Timestamp, told: BTreeMap<Subject, Vec<Sample>>) -> std::io::Result<()> {
        let samples: Vec<_> =
            told.into_iter().map(|(subject, samples)| (subject, Sample::mean(&samples))).collect();
        self.figures.with_history(move |history| history.write(now, &samples).map(drop)).await
    }

    /// Tell all other managers: each of them knows what every node does.
    async fn tell(&self, figures: &NodeFigures) {
        let Ok(body) = codec::encode(figures) else { return };
        let others = self.addresses.managers().into_iter().map(|manager| manager.node_id);
        let peers = others
            .filter(|id| *id != self.node)
            .filter_map(|id| Some(Peer { node_id: Some(id), addr: self.addresses.addr_of(id)? }));
        let tell = |peer: Peer| {
            let body = body.clone();
            async move {
                if let Err(error) = self.endpoint.call(&peer, Kind::Figures, body, TELL_MAX).await {
                    tracing::debug!(%error, manager = ?peer.node_id, "the manager has no figures of this node");
                }
            }
        };
        futures_util::future::join_all(peers.map(tell)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_taken_in_the_middle_of_each_step() {
        let mut kept = 0;
        for now in (0..150_000).step_by(7) {
            let next = now + until_next(Timestamp(now)).as_millis() as u64;
            assert!(next > now && next - now <= 3_000 && next % 3_000 == 1_500, "{now}");
        }
        // Timers are never early, and a little late.
        for at in (1_500..150_000).step_by(3_000) {
            kept += usize::from(is_kept(Timestamp(at + 200)));
        }
        assert_eq!(kept, 10, "one for each 15 s");
    }
}

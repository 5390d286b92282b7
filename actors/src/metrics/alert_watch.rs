//! Scans this node's metrics history for trends that warrant an alert.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_agent::alerts::{self, Alert, AlertId, Series};
use shoal_agent::metrics::{SAMPLE_INTERVAL, Subject};
use shoal_model::{AlertKind, Metric, Timestamp};

use crate::metrics::history::History;

/// Length of history read to detect growth trends.
const GROWTH_WINDOW: Duration = Duration::from_secs(8 * 24 * 3600);
const STREAK_WINDOW: Duration = Duration::from_secs(6 * 3600);

/// A series to check for a trend, and its limit.
#[derive(Debug, Clone)]
pub(super) struct Watched {
    pub(super) subject: Subject,
    pub(super) kind: AlertKind,
    /// Display name of the subject.
    pub(super) name: String,
    /// The limit of the metric: bytes for memory, 1 (full) for disk usage, or 0 if there is no
    /// limit.
    pub(super) limit: f64,
}

/// Tracks the active alerts. Each check must know which alerts are active, because the threshold
/// for keeping an alert is lower than the threshold for raising a new alert.
#[derive(Debug, Default)]
pub(super) struct AlertWatch(BTreeMap<AlertId, Alert>);

impl AlertWatch {
    /// Re-evaluates all series and returns the active alerts. Blocks for a few small reads per
    /// series.
    pub(super) fn check(&mut self, history: &History, watched: &[Watched], now: Timestamp) -> Vec<Alert> {
        let evaluated = watched.iter().filter_map(|watched| {
            let id = AlertId { subject: watched.subject, kind: watched.kind };
            let alert = evaluate(history, watched, id, self.0.get(&id), now)?;
            Some((id, alert))
        });
        self.0 = evaluated.collect();
        self.0.values().cloned().collect()
    }
}

fn evaluate(
    history: &History,
    watched: &Watched,
    id: AlertId,
    previous: Option<&Alert>,
    now: Timestamp,
) -> Option<Alert> {
    let metric = watched.kind.metric();
    let over = if matches!(metric, Metric::Memory | Metric::Disk) { GROWTH_WINDOW } else { STREAK_WINDOW };
    let points = history.read(watched.subject, metric, now.minus(over), now, usize::MAX).ok()?;
    let point = |point: &shoal_agent::metrics::Point| alerts::Point {
        at: point.at.plus(SAMPLE_INTERVAL),
        mean: point.mean,
    };
    let points: Vec<_> = points.iter().map(point).collect();
    Series { id, name: &watched.name, points: &points, limit: watched.limit }.evaluate(previous, now)
}

#[cfg(test)]
mod tests {
    use shoal_agent::metrics::Sample;
    use shoal_model::TaskId;

    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// Returns the alerts for a task whose memory grows by `growth` bytes per hour for two days.
    fn check(growth: f32) -> Vec<String> {
        let dir = tempfile::tempdir().unwrap();
        let mut history = History::open(&dir.path().join("metrics"), 4).unwrap();
        let subject = Subject::Task(TaskId::from_u128(1));
        let mut now = Timestamp(0);
        for step in 0..2 * 24 * 12 {
            now = Timestamp(step * HOUR_MS / 12 + 7_500);
            let memory = 1e8 + growth * step as f32 / 12.0;
            history.write(now, &[(subject, Sample::default().with(Metric::Memory, memory))]).unwrap();
        }
        let watched = Watched { subject, kind: AlertKind::Memory, name: "db.1".into(), limit: 1e9 };
        AlertWatch::default().check(&history, &[watched], now).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn memory_leak_is_reported_before_limit_is_reached() {
        let [message] = &check(1e7)[..] else { panic!("expected exactly one alert") };
        assert!(
            message.starts_with("db.1's memory is growing by 9.5 MB per hour and will reach its limit in"),
            "{message}"
        );
        assert_eq!(check(0.0), [""; 0]);
    }
}

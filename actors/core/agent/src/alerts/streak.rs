//! Detects sustained streaks of restarts or refused connections.

use std::time::Duration;

use shoal_model::Timestamp;

use super::Point;

/// Thresholds for reporting a streak.
pub(super) struct StreakLimits {
    /// Maximum gap between events within a streak.
    pause_max: Duration,
    length_min: Duration,
    /// Minimum mean, in the metric's unit. Halved for a streak that is already reported.
    mean_min: f64,
}

/// Limits for restarts: more than three per hour (an hour has 240 samples).
pub(super) const RESTARTS: StreakLimits = StreakLimits {
    pause_max: Duration::from_mins(30),
    length_min: Duration::from_mins(30),
    mean_min: 3.0 / 240.0,
};

/// Limits for refused connections: more than one per ten seconds. Lower rates are typical of port
/// scans.
pub(super) const REFUSED: StreakLimits =
    StreakLimits { pause_max: Duration::from_mins(10), length_min: Duration::from_mins(6), mean_min: 0.1 };

/// A period in which a metric was repeatedly above zero.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Streak {
    pub(super) since: Timestamp,
    /// The time of its latest event.
    pub(super) last: Timestamp,
    /// Mean over the end of the streak (at most twice `pause_max`), which reflects the current
    /// rate.
    pub(super) mean: f64,
}

/// Detects an ongoing streak. Points must be sorted and no later than `now`.
pub(super) fn streak(
    points: &[Point],
    limits: &StreakLimits,
    is_reported: bool,
    now: Timestamp,
) -> Option<Streak> {
    let mut since = now;
    let mut last = None;
    for point in points.iter().rev().filter(|point| point.mean > 0.0) {
        if since.since(point.at) > limits.pause_max {
            break;
        }
        since = point.at;
        last = last.or(Some(point.at));
    }
    let last = last.filter(|last| last.since(since) >= limits.length_min)?;
    // Exclude the first event: three restarts in an hour span two half-hour intervals.
    let newest_from = since.max(last.minus(limits.pause_max * 2));
    let newest = points.iter().filter(|point| point.at > newest_from && point.at <= last);
    let (sum, count) =
        newest.fold((0.0, 0.0), |(sum, count), point| (sum + f64::from(point.mean), count + 1.0));
    let mean = sum / count;
    let mean_min = if is_reported { limits.mean_min / 2.0 } else { limits.mean_min };
    (mean > mean_min).then_some(Streak { since, last, mean })
}

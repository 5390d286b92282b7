//! Detects growth towards a limit, such as a memory leak or a filling disk.

use std::time::Duration;

use shoal_model::Timestamp;

use super::Point;
use super::rise::{Bucket, Rise};

const DAY: Duration = Duration::from_hours(24);

/// Length of history used for the baseline, the normal range that growth is compared with.
const HISTORY: Duration = Duration::from_hours(8 * 24);

/// Growth is reported only if it reaches the limit within this time.
const HORIZON: Duration = Duration::from_hours(7 * 24);

/// Detection windows as (bucket length, bucket count). The longest comes first because it gives the
/// best rate estimate. Growth is measured on each bucket's minimum, so fluctuations shorter than a
/// bucket, such as daily cycles or garbage collection, are filtered out.
const WINDOWS: [(Duration, usize); 8] = [
    (DAY, 4),
    (Duration::from_hours(4), 12),
    (Duration::from_hours(2), 12),
    (Duration::from_hours(1), 12),
    (Duration::from_mins(30), 12),
    (Duration::from_mins(15), 12),
    (Duration::from_mins(10), 12),
    (Duration::from_mins(5), 12),
];

/// Damping factor for extrapolation: each further quarter of the window is expected to add this
/// fraction of the previous quarter's growth. This limits the projection to about twice the window.
const DAMPING: f64 = 0.88;

/// Stronger damping for less than 30 hours of history, when growth may just be a daily cycle.
const DAMPING_FIRST_DAY: f64 = 0.6;

/// A metric that will reach its limit at the current rate.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Growth {
    pub(super) since: Timestamp,
    /// Growth rate, in the metric's unit per second.
    pub(super) per_second: f64,
    pub(super) limit_at: Timestamp,
}

/// Detects ongoing growth. Points must be finite and no later than `now`. If an alert is already
/// active (`is_reported`), the damped projection and the baseline are not checked.
pub(super) fn growth(points: &[Point], limit: f64, is_reported: bool, now: Timestamp) -> Option<Growth> {
    if !limit.is_finite() || limit <= 0.0 {
        return None;
    }
    WINDOWS.iter().find_map(|&(length, count)| {
        let buckets = buckets(points, length, now);
        let (before, window) = buckets.split_at(buckets.len() - count);
        let rise = Rise::of(window)?;
        let known = length * buckets.iter().filter(|bucket| bucket.is_measured()).count() as u32;
        let damping = if known < DAY * 5 / 4 { DAMPING_FIRST_DAY } else { DAMPING };
        let is_relevant =
            is_reported || (rise.may_reach(limit, damping) && rise.exceeds_baseline(before, limit));
        let left = (limit - rise.top).max(0.0) / rise.slope * length.as_secs_f64();
        let left = Duration::try_from_secs_f64(left).ok().filter(|left| *left <= HORIZON)?;
        is_relevant.then(|| Growth {
            since: now.minus(length * count as u32),
            per_second: rise.slope / length.as_secs_f64(),
            limit_at: now.plus(left),
        })
    })
}

/// Groups points into buckets, oldest first. The last bucket ends at `now`.
fn buckets(points: &[Point], length: Duration, now: Timestamp) -> Vec<Bucket> {
    let count = HISTORY.as_millis() / length.as_millis();
    let mut buckets = vec![Bucket::default(); count as usize];
    for point in points {
        let age = now.since(point.at).as_millis() / length.as_millis();
        if age < count {
            buckets[(count - 1 - age) as usize].add(f64::from(point.mean));
        }
    }
    buckets
}

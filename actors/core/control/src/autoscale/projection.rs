//! Projects an upper bound for the near-future load from recent history.
//!
//! The autoscaler does not scale down below this bound, which avoids scaling up again soon after.
//! The model assumes that a periodic load is symmetric around its minimum and rises at most
//! quadratically. A falling load is therefore projected to rebound as fast as it fell, a level load
//! to stay level, and a rising load to keep rising along the parabola.

use std::time::Duration;

/// History windows that each yield a bound. Short ones detect a level load sooner, and long ones
/// are less sensitive to noise.
const HISTORY_WINDOWS: [Duration; 4] =
    [Duration::from_mins(5), Duration::from_mins(12), Duration::from_mins(20), Duration::from_mins(30)];

/// Returns the highest task requirement expected within `ahead`. `past` yields `(age, required
/// tasks)` pairs, newest first.
pub(super) fn highest(past: impl Iterator<Item = (Duration, f64)> + Clone, ahead: Duration) -> f64 {
    let by = |window| bound(past.clone().take_while(|(age, _)| *age <= window), ahead);
    HISTORY_WINDOWS.into_iter().map(by).fold(f64::INFINITY, f64::min)
}

fn bound(past: impl Iterator<Item = (Duration, f64)>, ahead: Duration) -> f64 {
    let (mut low, mut high) = (f64::INFINITY, 0.0f64);
    let (mut since_low, mut known) = (Duration::ZERO, Duration::ZERO);
    for (age, need) in past {
        if need < low {
            (low, since_low) = (need, age);
        }
        (high, known) = (high.max(need), age);
    }
    // Fit a parabola whose vertex is the minimum and that reaches `high` after `side`, the longer
    // of the time spans before and after the minimum.
    let side = since_low.max(known.saturating_sub(since_low));
    if side.is_zero() {
        return f64::INFINITY;
    }
    low + (high - low) * (since_low + ahead).div_duration_f64(side).powi(2).max(1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the 12-minute projection for a load given as a function of minutes ago.
    fn after(need: impl Fn(f64) -> f64) -> f64 {
        let past = (0..=30).map(|minutes| (Duration::from_mins(minutes), need(minutes as f64)));
        highest(past, Duration::from_mins(12))
    }

    #[test]
    fn projected_peak_equals_steady_load_and_exceeds_changing_load() {
        assert_eq!(
            after(|ago| if ago > 5.0 { 40.0 } else { 2.0 }),
            2.0,
            "a steady load should be projected unchanged"
        );
        assert_eq!(after(|ago| 2.0 + ago), 14.0, "a falling load should be projected at its recent peak");
        assert!(
            (after(|ago| (ago - 4.0).powi(2)) - 256.0).abs() < 1e-9,
            "a load that is rising again should be extrapolated"
        );
        assert_eq!(highest(std::iter::empty(), Duration::ZERO), f64::INFINITY);
    }
}

//! How high a need may rise within the next minutes, by how it went in the last ones.
//!
//! A load that needs many more tasks gets them, so the only way not to grow soon after shrinking is to keep what will be needed. A load that comes in
//! waves leaves its lowest point the way it came there, and no faster than a parabola. So one that still falls stays below what it was as long ago,
//! one that has fallen and is level stays level, and one that rises again may rise far.

use std::time::Duration;

/// Each of these stretches of the past gives a bound. A short one knows soonest that a load is level, a long one is least misled by noise.
const STRETCHES: [Duration; 4] =
    [Duration::from_mins(5), Duration::from_mins(12), Duration::from_mins(20), Duration::from_mins(30)];

/// The highest need to expect within `ahead`. `past` has needs with their ages, the newest first.
pub(super) fn highest(past: impl Iterator<Item = (Duration, f64)> + Clone, ahead: Duration) -> f64 {
    let by = |stretch| bound(past.clone().take_while(|(age, _)| *age <= stretch), ahead);
    STRETCHES.into_iter().map(by).fold(f64::INFINITY, f64::min)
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
    // The longer side of the lowest point shows how steep the parabola is.
    let side = since_low.max(known.saturating_sub(since_low));
    if side.is_zero() {
        return f64::INFINITY;
    }
    low + (high - low) * (since_low + ahead).div_duration_f64(side).powi(2).max(1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Within 12 min, of a need that is given by the minutes before now.
    fn after(need: impl Fn(f64) -> f64) -> f64 {
        let past = (0..=30).map(|minutes| (Duration::from_mins(minutes), need(minutes as f64)));
        highest(past, Duration::from_mins(12))
    }

    #[test]
    fn a_load_is_expected_back_the_way_it_went() {
        assert_eq!(after(|ago| if ago > 5.0 { 40.0 } else { 2.0 }), 2.0, "level");
        assert_eq!(after(|ago| 2.0 + ago), 14.0, "falls");
        assert!((after(|ago| (ago - 4.0).powi(2)) - 256.0).abs() < 1e-9, "rises again");
        assert_eq!(highest(std::iter::empty(), Duration::ZERO), f64::INFINITY);
    }
}

//! Classifies the shape of growth. A leak steadily raises the floor (the per-bucket minimum) above
//! its baseline. Growth that falls back, jumps or levels off is not a leak.

/// Minimum Kendall's tau: the fraction of rising bucket pairs minus the fraction of falling pairs.
const KENDALL_TAU_MIN: f64 = 0.5;

/// Minimum rise of the floor between consecutive quarters of the window, as a fraction of the
/// average rise.
const SHARE_MIN: f64 = 0.3;

/// Maximum growth in one bucket, as a multiple of the average. More is a step change, such as a new
/// revision that needs more memory.
const JUMP_MAX: f64 = 3.0;

/// Usage above this fraction of the limit probably caused a failure, so a history that contains it
/// does not count as normal.
const HARMFUL_USAGE: f64 = 0.97;

/// The minimum and maximum value within a time interval.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bucket {
    low: f64,
    high: f64,
}

impl Default for Bucket {
    fn default() -> Self {
        Self { low: f64::INFINITY, high: f64::NEG_INFINITY }
    }
}

impl Bucket {
    pub(super) const fn add(&mut self, value: f64) {
        self.low = self.low.min(value);
        self.high = self.high.max(value);
    }

    pub(super) const fn is_measured(&self) -> bool {
        self.low.is_finite()
    }
}

/// Steady growth over a window of buckets.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rise {
    /// Growth of the floor per bucket (Theil-Sen estimator).
    pub(super) slope: f64,
    /// Estimated current peak value. The time to the limit is based on the peak, which reaches it
    /// before the floor does.
    pub(super) top: f64,
    /// Median floor in each quarter of the window.
    floors: [f64; 4],
    /// Whether no single bucket grew much more than the average.
    is_gradual: bool,
}

impl Rise {
    /// Returns `None` if the buckets do not grow steadily or too few of them have data.
    pub(super) fn of(buckets: &[Bucket]) -> Option<Self> {
        let count = buckets.len();
        let measured: Vec<(usize, &Bucket)> =
            buckets.iter().enumerate().filter(|(_, bucket)| bucket.is_measured()).collect();
        if !buckets.first()?.is_measured() || measured.len() * 4 < count * 3 {
            return None;
        }
        let mut slopes = Vec::new();
        for (nth, (from, earlier)) in measured.iter().enumerate() {
            let later = measured[nth + 1..].iter();
            slopes.extend(later.map(|(to, later)| (later.low - earlier.low) / (to - from) as f64));
        }
        let rising = slopes.iter().filter(|slope| **slope > 0.0).count() as f64;
        let falling = slopes.iter().filter(|slope| **slope < 0.0).count() as f64;
        let is_monotonic = rising - falling >= KENDALL_TAU_MIN * slopes.len() as f64;
        let slope = median(slopes)?;

        let floor = |quarter: usize| {
            let buckets = &buckets[quarter * count / 4..(quarter + 1) * count / 4];
            median(buckets.iter().filter(|bucket| bucket.is_measured()).map(|bucket| bucket.low).collect())
        };
        let floors = [floor(0)?, floor(1)?, floor(2)?, floor(3)?];
        let growth = floors[3] - floors[0];
        let is_steady = floors.windows(2).all(|pair| pair[1] - pair[0] > (growth / 3.0 * SHARE_MIN).max(0.0));
        let jump_max = growth / count as f64 * JUMP_MAX;
        let is_gradual = measured.windows(2).all(|pair| pair[1].1.low - pair[0].1.low <= jump_max);

        let now = |(nth, bucket): &(usize, &Bucket)| bucket.high + slope * (count - 1 - nth) as f64;
        let top = median(measured.iter().map(now).collect())?;
        (slope > 0.0 && is_monotonic && is_steady).then_some(Self { slope, top, floors, is_gradual })
    }

    /// Returns whether the growth is gradual and will reach `limit`, given its slowdown so far and
    /// a further `damping` per quarter of the window. A filling cache levels off before the limit.
    pub(super) fn may_reach(&self, limit: f64, damping: f64) -> bool {
        let [first, second, third] = [0, 1, 2].map(|nth| self.floors[nth + 1] - self.floors[nth]);
        let ratio = (third / first).sqrt().min(third / second).min(1.0) * damping;
        self.is_gradual && third * ratio / (1.0 - ratio) >= limit - self.floors[3]
    }

    /// Returns whether the floor exceeds its range in `before` by at least that range's width,
    /// which rules out a daily cycle. Also true if `before` has no data or contains harmful usage.
    pub(super) fn exceeds_baseline(&self, before: &[Bucket], limit: f64) -> bool {
        let mut lows: Vec<f64> =
            before.iter().filter(|bucket| bucket.is_measured()).map(|bucket| bucket.low).collect();
        lows.sort_by(f64::total_cmp);
        let at = |percent: usize| lows.get(lows.len() * percent / 100);
        let (Some(least), Some(most)) = (at(5), at(95)) else {
            return true;
        };
        self.floors[3] >= most + (most - least)
            || before.iter().any(|bucket| bucket.high > HARMFUL_USAGE * limit)
    }
}

fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

//! Several measurements of one figure as one: a slot of five minutes, or a point of a plot.

use shoal_core::figures::{Figure, Point, Sample};
use shoal_core::model::Timestamp;

/// What was measured, at least once.
#[derive(Debug, Clone, Copy)]
pub(super) struct Summary {
    low: f32,
    high: f32,
    /// Wide enough that no sum of a ring's values is infinite.
    sum: f64,
    count: u32,
}

impl Summary {
    pub(super) fn of(value: f32) -> Self {
        Self { low: value, high: value, sum: value.into(), count: 1 }
    }

    pub(super) fn and(self, other: Self) -> Self {
        Self {
            low: self.low.min(other.low),
            high: self.high.max(other.high),
            sum: self.sum + other.sum,
            count: self.count + other.count,
        }
    }

    fn total(&self) -> f32 {
        self.sum.clamp(f32::MIN.into(), f32::MAX.into()) as f32
    }

    fn mean(&self) -> f32 {
        (self.sum / f64::from(self.count)) as f32
    }

    /// The one value that is kept for a month.
    fn kept(&self, figure: Figure) -> f32 {
        match figure {
            Figure::Restarts => self.total(),
            // These have limits, or are a failure: who looks for last week's trouble wants to see how near it came, however short it was.
            Figure::Memory | Figure::Disk | Figure::Connections | Figure::Refused => self.high,
            // The mean of a rate is still right for sums. The highest latency would make a service with few users look slow all month.
            Figure::Cpu
            | Figure::Requests
            | Figure::Latency
            | Figure::Received
            | Figure::Sent
            | Figure::Answers
            | Figure::Errors => self.mean(),
        }
    }

    pub(super) fn point(&self, figure: Figure, at: Timestamp) -> Point {
        if figure == Figure::Restarts {
            let total = self.total();
            return Point { at, low: total, mean: total, high: total };
        }
        Point { at, low: self.low, mean: self.mean(), high: self.high }
    }
}

/// The sample that is kept of these for a month. What none of them has is missing, not zero.
pub(super) fn merge(samples: &[Sample]) -> Sample {
    Figure::ALL.into_iter().fold(Sample::default(), |merged, figure| {
        let measured = samples.iter().filter_map(|sample| sample.get(figure));
        let summary = measured.map(Summary::of).reduce(Summary::and);
        summary.map_or(merged, |summary| merged.with(figure, summary.kept(figure)))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn five_minutes_keep_means_peaks_and_all_restarts() {
        let sample =
            |value| Figure::ALL.into_iter().fold(Sample::default(), |all, figure| all.with(figure, value));
        let merged = merge(&[sample(1.0), Sample::default(), sample(3.0)]);
        let kept = [Figure::Cpu, Figure::Memory, Figure::Restarts].map(|figure| merged.get(figure));
        assert_eq!(kept, [Some(2.0), Some(3.0), Some(4.0)]);
        assert_eq!(merge(&[Sample::default()]), Sample::default());
    }

    proptest! {
        #[test]
        fn whatever_was_measured_its_summary_is_finite(
            values in prop::collection::vec(prop::num::f32::ANY, 1..50),
        ) {
            let finite = values.into_iter().filter(|value| value.is_finite());
            if let Some(summary) = finite.map(Summary::of).reduce(Summary::and) {
                for figure in Figure::ALL {
                    let Point { low, mean, high, .. } = summary.point(figure, Timestamp(0));
                    prop_assert!(low.is_finite() && high.is_finite() && low <= mean && mean <= high);
                    prop_assert!(summary.kept(figure).is_finite());
                }
            }
        }
    }
}

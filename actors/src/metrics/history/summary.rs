//! Aggregates several values of one metric into a 5-minute slot or a chart point.

use shoal_agent::metrics::{Point, Sample};
use shoal_model::{Metric, Timestamp};

/// Minimum, maximum and sum of one or more values.
#[derive(Debug, Clone, Copy)]
pub(super) struct Summary {
    low: f32,
    high: f32,
    /// `f64`, so that the sum of a whole ring cannot overflow.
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

    /// Returns the single value that is stored in the 5-minute ring.
    fn kept(&self, metric: Metric) -> f32 {
        match metric {
            Metric::Restarts => self.total(),
            // These metrics have limits or indicate failures, so even a short peak matters when
            // investigating past problems.
            Metric::Memory | Metric::Disk | Metric::Connections | Metric::Refused => self.high,
            // Rates use the mean so that totals computed from them stay correct. Latency uses the
            // mean because peaks would make a rarely used service look slow all month.
            Metric::Cpu
            | Metric::Requests
            | Metric::Latency
            | Metric::Received
            | Metric::Sent
            | Metric::Responses
            | Metric::Errors => self.mean(),
        }
    }

    pub(super) fn point(&self, metric: Metric, at: Timestamp) -> Point {
        if metric == Metric::Restarts {
            let total = self.total();
            return Point { at, low: total, mean: total, high: total };
        }
        Point { at, low: self.low, mean: self.mean(), high: self.high }
    }
}

/// Merges samples into one for the 5-minute ring. A metric that is missing from every sample stays
/// missing instead of becoming zero.
pub(super) fn merge(samples: &[Sample]) -> Sample {
    Metric::ALL.into_iter().fold(Sample::default(), |merged, metric| {
        let measured = samples.iter().filter_map(|sample| sample.get(metric));
        let summary = measured.map(Summary::of).reduce(Summary::and);
        summary.map_or(merged, |summary| merged.with(metric, summary.kept(metric)))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn merged_summary_has_the_mean_of_cpu_the_peak_of_memory_and_the_sum_of_restarts() {
        let sample =
            |value| Metric::ALL.into_iter().fold(Sample::default(), |all, metric| all.with(metric, value));
        let merged = merge(&[sample(1.0), Sample::default(), sample(3.0)]);
        let kept = [Metric::Cpu, Metric::Memory, Metric::Restarts].map(|metric| merged.get(metric));
        assert_eq!(kept, [Some(2.0), Some(3.0), Some(4.0)]);
        assert_eq!(merge(&[Sample::default()]), Sample::default());
    }

    proptest! {
        #[test]
        fn summary_of_finite_values_is_finite(
            values in prop::collection::vec(prop::num::f32::ANY, 1..50),
        ) {
            let finite = values.into_iter().filter(|value| value.is_finite());
            if let Some(summary) = finite.map(Summary::of).reduce(Summary::and) {
                for metric in Metric::ALL {
                    let Point { low, mean, high, .. } = summary.point(metric, Timestamp(0));
                    prop_assert!(low.is_finite() && high.is_finite() && low <= mean && mean <= high);
                    prop_assert!(summary.kept(metric).is_finite());
                }
            }
        }
    }
}

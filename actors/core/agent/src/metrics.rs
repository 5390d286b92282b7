//! Resource and traffic metrics of tasks, services and nodes. They feed the metrics history, alerts
//! and autoscaling.

use std::fmt;
use std::time::Duration;

use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use shoal_model::{Metric, NodeId, ServiceId, TaskId, Timestamp};
use shoal_state::store::State;

/// Interval at which nodes measure and report metrics. Short, so that the autoscaler reacts to
/// bursts within seconds.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(3);
/// Interval between stored samples. Each is the mean of the reports since the previous one.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(15);
/// Maximum number of values in an encoded sample, including those of later versions.
const VALUES_MAX: usize = 64;

/// Returns whether a report that arrived at `at` is current, meaning that the next one is not
/// overdue.
pub fn is_current(at: Timestamp, now: Timestamp) -> bool {
    now.since(at) < REPORT_INTERVAL + Duration::from_secs(2)
}

/// The values of all metrics at one point in time. Any value may be missing.
///
/// It is encoded with its length, so appending a metric does not change the format. The decoder
/// ignores the values of unknown metrics.
#[derive(Debug, Clone, Copy)]
pub struct Sample([f32; Metric::ALL.len()]);

impl Serialize for Sample {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.as_slice().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Sample {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(SampleVisitor)
    }
}

struct SampleVisitor;

impl<'de> Visitor<'de> for SampleVisitor {
    type Value = Sample;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at most {VALUES_MAX} values")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<Sample, A::Error> {
        let mut sample = Sample::default();
        for index in 0..=VALUES_MAX {
            let Some(value) = values.next_element::<f32>()? else { return Ok(sample) };
            if let Some(known) = sample.0.get_mut(index) {
                *known = value;
            }
        }
        Err(A::Error::invalid_length(VALUES_MAX + 1, &self))
    }
}

impl Default for Sample {
    fn default() -> Self {
        Self([f32::NAN; Metric::ALL.len()])
    }
}

impl PartialEq for Sample {
    fn eq(&self, other: &Self) -> bool {
        Metric::ALL.iter().all(|metric| self.get(*metric) == other.get(*metric))
    }
}

impl Sample {
    /// Returns a metric's value, or `None` if it was not measured.
    #[must_use]
    pub fn get(&self, metric: Metric) -> Option<f32> {
        Some(self.0[metric as usize]).filter(|value| value.is_finite())
    }

    #[must_use]
    pub fn with(mut self, metric: Metric, value: f32) -> Self {
        self.0[metric as usize] = value;
        self
    }

    /// Fills in missing values from `other`.
    #[must_use]
    pub fn or(self, other: &Self) -> Self {
        Self(Metric::ALL.map(|metric| self.get(metric).or_else(|| other.get(metric)).unwrap_or(f32::NAN)))
    }

    /// Averages each metric over the samples that have it. `Restarts` takes the last value, which
    /// already covers a whole sample period.
    #[must_use]
    pub fn mean(samples: &[Self]) -> Self {
        Metric::ALL.into_iter().fold(Self::default(), |mean, metric| {
            let known = || samples.iter().filter_map(|sample| sample.get(metric));
            let count = known().count() as f32;
            match known().next_back() {
                Some(last) if metric == Metric::Restarts => mean.with(metric, last),
                Some(_) => mean.with(metric, known().map(|value| value / count).sum()),
                None => mean,
            }
        })
    }

    /// Returns the raw values as stored on disk, with NaN for missing ones.
    #[must_use]
    pub const fn values(&self) -> &[f32; Metric::ALL.len()] {
        &self.0
    }

    #[must_use]
    pub const fn from_values(values: [f32; Metric::ALL.len()]) -> Self {
        Self(values)
    }
}

/// A metric's minimum, mean and maximum over one chart interval. For restarts, all three hold the
/// interval's count.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Point {
    /// Start of the interval. Points are evenly spaced except at gaps.
    pub at: Timestamp,
    pub low: f32,
    pub mean: f32,
    pub high: f32,
}

/// Returns the interval between points, or `None` if there are fewer than two.
#[must_use]
pub fn step(points: &[Point]) -> Option<Duration> {
    points.windows(2).map(|pair| pair[1].at.since(pair[0].at)).min()
}

/// Fills gaps in a series with points from another manager's history. Both must be sorted. Does
/// nothing if their intervals differ, because the points would overlap.
pub fn fill_gaps(own: &mut Vec<Point>, other: &[Point]) {
    if step(own).zip(step(other)).is_none_or(|(own, other)| own == other) {
        own.extend(other);
        own.sort_by_key(|point| point.at);
        own.dedup_by_key(|point| point.at);
    }
}

/// A query for the history of one metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plot {
    pub subject: Subject,
    pub metric: Metric,
    pub from: Timestamp,
    pub to: Timestamp,
    /// Maximum number of points to return.
    pub points_max: u32,
}

impl Plot {
    /// Sanitizes points returned by another node: keeps only finite points up to the end of the
    /// range, sorted and limited to the requested number.
    #[must_use]
    pub fn sanitize(&self, mut points: Vec<Point>) -> Vec<Point> {
        let is_finite = |point: &Point| [point.low, point.mean, point.high].iter().all(|it| it.is_finite());
        points.retain(|point| point.at <= self.to && is_finite(point));
        points.sort_by_key(|point| point.at);
        points.dedup_by_key(|point| point.at);
        points.drain(..points.len().saturating_sub(self.points_max as usize));
        points
    }
}

/// The object that metrics describe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    Node(NodeId),
    Service(ServiceId),
    Task(TaskId),
}

impl Subject {
    /// Returns the service itself or the task's service, and `None` for a node.
    #[must_use]
    pub fn service(self, state: &State) -> Option<ServiceId> {
        match self {
            Self::Node(_) => None,
            Self::Service(id) => Some(id),
            Self::Task(id) => state.task(id).map(|task| task.service_id),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde::de::value::{Error, SeqDeserializer};

    use super::*;

    #[test]
    fn sample_with_fewer_or_more_metrics_is_decoded() {
        let decode = |count: usize| {
            Sample::deserialize(SeqDeserializer::<_, Error>::new(std::iter::repeat_n(1.0_f32, count)))
        };
        assert_eq!(decode(1).unwrap(), Sample::default().with(Metric::ALL[0], 1.0));
        assert_eq!(decode(VALUES_MAX).unwrap(), Sample::from_values([1.0; Metric::ALL.len()]));
        assert!(decode(VALUES_MAX + 1).is_err());
    }

    #[test]
    fn invalid_history_points_are_dropped() {
        let point = |at, mean| Point { at: Timestamp(at), low: 0.0, mean, high: 9.0 };
        let subject = Subject::Node(NodeId::from_u128(1));
        let plot = Plot { subject, metric: Metric::Cpu, from: Timestamp(0), to: Timestamp(9), points_max: 2 };
        let points = [(3, 1.0), (u64::MAX, 1.0), (4, f32::NAN), (2, 1.0), (3, 2.0), (1, 1.0)];
        let points = points.map(|(at, mean)| point(at, mean)).to_vec();
        assert_eq!(plot.sanitize(points), [point(2, 1.0), point(3, 1.0)]);
    }
}

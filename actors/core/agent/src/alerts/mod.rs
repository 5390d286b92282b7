//! Detects alarming trends in metrics, while keeping false alarms rare. Each metric series yields
//! at most one alert.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_model::{AlertKind, ObjectId, Timestamp, units};
use shoal_state::store::State;

use crate::metrics::{SAMPLE_INTERVAL, Subject};
use growth::growth;
use streak::{REFUSED, RESTARTS, streak};

mod growth;
mod rise;
mod streak;
#[cfg(test)]
mod tests;

/// The mean of a metric over the interval that ends at `at`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Point {
    pub at: Timestamp,
    /// The value in the metric's unit, or NaN if it was not measured.
    pub mean: f32,
}

/// Identifies an alert. The ID stays the same when the problem recurs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AlertId {
    pub subject: Subject,
    pub kind: AlertKind,
}

/// An ongoing problem in a metric. `Display` formats the alert message.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Alert {
    pub id: AlertId,
    /// Display name of the subject.
    pub name: String,
    /// Time at which the trend began.
    pub since: Timestamp,
    /// Time of the evaluation. Durations in the message are relative to it.
    pub evaluated_at: Timestamp,
    /// Projected time at which the limit is reached, if there is one.
    pub limit_at: Option<Timestamp>,
    /// Rate per second: growth in the metric's unit, restarts, or refused connections.
    pub per_second: f64,
}

/// The number of its usual intervals without a restart after which a restart loop has ended.
const MISSED_RESTARTS_MAX: f64 = 4.0;
/// Replicas that crash together have longer pauses than their rate suggests.
const CALM_MIN: Duration = Duration::from_mins(10);

impl fmt::Display for Alert {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, per_second, .. } = self;
        let left = match self.limit_at.unwrap_or(self.evaluated_at).since(self.evaluated_at) {
            left if left < Duration::from_mins(10) => "within minutes".to_owned(),
            left => format!("in {}", units::format_duration(left)),
        };
        let elapsed = units::format_duration(self.evaluated_at.since(self.since));
        match self.id.kind {
            AlertKind::Memory => {
                let growth = units::format_size(per_second * 3600.0);
                write!(f, "{name}'s memory is growing by {growth} per hour and will reach its limit {left}")
            }
            AlertKind::Disk => write!(f, "{name}'s disk will be full {left}"),
            AlertKind::Restarts => {
                let interval = Duration::try_from_secs_f64(per_second.recip()).unwrap_or(Duration::MAX);
                write!(
                    f,
                    "{name} has been restarting every {} for {elapsed}",
                    units::format_duration(interval)
                )
            }
            AlertKind::Refused if *per_second < 2.0 => {
                write!(
                    f,
                    "{name} has been refusing {:.0} connections per minute for {elapsed}",
                    per_second * 60.0
                )
            }
            AlertKind::Refused => {
                write!(f, "{name} has been refusing {per_second:.0} connections per second for {elapsed}")
            }
        }
    }
}

/// A trend that begins within this time after a rollout is attributed to the new revision.
const ROLLOUT_ATTRIBUTION_WINDOW: Duration = Duration::from_mins(30);

impl Alert {
    /// Returns the service revision that was deployed shortly before the trend began, if any.
    #[must_use]
    pub fn revision(&self, state: &State) -> Option<u32> {
        let service = self.id.subject.service(state)?;
        // The first affected sample averages over an interval that may include the deployment.
        let by = self.since.plus(SAMPLE_INTERVAL);
        let changes = state.changes(ObjectId::Service(service)).iter().rev();
        let mut rollouts = changes.filter(|change| change.revision.is_some() && change.at <= by);
        rollouts.next().filter(|change| by.since(change.at) <= ROLLOUT_ATTRIBUTION_WINDOW)?.revision
    }
}

/// The time series of one metric for one subject.
#[derive(Debug, Clone, Copy)]
pub struct Series<'a> {
    pub id: AlertId,
    /// Display name of the subject.
    pub name: &'a str,
    /// Points in any order, at most 5 minutes apart. Restarts and refused connections must not be
    /// downsampled. The last eight days form the baseline. With only about a day of history, growth
    /// is reported later because it may be a daily cycle.
    pub points: &'a [Point],
    /// The memory limit in bytes, or 1 for a disk. Zero if there is none, as for restarts and
    /// refused connections.
    pub limit: f64,
}

impl Series<'_> {
    /// Returns the current alert, if any. Pass the previous result for hysteresis: an active alert
    /// has lower thresholds, so that it does not flap.
    #[must_use]
    pub fn evaluate(&self, previous: Option<&Alert>, now: Timestamp) -> Option<Alert> {
        let previous = previous.filter(|alert| alert.id == self.id);
        let is_measured = |point: &Point| point.at <= now && point.mean.is_finite() && point.mean >= 0.0;
        let mut points: Vec<Point> = self.points.iter().copied().filter(is_measured).collect();
        points.sort_by_key(|point| point.at);
        let (since, per_second, limit_at) = match self.id.kind {
            AlertKind::Memory | AlertKind::Disk => {
                let growth = growth(&points, self.limit, previous.is_some(), now)?;
                (growth.since, growth.per_second, Some(growth.limit_at))
            }
            AlertKind::Restarts => {
                let streak = streak(&points, &RESTARTS, previous.is_some(), now)?;
                let per_second = streak.mean / SAMPLE_INTERVAL.as_secs_f64();

                // The message would be untrue of a service that has since been running normally.
                let calm = now.since(streak.last);
                if calm >= CALM_MIN && calm.as_secs_f64() * per_second > MISSED_RESTARTS_MAX {
                    return None;
                }
                (streak.since, per_second, None)
            }
            AlertKind::Refused => {
                let streak = streak(&points, &REFUSED, previous.is_some(), now)?;
                (streak.since, streak.mean, None)
            }
        };
        Some(Alert {
            id: self.id,
            name: self.name.to_owned(),
            since: previous.map_or(since, |alert| alert.since.min(since)),
            evaluated_at: now,
            limit_at,
            per_second,
        })
    }
}

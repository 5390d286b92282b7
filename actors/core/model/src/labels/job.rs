//! Parses the job labels that extend Docker's spec: cron schedules and deadlines.

use std::time::Duration;

use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use jiff::ZonedDateTime;
use jiff::tz::TimeZone;

use super::{
    JOB_DEADLINE, JOB_RERUN, LabelError, Labels, SCHEDULE, SCHEDULE_LATE, SCHEDULE_OVERLAP, SCHEDULE_ZONE,
};
use crate::objects::{ServiceSpec, Timestamp};

pub(super) const CRON_SYNTAX: &str =
    "five fields (minute hour day month weekday), such as \"30 2 * * *\", or six with seconds first";
/// The labels that require a schedule.
const SCHEDULE_DETAILS: [&str; 3] = [SCHEDULE_ZONE.key, SCHEDULE_OVERLAP.key, SCHEDULE_LATE.key];
/// Maximum length of a cron expression, in bytes. Typical ones have about 20.
const SCHEDULE_BYTES_MAX: usize = 256;
/// Reference date (2026-01-01 UTC) for rejecting schedules that never fire. A schedule must fire
/// within eight years of it, a span that includes a leap day.
const REFERENCE_TIME: Timestamp = Timestamp(1_767_225_600_000);
const WITHIN: Duration = Duration::from_secs(8 * 366 * 86_400);
/// Maximum number of missed runs that are counted individually.
pub const COUNTED_MAX: u64 = 1_000;

/// The policy for a run that is due while the previous one is still active.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Overlap {
    /// Run both concurrently.
    #[default]
    Allow,
    /// Skip the new run.
    Forbid,
    /// Stop the previous run and start the new one.
    Replace,
}

/// A job's cron schedule.
#[derive(Debug, Clone)]
pub struct Schedule {
    cron: Cron,
    zone: TimeZone,
    /// The expression and time zone, such as `30 2 * * * Europe/Berlin`.
    pub text: String,
    pub overlap: Overlap,
    /// Maximum delay between a run's due time and its start. `None` means unlimited.
    pub late: Option<Duration>,
}

/// The scheduled times that have passed since the last check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Due {
    /// The most recent due time.
    pub at: Timestamp,
    /// Number of earlier due times.
    pub earlier: u64,
    /// The latest of the earlier due times that were counted.
    pub last_earlier: Timestamp,
}

/// A job's settings, parsed from its labels.
#[derive(Debug, Clone, Default)]
pub struct JobOptions {
    /// Without a schedule, the job runs once, immediately.
    pub schedule: Option<Schedule>,
    /// Time limit for each slot of the job, including retries.
    pub deadline: Option<Duration>,
}

impl JobOptions {
    /// Parses a service's labels.
    ///
    /// # Errors
    /// Returns an error naming the invalid label.
    pub(super) fn from_labels(labels: &Labels) -> Result<Self, LabelError> {
        let deadline = JOB_DEADLINE.get(labels)?;
        let Some(pattern) = labels.get(SCHEDULE.key) else {
            return match SCHEDULE_DETAILS.into_iter().find(|key| labels.contains_key(*key)) {
                Some(key) => Err(LabelError::new(key, format!("requires {SCHEDULE}"))),
                None => Ok(Self { schedule: None, deadline }),
            };
        };
        let zone = labels.get(SCHEDULE_ZONE.key).map_or(SCHEDULE_ZONE.default, String::as_str);
        let schedule = Schedule {
            cron: SCHEDULE.parse(pattern)?,
            zone: SCHEDULE_ZONE.parse(zone)?,
            text: format!("{pattern} {zone}"),
            overlap: SCHEDULE_OVERLAP.get_or_default(labels)?,
            late: SCHEDULE_LATE.get(labels)?,
        };
        Ok(Self { schedule: Some(schedule), deadline })
    }

    /// Parses labels submitted by a user. Also checks that the schedule ever fires, which is too
    /// slow to do on every parse.
    ///
    /// # Errors
    /// Returns an error if a label is invalid or the schedule never fires.
    pub(super) fn from_submitted_labels(labels: &Labels) -> Result<Self, LabelError> {
        let options = Self::from_labels(labels)?;
        if options.schedule.as_ref().is_some_and(Schedule::never_fires) {
            let pattern = labels.get(SCHEDULE.key).map_or("", String::as_str);
            let problem = format!("invalid schedule {pattern:?}: it never matches a date");
            return Err(SCHEDULE.error(problem));
        }
        Ok(options)
    }

    /// Rejects job labels on a service that is not a job.
    pub(super) fn check_mode(spec: &ServiceSpec) -> Result<(), LabelError> {
        let present = [SCHEDULE.key, JOB_DEADLINE.key, JOB_RERUN.key]
            .into_iter()
            .find(|key| spec.labels.contains_key(*key));
        let problem = "only supported on jobs: use mode replicated-job or global-job, or remove the label";
        present.filter(|_| !spec.mode.is_job()).map_or(Ok(()), |key| Err(LabelError::new(key, problem)))
    }
}

pub(super) fn parse_cron(pattern: &str) -> Result<Cron, String> {
    if pattern.len() > SCHEDULE_BYTES_MAX {
        return Err(format!("schedule is too long ({} bytes): expected {CRON_SYNTAX}", pattern.len()));
    }
    let parser = CronParser::builder().seconds(Seconds::Optional).year(Year::Disallowed).build();
    parser
        .parse(pattern)
        .map_err(|error| format!("invalid schedule {pattern:?} ({error}): expected {CRON_SYNTAX}"))
}

impl Schedule {
    pub(super) fn utc(cron: Cron) -> Self {
        let text = format!("{} UTC", cron.pattern);
        Self { cron, zone: TimeZone::UTC, text, overlap: Overlap::default(), late: None }
    }

    pub(super) fn never_fires(&self) -> bool {
        self.next_after(REFERENCE_TIME).is_none_or(|first| first > REFERENCE_TIME.plus(WITHIN))
    }

    /// Returns the next due time after `after`.
    ///
    /// A fixed time that a daylight saving change skips is due right after the gap. When clocks go
    /// back, a fixed time is due only once, while an interval such as `*/30` keeps firing.
    #[must_use]
    pub fn next_after(&self, after: Timestamp) -> Option<Timestamp> {
        let after = jiff::Timestamp::from_millisecond(i64::try_from(after.0).ok()?).ok()?;
        let next =
            self.cron.find_next_occurrence(&ZonedDateTime::new(after, self.zone.clone()), false).ok()?;
        u64::try_from(next.timestamp().as_millisecond()).ok().map(Timestamp)
    }

    /// Formats `at` as RFC 3339 in the schedule's time zone, with the UTC offset.
    #[must_use]
    pub fn local_time(&self, at: Timestamp) -> String {
        let at = i64::try_from(at.0).ok().and_then(|at| jiff::Timestamp::from_millisecond(at).ok());
        let zoned = ZonedDateTime::new(at.unwrap_or_default(), self.zone.clone());
        zoned.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string()
    }

    /// Returns the due times later than `after` and up to `now`, if there are any.
    pub fn due(&self, after: Timestamp, now: Timestamp) -> Option<Due> {
        let next = |after| self.next_after(after).filter(|at| *at <= now);
        let first = next(after)?;
        let mut due = Due { at: first, earlier: 0, last_earlier: first };
        while let Some(at) = next(due.at) {
            due = Due { at, earlier: due.earlier + 1, last_earlier: due.at };
            if due.earlier == COUNTED_MAX {
                due.at = self.newest(due.at, now);
                return Some(due);
            }
        }
        Some(due)
    }

    /// Returns the latest due time up to `now`. Searches backwards from `now`, because there may be
    /// millions of due times after `known`.
    fn newest(&self, known: Timestamp, now: Timestamp) -> Timestamp {
        let mut back = Duration::from_secs(60);
        let mut newest = None;
        while newest.is_none() && now.minus(back) > known {
            newest = self.next_after(now.minus(back)).filter(|at| *at <= now);
            back *= 2;
        }
        let mut newest = newest.unwrap_or(known);
        while let Some(at) = self.next_after(newest).filter(|at| *at <= now) {
            newest = at;
        }
        newest
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    fn schedule(pattern: &str, zone: &str) -> Schedule {
        let labels = labels(&[(SCHEDULE.key, pattern), (SCHEDULE_ZONE.key, zone)]);
        JobOptions::from_labels(&labels).unwrap().schedule.unwrap()
    }

    fn at(text: &str) -> Timestamp {
        Timestamp(text.parse::<jiff::Timestamp>().unwrap().as_millisecond() as u64)
    }

    #[test]
    fn job_labels_are_parsed_and_validated() {
        let read = |pairs: &[(&str, &str)]| JobOptions::from_submitted_labels(&labels(pairs));
        let options =
            read(&[(SCHEDULE.key, "@daily"), (SCHEDULE_OVERLAP.key, "forbid"), (SCHEDULE_LATE.key, "60s")])
                .unwrap();
        let schedule = options.schedule.unwrap();
        assert_eq!((schedule.overlap, schedule.late), (Overlap::Forbid, Some(Duration::from_secs(60))));
        assert_eq!(read(&[(JOB_DEADLINE.key, "30")]).unwrap().deadline, Some(Duration::from_secs(30)));
        for (label, value) in [
            (SCHEDULE.key, ""),
            (SCHEDULE.key, "61 * * * *"),
            (SCHEDULE.key, "* * *"),
            (SCHEDULE.key, "0 0 30 2 *"),
            (SCHEDULE.key, "@reboot"),
            (SCHEDULE.key, &"1,".repeat(200)),
            (SCHEDULE_ZONE.key, "Mars/Olympus"),
            (SCHEDULE_ZONE.key, ""),
            (SCHEDULE_OVERLAP.key, "maybe"),
            (SCHEDULE_LATE.key, "1s"),
            (JOB_DEADLINE.key, "0"),
        ] {
            let mut pairs = vec![(SCHEDULE.key, "@daily")];
            pairs.push((label, value));
            assert_eq!(read(&pairs).unwrap_err().label, label, "{value:?}");
        }
        assert_eq!(read(&[(SCHEDULE_ZONE.key, "UTC")]).unwrap_err().label, SCHEDULE_ZONE.key);
    }

    #[test]
    fn nightly_run_happens_once_across_dst_changes() {
        let nightly = schedule("30 2 * * *", "Europe/Berlin");
        let after = |text| nightly.next_after(at(text)).unwrap();
        // 02:30 does not exist on 29 March, so the run is due at 03:00 (01:00 UTC).
        assert_eq!(after("2026-03-28T12:00:00Z"), at("2026-03-29T01:00:00Z"));
        assert_eq!(after("2026-03-29T01:00:00Z"), at("2026-03-30T00:30:00Z"));
        // 02:30 occurs twice on 25 October.
        assert_eq!(after("2026-10-24T12:00:00Z"), at("2026-10-25T00:30:00Z"));
        assert_eq!(after("2026-10-25T00:30:00Z"), at("2026-10-26T01:30:00Z"));
        let often = schedule("*/30 * * * *", "Europe/Berlin");
        assert_eq!(often.next_after(at("2026-10-25T00:30:00Z")), Some(at("2026-10-25T01:00:00Z")));
    }

    #[test]
    fn local_time_uses_schedule_time_zone() {
        let local = |text, zone| schedule("@daily", zone).local_time(at(text));
        assert_eq!(local("2026-03-29T01:00:00Z", "Europe/Berlin"), "2026-03-29T03:00:00+02:00");
        assert_eq!(local("2026-03-29T01:00:00Z", "UTC"), "2026-03-29T01:00:00+00:00");
    }

    #[test]
    fn schedule_returns_latest_due_time_and_counts_missed_runs() {
        let now = at("2026-10-25T10:00:30Z");
        let due = |pattern: &str, since: &str| schedule(pattern, "UTC").due(at(since), now);
        assert_eq!(due("0 * * * *", "2026-10-25T10:00:00Z"), None);
        let newest = at("2026-10-25T10:00:00Z");
        let last_earlier = at("2026-10-25T09:00:00Z");
        assert_eq!(
            due("0 * * * *", "2026-10-25T06:30:00Z"),
            Some(Due { at: newest, earlier: 3, last_earlier })
        );
        let every_second = due("* * * * * *", "2020-01-01T00:00:00Z");
        assert!(every_second.is_some_and(|due| due.at == now && due.earlier == COUNTED_MAX));
        let once_a_year = due("0 0 1 1 *", "1990-01-01T00:00:00Z");
        let last_earlier = at("2025-01-01T00:00:00Z");
        assert_eq!(once_a_year, Some(Due { at: at("2026-01-01T00:00:00Z"), earlier: 35, last_earlier }));
    }

    proptest! {
        #[test]
        fn schedule_parsing_never_panics(pattern in "[0-9*/,LW# @a-z-]{0,24}", zone in "[A-Za-z/]{0,12}") {
            let labels = labels(&[(SCHEDULE.key, &pattern), (SCHEDULE_ZONE.key, &zone)]);
            let _ = JobOptions::from_labels(&labels);
        }

        #[test]
        fn scheduled_run_times_are_strictly_increasing(minute in 0..60u8, from in 0u64..4_000_000_000_000) {
            let schedule = schedule(&format!("{minute} */3 * * *"), "America/New_York");
            let first = schedule.next_after(Timestamp(from)).unwrap();
            let second = schedule.next_after(first).unwrap();
            prop_assert!(Timestamp(from) < first && first < second);
            prop_assert_eq!(schedule.due(Timestamp(from), second), Some(Due { at: second, earlier: 1, last_earlier: first }));
        }
    }
}

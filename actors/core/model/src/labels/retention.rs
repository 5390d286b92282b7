//! The rules that select the backups to keep.

use std::collections::BTreeMap;

use crate::Timestamp;

const KEPT_MAX: u32 = 1000;
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The days from the start of the week to the Unix epoch, which was a Thursday.
const EPOCH_WEEKDAY: u64 = 3;

/// A unit of time in which a rule keeps one backup. Periods follow the calendar in UTC, and weeks
/// start on Monday.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Period {
    /// Each backup is a period of its own.
    Last,
    Hourly,
    Daily,
    Weekly,
    Monthly,
    Yearly,
}

impl Period {
    fn parse(name: &str) -> Option<Self> {
        match name {
            "last" => Some(Self::Last),
            "hourly" => Some(Self::Hourly),
            "daily" => Some(Self::Daily),
            "weekly" => Some(Self::Weekly),
            "monthly" => Some(Self::Monthly),
            "yearly" => Some(Self::Yearly),
            _ => None,
        }
    }

    /// Returns a number that is equal for all times in one period, and higher for later periods.
    #[must_use]
    pub fn number_of(self, at: Timestamp) -> u64 {
        match self {
            Self::Last => at.0,
            Self::Hourly => at.0 / HOUR_MS,
            Self::Daily => at.0 / DAY_MS,
            Self::Weekly => (at.0 / DAY_MS + EPOCH_WEEKDAY) / 7,
            Self::Monthly => month_number(at),
            Self::Yearly => month_number(at) / 12,
        }
    }
}

/// Returns the number of months since the year 0. Times beyond the calendar are in its last month.
fn month_number(at: Timestamp) -> u64 {
    let millis = i64::try_from(at.0).unwrap_or(i64::MAX);
    let time = jiff::Timestamp::from_millisecond(millis).unwrap_or(jiff::Timestamp::MAX);
    let date = jiff::tz::Offset::UTC.to_datetime(time);
    u64::from(date.year().unsigned_abs()) * 12 + u64::from(date.month().unsigned_abs()) - 1
}

/// The number of periods of each kind whose newest backup is kept, as with restic's `--keep-*`
/// options.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Retention {
    pub counts: BTreeMap<Period, u32>,
}

impl Retention {
    /// Parses a list such as `last=3,daily=7`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut counts = BTreeMap::new();
        for rule in text.split(',') {
            let (name, count) = rule.trim().split_once('=')?;
            let count = count.parse().ok().filter(|count| (1..=KEPT_MAX).contains(count))?;
            if counts.insert(Period::parse(name)?, count).is_some() {
                return None;
            }
        }
        Some(Self { counts })
    }

    /// Returns the rules that keep every backup that either keeps.
    pub(super) fn union(mut self, other: Self) -> Self {
        for (period, count) in other.counts {
            let own = self.counts.entry(period).or_default();
            *own = count.max(*own);
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(text: &str) -> Timestamp {
        Timestamp(text.parse::<jiff::Timestamp>().unwrap().as_millisecond().unsigned_abs())
    }

    #[test]
    fn periods_follow_the_calendar_in_utc() {
        for (period, start, next_start) in [
            (Period::Hourly, "2027-03-04T05:00:00Z", "2027-03-04T06:00:00Z"),
            (Period::Daily, "2027-03-04T00:00:00Z", "2027-03-05T00:00:00Z"),
            (Period::Weekly, "2026-12-28T00:00:00Z", "2027-01-04T00:00:00Z"),
            (Period::Monthly, "2028-02-01T00:00:00Z", "2028-03-01T00:00:00Z"),
            (Period::Yearly, "2027-01-01T00:00:00Z", "2028-01-01T00:00:00Z"),
        ] {
            let number = period.number_of(time(start));
            assert_eq!(period.number_of(Timestamp(time(start).0 - 1)), number - 1, "{period:?}");
            assert_eq!(period.number_of(Timestamp(time(next_start).0 - 1)), number, "{period:?}");
            assert_eq!(period.number_of(time(next_start)), number + 1, "{period:?}");
        }
    }

    #[test]
    fn time_beyond_the_calendar_is_in_its_last_year() {
        assert_eq!(Period::Yearly.number_of(Timestamp(u64::MAX)), 9999);
    }
}

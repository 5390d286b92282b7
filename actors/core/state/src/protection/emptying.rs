//! Keeps the last files of a volume that has been emptied.
//!
//! An accident looks like an application that empties its inbox. Either way, rounds have to continue
//! for the other volumes of the group, so the replica's node first saves its files as another volume.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_model::Timestamp;

use crate::storage::CopyCause;

/// A volume that is emptied again within this time of getting files counts as an inbox.
const ROUTINE_TIME: Duration = Duration::from_secs(24 * 3600);
/// Time for which any other emptying is reported.
const ALERT_TIME: Duration = Duration::from_secs(24 * 3600);

/// The files that a volume had before it was emptied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastFiles {
    /// The time of their recovery point.
    pub at: Timestamp,
    pub bytes: u64,
}

/// Returns the name of the volume that keeps the files which `volume` had at a time.
#[must_use]
pub fn kept_name(volume: &str, at: Timestamp) -> String {
    CopyCause::Emptied.name(volume, at)
}

/// The last time that a volume was emptied. A node stores it with its replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Emptying {
    at: Timestamp,
    refilled_at: Option<Timestamp>,
    is_routine: bool,
    /// The one copy that the node keeps.
    pub kept: LastFiles,
}

impl Emptying {
    /// Returns the record after a round has found the volume empty, while its replica has `files`.
    #[must_use]
    pub fn after(last: Option<Self>, files: LastFiles, now: Timestamp) -> Self {
        let new = Self { at: now, refilled_at: None, is_routine: false, kept: files };
        let Some(last) = last else { return new };

        match last.refilled_at {
            None => last,
            Some(at) if now.since(at) > ROUTINE_TIME => new,
            // A temporary file in a wiped volume must not displace its data.
            Some(_) if files.bytes <= last.kept.bytes => Self { is_routine: true, kept: last.kept, ..new },
            Some(_) => Self { is_routine: true, ..new },
        }
    }

    /// Returns the record after a round has found files.
    #[must_use]
    pub fn refilled(self, now: Timestamp) -> Self {
        Self { refilled_at: self.refilled_at.or(Some(now)), ..self }
    }

    /// Returns whether the volume may recently have been emptied by accident.
    #[must_use]
    pub fn is_suspicious(&self, now: Timestamp) -> bool {
        self.refilled_at.is_none() && !self.is_routine && now.since(self.at) < ALERT_TIME
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn hour(number: u64) -> Timestamp {
        Timestamp(number * 3_600_000)
    }

    fn emptied(last: Option<Emptying>, number: u64, bytes: u64) -> Emptying {
        Emptying::after(last, LastFiles { at: hour(number), bytes }, hour(number))
    }

    #[test]
    fn emptying_is_reported_until_a_file_appears_or_a_day_has_passed() {
        let first = emptied(None, 0, 9);
        assert!(first.is_suspicious(hour(23)));
        assert!(!emptied(Some(first), 23, 9).is_suspicious(hour(24)));
        assert!(!first.refilled(hour(1)).is_suspicious(hour(1)));
    }

    #[test]
    fn inbox_is_not_reported_again_and_keeps_its_largest_content() {
        let mut last = emptied(None, 0, 5);
        for (number, bytes) in [(10, 1), (200, 7), (210, 7), (900, 2)] {
            last = emptied(Some(last.refilled(hour(number - 1))), number, bytes);
            assert!(!last.is_suspicious(hour(number)));
        }
        assert_eq!(last.kept.at, hour(200));
    }

    #[test]
    fn files_of_more_than_a_day_are_always_kept() {
        let refilled = emptied(None, 0, 9).refilled(hour(1)).refilled(hour(25));
        let second = emptied(Some(refilled), 26, 1);
        assert!(second.is_suspicious(hour(26)));
        assert_eq!(second.kept.at, hour(26));
    }
}

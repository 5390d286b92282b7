//! Decides which rows must exist.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use super::visitors::{Response, Visit};

/// The precision with which Shoal reports the time of a backup or a replica.
const PRECISION: Duration = Duration::from_secs(1);

/// The periods whose writes were lost, according to the commands.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    losses: Vec<Loss>,
    /// The oldest first.
    undone_restores: Vec<UndoneRestore>,
}

#[derive(Debug)]
struct UndoneRestore {
    /// The time of the backup that was restored.
    copied_at: SystemTime,
    /// From the start of the restore to the end of its undo.
    period: Range<SystemTime>,
}

#[derive(Debug)]
struct Loss {
    period: Range<SystemTime>,
    /// If set, the writes through other hosts are not affected.
    host: Option<usize>,
}

impl Loss {
    fn covers(&self, visit: &Visit) -> bool {
        self.period.start <= visit.ended
            && visit.began < self.period.end
            && self.host.is_none_or(|host| host == visit.host)
    }
}

impl Ledger {
    /// Records that a command which ended at `until` returned to a copy from `copied_at`.
    pub(super) fn announce_loss(&mut self, copied_at: SystemTime, until: SystemTime) {
        self.losses.push(Loss { period: self.origin(copied_at) - PRECISION..until, host: None });
    }

    /// Records that the data was a copy from `copied_at` during `period`, whose writes are lost.
    pub(super) fn announce_undone_restore(&mut self, copied_at: SystemTime, period: Range<SystemTime>) {
        self.announce_loss(period.start, period.end);
        self.undone_restores.push(UndoneRestore { copied_at, period });
    }

    /// Returns the time up to which a copy has the present data's rows. A copy that was taken between a
    /// restore and its undo has only those of the restored backup.
    fn origin(&self, copied_at: SystemTime) -> SystemTime {
        let restores = self.undone_restores.iter().rev();
        restores.fold(copied_at, |time, it| if it.period.contains(&time) { it.copied_at } else { time })
    }

    /// Records that a host kept serving a copy that a command had given up.
    pub(super) fn announce_loss_at(&mut self, host: usize, period: Range<SystemTime>) {
        self.losses.push(Loss { period, host: Some(host) });
    }

    /// Returns the acknowledged rows whose loss no command has announced.
    pub(super) fn required(&self, visits: &[Visit]) -> BTreeSet<u64> {
        acknowledged(visits, |visit| !self.losses.iter().any(|loss| loss.covers(visit)))
    }

    /// Returns the rows that a copy from this time must have.
    pub(super) fn required_at(&self, visits: &[Visit], copied_at: SystemTime) -> BTreeSet<u64> {
        let end = self.origin(copied_at) - PRECISION;
        &self.required(visits) & &acknowledged(visits, |visit| visit.ended < end)
    }
}

/// Returns the rows of the successful writes that match a condition.
pub(super) fn acknowledged(visits: &[Visit], condition: impl Fn(&Visit) -> bool) -> BTreeSet<u64> {
    let successes = visits.iter().filter(|visit| matches!(visit.response, Response::Page { .. }));
    successes.filter(|visit| condition(visit)).filter_map(|visit| visit.row).collect()
}

/// Describes the rows of `required` that `stored` lacks, if there are any.
pub(super) fn describe_missing(required: &BTreeSet<u64>, stored: &BTreeSet<u64>) -> Option<String> {
    let missing = required - stored;
    let (first, last) = (missing.first()?, missing.last()?);

    Some(format!(
        "{} of {} acknowledged rows are missing, from {first} to {last}",
        missing.len(),
        required.len()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(second)
    }

    /// Returns writes that last a second each. The number of each row is the second of its start.
    fn writes(seconds: &[u64]) -> Vec<Visit> {
        let write = |&second| Visit {
            row: Some(second),
            host: 1,
            port: 80,
            began: at(second),
            ended: at(second + 1),
            response: Response::Page { version: String::new(), secret: String::new() },
        };
        seconds.iter().map(write).collect()
    }

    #[test]
    fn failed_write_is_not_required() {
        let mut visits = writes(&[10, 20]);
        visits[0].response = Response::Failed("status 500".to_owned());

        assert_eq!(Ledger::default().required(&visits), [20].into());
    }

    #[test]
    fn announced_loss_covers_only_the_writes_of_its_period() {
        let mut ledger = Ledger::default();
        ledger.announce_loss(at(20), at(30));

        assert_eq!(ledger.required(&writes(&[17, 18, 25, 29, 30])), [17, 30].into());
    }

    #[test]
    fn loss_at_a_host_does_not_cover_the_writes_through_others() {
        let mut ledger = Ledger::default();
        ledger.announce_loss_at(1, at(20)..at(30));

        let mut visits = writes(&[22, 25, 30]);
        visits[1].host = 2;

        assert_eq!(ledger.required(&visits), [25, 30].into());
    }

    #[test]
    fn only_a_copy_from_before_an_undo_may_lack_the_rows_that_it_returns() {
        let (mut ledger, visits) = (Ledger::default(), writes(&[1, 15, 25, 35]));
        ledger.announce_undone_restore(at(10), at(20)..at(30));

        assert_eq!(ledger.required(&visits), [1, 15, 35].into());
        assert_eq!(ledger.required_at(&visits, at(28)), [1].into());
        assert_eq!(ledger.required_at(&visits, at(30)), [1, 15].into());

        ledger.announce_loss(at(28), at(40));
        assert_eq!(ledger.required(&visits), [1].into());
    }

    #[test]
    fn copy_must_have_the_rows_that_were_acknowledged_before_it() {
        let mut ledger = Ledger::default();
        ledger.announce_loss(at(5), at(8));

        assert_eq!(ledger.required_at(&writes(&[1, 6, 17, 19, 25]), at(20)), [1, 17].into());
    }
}

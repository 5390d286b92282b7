//! Keeps the result of the periodic inspections of a host, which can hang on a file system.

use shoal_model::Timestamp;
use shoal_model::problems::{Problem, ProblemKind};

use super::{HostStatus, check};

/// Number of consecutive failures for which the last result still counts as current.
const FAILURES_MAX: u32 = 3;

/// The last result of a host's inspections, and the number of failures since then.
#[derive(Debug, Default)]
pub struct HostInspections {
    last: Option<HostStatus>,
    failures: u32,
}

impl HostInspections {
    /// Records an inspection. `status` is `None` if it has failed or timed out.
    pub fn record(&mut self, status: Option<HostStatus>) {
        if status.is_some() {
            *self = Self { last: status, failures: 0 };
        } else {
            self.failures = self.failures.saturating_add(1);
        }
    }

    /// Returns the problems of the last result. Without a current one, a further problem tells the
    /// managers that the list is incomplete.
    #[must_use]
    pub fn problems(&self, now: Timestamp) -> Vec<Problem> {
        let mut found = check(self.last.as_ref(), None, now);

        let tolerated = if self.last.is_some() { FAILURES_MAX } else { 0 };
        if self.failures > tolerated {
            let cause = "failed to inspect the host, so its problems are unknown";
            found.push(Problem::local(ProblemKind::HostUnchecked, cause));
        }

        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_unchecked_without_a_current_result() {
        let mut inspections = HostInspections::default();
        let mut kinds_after = |status| {
            inspections.record(status);
            Vec::from_iter(inspections.problems(Timestamp(0)).iter().map(|problem| problem.kind))
        };
        let status = HostStatus { forwards_ipv4: Some(false), ..HostStatus::default() };

        assert_eq!(kinds_after(None), [ProblemKind::HostUnchecked]);
        assert_eq!(kinds_after(Some(status)), [ProblemKind::IpForwardingOff]);
        for _ in 0..FAILURES_MAX {
            assert_eq!(kinds_after(None), [ProblemKind::IpForwardingOff]);
        }
        assert_eq!(kinds_after(None), [ProblemKind::IpForwardingOff, ProblemKind::HostUnchecked]);
    }
}

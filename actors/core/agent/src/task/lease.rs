//! The lease that a node renews with the leader. At-most-one tasks (label
//! `shoal.failure.at-most-one`) may run only while it is valid, so that they never overlap with
//! their replacements.
//!
//! Times are durations since the task runner started, measured by a monotonic clock.

use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::{Task, TaskState};

use super::{Container, Local};

/// Time for which a container that is found after a daemon restart may keep running without a lease
/// renewal. Must be less than [`shoal_state::failure_policy::FENCE_MARGIN`].
const ADOPTION_GRACE: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, Default)]
pub struct Lease {
    /// When the latest granted request was sent.
    requested_at: Option<Duration>,
}

impl Lease {
    pub const RENEW_INTERVAL: Duration = Duration::from_secs(1);

    /// Records that the renewal request sent at `requested_at` was granted. Ignored if that time is
    /// in the future.
    pub fn renew(&mut self, requested_at: Duration, now: Duration) {
        if requested_at <= now {
            self.requested_at = self.requested_at.max(Some(requested_at));
        }
    }

    /// Returns whether the node must renew its lease for this task.
    #[must_use]
    pub fn is_needed(task: &Task, local: &Local) -> bool {
        let is_active = !local.status.state.is_terminal() || matches!(local.container, Container::Running(_));
        task.spec.lease.is_some() && is_active && !local.is_lease_expired
    }

    #[must_use]
    pub fn allows_start(&self, task: &Task, now: Duration) -> bool {
        let Some(length) = task.spec.lease else { return true };
        self.requested_at.is_some_and(|at| now < at.saturating_add(length))
    }

    /// Returns when the task must be stopped, or `None` if it needs no lease or its container
    /// cannot be running. If no renewal has been granted yet, the deadline is `ADOPTION_GRACE`
    /// after `known_since`.
    #[must_use]
    pub fn deadline(&self, task: &Task, local: &Local, known_since: Duration) -> Option<Duration> {
        let length = task.spec.lease?;
        // Before `Starting`, an unknown container probably does not exist, so inspect it first.
        let is_new = local.container == Container::Unknown && local.status.state < TaskState::Starting;
        if is_new || !local.may_run() || !Self::is_needed(task, local) || is_injected(Bug::LeaseNeverExpires)
        {
            return None;
        }
        Some(self.requested_at.map_or(known_since + ADOPTION_GRACE, |at| at.saturating_add(length)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_model::{TaskStatus, Timestamp};

    use super::*;
    use crate::task::fsm::tests::task;
    use crate::task::{Action, ExitStatus, Health, Next, interrupts, step};

    const SECOND: Duration = Duration::from_secs(1);

    fn leased() -> Task {
        let mut task = task();
        Arc::make_mut(&mut task.spec).lease = Some(15 * SECOND);
        task
    }

    fn local(state: TaskState, container: Container) -> Local {
        Local { status: TaskStatus { state, ..TaskStatus::default() }, container, ..Local::default() }
    }

    #[test]
    fn lease_expiry_is_measured_from_latest_granted_renewal_request() {
        let mut lease = Lease::default();
        assert!(lease.allows_start(&task(), SECOND) && !lease.allows_start(&leased(), SECOND));
        for requested_at in [5, 4, 99] {
            lease.renew(requested_at * SECOND, 10 * SECOND);
        }
        assert!(lease.allows_start(&leased(), 19 * SECOND) && !lease.allows_start(&leased(), 20 * SECOND));
        let running = local(TaskState::Running, Container::Running(Health::Good));
        assert_eq!(lease.deadline(&leased(), &running, 19 * SECOND), Some(20 * SECOND));
        assert_eq!(lease.deadline(&task(), &running, SECOND), None);
    }

    #[test]
    fn lease_deadline_applies_only_to_containers_that_may_be_running() {
        let deadline =
            |state, container| Lease::default().deadline(&leased(), &local(state, container), SECOND);
        assert_eq!(deadline(TaskState::Running, Container::Unknown), Some(4 * SECOND));
        assert_eq!(deadline(TaskState::Starting, Container::Created), Some(4 * SECOND));
        assert_eq!(deadline(TaskState::Ready, Container::Running(Health::Good)), Some(4 * SECOND));
        assert_eq!(deadline(TaskState::Ready, Container::Created), None);
        assert_eq!(deadline(TaskState::Preparing, Container::Unknown), None);
        assert_eq!(deadline(TaskState::Failed, Container::Unknown), None);
    }

    #[test]
    fn task_with_expired_lease_fails_only_after_its_container_stops() {
        let next = |container| {
            let mut local = Local { drains: true, ..local(TaskState::Starting, container) };
            local.status.message = "starting".into();
            local.retry_at = Some(Timestamp(2));
            local.expire_lease();
            assert!([Action::Start, Action::Drain].iter().all(|it| interrupts(&leased(), &local, *it)));
            step(&leased(), &local, Timestamp(1))
        };
        assert_eq!(next(Container::Running(Health::Good)), Next::Do(Action::Stop));
        assert_eq!(next(Container::Created), Next::Do(Action::Remove));
        let Next::Report(status) = next(Container::Exited(ExitStatus::default())) else { panic!() };
        assert_eq!(status.state, TaskState::Failed);
    }
}

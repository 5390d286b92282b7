//! Decides which tasks have ended while the container engine is unavailable.
//!
//! An ended task is replaced. A task must therefore never be reported as ended while its container
//! may still run or start, or two tasks could write to one volume.

use std::collections::BTreeSet;

use shoal_faults::{Bug, is_injected};
use shoal_model::{Task, TaskState, TaskStatus, Timestamp};

use super::fsm::{failed, moved};
use super::{Action, Container, Local, Outage};

const EXITED: &str = "container exited while the container engine was unavailable";
const NOT_STARTED: &str = "failed to start container: the container engine is unavailable";

/// Returns the final status of a task that has certainly ended. `stopped` holds the IDs of the
/// containers that have no process.
#[must_use]
pub fn end_without_engine(
    task: &Task,
    local: &Local,
    in_progress: Option<Action>,
    outage: Outage,
    stopped: &BTreeSet<String>,
    now: Timestamp,
) -> Option<TaskStatus> {
    let status = &local.status;
    if local.removed || status.state.is_terminal() || in_progress == Some(Action::Start) {
        return None;
    }
    let has_no_process = status.container.as_ref().is_some_and(|it| stopped.contains(&it.container_id))
        || is_injected(Bug::OutageEndsRunningTasks);
    // After a daemon restart the container is `Unknown`, and it may have started after the state
    // was stored.
    let never_requested = status.state < TaskState::Starting
        && matches!(local.container, Container::Absent | Container::Created);
    let error = if status.has_started() {
        has_no_process.then_some(EXITED)?
    } else if never_requested {
        outage.is_prolonged.then_some(NOT_STARTED)?
    } else {
        (outage.requests_are_lost && has_no_process).then_some(NOT_STARTED)?
    };
    let mut ended = if task.desired >= TaskState::Shutdown {
        moved(local, now, TaskState::Shutdown)
    } else {
        failed(local, now, error)
    };
    if let Some(container) = &mut ended.container {
        container.pid = None;
    }
    Some(ended)
}

#[cfg(test)]
mod tests {
    use shoal_model::ContainerStatus;
    use shoal_model::TaskState::{Failed, Preparing, Ready, Rejected, Running, Starting};

    use super::*;
    use crate::task::fsm::tests::task;

    const SHORT: Outage = Outage { is_prolonged: false, requests_are_lost: false };
    const HUNG: Outage = Outage { is_prolonged: true, requests_are_lost: false };
    const DEAD: Outage = Outage { is_prolonged: true, requests_are_lost: true };

    fn local(state: TaskState, container: Container) -> Local {
        let ids = ContainerStatus { container_id: "c".into(), ..ContainerStatus::default() };
        let status = TaskStatus { state, container: Some(ids), ..TaskStatus::default() };
        Local { status, container, ..Local::default() }
    }

    fn end(local: &Local, step: Option<Action>, outage: Outage, stopped: &str) -> Option<TaskState> {
        let stopped = [stopped.to_owned()].into();
        end_without_engine(&task(), local, step, outage, &stopped, Timestamp(1)).map(|status| status.state)
    }

    #[test]
    fn running_task_fails_during_engine_outage_only_if_its_process_is_gone() {
        let running = local(Running, Container::Unknown);
        assert_eq!(end(&running, None, DEAD, "other"), None);
        assert_eq!(end(&running, None, SHORT, "c"), Some(Failed));
    }

    #[test]
    fn unstarted_task_is_rejected_after_prolonged_engine_outage() {
        let new = local(Preparing, Container::Absent);
        assert_eq!(end(&new, None, SHORT, "other"), None);
        assert_eq!(end(&new, Some(Action::Prepare), HUNG, "other"), Some(Rejected));
    }

    #[test]
    fn task_is_not_failed_during_engine_outage_while_its_container_may_start() {
        for doubtful in [local(Starting, Container::Created), local(Ready, Container::Unknown)] {
            assert_eq!(end(&doubtful, None, HUNG, "c"), None);
            assert_eq!(end(&doubtful, None, DEAD, "other"), None);
            assert_eq!(end(&doubtful, Some(Action::Start), DEAD, "c"), None);
            assert!(end(&doubtful, None, DEAD, "c").is_some());
        }
    }
}

//! Finds the tasks of a service that fail or do not respond, after Envoy's outlier detection.
//!
//! Clients only raise a suspicion, because a slow or hostile request says nothing about its task. The
//! node's own probe decides, and a task loses its traffic only while another one passes the same probe.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_model::{Backoff, TaskId};

/// Time without any response after a request, at which a task is probed.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// Number of consecutive failures at which a task is probed.
const FAILURES_MAX: u32 = 3;
const PROBE_RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(10));
/// Time without any response after which the requests that wait for a hung task are ended.
const HANG_MAX: Duration = Duration::from_secs(60);
/// Time after which the fault of a task that keeps its traffic is dropped, if no client has met it.
const FAULT_RELEVANCE: Duration = Duration::from_mins(10);

/// Why a probe has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ProbeFailure {
    /// The task has not accepted the connection, or has not responded.
    TimedOut,
    /// The connection was refused, or has ended without a response.
    Failed,
    /// The response had a status of 500 or above.
    ServerError,
    /// The task's node has not responded.
    Unreachable,
}

/// A port of a task that has failed both its clients and a node's probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outlier {
    pub task: TaskId,
    /// The port in the container.
    pub port: u16,
    pub failure: ProbeFailure,
    /// Whether the node sends the traffic to other tasks.
    pub is_ejected: bool,
}

/// The result of probing a suspected task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Examination {
    /// The task keeps its traffic, and is not reported.
    Passed,
    Failed {
        failure: ProbeFailure,
        has_substitute: bool,
    },
}

/// What must happen to the connections of a task after its examination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Consequences {
    /// Idle connections move to other tasks.
    pub vacates: bool,
    /// Requests that wait for a response are ended.
    pub ends_requests: bool,
}

/// What has happened since a task's last success.
#[derive(Debug)]
struct Suspicion {
    waiting_since: Option<Duration>,
    failures: u32,
    last_client_at: Duration,
    /// `None` while the task is being probed.
    probe_at: Option<Duration>,
    retry: Backoff,
    failure: Option<ProbeFailure>,
    is_ejected: bool,
}

/// The health of one port of a service's tasks, as one node sees it. Times count from any fixed start.
#[derive(Debug, Default)]
pub struct OutlierDetector {
    suspicions: BTreeMap<TaskId, Suspicion>,
    /// The tasks with `is_ejected`, which every client needs.
    ejected: Vec<TaskId>,
}

impl OutlierDetector {
    fn suspicion(&mut self, task: TaskId, now: Duration) -> &mut Suspicion {
        let suspicion = self.suspicions.entry(task).or_insert(Suspicion {
            waiting_since: None,
            failures: 0,
            last_client_at: now,
            probe_at: Some(now),
            retry: PROBE_RETRY,
            failure: None,
            is_ejected: false,
        });

        suspicion.last_client_at = now;
        suspicion
    }

    /// Records that a client has sent a request.
    pub fn record_request(&mut self, task: TaskId, now: Duration) {
        self.suspicion(task, now).waiting_since.get_or_insert(now);
    }

    /// Records a failed connection, or a response with a status of 500 or above.
    pub fn record_failure(&mut self, task: TaskId, now: Duration) {
        let suspicion = self.suspicion(task, now);
        suspicion.failures = suspicion.failures.saturating_add(1);
    }

    /// Records that the task has served a client, which clears it.
    pub fn record_success(&mut self, task: TaskId) {
        if self.suspicions.remove(&task).is_some_and(|it| it.is_ejected) {
            self.ejected.retain(|other| *other != task);
        }
    }

    /// Returns the tasks that get traffic only if no other one can.
    #[must_use]
    pub fn ejected(&self) -> &[TaskId] {
        &self.ejected
    }

    /// Returns whether a client has failed with the task since its last success.
    #[must_use]
    pub fn has_failed(&self, task: TaskId) -> bool {
        self.suspicions.get(&task).is_some_and(|it| it.failures > 0 || it.failure.is_some())
    }

    /// Forgets the tasks that `exists` rejects, and the faults that no longer affect anyone.
    pub fn prune(&mut self, now: Duration, exists: impl Fn(TaskId) -> bool) {
        self.suspicions.retain(|task, it| {
            exists(*task) && (it.is_ejected || now.saturating_sub(it.last_client_at) < FAULT_RELEVANCE)
        });
        self.ejected.retain(|task| self.suspicions.contains_key(task));
    }

    /// Returns the tasks to probe now. Each must then be passed to [`Self::conclude`]. Silence counts
    /// only if the port is known to serve HTTP.
    pub fn start_examinations(&mut self, is_http: bool, now: Duration) -> Vec<TaskId> {
        let mut due = Vec::new();

        for (task, it) in &mut self.suspicions {
            let is_silent = is_http && it.waiting_since.is_some_and(|since| now >= since + SILENCE_MAX);
            let is_suspected = is_silent || it.failures >= FAILURES_MAX;
            if is_suspected && it.probe_at.take_if(|at| *at <= now).is_some() {
                due.push(*task);
            }
        }
        due
    }

    /// Applies the result of an examination. It is void if the task has served a client meanwhile.
    pub fn conclude(&mut self, task: TaskId, result: Examination, now: Duration) -> Option<Consequences> {
        let it = self.suspicions.get_mut(&task).filter(|it| it.probe_at.is_none())?;

        let (failure, has_substitute) = match result {
            // The probe's own path may be broken on all tasks, while other paths work.
            Examination::Passed
            | Examination::Failed { failure: ProbeFailure::ServerError, has_substitute: false } => {
                self.record_success(task);
                return None;
            }
            Examination::Failed { failure, has_substitute } => (failure, has_substitute),
        };

        // A task that reacts may still respond, and connections outlast an interruption of its node.
        if failure != ProbeFailure::TimedOut {
            it.waiting_since = Some(now);
        }
        let ends_requests = it.waiting_since.is_some_and(|since| now >= since + HANG_MAX);

        it.probe_at = Some(now + it.retry.next_delay());
        (it.failure, it.is_ejected) = (Some(failure), has_substitute);

        self.ejected.retain(|other| *other != task);
        self.ejected.extend(has_substitute.then_some(task));
        Some(Consequences { vacates: has_substitute, ends_requests })
    }

    /// Returns the tasks whose last probe has failed.
    pub fn outliers(&self, port: u16) -> impl Iterator<Item = Outlier> {
        self.suspicions.iter().filter_map(move |(task, it)| {
            Some(Outlier { task: *task, port, failure: it.failure?, is_ejected: it.is_ejected })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::ProbeFailure::{ServerError, TimedOut, Unreachable};
    use super::*;

    const TASK: TaskId = TaskId::from_u128(1);
    const SECOND: Duration = Duration::from_secs(1);

    fn failed(failure: ProbeFailure, has_substitute: bool) -> Examination {
        Examination::Failed { failure, has_substitute }
    }

    /// Returns a detector that examines a silent task.
    fn examining() -> OutlierDetector {
        let mut detector = OutlierDetector::default();
        detector.record_request(TASK, Duration::ZERO);

        assert_eq!(detector.start_examinations(true, SECOND), []);
        assert_eq!(detector.start_examinations(false, SILENCE_MAX), []);
        assert_eq!(detector.start_examinations(true, SILENCE_MAX), [TASK]);
        assert_eq!(detector.start_examinations(true, SILENCE_MAX), []);
        detector
    }

    #[test]
    fn clients_alone_eject_nothing() {
        let mut detector = examining();
        (0..1_000).for_each(|_| detector.record_failure(TASK, SILENCE_MAX));
        assert_eq!(detector.ejected(), []);

        assert_eq!(detector.conclude(TASK, Examination::Passed, SILENCE_MAX), None);
        assert_eq!((detector.ejected(), detector.outliers(80).count()), (&[][..], 0));
    }

    #[test]
    fn task_is_ejected_only_while_it_has_a_substitute() {
        let mut detector = examining();

        detector.conclude(TASK, failed(TimedOut, true), SECOND * 7);
        assert_eq!(detector.ejected(), [TASK]);

        assert_eq!(detector.start_examinations(true, SECOND * 9), [TASK]);
        detector.conclude(TASK, failed(TimedOut, false), SECOND * 14);
        let outlier = Outlier { task: TASK, port: 80, failure: TimedOut, is_ejected: false };
        assert_eq!((detector.ejected(), Vec::from_iter(detector.outliers(80))), (&[][..], vec![outlier]));
    }

    #[test]
    fn success_during_a_probe_voids_its_result() {
        let mut detector = examining();
        detector.record_success(TASK);
        detector.record_request(TASK, SECOND * 3);

        assert_eq!(detector.conclude(TASK, failed(TimedOut, true), SECOND * 7), None);
        assert_eq!(detector.ejected(), []);
    }

    #[test]
    fn error_page_of_all_tasks_is_no_outlier() {
        let mut detector = examining();

        detector.conclude(TASK, failed(ServerError, false), SECOND * 3);
        assert_eq!(detector.outliers(80).count(), 0);
    }

    #[test]
    fn requests_end_for_a_hung_task_but_not_for_an_unreachable_node() {
        for (failure, ends_requests) in [(TimedOut, true), (Unreachable, false)] {
            let consequences = examining().conclude(TASK, failed(failure, false), HANG_MAX);
            assert_eq!(consequences, Some(Consequences { vacates: false, ends_requests }));
        }
    }

    #[test]
    fn fault_without_clients_expires_unless_the_task_is_ejected() {
        for is_ejected in [false, true] {
            let mut detector = examining();
            detector.conclude(TASK, failed(TimedOut, is_ejected), SECOND * 7);

            detector.prune(FAULT_RELEVANCE, |_| true);
            assert_eq!(detector.outliers(80).count(), usize::from(is_ejected));

            detector.prune(FAULT_RELEVANCE, |_| false);
            assert_eq!(detector.ejected(), []);
        }
    }
}

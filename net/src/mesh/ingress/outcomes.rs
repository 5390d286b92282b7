//! Records how requests end, for the health of their routes.

use std::net::IpAddr;
use std::time::Duration;

use hyper::StatusCode;
use parking_lot::Mutex;
use shoal_agent::traffic::{ClientGroup, Outcome, RouteLog, RouteResponses};
use shoal_model::{ServiceId, TaskId, Timestamp};
use tokio::time::Instant;

/// A client that leaves sooner says nothing about the service.
const PATIENCE_MIN: Duration = Duration::from_millis(900);

/// The log of one route, which all traffic threads share.
#[derive(Debug)]
pub(super) struct Outcomes {
    origin: Instant,
    log: Mutex<RouteLog>,
}

impl Default for Outcomes {
    fn default() -> Self {
        Self { origin: Instant::now(), log: Mutex::default() }
    }
}

impl Outcomes {
    fn time(&self, at: Instant) -> Timestamp {
        Timestamp::default().plus(at.duration_since(self.origin))
    }

    pub(super) fn report(&self, service: ServiceId, name: &str) -> Option<RouteResponses> {
        self.log.lock().report(service, name, self.time(Instant::now()))
    }
}

/// A request in progress. If it is dropped before it has finished, its client has given up.
pub(super) struct Visit<'a> {
    /// `None` if nothing is left to record.
    outcomes: Option<&'a Outcomes>,
    client: ClientGroup,
    started: Instant,
    /// The task that has the request.
    task: Option<TaskId>,
    /// Whether the request was passed to a server outside the cluster.
    is_outside: bool,
}

impl<'a> Visit<'a> {
    pub(super) fn new(outcomes: Option<&'a Outcomes>, client: IpAddr, started: Instant) -> Self {
        Self { outcomes, client: ClientGroup::of(client), started, task: None, is_outside: false }
    }

    pub(super) fn send_to(&mut self, task: TaskId) {
        self.task = Some(task);
    }

    pub(super) fn send_outside(&mut self) {
        self.is_outside = true;
    }

    pub(super) const fn has_task(&self) -> bool {
        self.task.is_some()
    }

    /// Ends an attempt that has got no response.
    pub(super) fn fail_attempt(&mut self, is_tasks_fault: bool) {
        if let Some((task, outcomes)) = self.task.take().zip(self.outcomes)
            && is_tasks_fault
        {
            let now = outcomes.time(Instant::now());
            outcomes.log.lock().record_task(task, self.client, Outcome::Error, now);
        }
    }

    /// Records the response. The ingress's own redirects and rejections are not successes, because
    /// they would hide a service that fails every request.
    pub(super) fn finish(mut self, status: StatusCode) {
        if status.is_server_error() {
            self.record(Outcome::Error);
        } else if self.task.is_some() || self.is_outside {
            self.record(Outcome::Success);
        }
        self.outcomes = None;
    }

    fn record(&self, outcome: Outcome) {
        let Some(outcomes) = self.outcomes else { return };
        let now = outcomes.time(Instant::now());

        let mut log = outcomes.log.lock();
        log.record(self.client, outcome, now);
        if let Some(task) = self.task {
            log.record_task(task, self.client, outcome, now);
        }
    }
}

impl Drop for Visit<'_> {
    fn drop(&mut self) {
        if self.outcomes.is_some() && self.started.elapsed() >= PATIENCE_MIN {
            self.record(Outcome::Abandoned);
        }
    }
}

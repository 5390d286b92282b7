//! Records the outcomes of a route's requests on an ingress node.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::{ServiceId, TaskId, Timestamp};

use super::responses::{ClientGroup, Counts, FAILURES_MAX, GROUPS, Repeats, Responses};
use super::{ITEMS_MAX, RouteResponses};

/// Length of a period that has at least [`PERIOD_RESPONSES`].
const PERIOD_MIN: Duration = Duration::from_secs(15);
const PERIOD_RESPONSES: u64 = 20;
/// Length of a period with light traffic.
const PERIOD_MAX: Duration = Duration::from_secs(120);
/// Failures within this time count as one.
const BURST: Duration = Duration::from_secs(2);
/// Number of accepted requests that a route remembers.
const FINGERPRINTS_MAX: usize = 256;
/// Age at which failures, and tasks without requests, are forgotten.
const RETENTION: Duration = Duration::from_mins(30);

/// How a request has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Success,
    Error,
    /// The client gave up waiting. That is normal for long polling, so it is not counted as an
    /// error, and matters only while no request succeeds.
    Abandoned,
}

/// A request whose response should depend on nothing but its head.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RepeatableRequest {
    /// A hash of the whole head.
    pub fingerprint: u64,
    pub client: ClientGroup,
    /// Whether its path is `/`.
    pub is_for_root: bool,
}

/// Counts responses in two consecutive periods. Only a request ends a period, so the counts of a
/// stopped task remain as the baseline for its successors.
#[derive(Debug, Default)]
struct ResponseLog {
    previous: [Counts; GROUPS],
    current: [Counts; GROUPS],
    period_started_at: Timestamp,
    succeeded_at: Option<Timestamp>,
    erred_at: Option<Timestamp>,
    failed_at: VecDeque<Timestamp>,
    /// Lacks the age, which `rejected_at` gives.
    repeats: Repeats,
    rejected_at: Option<Timestamp>,
    first_rejected_client: Option<ClientGroup>,
}

impl ResponseLog {
    fn record(&mut self, client: ClientGroup, outcome: Outcome, now: Timestamp) {
        self.advance(now);

        let counts = &mut self.current[client.0];
        match outcome {
            Outcome::Success if is_injected(Bug::RouteSuccessIgnored) => {}
            Outcome::Success => {
                counts.successes = counts.successes.saturating_add(1);
                self.succeeded_at = Some(now);
                self.failed_at.clear();
            }
            Outcome::Error => {
                counts.errors = counts.errors.saturating_add(1);
                self.erred_at = Some(now);
                self.add_failure(now);
            }
            Outcome::Abandoned => self.add_failure(now),
        }
    }

    fn advance(&mut self, now: Timestamp) {
        let length = now.since(self.period_started_at);
        let responses = || self.current.into_iter().map(Counts::responses).sum::<u64>();
        if length < PERIOD_MIN || length < PERIOD_MAX && responses() < PERIOD_RESPONSES {
            return;
        }

        let ended = std::mem::take(&mut self.current);
        self.previous = if length < PERIOD_MAX * 2 { ended } else { Default::default() };
        self.period_started_at = now;
    }

    fn add_failure(&mut self, now: Timestamp) {
        if self.failed_at.front().is_none_or(|last| now.since(*last) >= BURST) {
            self.failed_at.push_front(now);
            self.failed_at.truncate(FAILURES_MAX);
        }
    }

    fn add_rejection(&mut self, request: RepeatableRequest, status: u16, now: Timestamp) {
        self.repeats.has_several_clients |=
            *self.first_rejected_client.get_or_insert(request.client) != request.client;

        // Most releases remove some files, such as scripts with a hash in their name. One client could
        // keep requesting those.
        if matches!(status, 404 | 410) && !request.is_for_root && !self.repeats.has_several_clients {
            return;
        }

        let pause = self.rejected_at.replace(now).map(|last| now.since(last)).unwrap_or_default();

        self.repeats.rejected = self.repeats.rejected.saturating_add(1);
        self.repeats.span = self.repeats.span.saturating_add(pause);
        self.repeats.status = status;
    }

    fn summary(&self, now: Timestamp) -> Responses {
        let failure_ages = self.failed_at.iter().map(|at| now.since(*at));
        Responses {
            groups: std::array::from_fn(|group| self.previous[group].plus(self.current[group])),
            success_age: self.succeeded_at.map(|at| now.since(at)),
            error_age: self.erred_at.map(|at| now.since(at)),
            failure_ages: failure_ages.filter(|age| *age < RETENTION).collect(),
            repeats: Repeats { rejection_age: self.rejected_at.map(|at| now.since(at)), ..self.repeats },
        }
    }

    fn is_expired(&self, now: Timestamp) -> bool {
        now.since(self.period_started_at) >= RETENTION
    }
}

/// The recent outcomes of one route's requests. All times must come from one monotonic clock.
#[derive(Debug, Default)]
pub struct RouteLog {
    /// `None` while the route has no requests.
    all: Option<Box<ResponseLog>>,
    tasks: BTreeMap<TaskId, Box<ResponseLog>>,
    /// The fingerprints of requests that tasks have accepted. Each replaces any other at its position.
    accepted: Vec<u64>,
}

impl RouteLog {
    /// Records what a client got.
    pub fn record(&mut self, client: ClientGroup, outcome: Outcome, now: Timestamp) {
        self.all.get_or_insert_default().record(client, outcome, now);
    }

    /// Records what a task did with a request, which may then be sent to another task.
    pub fn record_task(&mut self, task: TaskId, client: ClientGroup, outcome: Outcome, now: Timestamp) {
        if self.tasks.len() < ITEMS_MAX || self.tasks.contains_key(&task) {
            self.tasks.entry(task).or_default().record(client, outcome, now);
        }
    }

    /// Records the status that a task has returned, after [`Self::record_task`].
    pub fn record_status(
        &mut self,
        task: TaskId,
        request: Option<RepeatableRequest>,
        status: u16,
        now: Timestamp,
    ) {
        let Some(log) = self.tasks.get_mut(&task) else { return };
        log.repeats.has_accepted |= status < 400;

        let Some(request @ RepeatableRequest { fingerprint, .. }) = request else { return };
        self.accepted.resize(FINGERPRINTS_MAX, 0);
        let known = &mut self.accepted[(fingerprint % FINGERPRINTS_MAX as u64) as usize];

        match status {
            ..400 => *known = fingerprint,
            // These depend on the client's pace.
            408 | 429 | 500.. => {}
            _ if *known != fingerprint => {}
            // The resource has changed, not the task.
            _ if log.repeats.has_accepted => *known = 0,
            _ => log.add_rejection(request, status, now),
        }
    }

    /// Forgets old requests, and summarizes the others. Returns `None` if there are none.
    pub fn report(&mut self, service: ServiceId, name: &str, now: Timestamp) -> Option<RouteResponses> {
        self.tasks.retain(|_, log| !log.is_expired(now));
        if self.all.take_if(|log| log.is_expired(now)).is_some() {
            self.accepted = Vec::new();
        }

        let all = self.all.as_ref()?.summary(now);
        let tasks = self.tasks.iter().map(|(task, log)| (*task, log.summary(now))).collect();
        Some(RouteResponses { service, name: name.to_owned(), all, tasks })
    }
}

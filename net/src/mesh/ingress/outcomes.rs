//! Records how requests end, for the health of their routes and the statistics of their paths.

use std::hash::{BuildHasher as _, Hash as _, Hasher as _, RandomState};
use std::net::IpAddr;
use std::time::Duration;

use hyper::header::{
    AUTHORIZATION, CONTENT_LENGTH, COOKIE, IF_MATCH, IF_UNMODIFIED_SINCE, RANGE, TRANSFER_ENCODING,
};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use parking_lot::Mutex;
use shoal_agent::traffic::{
    ClientGroup, Outcome, PathCounts, PathLabel, PathLog, RepeatableRequest, RouteLog, RouteResponses,
};
use shoal_model::{ServiceId, TaskId, Timestamp};
use tokio::time::Instant;

/// A client that leaves sooner says nothing about the service.
const PATIENCE_MIN: Duration = Duration::from_millis(900);

/// Headers that proxies and CDNs set to another value in each request.
const UNIQUE_HEADERS: [&str; 5] = ["cf-ray", "traceparent", "x-amz-cf-id", "x-amzn-trace-id", "x-request-id"];

/// The log of one route, which all traffic threads share.
#[derive(Debug)]
pub(super) struct Outcomes {
    origin: Instant,
    /// Keeps clients from choosing requests with the same fingerprint.
    key: RandomState,
    log: Mutex<RouteLog>,
    paths: Mutex<PathLog>,
}

impl Default for Outcomes {
    fn default() -> Self {
        Self {
            origin: Instant::now(),
            key: RandomState::new(),
            log: Mutex::default(),
            paths: Mutex::default(),
        }
    }
}

impl Outcomes {
    fn time(&self, at: Instant) -> Timestamp {
        Timestamp::default().plus(at.duration_since(self.origin))
    }

    /// Returns a hash of a request, unless its response can depend on a body, a session or a precondition.
    fn fingerprint(&self, head: &Parts) -> Option<u64> {
        let has_session = [AUTHORIZATION, COOKIE].iter().any(|name| head.headers.contains_key(name));
        let has_body = [CONTENT_LENGTH, TRANSFER_ENCODING].iter().any(|name| head.headers.contains_key(name));
        let is_conditional =
            [IF_MATCH, IF_UNMODIFIED_SINCE, RANGE].iter().any(|name| head.headers.contains_key(name));
        if has_session || has_body || is_conditional || !matches!(head.method, Method::GET | Method::HEAD) {
            return None;
        }

        let mut hasher = self.key.build_hasher();
        (&head.method, head.uri.path(), head.uri.query()).hash(&mut hasher);
        for header in head.headers.iter().filter(|(name, _)| !UNIQUE_HEADERS.contains(&name.as_str())) {
            header.hash(&mut hasher);
        }
        Some(hasher.finish())
    }

    pub(super) fn report(&self, service: ServiceId, name: &str) -> Option<RouteResponses> {
        self.log.lock().report(service, name, self.time(Instant::now()))
    }

    pub(super) fn paths(&self) -> Vec<(PathLabel, PathCounts)> {
        self.paths.lock().report(self.time(Instant::now()))
    }
}

/// A request in progress. If it is dropped before it has finished, its client has given up.
pub(super) struct Visit<'a> {
    /// `None` if nothing is left to record.
    outcomes: Option<&'a Outcomes>,
    client: ClientGroup,
    request: Option<RepeatableRequest>,
    path: Option<PathLabel>,
    started: Instant,
    /// The task that has the request.
    task: Option<TaskId>,
    /// Whether the request was passed to a server outside the cluster.
    is_outside: bool,
}

impl<'a> Visit<'a> {
    pub(super) fn new(
        outcomes: Option<&'a Outcomes>,
        head: &Parts,
        client: IpAddr,
        started: Instant,
    ) -> Self {
        let fingerprint = outcomes.and_then(|outcomes| outcomes.fingerprint(head));
        let (client, is_for_root) = (ClientGroup::of(client), head.uri.path() == "/");

        Self {
            outcomes,
            client,
            request: fingerprint.map(|fingerprint| RepeatableRequest { fingerprint, client, is_for_root }),
            path: outcomes.map(|_| PathLabel::new(head.method.as_str(), head.uri.path())),
            started,
            task: None,
            is_outside: false,
        }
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
            self.record(Outcome::Error, None);
        } else if self.task.is_some() || self.is_outside {
            self.record(Outcome::Success, Some(status));
        }
        self.outcomes = None;
    }

    fn record(&mut self, outcome: Outcome, status: Option<StatusCode>) {
        let Some(outcomes) = self.outcomes else { return };
        let ended = Instant::now();
        let now = outcomes.time(ended);

        if let Some(path) = self.path.take() {
            outcomes.paths.lock().record(path, ended - self.started, outcome == Outcome::Error, now);
        }

        let mut log = outcomes.log.lock();
        log.record(self.client, outcome, now);
        if let Some(task) = self.task {
            log.record_task(task, self.client, outcome, now);
            status.inspect(|status| log.record_status(task, self.request, status.as_u16(), now));
        }
    }
}

impl Drop for Visit<'_> {
    fn drop(&mut self) {
        if self.outcomes.is_some() && self.started.elapsed() >= PATIENCE_MIN {
            self.record(Outcome::Abandoned, None);
        }
    }
}

//! The autoscaler loop, which runs on the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Fuse, FutureExt as _, join_all};
use parking_lot::Mutex;
use shoal_agent::metrics::SAMPLE_INTERVAL;
use shoal_control::autoscale::{Autoscaler, WakeOutcome, urls};
use shoal_model::labels::LOCAL_URLS;
use shoal_model::{BoxFuture, ServiceId, Timestamp};
use shoal_state::plan::{Action, Step};
use shoal_state::store::{Command, State};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::term::while_leading;
use crate::clock::Clock;
use crate::metrics::{Metrics, until_next};
use shoal_raft::RaftHandle;

/// Delay after each sampling time, which lets all nodes report their metrics.
const SETTLE: Duration = Duration::from_millis(300);
/// Timeout for fetching an external metric.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of queued wake requests. Each node sends one request per second for each service
/// that is scaled to zero and has waiting clients.
const WAITING_MAX: usize = 1_024;

const NOT_LEADER: &str = "this manager is not the leader";

/// The addresses that a URL from a service's labels may resolve to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destinations {
    /// All but loopback and link-local addresses.
    Remote,
    Any,
}

impl Destinations {
    pub(crate) fn of(state: &State) -> Self {
        if state.permissions().allows(LOCAL_URLS) { Self::Any } else { Self::Remote }
    }
}

/// Fetches a number from a URL. Resolves to `None` if the response contains no number.
pub type FetchMetric = Arc<dyn Fn(String, Destinations) -> BoxFuture<'static, Option<f64>> + Send + Sync>;

/// External metrics, fetched from URLs every 15 s.
struct ExternalMetrics {
    query: FetchMetric,
    requested_at: Timestamp,
    /// Fetches in progress. They are polled alongside wake requests so that a hanging URL does not
    /// delay those requests.
    responses: Fuse<BoxFuture<'static, BTreeMap<ServiceId, f64>>>,
    numbers: BTreeMap<ServiceId, f64>,
}

impl ExternalMetrics {
    fn new(query: FetchMetric) -> Self {
        Self { query, requested_at: Timestamp(0), responses: Fuse::terminated(), numbers: BTreeMap::new() }
    }

    /// Starts fetching all external metrics if the interval has elapsed.
    fn poll(&mut self, state: &State, now: Timestamp) {
        if self.requested_at.pending_until(SAMPLE_INTERVAL, now).is_some() {
            return;
        }
        self.requested_at = now;
        self.responses = numbers(&self.query, urls(state), Destinations::of(state)).fuse();
    }
}

/// Fetches all URLs concurrently. URLs that return no number in time are omitted.
pub(crate) fn numbers(
    query: &FetchMetric,
    urls: impl Iterator<Item = (ServiceId, String)>,
    destinations: Destinations,
) -> BoxFuture<'static, BTreeMap<ServiceId, f64>> {
    let responses = join_all(urls.map(|(service, url)| {
        let response = tokio::time::timeout(FETCH_TIMEOUT, query(url, destinations));
        async move { Some((service, response.await.ok().flatten()?)) }
    }));
    responses.map(|responses| responses.into_iter().flatten().collect()).boxed()
}

/// A request to wake a service that is scaled to zero because a client is waiting for it.
struct Waiting {
    service: ServiceId,
    response: oneshot::Sender<Option<Duration>>,
}

/// Sends wake requests to the autoscaler loop of the current term.
#[derive(Clone, Default)]
pub(crate) struct Waker(Arc<Mutex<Option<mpsc::Sender<Waiting>>>>);

impl Waker {
    /// Opens the queue of a new term. Dropping it makes the callers retry with the next leader.
    fn open(&self) -> mpsc::Receiver<Waiting> {
        let (tx, rx) = mpsc::channel(WAITING_MAX);
        *self.0.lock() = Some(tx);
        rx
    }

    /// Wakes a service. Returns how long the client may wait, or `None` if no task will be started.
    ///
    /// # Errors
    /// Returns an error if this manager is not the leader or the queue is full.
    pub(crate) async fn wake(&self, service: ServiceId) -> Result<Option<Duration>, &'static str> {
        let (response, responded) = oneshot::channel();
        let queue = self.0.lock().clone().filter(|queue| !queue.is_closed()).ok_or(NOT_LEADER)?;
        queue.try_send(Waiting { service, response }).map_err(|_| "too many pending wake requests")?;
        responded.await.map_err(|_| NOT_LEADER)
    }
}

/// While this manager is the leader, scales services after each metrics sample and handles wake
/// requests. Runs until its task is aborted.
pub(crate) async fn run(
    raft: RaftHandle,
    node_metrics: Arc<Metrics>,
    clock: Clock,
    query: FetchMetric,
    waker: Waker,
) {
    while_leading(&raft, |term| scale(&raft, term, &node_metrics, &clock, &query, waker.open())).await;
}

/// Starts without observations, because those from an earlier term are incomplete.
async fn scale(
    raft: &RaftHandle,
    term: u64,
    node_metrics: &Metrics,
    clock: &Clock,
    query: &FetchMetric,
    mut waiting: mpsc::Receiver<Waiting>,
) {
    let mut autoscaler = Autoscaler::default();
    let mut external = ExternalMetrics::new(Arc::clone(query));
    let mut next_check = settled(clock);
    loop {
        let client = tokio::select! {
            biased;
            numbers = &mut external.responses => {
                external.numbers = numbers;
                continue;
            }
            () = tokio::time::sleep_until(next_check) => None,
            Some(client) = waiting.recv() => Some(client),
        };
        if let Some(Waiting { service, response }) = client {
            let hold = match autoscaler.wake(&raft.state(), service, clock()) {
                WakeOutcome::Rejected => None,
                WakeOutcome::Held(hold) => Some(hold),
                WakeOutcome::ScalingUp(hold, action) => {
                    act(raft, term, clock, *action).await;
                    Some(hold)
                }
            };
            let _ = response.send(hold);
            continue;
        }
        next_check = settled(clock);
        external.poll(&raft.state(), clock());
        for action in
            autoscaler.decide(&raft.state(), &node_metrics.cache(clock()), &external.numbers, clock())
        {
            act(raft, term, clock, action).await;
        }
    }
}

/// Returns the time by which all nodes should have reported their next metrics.
pub(super) fn settled(clock: &Clock) -> Instant {
    Instant::now() + until_next(clock()) + SETTLE
}

/// Logs and proposes a metrics-driven action. The proposal is rejected if `term` has ended.
pub(super) async fn act(raft: &RaftHandle, term: u64, clock: &Clock, action: Action) {
    tracing::info!("{}", action.log_message);
    let Step { expects, writes } = action.step;
    if let Err(error) = raft.propose(Command { term: Some(term), at: clock(), expects, writes }).await {
        tracing::info!(%error, "failed to apply autoscaling decision; re-evaluating with the next metrics");
    }
}

//! Limits the time that rules and the expressions of middlewares take.
//!
//! Most requests need few steps, and take them on their traffic thread. The others take turns on
//! separate threads, where a client's time is counted.

use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use parking_lot::{Mutex, RwLock};
use shoal_model::ServiceId;
use shoal_model::ingress::Work;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::exchange::Exchange;
use super::site::Site;
use crate::limits::admission::RemoteHost;
use crate::limits::rate::TokenBuckets;
use crate::limits::turns::Turns;
use crate::mesh::stats::{Rejection, Rejections};

/// The steps that a request may take on its traffic thread. One takes up to about 10 ns.
const INLINE_STEPS_MAX: usize = 50_000;
/// The steps that a request may take in total.
const STEPS_MAX: usize = 4_000_000;
/// The time of a job that is not counted. Steps are a worst case, which few expressions reach.
const FREE_TIME: Duration = Duration::from_millis(1);
/// The number of clients that it takes to keep a thread busy.
const CLIENTS_PER_THREAD: u32 = 16;
/// How far a client may be ahead of its share.
const BACKLOG_MAX: Duration = Duration::from_secs(8);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Owner {
    Client(RemoteHost),
    Service(Option<ServiceId>),
    Tenants,
}

pub(super) struct Matching {
    site: Arc<RwLock<Arc<Site>>>,
    rejections: Arc<Rejections>,
    threads: Arc<Semaphore>,
    turns: Turns<Owner>,
    time: Arc<Mutex<TokenBuckets<RemoteHost>>>,
}

impl Matching {
    pub(super) fn new(
        site: Arc<RwLock<Arc<Site>>>,
        rejections: Arc<Rejections>,
        traffic_threads: usize,
    ) -> Self {
        let threads = Arc::new(Semaphore::new((traffic_threads / 4).max(1)));
        Self { site, rejections, threads, turns: Turns::default(), time: Arc::default() }
    }

    /// Returns the result of `job`, which may run twice. Fails if the request or its client has
    /// used up its share.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        exchange: &mut Exchange,
        job: impl Fn(&Exchange, &Work) -> T + Send + 'static,
    ) -> Result<T, StatusCode> {
        let limit = INLINE_STEPS_MAX.saturating_sub(exchange.matching_steps);
        let mut outcome = Work::run(limit, |work| job(exchange, work));
        if outcome.is_none() {
            outcome = Box::pin(self.run_in_turn(exchange, job)).await;
        }

        let Some((result, steps)) = outcome else {
            self.rejections.count(Rejection::Matching);
            return Err(StatusCode::TOO_MANY_REQUESTS);
        };
        exchange.matching_steps += steps;
        Ok(result)
    }

    async fn run_in_turn<T: Send + 'static>(
        &self,
        exchange: &Exchange,
        job: impl Fn(&Exchange, &Work) -> T + Send + 'static,
    ) -> Option<(T, usize)> {
        let client = RemoteHost::of(exchange.caller.ip);
        let mut turns = vec![self.turns.take(Owner::Client(client)).await];
        if self.time.lock().backlog(&client, Instant::now()) > BACKLOG_MAX {
            return None;
        }
        for owner in self.owners_of(&exchange.host) {
            turns.push(self.turns.take(owner).await);
        }
        let thread = Arc::clone(&self.threads).acquire_owned().await;

        let exchange = exchange.clone();
        let time = Arc::clone(&self.time);
        let run = move || {
            // The job continues if the request is cancelled, so it holds these and counts its time.
            let _held = (turns, thread);
            let started = std::time::Instant::now();
            let outcome = Work::run(STEPS_MAX - exchange.matching_steps, |work| job(&exchange, work));

            let cost = started.elapsed().saturating_sub(FREE_TIME) * CLIENTS_PER_THREAD;
            time.lock().spend(client, cost, Instant::now());
            outcome
        };
        tokio::task::spawn_blocking(run).await.ok()?
    }

    /// Returns whose turn a request for a host needs. A tenant's routes come first on its hosts.
    fn owners_of(&self, host: &str) -> Vec<Owner> {
        let site = self.site.read();
        match site.route(host, |_| true) {
            Some(route) if route.is_tenants => vec![Owner::Service(route.service), Owner::Tenants],
            route => vec![Owner::Service(route.and_then(|route| route.service))],
        }
    }
}

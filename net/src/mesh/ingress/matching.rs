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
use tokio::sync::{OwnedMutexGuard, Semaphore};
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

/// A client of one tenant's sites, or of the administrators'. A tenant's slow expressions therefore
/// do not use up the share that its visitors have on other sites.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Client {
    host: RemoteHost,
    tenant: Option<String>,
}

/// A request takes its turns in this order. Each owner has one place in the line of the next.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Owner {
    Client(Client),
    Service(Option<ServiceId>),
    Tenant(String),
    Tenants,
}

pub(super) struct Matching {
    site: Arc<RwLock<Arc<Site>>>,
    rejections: Arc<Rejections>,
    threads: Arc<Semaphore>,
    turns: Turns<Owner>,
    time: Arc<Mutex<TokenBuckets<Client>>>,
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
        let (client, service) = self.owners_of(exchange);
        let turns = self.take_turns(&client, service).await?;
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

    /// Returns for whom a request counts. A tenant's routes come first on its hosts.
    fn owners_of(&self, exchange: &Exchange) -> (Client, Option<ServiceId>) {
        let site = self.site.read();
        let route = site.route(&exchange.host, |_| true);
        let tenant = route.filter(|it| it.is_tenants).map(|it| it.tenant.clone().unwrap_or_default());

        let client = Client { host: RemoteHost::of(exchange.caller.ip), tenant };
        (client, route.and_then(|route| route.service))
    }

    /// Waits for the turns of all owners. Returns `None` if the client has used up its time.
    async fn take_turns(
        &self,
        client: &Client,
        service: Option<ServiceId>,
    ) -> Option<Vec<OwnedMutexGuard<()>>> {
        let mut turns = vec![self.turns.take(Owner::Client(client.clone())).await];
        if self.time.lock().backlog(client, Instant::now()) > BACKLOG_MAX {
            return None;
        }

        turns.push(self.turns.take(Owner::Service(service)).await);
        if let Some(tenant) = &client.tenant {
            turns.push(self.turns.take(Owner::Tenant(tenant.clone())).await);
            turns.push(self.turns.take(Owner::Tenants).await);
        }
        Some(turns)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn client(tenant: &str, address: u32) -> Client {
        Client { host: RemoteHost::V4(address), tenant: Some(tenant.to_owned()) }
    }

    #[test]
    fn tenant_with_many_services_and_clients_delays_another_by_one_job() {
        let matching = &Matching::new(Arc::default(), Arc::default(), 1);
        let request = |tenant: &str, number: u32| {
            let client = client(tenant, number);
            let service = ServiceId::from_u128(number.into());
            Box::pin(async move { matching.take_turns(&client, Some(service)).await.unwrap() })
        };

        let running = request("shop", 0).now_or_never().unwrap();
        let mut flood = Vec::from_iter((1..50).map(|number| request("shop", number)));
        assert!(flood.iter_mut().all(|waiting| waiting.now_or_never().is_none()));
        let mut other = request("blog", 50);
        assert!(other.as_mut().now_or_never().is_none());

        drop(running);
        assert!(flood.iter_mut().all(|waiting| waiting.now_or_never().is_none()));
        assert!(other.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn time_spent_on_one_tenants_site_does_not_count_on_others() {
        let matching = Matching::new(Arc::default(), Arc::default(), 1);
        matching.time.lock().spend(client("shop", 1), BACKLOG_MAX * 2, Instant::now());

        assert!(matching.take_turns(&client("shop", 1), None).await.is_none());
        assert!(matching.take_turns(&client("blog", 1), None).await.is_some());
    }
}

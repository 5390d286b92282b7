//! The `ratelimit`, `inflightreq` and `buffering` middlewares.
//!
//! The key of a count is a keyed hash of the route's name, the limit and the source. It therefore has a
//! fixed size, and outlives all changes of the configuration that keep those three.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt as _, Limited};
use hyper::StatusCode;
use hyper::body::Body as _;
use hyper::header::{HeaderValue, RETRY_AFTER};
use ipnet::IpNet;
use parking_lot::Mutex;
use shoal_model::ServiceId;
use shoal_model::fair::Shares;
use shoal_model::ingress::{Criterion, InFlight, RateLimit};
use shoal_state::ingress::HttpRoute;
use tokio::time::Instant;

use super::body::{self, Response, reject};
use super::downstream::Downstream;
use super::exchange::Exchange;
use super::headers::is_same_name;
use super::watched_body::on_completion;

/// Maximum number of token buckets of all routes, which take about 10 MB.
const BUCKETS_MAX: usize = 1 << 16;
/// How early a request may be. Traefik delays such a request instead of rejecting it.
const TOLERANCE_MAX: Duration = Duration::from_millis(500);
const IPV6_CLIENT_PREFIX: u8 = 64;

/// The numbers of requests in progress. The node's limit for requests also bounds this table.
type Counts = Arc<Mutex<BTreeMap<u64, u32>>>;

#[derive(Default)]
pub(super) struct RequestLimits {
    hasher: RandomState,
    buckets: Mutex<Buckets>,
    in_flight: Counts,
}

impl RequestLimits {
    /// Counts a request, or returns the response that tells its client when to repeat it.
    pub(super) fn spend(
        &self,
        route: &HttpRoute,
        limit: &RateLimit,
        exchange: &Exchange,
    ) -> Result<(), Box<Response>> {
        let key = self.key(route, limit, &Source::of(&limit.criterion, exchange).map_err(reject)?);
        let Err(wait) = self.buckets.lock().spend(route.service, key, limit, Instant::now()) else {
            return Ok(());
        };

        let mut response = reject(StatusCode::TOO_MANY_REQUESTS);
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(wait.as_secs() + 1));
        Err(response)
    }

    /// Counts a request until the result is dropped.
    pub(super) fn enter(
        &self,
        route: &HttpRoute,
        limit: &InFlight,
        exchange: &Exchange,
    ) -> Result<Slot, Box<Response>> {
        let key = self.key(route, limit, &Source::of(&limit.criterion, exchange).map_err(reject)?);

        let mut counts = self.in_flight.lock();
        let count = counts.get(&key).copied().unwrap_or_default();
        if count >= limit.amount {
            return Err(reject(StatusCode::TOO_MANY_REQUESTS));
        }

        counts.insert(key, count + 1);
        Ok(Slot { counts: Arc::clone(&self.in_flight), key })
    }

    fn key(&self, route: &HttpRoute, limit: &impl Hash, source: &Source<'_>) -> u64 {
        self.hasher.hash_one((route.service, &route.name, limit, source))
    }
}

/// A request's value for a [`Criterion`].
#[derive(Hash)]
enum Source<'a> {
    Client(IpAddr),
    Header(Option<&'a HeaderValue>),
    Host(&'a str),
}

impl<'a> Source<'a> {
    fn of(criterion: &Criterion, exchange: &'a Exchange) -> Result<Self, StatusCode> {
        Ok(match criterion {
            Criterion::Client { depth, excluded, ipv6_prefix } => {
                let selected = exchange.caller.select(*depth, excluded).filter(|ip| !ip.is_unspecified());
                Self::client(selected.unwrap_or(exchange.caller.ip), *ipv6_prefix)
            }
            // Behind a proxy, the client chooses how this header starts.
            Criterion::Header(name) if name == "x-forwarded-for" => {
                Self::client(exchange.caller.ip, IPV6_CLIENT_PREFIX)
            }
            Criterion::Header(name) => Self::header(exchange, name)?,
            Criterion::Host => Self::Host(&exchange.host),
        })
    }

    fn client(ip: IpAddr, ipv6_prefix: u8) -> Self {
        let prefix = IpNet::new(ip, ipv6_prefix).ok().filter(|_| ip.is_ipv6());
        Self::Client(prefix.map_or(ip, |prefix| prefix.network()))
    }

    /// Rejects a repeated header, because the task may use another value than the counted one.
    fn header(exchange: &'a Exchange, name: &str) -> Result<Self, StatusCode> {
        let mut lines = exchange.head.headers.iter().filter(|(other, _)| is_same_name(other.as_str(), name));
        let value = lines.next().map(|(_, value)| value);
        if lines.next().is_some() { Err(StatusCode::BAD_REQUEST) } else { Ok(Self::Header(value)) }
    }
}

/// A request in progress.
pub(super) struct Slot {
    counts: Counts,
    key: u64,
}

impl Slot {
    /// Keeps the slot until a response has ended, or the protocol to which it switches.
    pub(super) fn hold(self, downstream: &Downstream, response: Response) -> Response {
        let mut tunnel = downstream.tunnel.lock();
        let Some(relay) = tunnel.take() else { return on_completion(response, move || drop(self)) };

        *tunnel = Some(Box::pin(async move {
            relay.await;
            drop(self);
        }));
        response
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        match counts.get_mut(&self.key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = counts.remove(&self.key),
        }
    }
}

/// When the table is full, the service with the most buckets loses its least recently used one.
#[derive(Default)]
struct Buckets {
    by_key: BTreeMap<u64, Bucket>,
    keys: Shares<Option<ServiceId>, u64>,
}

struct Bucket {
    /// The ID of its entry in [`Buckets::keys`].
    entry: u64,
    /// The time after `used_at` at which the bucket is full again.
    backlog: Duration,
    used_at: Instant,
}

impl Buckets {
    /// Takes a token, or returns the time until there is one.
    fn spend(
        &mut self,
        owner: Option<ServiceId>,
        key: u64,
        limit: &RateLimit,
        now: Instant,
    ) -> Result<(), Duration> {
        let mut backlog = Duration::ZERO;
        if let Some(bucket) = self.by_key.get(&key) {
            self.keys.remove(owner, bucket.entry);
            backlog = bucket.backlog.saturating_sub(now.saturating_duration_since(bucket.used_at));
        } else if self.by_key.len() >= BUCKETS_MAX
            && let Some(evicted) = self.keys.evict(1)
        {
            self.by_key.remove(&evicted);
        }

        let burst = limit.interval.saturating_mul(limit.burst.saturating_sub(1));
        let wait = backlog.saturating_sub(burst).saturating_sub(TOLERANCE_MAX.min(limit.interval / 2));
        if wait.is_zero() {
            backlog = backlog.saturating_add(limit.interval);
        }

        let entry = self.keys.insert(owner, key);
        self.by_key.insert(key, Bucket { entry, backlog, used_at: now });
        if wait.is_zero() { Ok(()) } else { Err(wait) }
    }
}

/// Replaces a response that announces too many bytes, and cuts off one that turns out to have them.
pub(super) fn limit_response(response: Response, bytes_max: u64) -> Response {
    if response.body().size_hint().lower() > bytes_max {
        return body::status(StatusCode::INTERNAL_SERVER_ERROR);
    }

    let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
    response.map(|body| Limited::new(body, bytes_max).map_err(io::Error::other).boxed_unsync())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_sources_is_bounded_and_resets_no_limit_of_another_service() {
        let limit = RateLimit { interval: Duration::from_secs(60), burst: 1, criterion: Criterion::Host };
        let (mut buckets, now) = (Buckets::default(), Instant::now());
        buckets.spend(None, 0, &limit, now).unwrap();

        for key in 1..BUCKETS_MAX as u64 + 100 {
            buckets.spend(Some(ServiceId::from_u128(1)), key, &limit, now).unwrap();
        }

        assert_eq!((buckets.by_key.len(), buckets.keys.total()), (BUCKETS_MAX, BUCKETS_MAX));
        assert!(buckets.spend(None, 0, &limit, now).is_err());
    }
}

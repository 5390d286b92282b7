//! The `ratelimit`, `inflightreq` and `buffering` middlewares.
//!
//! The key of a count is a keyed hash of the route's name, the limit and the source. It therefore has a
//! fixed size, and outlives all changes of the configuration that keep those three.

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
use shoal_model::ingress::{Criterion, InFlight, RateLimit};
use shoal_state::ingress::HttpRoute;
use tokio::time::Instant;

use super::body::{self, Response, reject};
use super::downstream::Downstream;
use super::exchange::Exchange;
use super::headers::is_same_name;
use super::watched_body::on_completion;
use crate::limits::rate::TokenBuckets;
use crate::limits::{ConcurrencyLimit, Permit};

/// How early a request may be. Traefik delays such a request instead of rejecting it.
const TOLERANCE_MAX: Duration = Duration::from_millis(500);
const IPV6_CLIENT_PREFIX: u8 = 64;

pub(super) struct RequestLimits {
    hasher: RandomState,
    buckets: Mutex<TokenBuckets<u64, Option<ServiceId>>>,
    /// The node's limit for requests also bounds this table.
    in_flight: Arc<ConcurrencyLimit<u64>>,
}

impl Default for RequestLimits {
    fn default() -> Self {
        let in_flight = Arc::new(ConcurrencyLimit::new((usize::MAX, usize::MAX)));
        Self { hasher: RandomState::new(), buckets: Mutex::default(), in_flight }
    }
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
        let wait = self.take_token(route.service, key, limit);
        if wait.is_zero() {
            return Ok(());
        }

        let mut response = reject(StatusCode::TOO_MANY_REQUESTS);
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(wait.as_secs() + 1));
        Err(response)
    }

    /// Returns the time until there is a token, and takes it if that is zero.
    fn take_token(&self, service: Option<ServiceId>, key: u64, limit: &RateLimit) -> Duration {
        let burst = limit.interval.saturating_mul(limit.burst.saturating_sub(1));
        let backlog_max = burst.saturating_add(TOLERANCE_MAX.min(limit.interval / 2));

        let mut buckets = self.buckets.lock();
        let now = Instant::now();
        let wait = buckets.backlog(&key, now).saturating_sub(backlog_max);

        // A rejected request costs nothing, but keeps its bucket from being evicted.
        let cost = if wait.is_zero() { limit.interval } else { Duration::ZERO };
        buckets.spend_for(service, key, cost, now);
        wait
    }

    /// Counts a request until the result is dropped.
    pub(super) fn enter(
        &self,
        route: &HttpRoute,
        limit: &InFlight,
        exchange: &Exchange,
    ) -> Result<Slot, Box<Response>> {
        let key = self.key(route, limit, &Source::of(&limit.criterion, exchange).map_err(reject)?);

        let permit = self.in_flight.take_if(key, |held, _| held < limit.amount as usize);
        Ok(Slot { _permit: permit.ok_or_else(|| reject(StatusCode::TOO_MANY_REQUESTS))? })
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
    _permit: Permit<u64>,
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

/// Replaces a response that announces too many bytes, and cuts off one that turns out to have them.
pub(super) fn limit_response(response: Response, bytes_max: u64) -> Response {
    if response.body().size_hint().lower() > bytes_max {
        return body::status(StatusCode::INTERNAL_SERVER_ERROR);
    }

    let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
    response.map(|body| Limited::new(body, bytes_max).map_err(io::Error::other).boxed_unsync())
}

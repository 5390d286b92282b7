//! Limits on the resources that the clients of one manager use, per principal and in total.
//! They leave most of Raft's queues to orchestration.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_net::limits::rate::TokenBuckets;
use shoal_net::limits::{ConcurrencyLimit, Permit};
use shoal_state::auth::Principal;
use shoal_state::discovery::{Operation, RequestError};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// Maximum number of open requests of each class, as (total, per principal).
const READS_MAX: (usize, usize) = (8_192, 2_048);
const WATCHES_MAX: (usize, usize) = (16_384, 4_096);
const WRITES_MAX: (usize, usize) = (4_096, 1_024);
/// Maximum number of requests in Raft's queues, which hold 4,096 each. Further requests wait.
const PROPOSALS_MAX: usize = 512;
const READ_INDEXES_MAX: usize = 1_024;
/// Maximum time that a request waits for one of these places.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of rejected credentials for which the manager catches up with the leader at once.
const UNVERIFIED_MAX: usize = 64;

/// A principal has one second of budget per second, so these costs allow 40,000 writes or 10 MB.
const WRITE_COST: Duration = Duration::from_micros(25);
const WRITTEN_BYTE_COST: Duration = Duration::from_nanos(100);
/// Allows 500 changes per second. They are expensive because every node receives them.
pub(super) const CATALOG_WRITE_COST: Duration = Duration::from_millis(2);
/// Allows 200 MB of large responses per second.
const READ_BYTE_COST: Duration = Duration::from_nanos(5);
const LARGE_RESPONSE_BYTES: usize = 64 << 10;
/// A slow evaluation costs this multiple of its duration, so a principal can occupy a fifth of a
/// thread. The response size does not cover it, because grants may filter out all that was scanned.
const SLOW_EVALUATION_FACTOR: u32 = 5;
const SLOW_EVALUATION: Duration = Duration::from_micros(250);
/// The unused budget that can be spent at once.
const BURST: Duration = Duration::from_secs(1);
/// A request that exceeds the rate is delayed, or rejected if the delay would be longer than this.
const WRITE_DELAY_MAX: Duration = Duration::from_secs(1);
const READ_DELAY_MAX: Duration = Duration::from_secs(5);

/// The kind of request, for limits and metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    Read,
    Watch,
    Write,
}

impl Class {
    pub(crate) const ALL: [Self; 3] = [Self::Read, Self::Watch, Self::Write];

    pub(super) fn of(operation: &Operation) -> Self {
        match operation {
            Operation::Read { blocking: None, .. } => Self::Read,
            Operation::Read { .. } => Self::Watch,
            Operation::Write(_) => Self::Write,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Watch => "watch",
            Self::Write => "write",
        }
    }
}

pub(super) struct Quotas {
    /// Indexed by [`Class`].
    open: [Arc<ConcurrencyLimit<Principal>>; 3],
    proposals: Semaphore,
    read_indexes: Semaphore,
    unverified: Semaphore,
    writes: Mutex<Pacer>,
    responses: Mutex<Pacer>,
    evaluations: Mutex<Pacer>,
}

impl Quotas {
    pub(super) fn new() -> Self {
        Self {
            open: [READS_MAX, WATCHES_MAX, WRITES_MAX].map(|most| Arc::new(ConcurrencyLimit::new(most))),
            proposals: Semaphore::new(PROPOSALS_MAX),
            read_indexes: Semaphore::new(READ_INDEXES_MAX),
            unverified: Semaphore::new(UNVERIFIED_MAX),
            writes: Mutex::new(Pacer::new(WRITE_DELAY_MAX)),
            responses: Mutex::new(Pacer::new(READ_DELAY_MAX)),
            evaluations: Mutex::new(Pacer::new(Duration::ZERO)),
        }
    }

    /// Counts a request as open until the permit is dropped.
    pub(super) fn admit(
        &self,
        class: Class,
        principal: &Principal,
    ) -> Result<Permit<Principal>, RequestError> {
        self.open[class as usize].take(principal.clone()).ok_or_else(|| {
            RequestError::Quota(format!("too many concurrent {} requests: try again later", class.name()))
        })
    }

    pub(super) fn open(&self, class: Class) -> usize {
        self.open[class as usize].taken()
    }

    pub(super) async fn proposal(&self) -> Result<SemaphorePermit<'_>, RequestError> {
        queue(&self.proposals).await
    }

    pub(super) async fn read_index(&self) -> Result<SemaphorePermit<'_>, RequestError> {
        queue(&self.read_indexes).await
    }

    pub(super) fn unverified(&self) -> Option<SemaphorePermit<'_>> {
        self.unverified.try_acquire().ok()
    }

    /// Waits until the principal's rate allows a write with this cost.
    pub(super) async fn pace_write(&self, principal: &Principal, cost: Duration) -> Result<(), RequestError> {
        pace(&self.writes, principal, cost, "write rate").await
    }

    /// Runs `evaluate` once the principal has budget, and charges the time that it took. That time is
    /// not known in advance, so each waiting request checks the budget again.
    pub(super) async fn pace_evaluation<T>(
        &self,
        principal: &Principal,
        evaluate: impl FnOnce() -> T,
    ) -> Result<T, RequestError> {
        let mut now = Instant::now();
        let deadline = now + READ_DELAY_MAX;
        loop {
            let delay = self.evaluations.lock().delay(principal, Duration::ZERO, now);
            if delay.is_zero() {
                break;
            }
            if now + delay > deadline {
                return Err(too_high("rate of expensive queries"));
            }
            tokio::time::sleep(delay).await;
            now = Instant::now();
        }
        let result = evaluate();
        let took = now.elapsed();
        if took >= SLOW_EVALUATION {
            self.evaluations.lock().spend(principal, took * SLOW_EVALUATION_FACTOR, now);
        }
        Ok(result)
    }

    /// Waits until the principal's rate allows a response of this size.
    pub(super) async fn pace_response(
        &self,
        principal: &Principal,
        bytes: usize,
    ) -> Result<(), RequestError> {
        if bytes < LARGE_RESPONSE_BYTES {
            return Ok(());
        }
        pace(&self.responses, principal, times(READ_BYTE_COST, bytes), "rate of large responses").await
    }
}

/// Returns the cost of a write to the key-value store.
pub(super) fn write_cost(operations: usize, bytes: usize) -> Duration {
    times(WRITE_COST, operations).max(times(WRITTEN_BYTE_COST, bytes))
}

fn times(cost: Duration, count: usize) -> Duration {
    cost.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX))
}

async fn queue(places: &Semaphore) -> Result<SemaphorePermit<'_>, RequestError> {
    let place = tokio::time::timeout(QUEUE_TIMEOUT, places.acquire()).await.ok().and_then(Result::ok);
    place.ok_or_else(|| RequestError::Unavailable("timed out waiting for earlier requests".into()))
}

async fn pace(
    pacer: &Mutex<Pacer>,
    principal: &Principal,
    cost: Duration,
    rate: &str,
) -> Result<(), RequestError> {
    let delay = pacer.lock().reserve(principal, cost, Instant::now());
    let delay = delay.ok_or_else(|| too_high(rate))?;
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
    Ok(())
}

fn too_high(rate: &str) -> RequestError {
    RequestError::Quota(format!("the {rate} is too high: try again later"))
}

/// Delays requests that exceed their rate. All principals together get a quarter more than one, so
/// that one alone cannot delay the others.
struct Pacer {
    delay_max: Duration,
    total: TokenBuckets<()>,
    each: TokenBuckets<Principal>,
}

impl Pacer {
    fn new(delay_max: Duration) -> Self {
        Self { delay_max, total: TokenBuckets::default(), each: TokenBuckets::default() }
    }

    /// Spends `cost` and returns the required delay. Returns `None`, and spends nothing, if the
    /// delay would be too long.
    fn reserve(&mut self, principal: &Principal, cost: Duration, now: Instant) -> Option<Duration> {
        let delay = Some(self.delay(principal, cost, now)).filter(|delay| *delay <= self.delay_max)?;
        self.spend(principal, cost, now);
        Some(delay)
    }

    fn delay(&self, principal: &Principal, cost: Duration, now: Instant) -> Duration {
        let own = self.each.backlog(principal, now) + cost;
        let total = self.total.backlog(&(), now) + Self::total_cost(cost);
        // The total has the larger burst, because it includes requests that are being delayed.
        own.max(total.saturating_sub(self.delay_max)).saturating_sub(BURST)
    }

    fn spend(&mut self, principal: &Principal, cost: Duration, now: Instant) {
        self.each.spend(principal.clone(), cost, now);
        self.total.spend((), Self::total_cost(cost), now);
    }

    fn total_cost(cost: Duration) -> Duration {
        cost * 4 / 5
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COST: Duration = Duration::from_millis(10);

    fn token(number: usize) -> Principal {
        Principal::Token(number.to_string())
    }

    fn flood(pacer: &mut Pacer, principal: &Principal, now: Instant) -> Vec<Duration> {
        (0..1000).filter_map(|_| pacer.reserve(principal, COST, now)).collect()
    }

    #[test]
    fn flood_is_delayed_then_rejected_and_does_not_delay_another_principal() {
        let mut pacer = Pacer::new(WRITE_DELAY_MAX);
        let start = Instant::now();
        let delays = flood(&mut pacer, &token(0), start);
        assert_eq!((delays.len(), delays[99], delays[199]), (200, Duration::ZERO, WRITE_DELAY_MAX));
        for second in 1..10 {
            let now = start + Duration::from_secs(second);
            assert_eq!(flood(&mut pacer, &token(0), now).len(), 100);
            assert_eq!(pacer.reserve(&token(1), COST, now), Some(Duration::ZERO));
        }
    }

    #[test]
    fn many_principals_share_the_total_rate() {
        let mut pacer = Pacer::new(WRITE_DELAY_MAX);
        let start = Instant::now();
        let mut accepted = |now| (0..20).map(|it| flood(&mut pacer, &token(it), now).len()).sum::<usize>();
        accepted(start);
        assert_eq!(accepted(start + Duration::from_secs(1)), 125);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_evaluations_delay_and_then_reject_the_next_ones() {
        let (quotas, principal, start) = (Quotas::new(), token(0), Instant::now());
        let spend = |cost| quotas.evaluations.lock().spend(&principal, cost, Instant::now());
        spend(BURST * 3);
        assert_eq!(quotas.pace_evaluation(&principal, || start.elapsed()).await, Ok(BURST * 2));
        spend(READ_DELAY_MAX * 2);
        assert!(quotas.pace_evaluation(&principal, || ()).await.is_err());
    }

    #[test]
    fn watch_limit_affects_neither_other_principals_nor_writes() {
        let quotas = Quotas::new();
        let held: Vec<_> = std::iter::from_fn(|| quotas.admit(Class::Watch, &token(0)).ok()).collect();
        assert_eq!(held.len(), WATCHES_MAX.1);
        assert!(quotas.admit(Class::Watch, &token(1)).is_ok());
        assert!(quotas.admit(Class::Write, &token(0)).is_ok());
        drop(held);
        assert_eq!(quotas.open(Class::Watch), 0);
    }
}

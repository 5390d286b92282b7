//! Limits on the memory and time that one client can use on this node. A manager's quotas do not
//! cover them, because they apply before a request is sent or after its response has arrived.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::StatusCode;
use parking_lot::Mutex;
use shoal_actors::discovery::ClientKey;
use shoal_core::discovery::Source;
use shoal_net::limits::rate::RateLimiter;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::Error;

/// Maximum number of large request bodies in memory, from the host and from other clients each.
/// Further requests wait.
const LARGE_BODIES_MAX: usize = 64;
/// Maximum number of those that come from one address other than the host's.
const ADDRESS_BODIES_MAX: usize = 8;
/// Size of the responses that clients have not read yet, as (total, per client), at which further
/// large responses are rejected.
const UNSENT_BYTES_MAX: (usize, usize) = (256 << 20, 128 << 20);
/// The time that a client's filters can use at once. The thread also serves the Docker API.
const FILTER_TIME_MAX: Duration = Duration::from_secs(1);
/// Filter time is restored after this multiple of it, so a client can occupy a fifth of the thread.
const FILTER_TIME_FACTOR: u32 = 5;

type Unsent = Arc<Mutex<BTreeMap<ClientKey, usize>>>;

pub(crate) struct Budgets {
    /// The host has its own permits, so that slow clients elsewhere cannot block local programs.
    host_bodies: Arc<Semaphore>,
    other_bodies: Arc<Semaphore>,
    address_bodies: Mutex<BTreeMap<IpAddr, Weak<Semaphore>>>,
    unsent: Unsent,
    filter_time: Mutex<RateLimiter<ClientKey>>,
}

/// A response that counts for its client until it is dropped.
struct Held {
    bytes: Vec<u8>,
    client: ClientKey,
    unsent: Unsent,
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let mut unsent = self.unsent.lock();
        let remaining = unsent.remove(&self.client).unwrap_or(0).saturating_sub(self.bytes.len());
        unsent.extend((remaining > 0).then_some((self.client, remaining)));
    }
}

impl Budgets {
    pub(crate) fn new() -> Self {
        Self {
            host_bodies: Arc::new(Semaphore::new(LARGE_BODIES_MAX)),
            other_bodies: Arc::new(Semaphore::new(LARGE_BODIES_MAX)),
            address_bodies: Mutex::default(),
            unsent: Unsent::default(),
            filter_time: Mutex::default(),
        }
    }

    /// Waits until a large request body may be read, and returns the permits to hold with it.
    pub(crate) async fn large_body(&self, source: Source) -> Vec<OwnedSemaphorePermit> {
        let semaphores = match source {
            Source::Host => vec![Arc::clone(&self.host_bodies)],
            Source::Remote(address) | Source::Overlay(_, address) => {
                vec![self.bodies_of(address), Arc::clone(&self.other_bodies)]
            }
        };
        let mut permits = Vec::new();
        for semaphore in semaphores {
            permits.extend(semaphore.acquire_owned().await.ok());
        }
        permits
    }

    fn bodies_of(&self, address: IpAddr) -> Arc<Semaphore> {
        let mut all = self.address_bodies.lock();
        if let Some(existing) = all.get(&address).and_then(Weak::upgrade) {
            return existing;
        }
        all.retain(|_, semaphore| semaphore.strong_count() > 0);
        let created = Arc::new(Semaphore::new(ADDRESS_BODIES_MAX));
        all.insert(address, Arc::downgrade(&created));
        created
    }

    /// Counts a response until it has been sent. Returns `None` if too many bytes are unsent.
    pub(crate) fn hold(&self, client: ClientKey, bytes: Vec<u8>) -> Option<Bytes> {
        let mut unsent = self.unsent.lock();
        let own = unsent.get(&client).copied().unwrap_or(0);
        if unsent.values().sum::<usize>() >= UNSENT_BYTES_MAX.0 || own >= UNSENT_BYTES_MAX.1 {
            return None;
        }
        unsent.insert(client, own + bytes.len());
        Some(Bytes::from_owner(Held { bytes, client, unsent: Arc::clone(&self.unsent) }))
    }

    /// Returns the elements that satisfy `keep`.
    ///
    /// # Errors
    /// 429 if the client's filter time runs out.
    pub(crate) fn filter<T>(
        &self,
        client: ClientKey,
        mut elements: impl Iterator<Item = T>,
        keep: impl Fn(&T) -> bool,
    ) -> Result<Vec<T>, Error> {
        let started = Instant::now();
        let backlog = self.filter_time.lock().backlog(&client, started.into());
        let available = FILTER_TIME_MAX.saturating_sub(backlog / FILTER_TIME_FACTOR);
        let mut kept = Vec::new();
        let is_complete = elements.all(|element| {
            let has_time = started.elapsed() < available;
            if has_time && keep(&element) {
                kept.push(element);
            }
            has_time
        });
        self.filter_time.lock().spend(client, started.elapsed() * FILTER_TIME_FACTOR, started.into());
        let message = "this client's filters take too much time: use a simpler filter, or try again later";
        if is_complete { Ok(kept) } else { Err(Error::new(StatusCode::TOO_MANY_REQUESTS, message)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENTS: [ClientKey; 3] = [ClientKey::Token([0; 32]), ClientKey::Token([1; 32]), ClientKey::Node];

    #[tokio::test]
    async fn slow_bodies_from_one_address_do_not_block_another() {
        let budgets = Budgets::new();
        let try_take = async |host: u8| {
            let source = Source::Remote([10, 0, 0, host].into());
            tokio::time::timeout(Duration::ZERO, budgets.large_body(source)).await.ok()
        };
        let mut held = Vec::new();
        while let Some(permits) = try_take(1).await {
            held.push(permits);
        }
        assert_eq!(held.len(), ADDRESS_BODIES_MAX);
        assert!(try_take(2).await.is_some());
    }

    #[test]
    fn unread_responses_are_limited_per_client_and_in_total() {
        let budgets = Budgets::new();
        let hold = |client: usize| budgets.hold(CLIENTS[client], vec![0; UNSENT_BYTES_MAX.1]);
        let held = [0, 0, 1, 2].map(hold);
        assert_eq!(held.each_ref().map(Option::is_some), [true, false, true, false]);
        drop(held);
        assert!(budgets.unsent.lock().is_empty());
    }

    #[test]
    fn endless_filter_is_stopped_and_affects_only_its_client() {
        let budgets = Budgets::new();
        let error = budgets.filter(CLIENTS[0], std::iter::repeat(()), |_| false).unwrap_err();
        assert_eq!(error.status, StatusCode::TOO_MANY_REQUESTS);
        assert!(budgets.filter_time.lock().backlog(&CLIENTS[0], Instant::now().into()) > FILTER_TIME_MAX);
        assert_eq!(budgets.filter(CLIENTS[1], 0..4, |number| number % 2 == 0), Ok(vec![0, 2]));
    }
}

//! Limits on the memory and time that one client can use on this node. A manager's quotas do not
//! cover them, because they apply before a request is sent or after its response has arrived.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::StatusCode;
use parking_lot::Mutex;
use shoal_actors::discovery::ClientKey;
use shoal_actors::weak_map::WeakMap;
use shoal_api::extension::UnreadBudget;
use shoal_net::limits::rate::TokenBuckets;
use shoal_state::discovery::Source;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::Error;

/// Maximum number of large request bodies in memory, from the host and from other clients each.
/// Further requests wait.
const LARGE_BODIES_MAX: usize = 64;
/// Maximum number of those that come from one address other than the host's.
const ADDRESS_BODIES_MAX: usize = 8;
/// Size of the responses that clients have not read yet, as (total, per client), at which further
/// large responses are rejected.
const UNREAD_BYTES_MAX: (usize, usize) = (256 << 20, 128 << 20);
/// The time that a client's filters can use at once. The thread also serves the Docker API.
const FILTER_TIME_MAX: Duration = Duration::from_secs(1);
/// Filter time is restored after this multiple of it, so a client can occupy a fifth of the thread.
const FILTER_TIME_FACTOR: u32 = 5;

pub(crate) struct Budgets {
    /// The host has its own permits, so that slow clients elsewhere cannot block local programs.
    host_bodies: Arc<Semaphore>,
    other_bodies: Arc<Semaphore>,
    address_bodies: Mutex<WeakMap<IpAddr, Semaphore>>,
    pub(crate) unread: UnreadBudget<ClientKey>,
    filter_time: Mutex<TokenBuckets<ClientKey>>,
}

impl Budgets {
    pub(crate) fn new() -> Self {
        Self {
            host_bodies: Arc::new(Semaphore::new(LARGE_BODIES_MAX)),
            other_bodies: Arc::new(Semaphore::new(LARGE_BODIES_MAX)),
            address_bodies: Mutex::default(),
            unread: UnreadBudget::new(UNREAD_BYTES_MAX),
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
        self.address_bodies.lock().get_or_insert_with(address, || Semaphore::new(ADDRESS_BODIES_MAX))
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

    const CLIENTS: [ClientKey; 2] = [ClientKey::Token([0; 32]), ClientKey::Token([1; 32])];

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
    fn endless_filter_is_stopped_and_affects_only_its_client() {
        let budgets = Budgets::new();
        let error = budgets.filter(CLIENTS[0], std::iter::repeat(()), |_| false).unwrap_err();
        assert_eq!(error.status, StatusCode::TOO_MANY_REQUESTS);
        assert!(budgets.filter_time.lock().backlog(&CLIENTS[0], Instant::now().into()) > FILTER_TIME_MAX);
        assert_eq!(budgets.filter(CLIENTS[1], 0..4, |number| number % 2 == 0), Ok(vec![0, 2]));
    }
}

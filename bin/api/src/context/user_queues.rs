//! Limits the concurrent plans, uploads and log searches of users.

use std::sync::Arc;

use parking_lot::Mutex;
use shoal_actors::weak_map::WeakMap;
use shoal_net::limits::{ConcurrencyLimit, Permit};
use shoal_state::auth::User;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinError;

/// Maximum number of concurrent large requests, and of threads.
const SHARED_PERMITS: usize = 4;
/// A plan or release with a longer body is large.
const ORDINARY_BYTES_MAX: u64 = 256 << 10;
/// A node runs a limited number of searches, which one user must not use up.
const SEARCHES_PER_USER: usize = 8;

/// The unfinished log searches, by the name of their user.
pub(crate) struct LogSearches(Arc<ConcurrencyLimit<String>>);

impl Default for LogSearches {
    fn default() -> Self {
        Self(Arc::new(ConcurrencyLimit::new((usize::MAX, SEARCHES_PER_USER))))
    }
}

impl LogSearches {
    /// Returns `None` if the user has reached the limit.
    pub(crate) fn start(&self, user: &User) -> Option<Permit<String>> {
        self.0.take(user.name.clone())
    }
}

/// The owner of one share of a limit.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Owner {
    Tenant(String),
    /// A user without a tenant, such as a viewer.
    User(String),
}

impl Owner {
    pub(super) fn of(user: &User) -> Self {
        match user.role.tenants().next() {
            Some(tenant) => Self::Tenant(tenant.to_owned()),
            None => Self::User(user.name.clone()),
        }
    }
}

/// Runs `TURNS` requests per key at a time. The number of waiting requests is bounded by the limit
/// on each user's connections.
#[derive(Debug)]
pub(super) struct Queues<K, const TURNS: usize = 1>(Mutex<WeakMap<K, Semaphore>>);

impl<K, const TURNS: usize> Default for Queues<K, TURNS> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord, const TURNS: usize> Queues<K, TURNS> {
    /// Waits for a turn, which lasts until the permit is dropped.
    async fn enter(&self, key: K) -> Option<OwnedSemaphorePermit> {
        self.queue_of(key).acquire_owned().await.ok()
    }

    pub(super) fn queue_of(&self, key: K) -> Arc<Semaphore> {
        self.0.lock().get_or_insert_with(key, || Semaphore::new(TURNS))
    }
}

/// Receives one upload of each tenant at a time, because each may take the rest of its quota.
#[derive(Debug, Default)]
pub(crate) struct UploadTurns(Queues<String>);

impl UploadTurns {
    /// Waits for a turn, which lasts until the permit is dropped. Other stacks do not wait.
    pub(crate) async fn enter(&self, tenant: Option<String>) -> Option<OwnedSemaphorePermit> {
        self.0.enter(tenant?).await
    }
}

/// A few permits that all tenants share, and of which each can hold one.
#[derive(Debug)]
struct SharedPermits {
    owners: Queues<Owner>,
    all: Arc<Semaphore>,
}

impl Default for SharedPermits {
    fn default() -> Self {
        Self { owners: Queues::default(), all: Arc::new(Semaphore::new(SHARED_PERMITS)) }
    }
}

impl SharedPermits {
    async fn enter(&self, user: &User) -> Option<[OwnedSemaphorePermit; 2]> {
        let own = self.owners.enter(Owner::of(user)).await?;
        Some([own, Arc::clone(&self.all).acquire_owned().await.ok()?])
    }
}

/// Limits the memory and the threads that plans and releases use. Each user has one at a time.
///
/// A client can prolong its turn with a slow upload or a slow registry, so a request of ordinary
/// size never waits for the turn of another user.
#[derive(Debug, Default)]
pub(crate) struct PlanQueue {
    /// Keyed by token digest.
    users: Queues<[u8; 32]>,
    large_requests: SharedPermits,
    threads: SharedPermits,
}

impl PlanQueue {
    /// Waits for the user's turn, which lasts until the permits are dropped. `body_bytes` is `None`
    /// if the request does not declare its length.
    pub(crate) async fn enter(
        &self,
        user: &User,
        body_bytes: Option<u64>,
    ) -> Option<Vec<OwnedSemaphorePermit>> {
        let mut permits = vec![self.users.enter(user.token).await?];
        if body_bytes.is_none_or(|bytes| bytes > ORDINARY_BYTES_MAX) {
            permits.extend(self.large_requests.enter(user).await?);
        }
        Some(permits)
    }

    /// Runs `work` on a blocking thread, after the tenant's previous one has ended. A turn cannot
    /// ensure that, because it ends when the client disconnects. `None` is an administrator.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        user: Option<&User>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let permit = match user {
            Some(user) => self.threads.enter(user).await,
            None => None,
        };

        let thread = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        thread.await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use shoal_state::auth::Role;

    use super::*;

    #[test]
    fn searches_of_one_user_do_not_block_other_users() {
        let user = |name: &str| User::new(name.to_owned(), Role::Viewer, [0; 32], [0; 32]);
        let searches = LogSearches::default();
        let held: Vec<_> = (0..20).filter_map(|_| searches.start(&user("greedy"))).collect();
        assert_eq!(held.len(), SEARCHES_PER_USER);
        assert!(searches.start(&user("other")).is_some());
    }

    #[tokio::test]
    async fn abandoned_thread_counts_until_it_ends() {
        let user = User::new(String::new(), Role::Viewer, [0; 32], [0; 32]);
        let queue = PlanQueue::default();
        let (finish, finished) = std::sync::mpsc::channel::<()>();

        assert!(queue.run_blocking(Some(&user), move || finished.recv()).now_or_never().is_none());
        assert!(queue.threads.enter(&user).now_or_never().is_none());

        drop(finish);
        assert_eq!(queue.run_blocking(Some(&user), || 7).await.unwrap(), 7);
    }

    fn deployer(id: u8, tenant: u8) -> User {
        User::new(String::new(), Role::deployer(tenant.to_string()), [id; 32], [id; 32])
    }

    #[tokio::test]
    async fn ordinary_request_waits_only_for_its_own_user() {
        let queue = PlanQueue::default();
        let enter = |id, bytes| queue.enter(&deployer(id, id), Some(bytes)).now_or_never();

        let large: Vec<_> = (0..8).filter_map(|id| enter(id, ORDINARY_BYTES_MAX + 1)).collect();
        let ordinary: Vec<_> = (8..16).filter_map(|id| enter(id, ORDINARY_BYTES_MAX)).collect();

        assert_eq!((large.len(), ordinary.len()), (SHARED_PERMITS, 8));
        assert!(enter(8, 1).is_none());
    }

    #[tokio::test]
    async fn large_requests_of_one_tenant_do_not_block_other_tenants() {
        let queue = PlanQueue::default();
        let enter = |id, tenant| queue.enter(&deployer(id, tenant), None).now_or_never();

        let stalled: Vec<_> = (0..8).filter_map(|id| enter(id, 0)).collect();

        assert_eq!(stalled.len(), 1);
        assert!(enter(8, 1).is_some());
    }

    #[tokio::test]
    async fn plans_of_one_user_do_not_block_other_users() {
        let user = |id| deployer(id, id);
        let (queue, greedy) = (PlanQueue::default(), user(0));
        let first = queue.enter(&greedy, None).await;
        let mut waiting: Vec<_> = (0..8).map(|_| Box::pin(queue.enter(&greedy, None))).collect();
        assert!(waiting.iter_mut().all(|turn| turn.now_or_never().is_none()));
        let others: Vec<_> = (1..=4).filter_map(|id| queue.enter(&user(id), None).now_or_never()).collect();
        assert_eq!(others.len(), SHARED_PERMITS - 1);
        drop(first);
        assert!(waiting.remove(0).now_or_never().is_some());
    }
}

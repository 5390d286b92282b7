//! Limits the concurrent plans and log searches of users.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use shoal_net::limits::{ConcurrencyLimit, Permit};
use shoal_state::auth::User;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinError;

/// Maximum number of concurrent plans.
const PLANS_MAX: usize = 4;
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

/// Runs one request per user at a time. The number of waiting requests is bounded by the limit on
/// each user's connections.
#[derive(Debug, Default)]
struct UserQueues {
    /// Keyed by token digest.
    users: Mutex<BTreeMap<[u8; 32], Weak<Semaphore>>>,
}

impl UserQueues {
    /// Waits for the user's turn, which lasts until the permit is dropped.
    async fn enter(&self, user: &User) -> Option<OwnedSemaphorePermit> {
        self.queue_of(user).acquire_owned().await.ok()
    }

    fn queue_of(&self, user: &User) -> Arc<Semaphore> {
        let mut users = self.users.lock();
        users.get(&user.token).and_then(Weak::upgrade).unwrap_or_else(|| {
            users.retain(|_, queue| queue.strong_count() > 0);
            let queue = Arc::new(Semaphore::new(1));
            users.insert(user.token, Arc::downgrade(&queue));
            queue
        })
    }
}

/// Limits the memory that plans use. Each user has one plan at a time, so that no user can occupy all
/// permits.
#[derive(Debug)]
pub(crate) struct PlanQueue {
    users: UserQueues,
    all: Arc<Semaphore>,
    threads: UserQueues,
}

impl Default for PlanQueue {
    fn default() -> Self {
        Self {
            users: UserQueues::default(),
            all: Arc::new(Semaphore::new(PLANS_MAX)),
            threads: UserQueues::default(),
        }
    }
}

impl PlanQueue {
    /// Waits for the user's turn, which lasts until the permits are dropped.
    pub(crate) async fn enter(&self, user: &User) -> Option<[OwnedSemaphorePermit; 2]> {
        let own = self.users.enter(user).await?;
        Some([own, Arc::clone(&self.all).acquire_owned().await.ok()?])
    }

    /// Runs `work` on a blocking thread, after the user's previous one has ended. A turn cannot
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

    #[tokio::test]
    async fn plans_of_one_user_do_not_block_other_users() {
        let user = |id| User::new(String::new(), Role::Viewer, [id; 32], [id; 32]);
        let (queue, greedy) = (PlanQueue::default(), user(0));
        let first = queue.enter(&greedy).await;
        let mut waiting: Vec<_> = (0..8).map(|_| Box::pin(queue.enter(&greedy))).collect();
        assert!(waiting.iter_mut().all(|turn| turn.now_or_never().is_none()));
        let others: Vec<_> = (1..=4).filter_map(|id| queue.enter(&user(id)).now_or_never()).collect();
        assert_eq!(others.len(), PLANS_MAX - 1);
        drop(first);
        assert!(waiting.remove(0).now_or_never().is_some());
    }
}

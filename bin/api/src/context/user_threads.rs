//! Runs the requests of users on other threads, so that their CPU time delays no one else.
//!
//! A user's future is polled on a blocking thread of the server's runtime, and occupies that thread
//! only during a poll. Waiting therefore costs nothing, sockets and timers stay with the server's
//! thread, and a node without users starts no thread.

use std::convert::Infallible;
use std::ops::ControlFlow;
use std::panic::resume_unwind;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{self, Poll, Wake, Waker};

use axum::body::Body;
use futures_util::future::{Either, select};
use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Body as _;
use shoal_state::auth::User;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::{JoinError, spawn_blocking};

use super::Context;
use super::user_queues::{Owner, Queues};
use crate::http::body::HttpResponse;

/// Maximum number of threads of all users.
const THREADS_MAX: usize = 8;
/// Maximum number of threads of a tenant's users. Each user has one.
const THREADS_PER_TENANT: usize = 2;

/// The threads that users share. A user's limit on connections bounds the waiting futures.
#[derive(Debug)]
pub(crate) struct UserThreads {
    users: Queues<String>,
    owners: Queues<Owner, THREADS_PER_TENANT>,
    all: Arc<Semaphore>,
}

impl Default for UserThreads {
    fn default() -> Self {
        let all = Arc::new(Semaphore::new(THREADS_MAX));
        Self { users: Queues::default(), owners: Queues::default(), all }
    }
}

/// One user's part of the threads.
#[derive(Clone)]
struct Share {
    /// The user's, the tenant's and the server's limit. A future joins each queue only at the head
    /// of the previous one, so its user's other requests do not lengthen the wait of others.
    queues: [Arc<Semaphore>; 3],
}

struct Wakeup(Notify);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

impl UserThreads {
    fn share_of(&self, user: &User) -> Share {
        let own = self.users.queue_of(user.name.clone());
        Share { queues: [own, self.owners.queue_of(Owner::of(user)), Arc::clone(&self.all)] }
    }
}

impl Share {
    /// Completes `future` on the user's threads. Dropping the result cancels it after its current
    /// poll.
    async fn run<F>(self, future: Pin<Box<F>>) -> F::Output
    where
        F: Future<Output: Send> + Send + 'static,
    {
        // A queue hands its turn to a waiting future even if nothing polls that, as happens to the
        // body of an unread response. A task of its own always uses the turn and returns it.
        let (_wanted, abandoned) = oneshot::channel::<Infallible>();
        let driver = tokio::spawn(async move {
            match select(abandoned, pin!(self.drive(future))).await {
                Either::Left(_) => None,
                Either::Right((result, _)) => Some(result),
            }
        });

        match driver.await {
            Ok(Some(Ok(output))) => output,
            Ok(Some(Err(error))) | Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
            // The runtime is shutting down, and is about to drop the caller too.
            _ => std::future::pending().await,
        }
    }

    async fn drive<F>(&self, mut future: Pin<Box<F>>) -> Result<F::Output, JoinError>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let wakeup = Arc::new(Wakeup(Notify::new()));
        loop {
            let (turn, waker) = (self.turn().await, Waker::from(Arc::clone(&wakeup)));
            let poll = move || {
                // The thread owns the turn, because it continues if the client disconnects.
                let _turn = turn;
                match future.as_mut().poll(&mut task::Context::from_waker(&waker)) {
                    Poll::Ready(output) => ControlFlow::Break(output),
                    Poll::Pending => ControlFlow::Continue(future),
                }
            };

            match spawn_blocking(poll).await? {
                ControlFlow::Break(output) => return Ok(output),
                ControlFlow::Continue(unfinished) => future = unfinished,
            }
            wakeup.0.notified().await;
        }
    }

    async fn turn(&self) -> Vec<OwnedSemaphorePermit> {
        let mut permits = Vec::new();
        for queue in &self.queues {
            permits.extend(Arc::clone(queue).acquire_owned().await);
        }
        permits
    }

    /// Produces each frame of `body` on the user's threads, when the client is ready for it.
    fn stream(self, body: Body) -> Body {
        let frames = stream::unfold(body, move |mut body| {
            self.clone().run(Box::pin(async move { Some((body.frame().await?, body)) }))
        });
        Body::new(StreamBody::new(frames))
    }
}

impl Context {
    /// Returns `None` for a client without a user, which stays on the server's thread.
    fn share(&self) -> Option<Share> {
        Some(self.server.user_threads.as_ref()?.share_of(self.user()?))
    }

    /// Computes a response and its body on the threads of the client's user.
    pub(crate) fn respond_in_share<F>(&self, response: F) -> impl Future<Output = HttpResponse> + use<F>
    where
        F: Future<Output = HttpResponse> + Send + 'static,
    {
        let (share, response) = (self.share(), Box::pin(response));
        async move {
            let Some(share) = share else { return response.await };

            // A body of a known size is in memory, or is only passed on.
            let response = share.clone().run(response).await;
            response.map(|body| if body.size_hint().exact().is_some() { body } else { share.stream(body) })
        }
    }

    /// Spawns a task that computes for this client, such as the producer of a stream.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        match self.share() {
            Some(share) => drop(tokio::spawn(share.run(Box::pin(task)))),
            None => drop(tokio::spawn(task)),
        }
    }

    /// Runs a long computation on a blocking thread, where it does not delay the client's other
    /// requests. Only administrators wait for `limit`, because users have shares of their own.
    ///
    /// # Errors
    /// If `work` panics.
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        limit: &'static Semaphore,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let user = self.restricted_user();
        let permit = if user.is_none() { limit.acquire().await.ok() } else { None };

        let work = move || {
            // The thread owns the permit, because it continues if the client disconnects.
            let _permit = permit;
            work()
        };
        self.server.plan_queue.run_blocking(user, work).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt as _;
    use shoal_state::auth::Role;

    use super::*;

    fn share(threads: &UserThreads, user: usize, tenant: usize) -> Share {
        threads.share_of(&User::new(user.to_string(), Role::deployer(tenant.to_string()), [0; 32], [0; 32]))
    }

    #[tokio::test]
    async fn threads_are_limited_for_each_user_and_tenant_and_in_total() {
        let threads = UserThreads::default();
        let turn = |user, tenant| share(&threads, user, tenant).turn().now_or_never();

        let of_user: Vec<_> = (0..20).filter_map(|_| turn(0, 0)).collect();
        let of_tenant: Vec<_> = (20..40).filter_map(|user| turn(user, 1)).collect();
        let of_others: Vec<_> = (40..60).filter_map(|user| turn(user, user)).collect();

        assert_eq!((of_user.len(), of_tenant.len()), (1, THREADS_PER_TENANT));
        assert_eq!(of_user.len() + of_tenant.len() + of_others.len(), THREADS_MAX);
    }

    #[tokio::test]
    async fn waiting_neglected_and_nested_futures_do_not_block_their_user() {
        let share = share(&UserThreads::default(), 0, 0);
        let mut waiting = Box::pin(share.clone().run(Box::pin(std::future::pending::<()>())));
        assert!((&mut waiting).now_or_never().is_none());

        let nested = share.clone().run(Box::pin(async { 7 }));

        assert_eq!(share.run(Box::pin(nested)).await, 7);
    }

    #[tokio::test]
    async fn abandoned_future_keeps_its_thread_until_its_poll_ends_and_is_then_dropped() {
        let share = share(&UserThreads::default(), 0, 0);
        let ((start, started), (finish, finished)) = (oneshot::channel(), mpsc::channel::<()>());
        let (alive, dropped) = oneshot::channel::<()>();
        let request = tokio::spawn(share.clone().run(Box::pin(async move {
            let _alive = alive;
            start.send(()).unwrap();
            finished.recv().unwrap();
            std::future::pending::<()>().await;
        })));

        started.await.unwrap();
        request.abort();
        assert!(request.await.is_err());
        assert!(share.turn().now_or_never().is_none());

        finish.send(()).unwrap();
        assert!(dropped.await.is_err());
        assert_eq!(share.run(Box::pin(async { 7 })).await, 7);
    }
}

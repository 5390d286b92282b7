//! Lets any task run work on the thread that hosts the node's actors.

use std::future::Future;
use std::pin::Pin;

use tokio::sync::mpsc;

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Maximum number of queued membership changes. Each change holds the node's lifecycle lock while
/// it runs, so there are never many changes at once.
const WAITING_MAX: usize = 64;

/// Handle to the thread that the node was started on. All of the node's actors must be started on
/// this thread.
pub(super) struct ActorThread(mpsc::Sender<Work>);

impl ActorThread {
    /// Creates a handle to the current thread.
    pub(super) fn here() -> Self {
        let (sender, mut work) = mpsc::channel::<Work>(WAITING_MAX);
        actix_rt::spawn(async move {
            while let Some(work) = work.recv().await {
                actix_rt::spawn(work);
            }
        });
        Self(sender)
    }

    /// Spawns `work` on the actor thread. Returns `false` if the queue is full or the thread has
    /// exited.
    pub(super) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) -> bool {
        self.0.try_send(Box::pin(work)).is_ok()
    }
}

//! Keeps the managers' view of this node's standalone and cluster containers up to date.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use shoal_agent::task::Controller;
use shoal_model::Backoff;
use shoal_net::runtime::task_scope::Scope;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::engine::list;
use super::reports::Reporter;
use crate::attachments::Attachments;
use crate::error::ApiError;

/// Delay after a wake-up, to batch events that arrive together.
const BATCH_DELAY: Duration = Duration::from_millis(100);
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// Maximum delay after a failed pass while the node has attached or cluster containers.
const ACTIVE_RETRY_MAX: Duration = Duration::from_secs(8);

/// Compares the engine's containers with the managers' attachments and records, after each relevant
/// event of the engine and periodically.
#[derive(Clone)]
pub(crate) struct Monitor {
    pub(crate) controller: Arc<dyn Controller>,
    pub(crate) attachments: Arc<Attachments>,
    pub(crate) reporter: Arc<Reporter>,
    /// Starts a pass early.
    pub(crate) wake: Arc<Notify>,
}

impl Monitor {
    /// Spawns the monitor's tasks, unless the runtime has no standalone containers.
    pub(crate) fn start(self, scope: &Scope) {
        if self.controller.standalone().is_some() {
            scope.spawn(Arc::clone(&self.attachments).run_resolvers());
            scope.spawn(self.clone().watch_engine());
            scope.spawn(self.run());
        }
    }

    /// Watches the engine's container events, reconnecting with backoff.
    async fn watch_engine(self) {
        let Some(runtime) = self.controller.standalone() else { return };
        let mut backoff = RETRY;
        let notify = |engine_id: &str| {
            self.attachments.changed(engine_id);
            if self.reporter.is_watching(engine_id) {
                self.wake.notify_one();
            }
        };
        loop {
            let started = Instant::now();
            let error = runtime.watch(&notify).await;
            tracing::debug!(%error, "container event stream failed");
            if started.elapsed() > RETRY.max_delay() {
                backoff.reset();
            }
            sleep(backoff.next_delay()).await;
            // Events may have been missed while disconnected.
            self.wake.notify_one();
            self.attachments.refresh_resolvers();
        }
    }

    async fn run(self) {
        let mut backoff = RETRY;
        loop {
            let results = Box::pin(self.pass()).await;
            let mut wait = results.iter().flatten().copied().min().unwrap_or(Duration::MAX);
            if let [Err(error), _] | [_, Err(error)] = &results {
                tracing::debug!(%error, "failed to compare the containers with the managers' state");
                let is_idle = self.reporter.is_idle() && self.attachments.is_idle();
                let max = if is_idle { RETRY.max_delay() } else { ACTIVE_RETRY_MAX };
                backoff = backoff.with_max(max);
                wait = wait.min(backoff.grow());
            } else {
                backoff.reset();
            }
            let _ = timeout(wait, self.wake.notified()).await;
            sleep(BATCH_DELAY).await;
        }
    }

    /// Runs both comparisons, with at most one listing. Each can fail on its own, and otherwise
    /// returns the time until it is due again.
    async fn pass(&self) -> [Result<Duration, ApiError>; 2] {
        // Ask the managers first. Otherwise, a container that is created in between would seem to
        // have been removed.
        let (granted, records) = tokio::join!(biased; self.attachments.fetch(), self.reporter.fetch());
        let listing = list(&*self.controller).boxed().shared();
        let (for_attachments, for_records) = (listing.clone(), listing);
        let (attachments, reports) = tokio::join!(
            biased;
            async { self.attachments.reconcile(granted?, for_attachments).await },
            async { self.reporter.report(records?, for_records).await },
        );
        [attachments, reports]
    }
}

//! Reports the state of this node's cluster containers to the managers.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use shoal_core::containers::{ContainerCopy, REPORTS_MAX, differences};
use shoal_core::model::Backoff;
use shoal_wire::v1::RecordsRequest;
use shoal_wire::{Kind, codec};

use crate::api::ApiError;
use crate::node::attached::outcome_result;
use crate::node::{Member, internal};

/// Interval between comparisons of the records with the engine's containers, in case an event was
/// missed. `IDLE_POLL_INTERVAL` applies while the node has no cluster containers.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(600);
/// Delay after a wake-up, to batch events that arrive together.
const BATCH_DELAY: Duration = Duration::from_millis(100);
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));

impl Member {
    pub(in crate::node) async fn run_report_loop(member: Weak<Self>) {
        let mut backoff = RETRY;
        loop {
            let Some(this) = member.upgrade() else { return };
            let wait = match this.report_containers().await {
                Ok(wait) => {
                    backoff.reset();
                    wait
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to report cluster containers");
                    let is_idle = this.containers.watched.lock().is_empty();
                    backoff = backoff.with_max(if is_idle { POLL_INTERVAL } else { RETRY.max_delay() });
                    backoff.grow()
                }
            };
            // Drop the member so that the wait does not keep it alive.
            let kick = Arc::clone(&this.containers.kick);
            drop(this);
            let _ = tokio::time::timeout(wait, kick.notified()).await;
            tokio::time::sleep(BATCH_DELAY).await;
        }
    }

    /// Reports all changes that happened before this call. Concurrent calls may share one reporting
    /// pass instead of each running their own. Returns the time until the next pass is due.
    pub(super) async fn report_containers(&self) -> Result<Duration, ApiError> {
        let begun_before = self.containers.passes.load(Ordering::SeqCst);
        let mut last = self.containers.last_pass.lock().await;
        if last.0 <= begun_before {
            let number = self.containers.passes.fetch_add(1, Ordering::SeqCst) + 1;
            *last = (number, self.report_once().await?);
        }
        Ok(last.1)
    }

    async fn report_once(&self) -> Result<Duration, ApiError> {
        let watched = &self.containers.watched;
        let mut unused = watched.lock().clone();
        let records = self.request_records(&RecordsRequest::List).await?;
        let confirmed: BTreeSet<&String> =
            records.iter().map(|it| &it.engine_id).filter(|id| !id.is_empty()).collect();
        watched.lock().extend(confirmed.iter().copied().cloned());
        let listed = if records.is_empty() {
            Vec::new()
        } else {
            self.standalone()?.containers().await.map_err(internal)?
        };
        let creating: Vec<_> = records.iter().filter(|record| !record.state.exists()).collect();
        let unconfirmed: Vec<&String> = listed
            .iter()
            .filter(|found| creating.iter().any(|it| it.matches(found)))
            .map(|found| &found.id)
            .collect();
        unused.retain(|id| !confirmed.contains(id) && !unconfirmed.contains(&id));
        watched.lock().retain(|id| !unused.contains(id));
        for reports in differences(&records, &listed).chunks(REPORTS_MAX) {
            self.request_records(&RecordsRequest::Report(reports.to_vec())).await?;
        }
        Ok(match (records.is_empty(), unconfirmed.is_empty()) {
            (true, _) => IDLE_POLL_INTERVAL,
            (false, true) => POLL_INTERVAL,
            // An unconfirmed container's state can only be reported once its creation is committed.
            // That commit causes no engine event, so poll again soon.
            (false, false) => RETRY.min_delay(),
        })
    }

    async fn request_records(&self, request: &RecordsRequest) -> Result<Vec<ContainerCopy>, ApiError> {
        if let Some(manager) = self.manager() {
            return outcome_result(manager.container_records(self.node_id(), request).await);
        }
        self.call_managers(self.peers(), Kind::ContainerRecords, codec::encode(request).map_err(internal)?)
            .await
    }
}

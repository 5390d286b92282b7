//! Reports the state of this node's cluster containers to the managers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use shoal_agent::attach::StandaloneContainer;
use shoal_agent::container_reports::{ContainerCopy, REPORTS_MAX, differences};
use shoal_model::NodeId;
use shoal_wire::v1::RecordsRequest;
use shoal_wire::{Kind, Report};

use super::records::RecordServer;
use crate::error::{ApiError, outcome_result};
use crate::manager_client::ManagerClient;
use crate::role::WhileManager;

/// Interval between comparisons of the records with the engine's containers, in case an event was
/// missed. `IDLE_POLL_INTERVAL` applies while the node has no cluster containers.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(600);
/// The interval while a container exists whose creation has not been committed.
const UNCONFIRMED_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The result of listing the engine's containers.
pub(super) type Listing = Result<Vec<StandaloneContainer>, ApiError>;

/// Compares this node's cluster containers with their records.
pub(crate) struct Reporter {
    node: NodeId,
    managers: ManagerClient,
    server: WhileManager<Arc<RecordServer>>,
    /// Engine IDs of the containers whose events trigger a report.
    watched: Mutex<BTreeSet<String>>,
    /// Number of passes that have begun.
    passes: AtomicU64,
    /// The number of the last successful pass. The lock is held during a pass, so that an older
    /// observation does not overwrite a newer one.
    last_pass: tokio::sync::Mutex<u64>,
}

/// A pass that has fetched the records and has yet to report.
pub(super) struct Pass<'a> {
    number: u64,
    last_pass: tokio::sync::MutexGuard<'a, u64>,
    records: Vec<ContainerCopy>,
    /// The containers that were watched before the records were fetched.
    watched: BTreeSet<String>,
}

impl Reporter {
    pub(crate) fn new(
        node: NodeId,
        managers: ManagerClient,
        server: WhileManager<Arc<RecordServer>>,
    ) -> Self {
        let (watched, passes, last_pass) = Default::default();
        Self { node, managers, server, watched, passes, last_pass }
    }

    pub(super) fn watch(&self, engine_id: String) {
        self.watched.lock().insert(engine_id);
    }

    pub(super) fn is_watching(&self, engine_id: &str) -> bool {
        self.watched.lock().contains(engine_id)
    }

    /// Returns whether the node has no cluster containers.
    pub(super) fn is_idle(&self) -> bool {
        self.watched.lock().is_empty()
    }

    /// Reports all changes that happened before this call. Concurrent calls may share one pass
    /// instead of each running their own.
    pub(super) async fn sync(&self, listing: impl Future<Output = Listing>) -> Result<(), ApiError> {
        let begun_before = self.passes.load(Ordering::SeqCst);
        let last_pass = self.last_pass.lock().await;
        if *last_pass <= begun_before {
            let pass = self.fetch_locked(last_pass).await?;
            self.report(pass, listing).await?;
        }
        Ok(())
    }

    /// Begins a pass by asking the managers for this node's records.
    pub(super) async fn fetch(&self) -> Result<Pass<'_>, ApiError> {
        let last_pass = self.last_pass.lock().await;
        self.fetch_locked(last_pass).await
    }

    async fn fetch_locked<'a>(
        &self,
        last_pass: tokio::sync::MutexGuard<'a, u64>,
    ) -> Result<Pass<'a>, ApiError> {
        let number = self.passes.fetch_add(1, Ordering::SeqCst) + 1;
        let watched = self.watched.lock().clone();
        Ok(Pass { number, last_pass, watched, records: self.request_records(&RecordsRequest::List).await? })
    }

    /// Ends a pass by reporting the differences. `listing` must not have begun before the pass, and
    /// is awaited only if there are records. Returns the time until the next pass is due.
    pub(super) async fn report(
        &self,
        pass: Pass<'_>,
        listing: impl Future<Output = Listing>,
    ) -> Result<Duration, ApiError> {
        let Pass { number, mut last_pass, records, watched: mut unused } = pass;
        let watched = &self.watched;
        let confirmed: BTreeSet<&String> =
            records.iter().map(|it| &it.engine_id).filter(|id| !id.is_empty()).collect();
        watched.lock().extend(confirmed.iter().copied().cloned());
        let listed = if records.is_empty() { Vec::new() } else { listing.await? };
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
        *last_pass = number;
        Ok(match (records.is_empty(), unconfirmed.is_empty()) {
            (true, _) => IDLE_POLL_INTERVAL,
            (false, true) => POLL_INTERVAL,
            // An unconfirmed container's state can only be reported once its creation is committed.
            // That commit causes no engine event, so poll again soon.
            (false, false) => UNCONFIRMED_POLL_INTERVAL,
        })
    }

    async fn request_records(&self, request: &RecordsRequest) -> Result<Vec<ContainerCopy>, ApiError> {
        if let Some(server) = self.server.get() {
            return outcome_result(server.serve(self.node, request).await);
        }
        self.managers.call(Kind::ContainerRecords, &Report(request)).await
    }
}

//! Checks periodically where the host names of the routes lead.
//!
//! Each manager has its own results, so that it can show them without a leader, and has them when it is
//! elected.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::{StreamExt as _, stream};
use shoal_agent::public_names::{Delegation, NameCheck};
use shoal_control::certificates::{ProbeTarget, Reach};
use shoal_control::public_names::{changed_name_servers, names_of_routes};
use shoal_raft::RaftHandle;
use shoal_state::ingress::{IngressSettings, IngressWrite};
use shoal_state::store::{Command, State};
use tokio::time::{sleep, timeout};

use crate::clock::Clock;
use crate::metrics::Metrics;

const INTERVAL: Duration = Duration::from_secs(20);
/// Maximum number of names in a periodic round. Further names take turns.
const ROUND_NAMES_MAX: usize = 64;
const ROUND_TIMEOUT: Duration = Duration::from_secs(12);
const CONCURRENT_NAMES: usize = 32;

/// Looks up and contacts public names. Each operation takes at most a few seconds.
#[async_trait]
pub trait NameProber: Send + Sync + 'static {
    /// Tests whether a CA could validate a name.
    async fn probe(&self, target: &ProbeTarget) -> Reach;
    /// Tests whether visitors reach the ingress at each address of a name.
    async fn check(&self, target: &ProbeTarget, is_https: bool, entry_name: Option<&str>) -> NameCheck;
    /// Reads the NS records of a name from its parent zone. Returns `None` if that does not respond.
    async fn delegation(&self, name: &str) -> Option<Delegation>;
}

pub(crate) struct NameWatch {
    pub(crate) raft: RaftHandle,
    pub(crate) clock: Clock,
    pub(crate) prober: Arc<dyn NameProber>,
    pub(crate) node_metrics: Arc<Metrics>,
}

impl NameWatch {
    /// Runs until it is cancelled.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            sleep(INTERVAL).await;
            self.check(ROUND_NAMES_MAX).await;
            self.store_name_servers().await;
        }
    }

    /// Checks the delegation, and the `limit` names that have waited longest.
    pub(crate) async fn check(&self, limit: usize) {
        let state = self.raft.state();
        let wanted = names_of_routes(&state);

        let mut due = Vec::from_iter(wanted.clone());
        self.node_metrics.change_public_names(|known| {
            known.names.retain(|name, _| wanted.contains_key(name));
            due.sort_by_key(|(name, _)| known.names.get(name).map(|it| it.checked_at));
        });
        due.truncate(limit);

        let Some(settings) = state.ingress().enabled() else { return };
        let checks = Vec::from_iter(due.into_iter().map(|it| self.check_name(&state, settings, it)));
        let names = stream::iter(checks).buffer_unordered(CONCURRENT_NAMES).count();

        let _ =
            timeout(ROUND_TIMEOUT, async { tokio::join!(biased; names, self.check_delegation(settings)) })
                .await;
    }

    async fn check_name(&self, state: &State, settings: &IngressSettings, (name, is_https): (String, bool)) {
        let entry_name = settings.entry.as_ref().map(|entry| entry.name.as_str());
        let check = self.prober.check(&ProbeTarget::of(state, settings, &name), is_https, entry_name).await;

        self.node_metrics.change_public_names(|known| known.record(name, check, (self.clock)()));
    }

    async fn check_delegation(&self, settings: &IngressSettings) {
        if let Some(entry) = &settings.entry
            && let Some(delegation) = self.prober.delegation(&entry.name).await
        {
            self.node_metrics.change_public_names(|known| known.delegation = Some(delegation));
        }
    }

    /// Lets the nodes repeat the parent zone's NS records, which resolvers replace with theirs.
    async fn store_name_servers(&self) {
        let leadership = self.raft.leadership().borrow().clone();
        let (state, now) = (self.raft.state(), (self.clock)());

        let changed = changed_name_servers(&state, self.node_metrics.cache(now).public_names());
        let Some((servers, settings)) = changed.zip(state.ingress().enabled()).filter(|_| leadership.is_me)
        else {
            return;
        };

        let mut settings = settings.clone();
        settings.entry.iter_mut().for_each(|entry| entry.name_servers.clone_from(&servers));
        let writes = vec![IngressWrite::Settings(settings).into()];

        let command = Command { term: Some(leadership.term), at: now, writes, ..Command::default() };
        if let Err(error) = self.raft.propose(command).await {
            tracing::debug!(%error, "failed to store the name servers of the entry name; retrying");
        }
    }
}

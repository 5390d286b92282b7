//! Renews the node's certificate before it expires, after a long outage, and after a role change or
//! CA rotation.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_faults::{Bug, is_injected};
use shoal_model::{Backoff, Role};
use shoal_net::gossip::Membership;
use shoal_net::pki::identity::Credentials;
use shoal_net::{Endpoint, Peer};
use shoal_raft::RaftHandle;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::join::{JoinError, extend, issuer, renew};
use super::keys::Installed;
use super::stored::StoredMember;
use crate::agent_status::AgentStatus;
use crate::clock::Clock;
use crate::peer_addresses::PeerAddresses;
use crate::role::WhileManager;

const RENEW_CHECK_INTERVAL: Duration = Duration::from_secs(30);
const SAVE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(32));

pub(crate) struct Renewal {
    pub(crate) stored: Arc<StoredMember>,
    pub(crate) endpoint: Endpoint,
    pub(crate) addresses: PeerAddresses,
    pub(crate) membership: Arc<dyn Membership>,
    pub(crate) session: watch::Receiver<AgentStatus>,
    pub(crate) raft: WhileManager<RaftHandle>,
    pub(crate) clock: Clock,
    /// Serializes renewals, so that an older certificate never replaces a newer one.
    pub(crate) renewing: tokio::sync::Mutex<()>,
    /// The time of the first attempt to replace the current certificate since it has expired.
    pub(crate) expired_since: Mutex<Option<Instant>>,
    /// Notified when the leader requests a renewal.
    pub(crate) requested: Notify,
}

impl Renewal {
    /// Obtains a new certificate for this node's current role and starts using it.
    pub(crate) async fn renew(&self) -> Result<(), JoinError> {
        let _renewing = self.renewing.lock().await;
        let endpoint = &self.endpoint;
        let current = self.stored.credentials.lock().clone();
        // Reuse the current key if it has not been written to disk yet. The disk then still has the
        // previous key, which this node needs after a restart. Registering yet another key would
        // make the managers reject that previous key.
        let keep_key = !self.stored.installed.lock().is_written;
        let managers = self.addresses.candidates().into_iter();
        let managers: Vec<_> = managers.map(|(id, addr)| Peer { node_id: Some(id), addr }).collect();
        let now = (self.clock)();
        let is_expired = !current.is_valid_at(now);
        let failing_for = self.record_attempt(is_expired);

        let raft = self.raft.get().filter(|_| is_expired);
        let (credentials, joined) = match raft.and_then(|raft| extend(&raft.state(), &current, now)) {
            Some(extended) => extended,
            None => renew(endpoint, &managers, &current, keep_key, failing_for, &self.clock).await?,
        };
        *self.expired_since.lock() = None;
        self.save_issuer(&current, &credentials).await;

        let writing = self.stored.writing.lock().await;
        let written = self.stored.store_identity(&credentials).await;
        *self.stored.installed.lock() = Installed { is_written: written.is_ok(), is_shown: false };
        self.stored.retry_if_failed(written);
        // Use the list of managers in the response only if there is no session, because a session
        // provides a newer list.
        if self.session.borrow().leader.is_none() {
            self.addresses.set_managers(&joined.managers);
        }
        let credentials = Arc::new(credentials);
        *self.stored.credentials.lock() = credentials.clone();
        drop(writing);
        self.membership.renewed(credentials.clone());
        if credentials.root() == current.root() {
            endpoint.set_credentials(Some(credentials));
        } else {
            endpoint.change_roots(credentials).await;
        }
        self.stored.installed(|installed| installed.is_shown = true);
        Ok(())
    }

    /// Returns for how long this node has tried to replace an expired certificate.
    fn record_attempt(&self, is_expired: bool) -> Duration {
        let mut since = self.expired_since.lock();
        *since = is_expired.then(|| since.unwrap_or_else(Instant::now));
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Makes a manager's state durable before it uses a certificate from another root. If the
    /// certificate expires during an outage, the manager needs that root's key to [`extend`] it.
    async fn save_issuer(&self, current: &Credentials, new: &Credentials) {
        let Some(raft) = self.raft.get().filter(|_| new.identity().role == Role::Manager) else { return };

        // A manager with an expired certificate cannot receive the log.
        if issuer(new) == issuer(current) || !current.is_valid_at((self.clock)()) {
            return;
        }

        // Other managers can still reissue the certificate, so a slow disk must not block a rotation.
        if !raft.save_state(new.identity().as_of, SAVE_TIMEOUT).await {
            tracing::warn!("failed to write a snapshot with the new root CA in time; continuing without it");
        }
    }

    /// Returns whether this manager's node spec changed after its certificate was issued. If so,
    /// the node may have been demoted and then promoted again. A lagging manager may have seen only
    /// the demotion. That manager rejects this node until a newer certificate proves the promotion.
    fn is_promoted_since(&self) -> bool {
        let Some(raft) = self.raft.get() else { return false };
        let identity = self.stored.identity();
        let state = raft.state();
        state
            .node(identity.node_id)
            .is_some_and(|node| node.spec.role == Role::Manager && node.meta.spec_version > identity.as_of)
    }

    pub(crate) async fn run(self: Arc<Self>) {
        let clock = &self.clock;
        let (mut failures, mut is_requested) = (0u32, false);
        loop {
            let due = {
                let credentials = self.stored.credentials.lock().clone();
                let now = clock();
                let due = credentials.renew_at();
                if (now >= due || !credentials.is_valid_at(now) || is_requested || self.is_promoted_since())
                    && !is_injected(Bug::CertificateNeverRenewed)
                {
                    match self.renew().await {
                        // The new certificate is already due for renewal, so the signing manager's
                        // clock is far off. An immediate retry would return a certificate with the
                        // same problem.
                        Ok(()) if self.stored.credentials.lock().renew_at() <= clock() => {
                            is_requested = false;
                            failures = failures.saturating_add(1);
                            tracing::warn!(
                                failures,
                                "the new certificate is already due for renewal: the clocks of the \
                                 manager and this node differ"
                            );
                        }
                        Ok(()) => (failures, is_requested) = (0, false),
                        Err(error) => {
                            failures = failures.saturating_add(1);
                            tracing::warn!(%error, failures, "failed to renew certificate; retrying");
                        }
                    }
                }
                let next = self.stored.credentials.lock().renew_at().since(clock());
                next.clamp(Duration::from_secs(1), RENEW_CHECK_INTERVAL)
            };
            let rest = due.max(if failures > 0 { RETRY.delay_after(failures) } else { Duration::ZERO });
            // Remember a renewal request that arrives during this wait, because the leader repeats
            // the request only occasionally.
            is_requested |= tokio::time::timeout(rest, self.requested.notified()).await.is_ok();
        }
    }
}

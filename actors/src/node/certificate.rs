//! Renews the node's certificate before it expires, and after a role change or CA rotation.

use std::sync::{Arc, Weak};
use std::time::Duration;

use shoal_core::injected_bugs::{Bug, is_injected};
use shoal_core::model::{Backoff, Role};
use shoal_net::Endpoint;

use super::Member;
use super::state::Installed;
use crate::clock::Clock;
use crate::identity::JoinError;

const RENEW_CHECK_INTERVAL: Duration = Duration::from_secs(30);
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(32));

impl Member {
    /// Obtains a new certificate for this node's current role and starts using it.
    pub(super) async fn renew(&self) -> Result<(), JoinError> {
        let _renewing = self.renewing.lock().await;
        let endpoint: &Endpoint = &self.node.0.endpoint;
        let current = self.credentials.lock().clone();
        let clock = &self.node.0.clock;
        // Reuse the current key if it has not been written to disk yet. The disk then still has the
        // previous key, which this node needs after a restart. Registering yet another key would
        // make the managers reject that previous key.
        let keep_key = !self.installed.lock().is_written;
        let (credentials, joined) =
            crate::identity::renew(endpoint, &self.peers(), &current, keep_key, clock).await?;
        let writing = self.writing.lock().await;
        let written = self.store_identity(&credentials).await;
        *self.installed.lock() = Installed { is_written: written.is_ok(), is_shown: false };
        self.retry_if_failed(written);
        // Use the list of managers in the response only if there is no session, because a session
        // provides a newer list.
        if self.agent.status.borrow().leader.is_none() {
            self.addresses.set_managers(&joined.managers);
        }
        let credentials = Arc::new(credentials);
        *self.credentials.lock() = credentials.clone();
        drop(writing);
        self.membership.renewed(credentials.clone());
        if credentials.root() == current.root() {
            endpoint.set_credentials(Some(credentials));
        } else {
            endpoint.change_roots(credentials).await;
        }
        self.installed(|installed| installed.is_shown = true);
        Ok(())
    }

    /// Updates the certificate's installation progress. Reports the trust state to the leader once
    /// the certificate would survive a restart and no connection depends on an old root CA.
    pub(super) fn installed(&self, change: impl FnOnce(&mut Installed)) {
        let mut installed = self.installed.lock();
        change(&mut installed);
        if installed.is_written && installed.is_shown {
            // Send the trust state even if it is unchanged, because the leader may be waiting for
            // the renewal to finish.
            self.trust.send_replace(self.credentials.lock().trust());
        }
    }

    /// Returns whether this manager's node spec changed after its certificate was issued. If so,
    /// the node may have been demoted and then promoted again. A lagging manager may have seen only
    /// the demotion. That manager rejects this node until a newer certificate proves the promotion.
    fn is_promoted_since(&self) -> bool {
        let Some(manager) = self.manager() else { return false };
        let identity = self.identity();
        let state = manager.raft.state();
        state
            .node(identity.node_id)
            .is_some_and(|node| node.spec.role == Role::Manager && node.meta.spec_version > identity.as_of)
    }

    pub(super) async fn run_renewal_loop(member: Weak<Self>, clock: Clock) {
        let (mut failures, mut is_requested) = (0u32, false);
        let Some(wanted) = member.upgrade().map(|member| Arc::clone(&member.renewal_requested)) else {
            return;
        };
        loop {
            let due = {
                let Some(member) = member.upgrade() else { return };
                let credentials = member.credentials.lock().clone();
                let now = clock();
                let due = credentials.renew_at();
                if (now >= due || is_requested || member.is_promoted_since())
                    && !is_injected(Bug::CertificateNeverRenewed)
                {
                    match member.renew().await {
                        // The new certificate is already due for renewal, so the signing manager's
                        // clock is far off. An immediate retry would return a certificate with the
                        // same problem.
                        Ok(()) if member.credentials.lock().renew_at() <= clock() => {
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
                let next = member.credentials.lock().renew_at().since(clock());
                next.clamp(Duration::from_secs(1), RENEW_CHECK_INTERVAL)
            };
            let rest = due.max(if failures > 0 { RETRY.delay_after(failures) } else { Duration::ZERO });
            // Remember a renewal request that arrives during this wait, because the leader repeats
            // the request only occasionally.
            is_requested |= tokio::time::timeout(rest, wanted.notified()).await.is_ok();
        }
    }
}

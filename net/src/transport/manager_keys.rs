//! Checks a manager's public key against the keys recorded for it. An attacker with the CA key can
//! forge a certificate for any node, but does not have that node's private key.

use std::time::Duration;

use shoal_model::{KeyDigest, NodeId};
use tokio::time::Instant;

use crate::pki::identity::split;
use crate::pki::tls;
use crate::transport::Connection;
use crate::transport::endpoint::EndpointState;
use crate::transport::server::Caller;

/// How long a node without a leader rejects unrecorded manager keys whose certificate was issued by
/// the root CA that is being replaced. The node cannot reject these keys permanently, because it
/// may have missed a restart or revert of the CA rotation.
pub const DISTRUST_TIME: Duration = Duration::from_secs(60);
/// Maximum pause between connection attempts with an unrecorded key. After a longer pause, the wait
/// for [`DISTRUST_TIME`] starts again.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The result of comparing a manager's key with the recorded ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyCheck {
    Accepted,
    /// The key is not recorded, but this node has no leader and its records may be outdated.
    Unknown,
    Rejected,
}

/// The key under which a caller's resource usage is counted. An impostor is counted separately from
/// the real node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Account {
    pub(crate) node: NodeId,
    pub(crate) is_impostor: bool,
}

/// Times of the first and the latest attempt in an uninterrupted series of connection attempts with
/// unrecorded manager keys.
#[derive(Debug, Default)]
pub(crate) struct Attempts(Option<(Instant, Instant)>);

impl Attempts {
    /// Records an attempt, and returns whether the series has lasted for [`DISTRUST_TIME`].
    fn has_lasted(&mut self, now: Instant) -> bool {
        let first = self.0.filter(|(_, latest)| now - *latest <= PAUSE_MAX).map_or(now, |(first, _)| first);
        self.0 = Some((first, now));
        now - first >= DISTRUST_TIME
    }
}

impl EndpointState {
    /// Returns the account under which the caller's resource usage is counted, or `None` for a
    /// caller without a certificate.
    pub(crate) fn account(&self, caller: &Caller) -> Option<Account> {
        let node = caller.identity?.node_id;
        Some(Account {
            node,
            is_impostor: caller.key.is_some_and(|key| self.handler.is_impostor(node, &key)),
        })
    }

    /// Whether the other end of `connection`, which holds `key`, is accepted as the manager `node`.
    pub(crate) fn accepts_manager(&self, node: NodeId, key: &KeyDigest, connection: &dyn Connection) -> bool {
        match self.handler.check_manager(node, key) {
            KeyCheck::Accepted => true,
            KeyCheck::Rejected => false,
            KeyCheck::Unknown => {
                self.has_newest_root(connection) || self.unverified_managers.lock().has_lasted(Instant::now())
            }
        }
    }

    /// Returns whether the peer's certificate was issued by the newest known root, which is the
    /// root that issued this node's certificate. A cross-signed certificate does not count, because
    /// anyone with the old CA key can create such a certificate.
    pub(crate) fn has_newest_root(&self, connection: &dyn Connection) -> bool {
        let Some(own) = self.credentials().filter(|own| own.roots().len() > 1) else { return true };
        let newest = own.issuer();
        let chain = connection.certificates().and_then(|der| split(&der).ok()).unwrap_or_default();
        newest.zip(chain.first()).is_some_and(|(root, peer)| tls::is_issued_by(root, peer, (self.clock)()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unrecorded_key_is_accepted_after_a_minute_of_steady_attempts() {
        let (start, mut attempts) = (Instant::now(), Attempts::default());
        let results =
            [0, 30, 59, 60, 91].map(|second| attempts.has_lasted(start + Duration::from_secs(second)));
        assert_eq!(results, [false, false, false, true, false]);
    }
}

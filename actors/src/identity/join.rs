//! The client side of certificate requests: joining with a token, and renewal.

use std::net::SocketAddr;
use std::time::Duration;

use shoal_agent::doctor::BlockedPath;
use shoal_model::{Availability, NodeId, NodeTrust, RootDigest, Timestamp};
use shoal_net::pki::ca::JoinToken;
use shoal_net::pki::identity::{Credentials, NodeKey};
use shoal_net::{CallError, DISTRUST_TIME, Endpoint, Peer};
use shoal_state::store::State;
use shoal_wire::v1::{JoinRejection, JoinRequest, JoinResponse, Joined, ReissueRequest, RenewRequest};
use shoal_wire::{Kind, Payload};

use super::ca_server::sign_as;
use crate::clock::Clock;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const JOIN_TIMEOUT: Duration = RESPONSE_TIMEOUT.saturating_add(super::join_queue::WAIT_MAX);
/// Clock skew above this is logged as a warning.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

/// Error returned when a join or certificate renewal fails.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("malformed join token: {0}")]
    Token(String),
    #[error(transparent)]
    Rejected(#[from] JoinRejection),
    #[error("failed to reach a manager: {0}")]
    Unreachable(String),
    /// The token was issued for a different root CA than the manager's.
    #[error(
        "the CA of {0} does not match the join token: the token belongs to another cluster or \
         predates a CA rotation (`cluster ca --rotate`); run `shoal cluster join-token` on a manager to get \
         the current token"
    )]
    WrongCa(SocketAddr),
    /// The response is invalid, or this node failed to build the request.
    #[error("invalid response from manager: {0}")]
    InvalidResponse(String),
}

/// Details that a node sends about itself when it joins.
pub struct JoinParams<'a> {
    /// The requested node ID, chosen at random.
    pub node_id: NodeId,
    pub key: NodeKey,
    pub addr: &'a str,
    pub hostname: &'a str,
    pub availability: Availability,
}

/// Joins through the first manager that responds. The CA is pinned by the digest in the token.
///
/// # Errors
/// See [`JoinError`]. A rejection by one manager is final, but after a timeout or temporary error
/// the next manager is tried.
pub async fn join(
    endpoint: &Endpoint,
    remotes: &[SocketAddr],
    token: &str,
    joining: JoinParams<'_>,
    clock: &Clock,
) -> Result<(Credentials, Joined), JoinError> {
    let pin = token.parse::<JoinToken>().map_err(|error| JoinError::Token(error.to_string()))?.ca_digest();
    let csr_der = joining.key.csr().map_err(|error| JoinError::InvalidResponse(error.to_string()))?;
    let request = JoinRequest {
        token: token.to_owned(),
        csr_der,
        node_id: joining.node_id,
        availability: joining.availability,
        addr: joining.addr.to_owned(),
        hostname: joining.hostname.to_owned(),
    };
    let (mut failures, mut wrong_ca, mut silent) = (Vec::new(), None, None);
    for remote in remotes {
        match endpoint.join_call(*remote, pin, Kind::Join, &request, JOIN_TIMEOUT).await {
            Ok(response) => match decode(&response)? {
                // Both rejections are temporary: a manager that is rate-limiting lookups may
                // recognize the token a moment later.
                Err(rejection @ (JoinRejection::Unavailable(_) | JoinRejection::TooMany)) => {
                    failures.push(format!("{remote}: {rejection}"));
                }
                response => return accept(joining.key, response?, clock()),
            },
            Err(CallError::UnknownCa(_)) => wrong_ca = Some(*remote),
            Err(CallError::DialTimeout(_)) if silent.is_none() => silent = Some(*remote),
            Err(error) => failures.push(format!("{remote}: {error}")),
        }
    }

    // The remedy appears once, at the end.
    failures.extend(silent.map(|manager| BlockedPath::Outbound { manager }.to_string()));
    match wrong_ca.filter(|_| failures.is_empty()) {
        Some(remote) => Err(JoinError::WrongCa(remote)),
        None => Err(JoinError::Unreachable(failures.join("; "))),
    }
}

/// Returns a certificate that a manager issues to itself with the CA key in its `state`, for the key and
/// identity that it has. Without it, managers whose certificates have expired could not elect a leader.
/// It grants nothing new, because peers also check the recorded key and role.
///
/// After a power loss, `state` can be older than the certificate, and its root may have been retired.
/// Such a state is used only if it has the certificate's issuer. Otherwise another manager must help.
pub(super) fn extend(state: &State, current: &Credentials, now: Timestamp) -> Option<(Credentials, Joined)> {
    let key = current.node_key().ok()?;
    let joined = sign_as(state, state.cluster()?, *current.identity(), &key.csr().ok()?, now).ok()?;
    let (extended, joined) = accept(key, joined, now).and_then(|new| follows(current, new)).ok()?;

    let is_state_current = state.applied() >= current.identity().as_of;
    (is_state_current || issuer(&extended) == issuer(current)).then_some((extended, joined))
}

/// Returns the digest of the trusted root that has issued the certificate.
pub(super) fn issuer(credentials: &Credentials) -> Option<RootDigest> {
    credentials.trust().map(|trust| trust.issuer)
}

/// Returns the roots by which a node with an expired certificate verifies a manager, in order.
///
/// An attacker with the key of an old root CA could impersonate a manager, so only the issuer is
/// returned until renewal has failed for [`DISTRUST_TIME`]. The other roots are then included,
/// because a later rotation may have abandoned the issuer.
fn pins(trust: &NodeTrust, failing_for: Duration) -> Vec<RootDigest> {
    let others = trust.roots.iter().filter(|root| **root != trust.issuer && failing_for >= DISTRUST_TIME);
    [trust.issuer].into_iter().chain(others.copied()).collect()
}

/// Renews the certificate, authenticating with the current one, or with its key if it has expired.
/// Generates a new key unless it has expired or `keep_key` is set. A manager that returns an unusable
/// certificate is skipped, so that this node keeps a certificate that its peers accept.
/// `failing_for` is the time since the first attempt with the expired certificate.
///
/// # Errors
/// See [`JoinError`].
pub async fn renew(
    endpoint: &Endpoint,
    managers: &[Peer],
    current: &Credentials,
    keep_key: bool,
    failing_for: Duration,
    clock: &Clock,
) -> Result<(Credentials, Joined), JoinError> {
    let mut failures = Vec::new();

    let pins = match current.trust().filter(|_| !current.is_valid_at(clock())) {
        Some(trust) => pins(&trust, failing_for).into_iter().map(Some).collect(),
        None => vec![None],
    };
    let attempts: Vec<_> =
        pins.into_iter().flat_map(|pin| managers.iter().map(move |peer| (pin, peer))).collect();

    for (pin, peer) in attempts {
        let key = if keep_key || pin.is_some() { current.node_key() } else { NodeKey::generate() };
        let key = key.map_err(|error| JoinError::InvalidResponse(error.to_string()))?;
        let csr_der = key.csr().map_err(|error| JoinError::InvalidResponse(error.to_string()))?;
        let response = match pin {
            Some(pin) => {
                let request = ReissueRequest { node_id: current.identity().node_id, csr_der };
                endpoint.join_call(peer.addr, pin, Kind::Reissue, &request, RESPONSE_TIMEOUT).await
            }
            None => endpoint.call(peer, Kind::Renew, &RenewRequest { csr_der }, RESPONSE_TIMEOUT).await,
        };
        let mut fail = |why: String| failures.push(format!("{}: {why}", peer.addr));
        match response {
            Err(error) => fail(error.to_string()),
            Ok(response) => match decode(&response) {
                Err(error) => fail(error.to_string()),
                Ok(Err(JoinRejection::Unavailable(why))) => fail(why),
                Ok(Err(rejection)) => return Err(rejection.into()),
                Ok(Ok(joined)) => match accept(key, joined, clock()).and_then(|new| follows(current, new)) {
                    Ok(renewed) => return Ok(renewed),
                    Err(error) => fail(error.to_string()),
                },
            },
        }
    }
    Err(JoinError::Unreachable(failures.join("; ")))
}

/// Checks that a renewed certificate has the same cluster and node as the current certificate, and
/// that its issuer is the current CA or is cross-signed by the current CA.
fn follows(
    current: &Credentials,
    (new, joined): (Credentials, Joined),
) -> Result<(Credentials, Joined), JoinError> {
    if !new.follows(current) {
        return Err(JoinError::InvalidResponse(
            "the certificate belongs to a different CA, cluster or node".into(),
        ));
    }
    Ok((new, joined))
}

fn decode(response: &Payload) -> Result<JoinResponse, JoinError> {
    response.decode().map_err(|error| JoinError::InvalidResponse(error.to_string()))
}

fn accept(key: NodeKey, joined: Joined, now: Timestamp) -> Result<(Credentials, Joined), JoinError> {
    let credentials = Credentials::new(key, joined.cert_der.clone(), joined.ca_der.clone())
        .map_err(|error| JoinError::InvalidResponse(error.to_string()))?;
    let identity = credentials.identity();
    if (identity.node_id, identity.role, identity.cluster_id)
        != (joined.node_id, joined.role, joined.cluster_id)
    {
        return Err(JoinError::InvalidResponse(
            "the certificate was issued for a different node, role or cluster".into(),
        ));
    }
    // Peers would reject the certificate.
    if !credentials.is_valid_at(now) {
        let reason = "the certificate is expired or not yet valid: the clocks of the manager and this node \
             differ by hours; synchronize both clocks, for example with NTP";
        return Err(JoinError::InvalidResponse(reason.into()));
    }
    let made = credentials.issued_at();
    let apart = made.since(now).max(now.since(made));
    if apart > CLOCK_SKEW_MAX {
        tracing::warn!(
            seconds = apart.as_secs(),
            "clock skew detected between this node and the manager that signed its certificate"
        );
    }
    Ok((credentials, joined))
}

#[cfg(test)]
mod tests {
    use shoal_model::{Cluster, ClusterId, Role};
    use shoal_net::pki::ca::CertificateAuthority;
    use shoal_net::pki::identity::Identity;
    use shoal_state::store::{Command, Write};
    use shoal_state::testkit::cluster_record;

    use super::*;

    const NOW: Timestamp = Timestamp(1_800_000_000_000);
    const DAY: Duration = Duration::from_secs(24 * 3600);

    #[test]
    fn expired_node_trusts_a_replaced_root_only_after_its_issuer_has_failed() {
        let (old, new) = ([1; 32], [2; 32]);
        let trust = NodeTrust { issuer: new, roots: vec![old, new] };

        assert_eq!(pins(&trust, DISTRUST_TIME / 2), [new]);
        assert_eq!(pins(&trust, DISTRUST_TIME), [new, old]);
    }

    /// Returns a key and the join response of a manager whose clock reads `at`.
    fn signed(ca: &CertificateAuthority, node: u128, cluster: u128, at: Timestamp) -> (NodeKey, Joined) {
        let (node_id, cluster_id) = (NodeId::from_u128(node), ClusterId::from_u128(cluster));
        let identity = Identity { node_id, role: Role::Worker, cluster_id, as_of: 1 };
        let key = NodeKey::generate().unwrap();
        let cert_der = ca.sign(&key.csr().unwrap(), &identity, at, at.plus(DAY)).unwrap();
        let ca_der = ca.to_root_ca().cert_der;
        (
            key,
            Joined {
                cluster_id,
                node_id,
                role: Role::Worker,
                cert_der,
                ca_der,
                managers: Vec::new(),
                epoch: 0,
            },
        )
    }

    fn ca() -> CertificateAuthority {
        CertificateAuthority::create(ClusterId::from_u128(5), NOW, NOW.plus(DAY * 365)).unwrap()
    }

    #[test]
    fn renewal_requires_same_ca_cluster_and_node() {
        let ours = ca();
        let take = |(key, joined)| accept(key, joined, NOW).unwrap();
        let (current, _) = take(signed(&ours, 7, 5, NOW));
        assert!(follows(&current, take(signed(&ours, 7, 5, NOW))).is_ok());
        for other in [signed(&ca(), 7, 5, NOW), signed(&ours, 8, 5, NOW), signed(&ours, 7, 6, NOW)] {
            let error = follows(&current, take(other)).unwrap_err().to_string();
            assert!(error.contains("a different CA, cluster or node"), "{error}");
        }
    }

    #[test]
    fn state_from_before_a_rotation_does_not_extend_a_certificate_of_the_new_root() {
        let (old, new) = (ca(), ca());
        let roots = [&old, &new].map(|ca| ca.to_root_ca().cert_der).concat();
        let certified_by = |ca| {
            let (key, joined) = signed(ca, 7, 5, NOW);
            Credentials::new(key, joined.cert_der, roots.clone()).unwrap()
        };

        // The certificates were issued at index 1.
        let state_at = |index| {
            let cluster =
                Cluster { id: ClusterId::from_u128(5), root_ca: old.to_root_ca(), ..*cluster_record(&[]) };
            let command = Command { writes: vec![Write::Cluster(Box::new(cluster))], ..Command::default() };
            let mut state = State::default();
            state.apply(index, 1, command).unwrap();
            state
        };
        let later = NOW.plus(DAY * 2);

        assert!(extend(&state_at(0), &certified_by(&new), later).is_none());
        assert!(extend(&state_at(0), &certified_by(&old), later).is_some());
        // In a later state, the rotation has been canceled.
        assert!(extend(&state_at(2), &certified_by(&new), later).is_some());
    }

    #[test]
    fn clock_skew_is_accepted_within_certificate_validity() {
        let ours = ca();
        let hour = Duration::from_secs(3600);
        for at in [NOW.plus(hour * 14), NOW, Timestamp(NOW.0 - 14 * 3_600_000)] {
            let (key, joined) = signed(&ours, 7, 5, at);
            assert!(accept(key, joined, NOW).is_ok(), "{at:?}");
        }
        for at in [NOW.plus(hour * 25), Timestamp(NOW.0 - 25 * 3_600_000)] {
            let (key, joined) = signed(&ours, 7, 5, at);
            assert!(accept(key, joined, NOW).unwrap_err().to_string().contains("clock"), "{at:?}");
        }
    }
}

//! Access control for messages between nodes: which roles may send and serve each kind, and the
//! resource limits for callers. The receiver and the caller each enforce these rules in one place.

use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::Role;
use shoal_wire::codec::MESSAGE_BYTES_MAX;
use shoal_wire::{Kind, Protocol};

use crate::transport::STREAMS_MAX;

/// Returns whether a caller with `role` may start an exchange of `kind` on a `protocol` connection.
/// `role` is `None` for a caller without a certificate.
#[must_use]
pub const fn allowed(role: Option<Role>, protocol: Protocol, kind: Kind) -> bool {
    if matches!(protocol, Protocol::Peer) {
        // A peer has no role. Its connections are served by the `peer` module, not by this table.
        return false;
    }
    if matches!(kind, Kind::Hello) {
        // Every connection starts with a hello. Without a certificate, only joining is possible.
        return role.is_some() || matches!(protocol, Protocol::Join);
    }
    if matches!(kind, Kind::Reauthenticate) {
        return role.is_some();
    }
    if kind.protocol() as u8 != protocol as u8 {
        return false;
    }
    match kind {
        Kind::Hello | Kind::Reauthenticate => false,
        Kind::Join | Kind::Reissue => true,
        Kind::Renew
        | Kind::Session
        | Kind::Attach
        | Kind::ContainerRecords
        | Kind::Discovery
        | Kind::Feed
        | Kind::Input
        | Kind::ImageContent
        | Kind::Stopping
        | Kind::Metrics
        | Kind::Problems
        | Kind::Wake
        | Kind::Gossip
        | Kind::Probe
        | Kind::PeerStatus
        | Kind::Instance
        | Kind::Clock
        | Kind::ImagesInUse
        | Kind::DialBack
        | Kind::Restarting
        | Kind::VolumeData
        | Kind::Packets => role.is_some(),
        Kind::RaftAppend
        | Kind::RaftVote
        | Kind::RaftSnapshot
        | Kind::Propose
        | Kind::ReadIndex
        | Kind::SessionRenew
        | Kind::StateDigest
        | Kind::AddVoter
        | Kind::RemoveVoter
        | Kind::Elected
        | Kind::Engine
        | Kind::Forward
        | Kind::ImageCall
        | Kind::Diagnose
        | Kind::ContainerCall
        | Kind::Restore
        | Kind::VolumeCall
        | Kind::Logs
        | Kind::Traffic
        | Kind::History => matches!(role, Some(Role::Manager)),
        Kind::PeerRedeem
        | Kind::PeerAuthenticate
        | Kind::PeerHeartbeat
        | Kind::PeerExports
        | Kind::PeerRequest => false,
        // These are frames within a session and cannot start an exchange.
        Kind::ToNode | Kind::FromNode | Kind::Routes => false,
    }
}

/// Returns whether only managers serve `protocol`. The caller must then verify a manager
/// certificate before it sends or trusts anything, because any node can listen on a gossiped
/// address.
#[must_use]
pub const fn is_answered_by_managers(protocol: Protocol) -> bool {
    match protocol {
        Protocol::Join | Protocol::Raft | Protocol::Control | Protocol::Dispatch | Protocol::Peer => true,
        Protocol::Gossip | Protocol::Mesh | Protocol::Overlay => false,
    }
}

/// Returns whether workers act on responses of `protocol`. A manager certificate stays valid after
/// a demotion, and workers have no replicated state in which to look up the server's current role.
/// The server must therefore also be in the worker's list of managers.
#[must_use]
pub const fn is_believed_by_workers(protocol: Protocol) -> bool {
    matches!(protocol, Protocol::Join | Protocol::Dispatch)
}

/// The window for call rate limits.
pub(crate) const CALL_RATE_WINDOW: Duration = Duration::from_secs(10);

/// Returns how many exchanges of `kind` a member may start per `CALL_RATE_WINDOW`.
///
/// Limits apply to calls that are expensive for managers, such as signing or replicated writes.
/// Calls that cost the server no more than the caller are unlimited (`None`).
#[must_use]
pub const fn calls_max(kind: Kind) -> Option<usize> {
    match kind {
        Kind::Renew | Kind::Stopping | Kind::Restarting | Kind::Metrics | Kind::Problems => Some(20),
        // Each call reads all services and tasks, or runs the host's firewall tools.
        Kind::ImagesInUse | Kind::Diagnose => Some(20),
        // Each call can cost a handshake.
        Kind::DialBack => Some(20),
        // Each stream carries many requests, which managers limit per client.
        Kind::Discovery => Some(50),
        // Each stream starts with the whole catalog.
        Kind::Feed => Some(50),
        // Each call lists the node's containers.
        Kind::Restore => Some(40),
        // Sent once per connection, and the number of connections is limited too.
        Kind::Reauthenticate => Some(500),
        Kind::Session | Kind::Attach | Kind::ImageContent => Some(200),
        // A report takes two calls, and managers limit the resulting writes separately.
        Kind::ContainerRecords => Some(1_000),
        // Sent once per second for each service that is scaled to zero and has waiting clients.
        Kind::Wake => Some(2_000),
        // Enough for a node's maximum number of tasks, each with a few secrets.
        Kind::Input => Some(10_000),
        _ => None,
    }
}

/// Maximum number of partially received requests, in total and per member. Most requests fit in one
/// packet. However, if a caller withholds the first bytes of a request, QUIC may buffer 1.25 MB of
/// the later bytes while it waits.
pub(crate) const UNFINISHED_MAX: (usize, usize) = (4_096, 64);
/// Maximum number of large responses that the caller has not read yet, in total and per node.
pub(crate) const UNREAD_RESPONSES_MAX: (usize, usize) = (1_024, 8);

/// Returns the timeout for receiving the rest of a request. Mesh and overlay requests are small.
#[must_use]
pub(crate) const fn request_within(protocol: Protocol) -> Duration {
    match protocol {
        Protocol::Mesh | Protocol::Overlay => Duration::from_secs(5),
        _ => Duration::from_secs(30),
    }
}

/// Maximum size of a session frame. Workers split larger reports, and each node has one session.
pub(crate) const SESSION_FRAME_BYTES: usize = 2 << 20;

/// Resource limits for one incoming connection. In the worst case, every stream buffers an
/// incomplete frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// Maximum number of concurrent streams.
    pub streams: usize,
    /// Maximum size of the first frame of an exchange.
    pub frame_bytes: usize,
    /// Maximum bytes that QUIC buffers across all streams. `None` limits only each stream, so that
    /// a slow reader does not block the other streams.
    pub unread_bytes: Option<u32>,
}

/// Returns the limits for a caller with `role` (`None` without a certificate) on `protocol`.
#[must_use]
pub const fn allowance(role: Option<Role>, protocol: Protocol) -> ConnectionLimits {
    let (streams, frame_bytes) = match (role, protocol) {
        (None, _) => (4, 16 << 10),
        // One stream per client of a published port. Data after the first frame is only relayed.
        (Some(_), Protocol::Mesh | Protocol::Overlay) => (STREAMS_MAX, 4 << 10),
        (Some(Role::Manager), _) => (STREAMS_MAX, MESSAGE_BYTES_MAX),
        (Some(Role::Worker), _) => (16, 128 << 10),
    };
    let unread_bytes = match (role, protocol) {
        (Some(_), Protocol::Gossip) => Some(GOSSIP_UNREAD_BYTES),
        (Some(_), Protocol::Mesh | Protocol::Overlay) | (Some(Role::Manager), _) => None,
        (Some(Role::Worker), Protocol::Dispatch) => Some(256 << 10),
        _ => Some(64 << 10),
    };
    ConnectionLimits { streams, frame_bytes, unread_bytes }
}

/// The limits of an authenticated connection from a peer cluster. Each blocking query has a stream,
/// and the largest request is a value of the key-value store.
pub(crate) const PEER_LIMITS: ConnectionLimits =
    ConnectionLimits { streams: 2_048, frame_bytes: 768 << 10, unread_bytes: Some(PEER_UNREAD_BYTES) };
/// Maximum bytes that QUIC buffers at either end of a connection between clusters.
pub(crate) const PEER_UNREAD_BYTES: u32 = 2 << 20;

/// Returns the maximum sizes of the request and the response of an exchange between clusters, or
/// `None` if a peer may not send `kind`.
#[must_use]
pub const fn peer_bytes_max(kind: Kind) -> Option<(usize, usize)> {
    const SMALL: usize = allowance(None, Protocol::Peer).frame_bytes;
    match kind {
        Kind::PeerRedeem | Kind::PeerAuthenticate | Kind::PeerHeartbeat => Some((SMALL, SMALL)),
        Kind::PeerExports => Some((0, 4 << 20)),
        Kind::PeerRequest => Some((PEER_LIMITS.frame_bytes, 4 << 20)),
        _ => None,
    }
}

/// Maximum bytes that QUIC buffers at either end of a gossip connection.
pub(crate) const GOSSIP_UNREAD_BYTES: u32 = 512 << 10;

/// Returns the maximum response size for `kind`. The limit is small if the responding node may be a
/// worker.
#[must_use]
pub fn response_bytes_max(kind: Kind) -> usize {
    let is_on_any_connection = matches!(kind, Kind::Hello | Kind::Reauthenticate);
    let is_from_manager = is_answered_by_managers(kind.protocol()) && !is_on_any_connection;
    if is_from_manager || is_injected(Bug::WorkerResponseUnlimited) { MESSAGE_BYTES_MAX } else { 64 << 10 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_managers_may_use_raft_and_control() {
        for kind in Kind::ALL.iter().filter(|k| matches!(k.protocol(), Protocol::Raft | Protocol::Control)) {
            for protocol in Protocol::ALL {
                assert!(
                    !allowed(Some(Role::Worker), protocol, *kind),
                    "a worker should not be allowed to send {kind:?} on {protocol:?}"
                );
                assert!(
                    !allowed(None, protocol, *kind),
                    "an anonymous peer should not be allowed to send {kind:?} on {protocol:?}"
                );
            }
            assert!(allowed(Some(Role::Manager), kind.protocol(), *kind));
        }
    }

    #[test]
    fn only_managers_may_run_checks_on_another_node() {
        assert!(allowed(Some(Role::Manager), Protocol::Mesh, Kind::Diagnose));
        assert!(!allowed(Some(Role::Worker), Protocol::Mesh, Kind::Diagnose));
    }

    #[test]
    fn only_managers_may_announce_a_restore() {
        assert!(allowed(Some(Role::Manager), Protocol::Mesh, Kind::Restore));
        assert!(!allowed(Some(Role::Worker), Protocol::Mesh, Kind::Restore));
    }

    #[test]
    fn peer_without_certificate_may_only_join() {
        for protocol in Protocol::ALL {
            for kind in Kind::ALL {
                let open =
                    protocol == Protocol::Join && matches!(kind, Kind::Hello | Kind::Join | Kind::Reissue);
                assert_eq!(
                    allowed(None, protocol, *kind),
                    open,
                    "an anonymous peer should only be able to join ({kind:?} on {protocol:?})"
                );
            }
        }
    }

    #[test]
    fn members_and_peer_clusters_share_no_message_kind() {
        for kind in Kind::ALL {
            assert_eq!(peer_bytes_max(*kind).is_some(), kind.protocol() == Protocol::Peer, "{kind:?}");
            for role in [None, Some(Role::Worker), Some(Role::Manager)] {
                assert!(
                    !allowed(role, Protocol::Peer, *kind),
                    "{role:?} should not be able to send {kind:?}"
                );
            }
        }
    }

    #[test]
    fn buffered_bytes_are_bounded_by_role() {
        let held = |role, protocol| {
            let ConnectionLimits { streams, frame_bytes, .. } = allowance(role, protocol);
            streams * frame_bytes
        };
        for protocol in Protocol::ALL {
            assert!(held(None, protocol) <= 64 << 10, "{protocol:?}");
            assert!(held(Some(Role::Worker), protocol) <= 64 << 20, "{protocol:?}");
        }
    }

    #[test]
    fn message_kind_is_only_allowed_on_its_protocol() {
        for protocol in Protocol::ALL {
            let on_all = |kind: &Kind| matches!(kind, Kind::Hello | Kind::Reauthenticate);
            for kind in Kind::ALL.iter().filter(|k| !on_all(k) && k.protocol() != protocol) {
                assert!(
                    !allowed(Some(Role::Manager), protocol, *kind),
                    "{kind:?} should not be allowed on {protocol:?}"
                );
            }
        }
    }
}

//! The one table of who may send what, and who may answer. Enforced in one place at each end: on receipt, and by the
//! caller. And how much of this node's memory a caller may take.

use std::time::Duration;

use shoal_core::model::Role;
use shoal_wire::codec::MESSAGE_BYTES_MAX;
use shoal_wire::{Kind, Protocol};

use crate::transport::STREAMS_MAX;

/// Whether a caller of this role (none: without a certificate) may begin an exchange with this kind of
/// message on a connection of this protocol.
#[must_use]
pub const fn allowed(role: Option<Role>, protocol: Protocol, kind: Kind) -> bool {
    if matches!(kind, Kind::Hello) {
        // Greets on every connection; without a certificate only where one can be asked for.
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
        Kind::Join => true,
        Kind::Renew
        | Kind::Session
        | Kind::Attach
        | Kind::Input
        | Kind::Image
        | Kind::Stopping
        | Kind::Figures
        | Kind::Wake
        | Kind::Gossip
        | Kind::Probe
        | Kind::Instance
        | Kind::Connect
        | Kind::Packets => role.is_some(),
        Kind::RaftAppend
        | Kind::RaftVote
        | Kind::RaftSnapshot
        | Kind::Propose
        | Kind::ReadIndex
        | Kind::AddVoter
        | Kind::RemoveVoter
        | Kind::Engine
        | Kind::History => matches!(role, Some(Role::Manager)),
        // Frames inside a session; they begin nothing.
        Kind::ToNode | Kind::FromNode | Kind::Routes => false,
    }
}

/// Whether managers alone answer on connections of this protocol. The caller must see a manager's certificate before it
/// sends or believes anything: any node can listen at an address that gossip names.
#[must_use]
pub const fn is_answered_by_managers(protocol: Protocol) -> bool {
    match protocol {
        Protocol::Join | Protocol::Raft | Protocol::Control | Protocol::Dispatch => true,
        Protocol::Gossip | Protocol::Mesh | Protocol::Overlay => false,
    }
}

/// Whether workers, which have no replicated state to check against, act on answers of this protocol: the callee must also
/// be in the cluster's list of managers, since certificates outlive demotions.
#[must_use]
pub const fn is_believed_by_workers(protocol: Protocol) -> bool {
    matches!(protocol, Protocol::Join | Protocol::Dispatch)
}

/// Calls are counted for so long.
pub(crate) const CALLS_WITHIN: Duration = Duration::from_secs(10);

/// How often a member may begin an exchange of this kind within [`CALLS_WITHIN`]; none where it costs others no more than itself. What is
/// bounded here makes a manager sign, or all managers write.
#[must_use]
pub const fn calls_max(kind: Kind) -> Option<usize> {
    match kind {
        Kind::Renew | Kind::Stopping | Kind::Figures => Some(20),
        // Once for each connection, which are bounded themselves.
        Kind::Reauthenticate => Some(500),
        Kind::Session | Kind::Attach | Kind::Image => Some(200),
        // Once a second for each service that clients wait for.
        Kind::Wake => Some(2_000),
        // As many tasks as a node may have, each with some secrets.
        Kind::Input => Some(10_000),
        _ => None,
    }
}

/// Requests of which only a part has come, in all and of one member. Nearly all come whole: they fit into a packet. QUIC may hold 1.25 MB of
/// each, where its beginning is withheld.
pub(crate) const UNFINISHED_MAX: (usize, usize) = (4_096, 64);

/// How long the rest of a request may take: those that are passed on to tasks are short.
#[must_use]
pub(crate) const fn request_within(protocol: Protocol) -> Duration {
    match protocol {
        Protocol::Mesh | Protocol::Overlay => Duration::from_secs(5),
        _ => Duration::from_secs(30),
    }
}

/// Bytes of a frame in a session: a worker's reports come in parts. A node has one session.
pub(crate) const SESSION_FRAME_BYTES: usize = 2 << 20;

/// What a caller may take on one connection: all of its streams may hold a frame that has not ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Allowance {
    /// Streams at once.
    pub streams: usize,
    /// Bytes of the frame that begins an exchange.
    pub frame_bytes: usize,
}

/// What a caller of this role (none: without a certificate) may take on a connection of this protocol.
#[must_use]
pub const fn allowance(role: Option<Role>, protocol: Protocol) -> Allowance {
    let (streams, frame_bytes) = match (role, protocol) {
        (None, _) => (4, 16 << 10),
        // A stream for each client of a published port; all that comes after its first frame is passed on.
        (Some(_), Protocol::Mesh | Protocol::Overlay) => (STREAMS_MAX, 4 << 10),
        (Some(Role::Manager), _) => (STREAMS_MAX, MESSAGE_BYTES_MAX),
        (Some(Role::Worker), _) => (16, 128 << 10),
    };
    Allowance { streams, frame_bytes }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_reaches_neither_raft_nor_control() {
        for kind in Kind::ALL.iter().filter(|k| matches!(k.protocol(), Protocol::Raft | Protocol::Control)) {
            for protocol in Protocol::ALL {
                assert!(!allowed(Some(Role::Worker), protocol, *kind), "{kind:?} on {protocol:?}");
                assert!(!allowed(None, protocol, *kind), "{kind:?} on {protocol:?}");
            }
            assert!(allowed(Some(Role::Manager), kind.protocol(), *kind));
        }
    }

    #[test]
    fn without_a_certificate_only_joining_is_open() {
        for protocol in Protocol::ALL {
            for kind in Kind::ALL {
                let open = protocol == Protocol::Join && matches!(kind, Kind::Hello | Kind::Join);
                assert_eq!(allowed(None, protocol, *kind), open, "{kind:?} on {protocol:?}");
            }
        }
    }

    #[test]
    fn what_a_caller_may_hold_is_bounded_by_its_role() {
        let held = |role, protocol| {
            let Allowance { streams, frame_bytes } = allowance(role, protocol);
            streams * frame_bytes
        };
        for protocol in Protocol::ALL {
            assert!(held(None, protocol) <= 64 << 10, "{protocol:?}");
            assert!(held(Some(Role::Worker), protocol) <= 64 << 20, "{protocol:?}");
        }
    }

    #[test]
    fn a_kind_is_taken_on_its_own_protocol_alone() {
        for protocol in Protocol::ALL {
            let on_all = |kind: &Kind| matches!(kind, Kind::Hello | Kind::Reauthenticate);
            for kind in Kind::ALL.iter().filter(|k| !on_all(k) && k.protocol() != protocol) {
                assert!(!allowed(Some(Role::Manager), protocol, *kind), "{kind:?} on {protocol:?}");
            }
        }
    }
}

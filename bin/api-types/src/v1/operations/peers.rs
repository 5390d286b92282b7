//! Peer datacenters.

use super::{Failure, INVALID, NOT_A_MANAGER, failure};
use crate::Empty;
use crate::v1::operation::operations;
use crate::v1::{AddPeerRequest, PeerDatacenter, PeerExportsRequest, PeerTokenRequest, PeerTokenResponse};

const NO_PEER: Failure = failure(404, "The peer does not exist.");

operations! {
    const PEERS;

    /// List the peer datacenters.
    ListPeers: Get "/peers" {
        access: Administer,
        response: Vec<PeerDatacenter>,
        errors: [NOT_A_MANAGER],
    }

    /// Inspect a peer datacenter.
    InspectPeer: Get "/peers/{name}" {
        access: Administer,
        path: {
            /// The peer's datacenter name.
            name,
        },
        response: PeerDatacenter,
        errors: [NO_PEER, NOT_A_MANAGER],
    }

    /// Create a single-use token with which a datacenter becomes a peer.
    CreatePeerToken: Post "/peers/{name}/token" {
        access: Administer,
        path: {
            /// The peer's datacenter name.
            name,
        },
        request: PeerTokenRequest,
        response: PeerTokenResponse,
        errors: [
            INVALID,
            failure(409, "The name is this cluster's, or there are too many tokens."),
            NOT_A_MANAGER,
        ],
    }

    /// Peer with the datacenter that created a token.
    AddPeer: Post "/peers/{name}" {
        access: Administer,
        path: {
            /// The peer's datacenter name.
            name,
        },
        request: AddPeerRequest,
        response: PeerDatacenter,
        errors: [INVALID, failure(409, "One of the clusters rejected the peering."), NOT_A_MANAGER],
    }

    /// Replace the services and keys that a peer may access.
    SetPeerExports: Post "/peers/{name}/exports" {
        access: Administer,
        path: {
            /// The peer's datacenter name.
            name,
        },
        request: PeerExportsRequest,
        response: PeerDatacenter,
        errors: [INVALID, NO_PEER, NOT_A_MANAGER],
    }

    /// Remove a peer and its unused token.
    RemovePeer: Delete "/peers/{name}" {
        access: Administer,
        path: {
            /// The peer's datacenter name.
            name,
        },
        response: Empty,
        errors: [NO_PEER, NOT_A_MANAGER],
    }
}

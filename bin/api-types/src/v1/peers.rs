//! Types for `/shoal/v1/peers`.

use super::responses;
use crate::object;

responses! {
    /// A peer datacenter, as the manager that serves the request sees it.
    pub struct PeerDatacenter {
        /// The peer's datacenter name.
        pub name: String,
        /// The peer's cluster ID. Empty while the state is `pending`.
        #[serde(rename = "ClusterID")]
        pub cluster_id: String,
        /// `connected`, `unreachable`, or `pending` until the peer has redeemed its token.
        pub state: String,
        /// The reason that the peer is unreachable, if known.
        pub message: String,
        /// Duration of the last heartbeat exchange, in milliseconds. Null without a connection.
        pub round_trip_ms: Option<f64>,
        /// The addresses of the peer's managers.
        pub managers: Vec<String>,
        /// The grants that this cluster gives to the peer, such as `service:web:read`.
        pub exports: Vec<String>,
        /// The services that the peer exports to this cluster.
        pub imported_services: Vec<String>,
        /// When the unused token for this peer expires. Null if there is none.
        pub token_expires_at: Option<String>,
    }

    /// A new peering token. It cannot be shown again.
    pub struct PeerTokenResponse {
        /// The token, which contains a secret.
        pub token: String,
        /// The name of this datacenter, under which the peer adds it.
        pub datacenter: String,
        /// When the token expires.
        pub expires_at: String,
    }
}

object! {
    /// The settings of a new peering token.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    PeerTokenRequest {
        /// The grants for the peer. By default, a new peer has none and an existing one keeps its own.
        exports: Vec<String>,
        /// The token's lifetime, from `1s` to `7d`. The default is `1h`.
        expires_in: String,
    }
}

object! {
    /// A token that another datacenter has issued for this one.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    AddPeerRequest {
        /// The peering token.
        token: String,
        /// The grants for the peer. By default, a new peer has none and an existing one keeps its own.
        exports: Vec<String>,
    }
}

object! {
    /// The new exports of a peer.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    PeerExportsRequest {
        /// All grants for the peer. They replace the current ones.
        exports: Vec<String>,
    }
}

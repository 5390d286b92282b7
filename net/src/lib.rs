//! Networking between Shoal nodes, over QUIC with mutual TLS on a single UDP port.
//!
//! - `Endpoint` keeps one connection per peer and protocol and provides calls and streams. Messages
//!   are opaque to it, and [`transport::access`] defines which roles may send which kind.
//! - [`pki`] implements the cluster CA, node certificates and join tokens.
//! - `gossip` tracks cluster members and their addresses.
//! - `mesh` routes published ports and HTTP requests to tasks, `driver` connects containers to overlay
//!   networks, `overlay` carries their packets between hosts, and `dns` resolves service names.
//! - [`proxy`] runs `mesh`, `driver` and `dns` in a process that outlives the daemon.
//! - [`handover`] passes open sockets from a process to its successor.
//!
//! # Layers
//!
//! A module imports only from its own layer, without cycles, and from the layers before it:
//!
//! 1. `host`, `runtime`, `limits`, `sandbox` and `handover` do not know about the cluster.
//! 2. `pki` works on certificates and keys, without connections.
//! 3. `transport` connects nodes.
//! 4. `gossip`, `mesh`, `overlay` and `dns` are the services of a node.
//! 5. `driver` and `proxy` combine them.
//!
//! # Example
//!
//! Create a CA and issue the credentials that a node presents to its peers:
//!
//! ```
//! use std::time::Duration;
//!
//! use shoal_model::{ClusterId, NodeId, Role, Timestamp};
//! use shoal_net::Identity;
//! use shoal_net::pki::ca::CertificateAuthority;
//! use shoal_net::pki::identity::{Credentials, NodeKey};
//!
//! let (cluster_id, node_id) = (ClusterId::from_u128(1), NodeId::from_u128(2));
//! let now = Timestamp::default().plus(Duration::from_secs(1_700_000_000));
//! let expiry = now.plus(Duration::from_secs(86_400));
//! let ca = CertificateAuthority::create(cluster_id, now, expiry)?;
//!
//! let key = NodeKey::generate()?;
//! let identity = Identity { node_id, role: Role::Worker, cluster_id, as_of: 0 };
//! let certificate = ca.sign(&key.csr()?, &identity, now, expiry)?;
//! let credentials = Credentials::new(key, certificate, ca.to_root_ca().cert_der)?;
//! assert_eq!(credentials.identity().node_id, node_id);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod dns;
mod driver;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod gossip;
pub mod handover;
mod host;
pub mod limits;
pub mod mesh;
pub mod overlay;
pub mod pki;
pub mod proxy;
#[cfg(test)]
#[path = "../../tests/releases/released.rs"]
mod released;
pub mod runtime;
pub mod sandbox;
pub mod transport;

pub use host::addresses::{address_of_interface, own_addresses};
pub use host::bind::{bind_tcp, bind_with_retry};
pub use host::changes::InterfaceChanges;
pub use host::flows::FlowWatch;
pub use host::inspect;
pub use host::links::{add_alternative_name, index as interface_index};
pub use host::namespace::{Namespace, inside};
pub use host::sockets::{all_listeners, inbound_connections, listeners};
pub use pki::identity::Identity;
pub use runtime::threads::{EventThread, Threads};
pub use shoal_wire::Kind;
pub use transport::endpoint::{
    BindError, CallError, Endpoint, EndpointConfig, Peer, RESET_KEY_BYTES, WallClock, Wire, bind_udp,
};
pub use transport::frame::{Frame, FrameError, FrameReceiver, FrameSender};
pub use transport::keep_alive::KeepAlive;
pub use transport::manager_keys::{DISTRUST_TIME, KeyCheck};
pub use transport::pool::PacketWatch;
pub use transport::server::{Caller, Handler, Rejection};
pub use transport::stats::Stats;

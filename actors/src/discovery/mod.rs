//! Serves requests to the catalog and the key-value store. A manager evaluates them, and a worker
//! forwards them to a manager.

pub(crate) mod agent;
mod client;
mod forward;
mod metrics;
pub(crate) mod mux;
mod quota;
mod server;
pub(crate) mod sessions;
mod watches;
mod write;

pub use agent::ProbeCheck;
pub(crate) use client::DiscoveryClient;
pub(crate) use forward::Forwarder;
pub(crate) use metrics::DiscoveryMetrics;
pub(crate) use server::{Server, ServerParts};

use std::net::IpAddr;

use shoal_model::{BoxFuture, NetworkId, NodeId};
use shoal_net::pki::sha256;
use shoal_state::auth::Credential;
use shoal_state::discovery::{Request, RequestError, Response, Source};
use tokio::sync::watch;

/// The interface between the Consul API and the node.
pub trait Discovery: Send + Sync + 'static {
    /// Authorizes and evaluates a request. Dropping the future cancels a read. A write may still
    /// take effect.
    ///
    /// # Errors
    /// Returns the reason that the request failed. Only after [`RequestError::Unavailable`] can a
    /// write have taken effect.
    fn request(&self, request: Request) -> BoxFuture<'_, Result<Response, RequestError>>;

    /// Subscribes to the node's description. The channel stays open when the node leaves or joins a
    /// cluster.
    fn agent(&self) -> watch::Receiver<AgentInfo>;
}

/// Distinguishes clients for limits that apply where their principal is not known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientKey {
    Administrator,
    Node,
    /// The digest of a token.
    Token([u8; 32]),
    /// The clients without a token in a network, or outside of any.
    Anonymous(Option<NetworkId>),
}

impl ClientKey {
    #[must_use]
    pub fn of(credential: &Credential, source: Source) -> Self {
        match (credential, source) {
            (Credential::Administrator, _) => Self::Administrator,
            (Credential::Node, _) => Self::Node,
            (Credential::Token(secret), _) => Self::Token(sha256(&secret.0)),
            (Credential::User(digest), _) => Self::Token(*digest),
            (Credential::Anonymous, Source::Overlay(network, _)) => Self::Anonymous(Some(network)),
            (Credential::Anonymous, _) => Self::Anonymous(None),
        }
    }
}

/// The node in its role as a Consul agent. The default value describes a node outside a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentInfo {
    /// Whether the cluster has the Consul API turned on.
    pub is_enabled: bool,
    pub datacenter: String,
    /// The node's name in the catalog.
    pub node_name: String,
    pub node_id: NodeId,
    /// The node's advertised address.
    pub address: Option<IpAddr>,
    pub is_manager: bool,
    /// The overlay networks in which the node serves the API.
    pub networks: Vec<ApiNetwork>,
    /// The namespace of those networks' gateways, once the proxy has provided it.
    pub overlay: Option<shoal_net::Namespace>,
}

/// An overlay network that has grants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiNetwork {
    pub id: NetworkId,
    /// The address at which the node's containers reach the API.
    pub gateway: IpAddr,
    /// The name that resolves to `gateway` in the network.
    pub host_name: Option<String>,
}

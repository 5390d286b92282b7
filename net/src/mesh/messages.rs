//! The messages between the broker and the traffic side.
//!
//! Both run the same program, so these formats can change freely.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_agent::mesh::{IngressChange, Origins, RouteOwner, Routes};
use shoal_model::{BoxFuture, NodeId, ServiceId, TaskId};
use shoal_wire::v1::ConnectRequest;

use super::Presence;
use super::datagram_socket::Ends;

/// The broker's link to the traffic side.
pub(crate) trait EventSink: Send + Sync {
    /// Delivers events in order, without waiting.
    fn notify(&self, event: Event, socket: Option<OwnedFd>);

    /// Resolves when the receiver can take another client.
    fn ready(&self) -> BoxFuture<'_, ()>;
}

/// The traffic side's link to the broker.
pub(crate) trait RequestSink: Send + Sync {
    fn request(&self, request: Request) -> BoxFuture<'_, Outcome>;
}

pub(crate) type Outcome = Result<(Reply, Option<OwnedFd>), Refusal>;

/// The settings of the traffic side.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Setup {
    pub(super) node: NodeId,
    pub(super) addr: SocketAddr,
    pub(super) threads: usize,
    /// The size of the host's range of ephemeral ports.
    pub(super) ephemeral_ports: usize,
}

/// How clients arrive at a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Entrance {
    /// The socket is bound to the published port.
    Bound,
    /// A rule passes them to the socket unchanged.
    Local,
    /// The host has translated their destination, and forwarded them to the ingress namespace.
    Forwarded,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Event {
    Routes(Vec<Routes>),
    Ingress(Vec<IngressChange>),
    Origins(Origins),
    SilentNodes(BTreeSet<NodeId>),
    Presence(Presence),
    PeerRestarting(NodeId),
    /// Comes with the connection of a client that has used the address `server`.
    Client {
        from: SocketAddr,
        server: SocketAddr,
    },
    /// Comes with the connection of another node's proxy.
    Peer {
        from: SocketAddr,
    },
    /// Comes with a UDP socket that receives clients.
    UdpOpened {
        id: u64,
        entrance: Entrance,
    },
    UdpClosed {
        id: u64,
    },
    /// The host's rules for replies to client addresses were written again.
    RulesRepaired,
    /// A newer proxy has taken over the listeners.
    Retired,
    /// Sent every few seconds.
    Tick,
}

/// How to reach a local task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Way {
    /// From the client's address if that is possible, and otherwise like `Direct`.
    Transparent,
    /// From the host's address.
    Direct,
    /// From the host's address, to one of the task's other addresses.
    Fallback(usize),
}

/// An untrusted request. A TCP socket in the reply may still be connecting.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// A socket to a local task of this route.
    Task { owner: RouteOwner, request: ConnectRequest, way: Way },
    /// A socket to the proxy on the node of this route's task.
    Peer { owner: RouteOwner, task: TaskId },
    /// A socket to the address with this index of a configured server.
    External { host: String, port: u16, index: usize },
    /// A socket that can only send UDP packets, for replies from captured ports.
    Replies { entrance: Entrance, is_ipv6: bool },
    /// A socket that keeps a UDP flow in a retired proxy.
    Retain { entrance: Entrance, ends: Ends },
    /// The address that the client of a forwarded UDP flow has used.
    Destination(Ends),
    /// Notifies a client that its datagram of `length` bytes was rejected.
    Reject { entrance: Entrance, ends: Ends, length: usize },
    /// Looks up the addresses of a local task again.
    Relocate(TaskId),
    /// Asks for a service's first task.
    Wake(ServiceId),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    Done,
    Task(TaskPath),
    Destination(SocketAddr),
    /// How long a client may wait, or `None` if no task will be started.
    Hold(Option<Duration>),
}

/// Describes a socket to a local task.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct TaskPath {
    /// Whether the socket has the client's address.
    pub(super) is_transparent: bool,
    /// Whether [`Way::Direct`] uses IPv4.
    pub(super) has_ipv4: bool,
    /// The number of addresses for [`Way::Fallback`].
    pub(super) fallbacks: usize,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Refusal {
    /// The routes may have changed since the request was sent.
    #[error("the destination no longer exists")]
    Gone,
    #[error("{0}")]
    Denied(String),
    #[error("{0}")]
    Failed(String),
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

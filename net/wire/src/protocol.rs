//! The protocols negotiated with ALPN, and the message kinds of each.

/// A protocol between nodes. Each protocol uses separate connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// Joining and certificate renewal. The only protocol between members that is open to callers
    /// without a certificate.
    Join,
    /// Consensus between managers.
    Raft,
    /// Proposals and membership changes, from manager to leader.
    Control,
    /// Sessions in which each node receives its tasks from the leader and reports their status.
    Dispatch,
    /// Membership gossip between all nodes.
    Gossip,
    /// Requests and streams between all nodes, such as engine requests and volume data.
    Mesh,
    /// Overlay network packets.
    Overlay,
    /// Requests from the managers of another cluster. They present no client certificate, and no
    /// member may use this protocol.
    Peer,
}

impl Protocol {
    pub const ALL: [Self; 8] = [
        Self::Join,
        Self::Raft,
        Self::Control,
        Self::Dispatch,
        Self::Gossip,
        Self::Mesh,
        Self::Overlay,
        Self::Peer,
    ];

    /// Returns the ALPN names, which include the major version, newest first.
    #[must_use]
    pub const fn alpn(self) -> &'static [&'static str] {
        match self {
            Self::Join => &["shoal-join/1"],
            Self::Raft => &["shoal-raft/1"],
            Self::Control => &["shoal-control/1"],
            Self::Dispatch => &["shoal-dispatch/1"],
            Self::Gossip => &["shoal-gossip/1"],
            Self::Mesh => &["shoal-mesh/1"],
            Self::Overlay => &["shoal-overlay/1"],
            // Peers exchange no `Hello`, so only this name rejects version 0.2.
            Self::Peer => &["shoal-peer/2"],
        }
    }

    /// Returns the protocol with the given ALPN name.
    #[must_use]
    pub fn from_alpn(name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|p| p.alpn().iter().any(|known| known.as_bytes() == name))
    }
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $tag:literal in $protocol:ident),* $(,)?) => {
        /// Message kind. Each variant documents its bodies as `request → response`. Tag numbers
        /// must never be reused.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u16)]
        pub enum Kind { $($(#[$doc])* $name = $tag),* }

        impl Kind {
            pub const ALL: &'static [Self] = &[$(Self::$name),*];

            /// Returns the protocol that carries this kind.
            #[must_use]
            pub const fn protocol(self) -> Protocol {
                match self { $(Self::$name => Protocol::$protocol),* }
            }

            /// Returns the kind with the given tag, if there is one.
            #[must_use]
            pub const fn from_tag(tag: u16) -> Option<Self> {
                match tag { $($tag => Some(Self::$name),)* _ => None }
            }

            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name),)* }
            }
        }
    };
}

kinds! {
    /// `v1::Hello` → `v1::Hello`. The first message on every connection. Identifies the sender.
    Hello = 1 in Join,
    /// `v1::JoinRequest` → `v1::JoinResponse`. Requests a first certificate with a join token.
    Join = 2 in Join,
    /// `v1::RenewRequest` → `v1::JoinResponse`. Renews the caller's certificate, which it must
    /// present.
    Renew = 3 in Join,
    /// `v1::ReissueRequest` → `v1::JoinResponse`. Replaces a certificate that has expired.
    Reissue = 117 in Join,
    /// `v1::NodeSignature` → `v1::NodeSignature`. Reauthenticates both ends with newer
    /// certificates. Valid on any connection.
    Reauthenticate = 4 in Join,
    /// Raft `AppendEntries` request, which also serves as the heartbeat.
    RaftAppend = 16 in Raft,
    /// Raft vote or pre-vote request.
    RaftVote = 17 in Raft,
    /// One chunk of a Raft snapshot.
    RaftSnapshot = 18 in Raft,
    /// `v1::ProposeRequest` → `v1::ProposeResponse`. Submits a command for the leader to commit.
    Propose = 32 in Control,
    /// `()` → `v1::ReadIndexResponse`. Fetches the log index for a linearizable read.
    ReadIndex = 33 in Control,
    /// `v1::MembershipRequest` → `v1::MembershipResponse`. Adds a manager to the Raft voters.
    AddVoter = 34 in Control,
    /// `v1::MembershipRequest` → `v1::MembershipResponse`. Removes a manager from the Raft voters.
    RemoveVoter = 35 in Control,
    /// `v1::SessionRenewRequest` → `v1::SessionRenewResponse`. Renews a session of the key-value
    /// store on the leader.
    SessionRenew = 39 in Control,
    /// `u64` → `Option<v1::StateDigest>`. Fetches the hashes of a manager's state at the marker with
    /// this log index, or at a later one. Since version 0.5.
    StateDigest = 127 in Control,
    /// A node's session with the leader. The stream starts with `v1::SessionRequest`, followed by
    /// `v1::ToNode` frames from the leader and `v1::FromNode` frames from the node.
    Session = 48 in Dispatch,
    /// Frame of a session: `v1::ToNode`.
    ToNode = 49 in Dispatch,
    /// Frame of a session: `v1::FromNode`.
    FromNode = 50 in Dispatch,
    /// Frame of a session: mesh routes sent by the leader.
    Routes = 51 in Dispatch,
    /// `v1::AttachRequest` → `v1::AttachResponse`. Manages the network attachments of a node's
    /// standalone containers. Served by any manager.
    Attach = 52 in Dispatch,
    /// `()` → `()`. Notifies each manager that the node's daemon is stopping while its containers
    /// keep running.
    Stopping = 53 in Dispatch,
    /// `v1::InputRequest` → `v1::InputResponse`. Fetches inputs, such as secrets and configs, for
    /// one of the caller's tasks. Served by any manager.
    Input = 54 in Dispatch,
    /// `v1::NodeMetrics` → `()`. Reports a node's metrics to each manager.
    Metrics = 56 in Dispatch,
    /// `v1::ProblemReport` → `()`. Reports a node's own problems to each manager.
    Problems = 118 in Dispatch,
    /// `v1::WakeRequest` → `v1::WakeResponse`. Wakes a service that is scaled to zero. Served only
    /// by the leader.
    Wake = 57 in Dispatch,
    /// A stream that transfers a task's image through a manager. The caller sends an `ImageRequest`
    /// and receives an optional `ImageOffer`. If it accepts by sending the number of layers to omit
    /// as a `u32`, the image archive follows.
    ImageContent = 60 in Dispatch,
    /// `v1::RecordsRequest` → `v1::RecordsResponse`. Lists the caller's cluster containers, or
    /// reports their state. Also asks about the networks of its containers. Served by any manager.
    ContainerRecords = 61 in Dispatch,
    /// A stream of catalog and key-value requests. After the empty first frame, the caller sends
    /// `v1::DiscoveryCall` frames and receives `v1::DiscoveryReply` frames. Served by any manager.
    Discovery = 62 in Dispatch,
    /// `v1::FeedRequest` → a stream of `v1::FeedUpdate`. Keeps a node's copy of the catalog up to
    /// date. Served by any manager.
    Feed = 63 in Dispatch,
    /// A stream or datagram that carries a message of the `chitchat` gossip library.
    Gossip = 64 in Gossip,
    /// `v1::LivenessChallenge` → `v1::NodeSignature`. Checks that a node is alive.
    Probe = 65 in Gossip,
    /// `()` → `v1::PeerStatus`. Fetches what a node knows about failures while there is no leader.
    PeerStatus = 66 in Gossip,
    /// `()` → `()`. Announces that the caller is the new leader. Only managers may send it.
    Elected = 74 in Gossip,
    /// `()` → `v1::Instance`. Identifies the daemon process, to detect two hosts with the same node
    /// ID.
    Instance = 70 in Gossip,
    /// Any padding → `Timestamp`. Returns the node's time, to test the path and compare clocks.
    Clock = 71 in Gossip,
    /// `()` → `Vec<v1::Finding>`. Runs the checks of `shoal doctor`. Only managers may send it.
    Diagnose = 72 in Mesh,
    /// `BTreeSet<String>` → `BTreeSet<String>`. Returns the image digests and names in the request
    /// that the cluster uses. Served by any manager.
    ImagesInUse = 73 in Dispatch,
    /// `()` → `Option<(SocketAddr, IpAddr)>`. Has a manager connect to the caller's recorded address.
    /// If that fails, returns that address and the request's source.
    DialBack = 78 in Dispatch,
    /// A stream that carries HTTP to and from the callee's container engine. Only managers may open
    /// it.
    Engine = 81 in Mesh,
    /// `v1::ForwardRequest` → `v1::ForwardResponse`, followed by the bytes of a TCP connection to a
    /// task. Only managers may open it.
    Forward = 125 in Mesh,
    /// `ImageCall` → `Result<_, String>`, and the archive of an export. Only managers may open
    /// it.
    ImageCall = 126 in Mesh,
    /// `v1::Plot` → `Vec<Point>`. Queries a node's metrics history. Only managers may send it.
    History = 82 in Mesh,
    /// `v1::TrafficQuery` → `Option<v1::TrafficReport>`. Fetches the connections of a node's tasks, or the paths of
    /// its requests. Only managers may send it. Since version 0.5.
    Traffic = 128 in Mesh,
    /// A stream on which the caller sends one `LogQuery` after the empty first frame, and receives
    /// `Result<LogBatch, String>` frames. Only managers may open it.
    Logs = 97 in Mesh,
    /// A stream on which the caller sends one `v1::ContainerCall` after the empty first frame, and
    /// receives `v1::ContainerReply` frames. Only managers may open it.
    ContainerCall = 83 in Mesh,
    /// A stream on which the caller sends one `v1::VolumeCall` after the empty first frame, and
    /// receives `v1::VolumeReply` frames. Closing it cancels the call. Only managers may open it.
    VolumeCall = 86 in Mesh,
    /// A stream on which the target of a move or a round presents a `v1::VolumeTicket` and receives
    /// the data. Within a `VolumeCall` stream, a frame with bytes of an archive.
    VolumeData = 87 in Mesh,
    /// `()` → `()`. Announces that the caller's daemon is about to restart, so that idle connections
    /// move away from its tasks.
    Restarting = 95 in Mesh,
    /// `v1::RestoreNotice` → a stream of `v1::RestoreReply`. Announces a cluster that was restored
    /// from a backup, and collects the node's tasks. Only managers may open it.
    Restore = 90 in Mesh,
    /// A one-way stream of overlay packets. Each has a `u32` length prefix, followed by its virtio
    /// header and the IP packet.
    Packets = 96 in Overlay,
    /// `v1::RedeemRequest` → `v1::RedeemResponse`. Creates a peering with a token. It is the only
    /// exchange on its connection.
    PeerRedeem = 112 in Peer,
    /// `v1::NodeSignature` → `v1::AuthenticateResponse`. Proves that the caller is a manager of a
    /// peer. It must precede the following kinds.
    PeerAuthenticate = 113 in Peer,
    /// `v1::PeerHeartbeat` → `v1::PeerHeartbeat`. Exchanges the roots and managers of both clusters.
    PeerHeartbeat = 114 in Peer,
    /// `()` → a stream of `v1::ExportUpdate`. Subscribes to the services exported to the caller.
    PeerExports = 115 in Peer,
    /// `v1::PeerRequest` → `v1::PeerResponse`. Reads or writes exported services and keys. Ending
    /// the stream cancels the request.
    PeerRequest = 116 in Peer,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_tags_round_trip() {
        for kind in Kind::ALL {
            assert_eq!(Kind::from_tag(*kind as u16), Some(*kind));
        }
        assert_eq!(Kind::from_tag(999), None);
    }

    #[test]
    fn protocol_alpn_names_round_trip() {
        for protocol in Protocol::ALL {
            for name in protocol.alpn() {
                assert_eq!(Protocol::from_alpn(name.as_bytes()), Some(protocol));
            }
        }
    }
}

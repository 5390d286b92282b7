//! Gathers the facts for `shoal doctor`, probes the other nodes, and collects their reports. Nothing
//! here waits for a leader.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use shoal_agent::doctor::{
    self, BlockedPath, Finding, HostFacts, MemberFacts, Membership, NodeFacts, NodeReport, PeerFacts, Port,
    Reachability, Status,
};
use shoal_agent::problems::{BackupFacts, Elections, HostStatus, LostPeer, MemberStatus};
use shoal_control::problems::stale_entry;
use shoal_model::{NodeId, Pool, Timestamp};
use shoal_net::mesh::MeshStats;
use shoal_net::{CallError, Endpoint, Peer, gossip};
use shoal_raft::RaftHandle;
use shoal_wire::{Body, Kind, Raw};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::agent_status::AgentStatus;
use crate::api::{Local, LocalState};
use crate::backup::schedule::ManagerBackups;
use crate::clock::Clock;
use crate::dial_back;
use crate::identity::StoredMember;
use crate::mesh::Mesh;
use crate::metrics::port_errors;
use crate::peer_addresses::PeerAddresses;
use crate::peering::Peering;
use crate::role::WhileManager;
use crate::state_check::StateCheck;

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Size of the second probe. It fills several packets, so it fails on a path whose MTU is too small.
const PADDING_BYTES: usize = 8 << 10;
/// Maximum number of nodes that one node probes, all at once.
const PEERS_MAX: usize = 80;
const HOST_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for another node's report, which takes the longer of its probes and its host inspection.
const REPORT_TIMEOUT: Duration = Duration::from_secs(25);
/// Time after which the remaining nodes are left unchecked, so that the CLI gets a response.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(45);
/// Number of nodes that are checked at once.
const CONCURRENT_REPORTS: usize = 32;
/// Maximum number of overlay networks that are checked. Their list fits in one request.
const OVERLAYS_MAX: usize = 1_000;

/// Another member of the cluster.
struct Target {
    id: NodeId,
    name: String,
    addr: Option<SocketAddr>,
    /// Whether its host has joined again as another node. Such an entry is not contacted.
    is_stale: bool,
}

/// Returns whether a member is dead, and a living one has its address. Only managers report it.
fn is_replaced(view: &[gossip::Member], id: NodeId) -> bool {
    let old = gossip::find(view, id).filter(|old| !old.alive);
    old.is_some_and(|old| view.iter().any(|new| new.alive && new.addr == old.addr))
}

/// Examines the real host of a node. An error is the reason why there is no result.
#[async_trait]
pub trait HostInspector: Send + Sync {
    /// Reads the settings and files that are cheap enough to be checked all the time.
    async fn status(&self) -> Result<HostStatus, String>;
    /// Also queries the engine and the firewall. `is_ipv6` is the node's address family.
    async fn facts(&self, is_ipv6: bool) -> Result<HostFacts, String>;
}

/// The inspector that a node is configured with.
pub type InspectHost = Arc<dyn HostInspector>;

/// Checks this node, whether or not it is in a cluster.
pub(crate) struct Doctor {
    pub(crate) hostname: String,
    pub(crate) listen: SocketAddr,
    pub(crate) clock: Clock,
    /// `None` if the node does not run on a real host.
    pub(crate) inspect_host: Option<InspectHost>,
    pub(crate) local: Local,
    /// `None` outside a cluster.
    pub(crate) member: Option<Arc<MemberDoctor>>,
}

impl Doctor {
    /// Returns this node's report, followed by those of the other nodes if this is a manager and
    /// `is_local` is false.
    pub(crate) async fn reports(&self, is_local: bool) -> Vec<NodeReport> {
        let others = async {
            match self.member.as_ref().filter(|member| !is_local && member.raft.get().is_some()) {
                Some(member) => member.reports_of_others().await,
                None => Vec::new(),
            }
        };
        let overlays = self.member.as_ref().map(|member| member.overlays()).unwrap_or_default();
        let (findings, others) = tokio::join!(biased; Box::pin(self.findings(overlays)), Box::pin(others));
        let own = NodeReport { id: self.local.node_id, name: self.hostname.clone(), findings };
        [own].into_iter().chain(others).collect()
    }

    /// Runs every check on this node.
    pub(crate) async fn findings(&self, overlays: Vec<(String, Pool)>) -> Vec<Finding> {
        let (local, listen) = (&self.local, self.listen);
        let host = async {
            let inspect = self.inspect_host.as_ref().ok_or("this node has no host to inspect")?;
            let inspected =
                timeout(HOST_TIMEOUT, inspect.facts(local.addr.unwrap_or(listen).is_ipv6())).await;
            inspected.map_err(|_| format!("no result within {} s", HOST_TIMEOUT.as_secs()))?
        };
        let membership = async {
            match (local.state, &self.member) {
                (LocalState::Inactive, _) => Membership::Inactive,
                (LocalState::Locked, _) => Membership::Locked,
                (LocalState::Error, _) => Membership::Invalid(local.error.clone()),
                (LocalState::Active, Some(member)) => {
                    Membership::Member(Box::new(member.facts(&local.error).await))
                }
                (LocalState::Active | LocalState::Pending, _) => Membership::Pending(local.error.clone()),
            }
        };
        let (host, membership) = tokio::join!(biased; host, membership);
        doctor::evaluate(&NodeFacts {
            now: (self.clock)(),
            node_port: listen.port(),
            membership,
            host,
            overlays,
        })
    }
}

/// Checks this node's membership and its connections to the other nodes.
pub(crate) struct MemberDoctor {
    pub(crate) node: NodeId,
    pub(crate) hostname: String,
    /// Whether the node runs on a real host, whose routes can be inspected.
    pub(crate) has_host: bool,
    pub(crate) clock: Clock,
    pub(crate) endpoint: Endpoint,
    pub(crate) addresses: PeerAddresses,
    pub(crate) membership: Arc<dyn gossip::Membership>,
    pub(crate) session: watch::Receiver<AgentStatus>,
    pub(crate) stored: Arc<StoredMember>,
    pub(crate) mesh: Option<Arc<dyn Mesh>>,
    pub(crate) raft: WhileManager<RaftHandle>,
    pub(crate) backups: WhileManager<Arc<ManagerBackups>>,
    pub(crate) peering: WhileManager<Peering>,
    pub(crate) state_check: WhileManager<Arc<StateCheck>>,
    pub(crate) elections: Mutex<Elections>,
}

impl MemberDoctor {
    /// Returns the status that the node's components have in memory.
    pub(crate) fn status(&self) -> MemberStatus {
        let raft = self.raft.get().map(|raft| raft.metrics());
        let recent_elections =
            raft.as_ref().map_or(0, |raft| self.elections.lock().observe(raft.term, (self.clock)()));
        let credentials = Arc::clone(&self.stored.credentials.lock());

        let mesh = self.mesh.as_ref();
        let MeshStats { ports, warning, .. } = mesh.map(|mesh| mesh.stats()).unwrap_or_default();
        let dns = mesh.into_iter().flat_map(|mesh| mesh.names().addresses).filter(|it| !it.error.is_empty());

        let peers = self.peering.get().map(|peering| peering.statuses()).unwrap_or_default();
        let lost_peers = peers.into_iter().filter(|peer| !peer.is_alive);

        MemberStatus {
            is_raft_blocked: raft.is_some_and(|raft| raft.disk_full.is_some()),
            recent_elections,
            state: self.state_check.get().map(|check| check.findings()).unwrap_or_default(),
            certificate_expiry: credentials.not_after(),
            certificate_renewal: credentials.renew_at(),
            root_expiry: credentials.root_expiry(),
            port_errors: port_errors(&ports),
            overlay_error: mesh.map(|mesh| mesh.overlay().error).filter(|error| !error.is_empty()),
            dns_errors: dns.map(|it| format!("DNS on {}: {}", it.address, it.error)).collect(),
            mesh_warning: Some(warning).filter(|warning| !warning.is_empty()),
            backups: self.backups.get().map(|backups| backups.facts()),
            lost_peers: lost_peers
                .map(|peer| LostPeer { name: peer.name, error: peer.contact.error })
                .collect(),
        }
    }

    /// `error` is the node's own status message, which explains a missing session best.
    async fn facts(&self, error: &str) -> MemberFacts {
        let targets = self.other_nodes();
        let probes = targets
            .iter()
            .filter(|target| !target.is_stale)
            .filter_map(|target| Some(self.probe(target, target.addr?)));
        let probes: Vec<_> = probes.take(PEERS_MAX).collect();
        let (peers, blocked_path) =
            tokio::join!(biased; futures_util::future::join_all(probes), self.blocked_path());
        let session = self.session.borrow().clone();
        let name = |id: NodeId| match targets.iter().find(|target| target.id == id) {
            Some(target) => target.name.clone(),
            None if id == self.node => self.hostname.clone(),
            None => id.to_string(),
        };

        let raft = self.raft.get();
        let ports = self.mesh.iter().flat_map(|mesh| mesh.stats().ports).map(|port| Port {
            is_external: port.here.iter().any(|ip| !ip.is_loopback()),
            service: port.service,
            protocol: port.protocol,
            number: port.published,
        });
        let ports = ports.collect();

        let mut status = self.status();
        if let Some(error) = self.probe_backup_directory().await {
            status.backups = status.backups.map(|backups| BackupFacts { last_error: Some(error), ..backups });
        }

        MemberFacts {
            is_manager: raft.is_some(),
            leader: match session.leader {
                Some(leader) => Ok(name(leader)),
                None if error.is_empty() => Err(session.error),
                None => Err(error.to_owned()),
            },
            nodes: targets.iter().map(|target| target.id).chain([self.node]).collect(),
            managers: raft
                .as_ref()
                .map_or_else(|| self.addresses.managers().len(), |raft| raft.voters().len()),
            ports,
            peers,
            blocked_path,
            status,
        }
    }

    /// Looks for a firewall or NAT between this node and the managers. That takes a real host, whose
    /// addresses can be listed.
    pub(crate) async fn blocked_path(&self) -> Option<BlockedPath> {
        if !self.has_host {
            return None;
        }

        dial_back::blocked_path(&self.endpoint, self.addresses.other_managers(self.node)).await
    }

    /// Returns the names and IPv4 pools of the overlay networks. Empty on a worker.
    fn overlays(&self) -> Vec<(String, Pool)> {
        let Some(state) = self.raft.get().map(|raft| raft.state()) else { return Vec::new() };
        let pools = state.networks().filter(|network| network.spec.kind.is_overlay()).filter_map(|network| {
            let pool = network.spec.pools.iter().find(|pool| pool.subnet.addr().is_ipv4())?;
            Some((network.spec.name.clone(), *pool))
        });
        pools.take(OVERLAYS_MAX).collect()
    }

    /// Returns why this manager cannot list its backups.
    async fn probe_backup_directory(&self) -> Option<String> {
        let backups = self.backups.get()?;

        // The directory may be on a network file system that hangs.
        match timeout(PROBE_TIMEOUT, backups.status()).await {
            Ok(status) => status.err().map(|error| error.to_string()),
            Err(_) => Some("the backup directory does not respond".to_owned()),
        }
    }

    /// Returns the other nodes, managers first. A worker knows only the managers and its gossip
    /// neighbors, and not their names.
    fn other_nodes(&self) -> Vec<Target> {
        let mut names: BTreeMap<NodeId, (String, Option<SocketAddr>)> = BTreeMap::new();
        let managers = self.addresses.managers();
        let state = self.raft.get().map(|raft| raft.state());
        if let Some(state) = &state {
            for node in state.nodes() {
                let addr = node.description.as_ref().and_then(|description| description.addr.parse().ok());
                names.insert(node.id, (node.name().to_owned(), addr));
            }
        } else {
            let view = self.membership.view();
            let neighbors = view.iter().filter(|member| !member.forgotten).map(|member| member.node_id);
            let known = neighbors.chain(managers.iter().map(|manager| manager.node_id));
            let known = known.filter(|id| !self.endpoint.is_banned(*id) && !is_replaced(&view, *id));
            names.extend(known.map(|id| (id, (String::new(), None))));
        }
        names.remove(&self.node);
        let target = |(id, (name, addr)): (NodeId, (String, Option<SocketAddr>))| Target {
            id,
            name: if name.is_empty() { format!("node {id}") } else { name },
            addr: self.addresses.addr_of(id).or(addr),
            is_stale: state
                .as_ref()
                .and_then(|state| stale_entry(state.node(id)?, state.nodes().map(|node| &**node)))
                .is_some(),
        };
        let mut targets: Vec<_> = names.into_iter().map(target).collect();
        targets.sort_by_key(|target| !managers.iter().any(|manager| manager.node_id == target.id));
        targets
    }

    async fn probe(&self, target: &Target, addr: SocketAddr) -> PeerFacts {
        let reachability = self.reachability(target.id, addr).await;
        // Read the MTU afterwards, because the probe may have caused an ICMP error that lowers it.
        let route_mtu = self.has_host.then(|| shoal_net::inspect::route_mtu(addr)).flatten();
        PeerFacts { name: target.name.clone(), addr, route_mtu, reachability }
    }

    async fn reachability(&self, node: NodeId, addr: SocketAddr) -> Reachability {
        let (endpoint, peer) = (&self.endpoint, &Peer { node_id: Some(node), addr });
        let call = |kind, bytes: usize| async move {
            let padding = Raw(vec![0; bytes]);
            match endpoint.call(peer, kind, &padding, PROBE_TIMEOUT).await {
                // A node that has restarted resets the connections to its previous process.
                Err(CallError::Lost(_)) => endpoint.call(peer, kind, &padding, PROBE_TIMEOUT).await,
                response => response,
            }
        };
        // Open the connection first, so that the handshake is not part of the measured round trip.
        if let Err(error) = call(Kind::PeerStatus, 0).await
            && !matches!(error, CallError::Rejected(_))
        {
            return Reachability::Unreachable(error.to_string());
        }
        let (started, sent_at) = (Instant::now(), (self.clock)());
        let time = match call(Kind::Clock, 0).await {
            Ok(body) => body.decode::<Timestamp>().ok(),
            Err(error) => return Reachability::Unreachable(error.to_string()),
        };
        let round_trip = started.elapsed();
        if call(Kind::Clock, PADDING_BYTES).await.is_err() {
            return Reachability::SmallPacketsOnly;
        }
        let clock_offset_ms =
            time.and_then(|time| time.0.checked_signed_diff(sent_at.plus(round_trip / 2).0));
        Reachability::Reachable { round_trip, clock_offset_ms }
    }

    async fn reports_of_others(&self) -> Vec<NodeReport> {
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        let body = self.overlays();
        let reports: Vec<_> =
            self.other_nodes().into_iter().map(|target| self.report_of(target, &body, deadline)).collect();
        let mut reports: Vec<_> = stream::iter(reports).buffer_unordered(CONCURRENT_REPORTS).collect().await;
        reports.sort_by(|a, b| a.name.cmp(&b.name));
        reports
    }

    async fn report_of(
        &self,
        Target { id, name, addr, is_stale }: Target,
        body: &dyn Body,
        deadline: Instant,
    ) -> NodeReport {
        // The cluster's problems explain such an entry.
        if is_stale {
            return NodeReport { id: Some(id), name, findings: Vec::new() };
        }
        let request = async {
            let addr = addr.ok_or_else(|| CallError::Unreachable("its address is unknown".to_owned()))?;
            let peer = Peer { node_id: Some(id), addr };
            let call = || self.endpoint.call(&peer, Kind::Diagnose, body, REPORT_TIMEOUT);
            match call().await {
                Err(CallError::Lost(_)) => call().await,
                response => response,
            }
        };
        let findings = match timeout_at(deadline, Box::pin(request)).await {
            Ok(Ok(body)) => match body.decode::<Vec<Finding>>() {
                Ok(findings) if !findings.is_empty() => doctor::limit(findings),
                _ => doctor::unchecked(Status::Error, "its response is invalid"),
            },
            Ok(Err(error)) => doctor::unchecked(Status::Error, &error.to_string()),
            Err(_) => doctor::unchecked(Status::Warning, "the time for checking the cluster ran out"),
        };
        NodeReport { id: Some(id), name, findings }
    }
}

//! Handles join and certificate renewal requests on a manager.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::{
    Cluster, KeyDigest, Node, NodeDescription, NodeId, NodeSpec, NodeState, NodeStatus, ObjectId, Role,
    Timestamp, has_shell_syntax,
};
use shoal_net::limits::RateLimiter;
use shoal_net::pki::ca::{self, CertificateAuthority};
use shoal_net::pki::identity::key_digest;
use shoal_net::{Caller, Identity};
use shoal_state::backup::{Awaited, BackupWrite, former_identity};
use shoal_state::store::{ApplyError, Command, Expect, State, Write};
use shoal_wire::v1::{
    JoinRejection, JoinRequest, JoinResponse, Joined, ManagerAddr, ReissueRequest, RenewRequest,
};
use tokio::time::Instant;

use super::join_queue::JoinQueue;
use crate::clock::Clock;
use shoal_raft::{ProposeError, RaftHandle};

const CSR_BYTES_MAX: usize = 8 << 10;
const TEXT_BYTES_MAX: usize = 256;
/// Time allowed for followers to apply a manager's new key before the manager uses the key. The
/// delay matters if that manager is the leader. A follower that does not know the key yet would
/// reject the leader, which is the only node that can send the follower the new key.
const KEY_PROPAGATION_TIME: Duration = Duration::from_millis(300);
/// Rate limit window for join requests with unknown tokens. `BAD_TOKENS_MAX` holds the limits as
/// (total, per host). A 128-bit secret cannot be guessed, so the purpose is to limit load: looking
/// up an unknown token costs a request to the leader.
const BAD_TOKEN_WINDOW: Duration = Duration::from_secs(10);
const BAD_TOKENS_MAX: (usize, usize) = (500, 20);

/// Maximum number of nodes per host that have joined but not opened a session yet.
const PENDING_JOINS_MAX: usize = 64;
/// Window for rate-limiting joins per host. Each join is written to every manager's disk, even if
/// the node never connects.
const JOIN_WINDOW: Duration = Duration::from_secs(60);
const JOINS_MAX: (usize, usize) = (usize::MAX, 128);
/// Maximum number of attempts to admit a node while the cluster object keeps changing.
const ADMISSIONS_MAX: usize = 10;
/// Time after which a join that has not appeared in the state is assumed to have failed.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(60);

/// Nodes admitted by this manager that have not opened a session yet, by source IP, with their
/// admission times.
#[derive(Debug, Default)]
struct PendingJoins(BTreeMap<IpAddr, BTreeMap<NodeId, Instant>>);

impl PendingJoins {
    /// Adds a node for this host. Returns `false` if the host already has too many pending joins.
    fn add(&mut self, host: IpAddr, node: NodeId, state: &State) -> bool {
        self.0.retain(|_, nodes| {
            nodes.retain(|id, since| match state.node(*id) {
                Some(node) => has_never_connected(node),
                None => since.elapsed() < ADMISSION_TIMEOUT,
            });
            !nodes.is_empty()
        });
        let nodes = self.0.entry(host).or_default();
        let fits = nodes.len() < PENDING_JOINS_MAX || nodes.contains_key(&node);
        if fits {
            nodes.insert(node, Instant::now());
        }
        fits
    }
}

/// Returns whether a node has never opened a session, in which case it has not reported its
/// platform.
fn has_never_connected(node: &Node) -> bool {
    let is_described = |description: &NodeDescription| !description.platform.os.is_empty();
    node.status.state != NodeState::Ready && !node.description.as_ref().is_some_and(is_described)
}

/// Issues node certificates signed by the cluster CA.
pub struct CaServer {
    raft: RaftHandle,
    clock: Clock,
    bad_tokens: Mutex<RateLimiter<IpAddr>>,
    joins: Mutex<RateLimiter<IpAddr>>,
    awaited: Mutex<PendingJoins>,
    queue: JoinQueue,
}

impl CaServer {
    #[must_use]
    pub fn new(raft: RaftHandle, clock: Clock) -> Self {
        let bad_tokens = Mutex::new(RateLimiter::new(BAD_TOKEN_WINDOW, BAD_TOKENS_MAX));
        let joins = Mutex::new(RateLimiter::new(JOIN_WINDOW, JOINS_MAX));
        Self { raft, clock, bad_tokens, joins, awaited: Mutex::default(), queue: JoinQueue::default() }
    }

    /// Handles a join request.
    pub async fn join(&self, request: JoinRequest, caller: &Caller) -> JoinResponse {
        let from = caller.addr.ip();
        check_size("csr", request.csr_der.len(), CSR_BYTES_MAX)?;
        check_size("addr", request.addr.len(), TEXT_BYTES_MAX)?;
        let Ok(addr) = request.addr.parse::<SocketAddr>() else {
            return Err(JoinRejection::BadCsr("invalid addr: expected IP:PORT".into()));
        };
        check_hostname(&request.hostname)?;
        let is_known =
            |state: &State| state.cluster().and_then(|known| role_of(known, &request.token)).is_some();
        // The token may just have been rotated on another manager. Checking for such a rotation
        // takes a request to the leader, so requests with unknown tokens are rate-limited.
        if !is_known(&self.raft.state()) && !self.bad_tokens.lock().allows(from, Instant::now()) {
            return Err(JoinRejection::TooMany);
        }
        if is_known(&self.raft.state()) && !self.queue.enter(&self.raft, from, request.node_id).await {
            return Err(JoinRejection::Unavailable("too many nodes are joining at once: try again".into()));
        }
        let fresh = self.raft.read_index().await;
        let state = self.raft.state();
        let cluster = state
            .cluster()
            .ok_or_else(|| JoinRejection::Unavailable("the cluster is not initialized".into()))?;
        let Some(role) = role_of(cluster, &request.token) else {
            return Err(JoinRejection::BadToken);
        };
        fresh.map_err(|error| JoinRejection::Unavailable(error.to_string()))?;
        let requirement = state.requirement_for(request.node_id);
        requirement.check(&request.hostname, caller.version).map_err(JoinRejection::TooOld)?;
        if !self.joins.lock().allows(from, Instant::now()) {
            let (_, most) = JOINS_MAX;
            let why = format!(
                "too many join requests from {from}: the limit is {most} per {} s",
                JOIN_WINDOW.as_secs()
            );
            return Err(JoinRejection::Unavailable(why));
        }
        // Count the node before it is committed, so that concurrent joins are limited too.
        if !self.awaited.lock().add(from, request.node_id, &state) {
            let why = format!(
                "{PENDING_JOINS_MAX} nodes that joined from {from} have not connected yet: wait for \
                 them, or remove them with `node rm`"
            );
            return Err(JoinRejection::Unavailable(why));
        }
        // The worker token must not give access to the tasks of another host.
        let is_trusted = role == Role::Manager || addr.ip().to_canonical() == from.to_canonical();
        let former = former_identity(&state, &request.hostname, &request.addr).filter(|_| is_trusted);
        let joined = self.sign_and_admit(&request, former, role, state).await?;
        let hostname = &request.hostname;
        tracing::info!(node = %joined.node_id, %role, addr = request.addr, hostname, "node joined");
        Ok(joined)
    }

    /// Signs a node's certificate and admits the node, both against the same version of the cluster
    /// object. Retries if that object changes in between, because a certificate from a root CA that
    /// has since been replaced would be rejected.
    async fn sign_and_admit(
        &self,
        request: &JoinRequest,
        former: Option<NodeId>,
        role: Role,
        mut state: State,
    ) -> Result<Joined, JoinRejection> {
        for _ in 0..ADMISSIONS_MAX {
            let cluster = state
                .cluster()
                .ok_or_else(|| JoinRejection::Unavailable("the cluster is not initialized".into()))?;
            if role_of(cluster, &request.token) != Some(role) {
                return Err(JoinRejection::BadToken);
            }
            let id = former.unwrap_or(request.node_id);
            let joined = sign(&state, cluster, (id, role), &request.csr_der, (self.clock)())?;
            let (key, version) = (issued_key(&joined)?, cluster.meta.spec_version);
            let is_admitted = match former {
                Some(node) => self.readmit(BackupWrite::Rejoin { node, key, role }, version).await?,
                None => self.admit(request, role, key, version).await?,
            };
            if is_admitted {
                return Ok(joined);
            }
            self.raft.read_index().await.map_err(|error| JoinRejection::Unavailable(error.to_string()))?;
            state = self.raft.state();
        }
        Err(JoinRejection::Unavailable("too many concurrent cluster updates: try again".into()))
    }

    /// Like [`Self::admit`], for a host that takes over its identity from before a restore.
    async fn readmit(&self, rejoin: BackupWrite, version: u64) -> Result<bool, JoinRejection> {
        let (expects, writes) =
            (vec![Expect::SpecVersion(ObjectId::Cluster, version)], vec![Write::Backup(Box::new(rejoin))]);
        match self.raft.propose(Command { at: (self.clock)(), expects, writes, ..Command::default() }).await {
            Ok(_) => Ok(true),
            Err(ProposeError::Rejected(ApplyError::OutOfSequence(ObjectId::Cluster))) => Ok(false),
            Err(error) => Err(JoinRejection::Unavailable(error.to_string())),
        }
    }

    /// Adds the node to the cluster. Returns `false` if the cluster object has changed since
    /// `version`.
    async fn admit(
        &self,
        request: &JoinRequest,
        role: Role,
        key: KeyDigest,
        version: u64,
    ) -> Result<bool, JoinRejection> {
        let now = (self.clock)();
        let id = request.node_id;
        let node = Node {
            id,
            spec: NodeSpec { role, availability: request.availability, ..NodeSpec::default() },
            status: NodeStatus::new(NodeState::Unknown, "joined", now),
            role,
            // Lets users identify the host even if it never opens a session.
            description: Some(NodeDescription {
                hostname: request.hostname.clone(),
                addr: request.addr.clone(),
                ..NodeDescription::default()
            }),
            ..Node::default()
        };
        let writes =
            vec![Write::NodeCreate(Box::new(node)), Write::NodeKey { node: id, proven: key, issued: key }];
        let command = Command {
            at: now,
            expects: vec![
                Expect::SpecVersion(ObjectId::Cluster, version),
                Expect::Absent(ObjectId::Node(id)),
            ],
            writes,
            ..Command::default()
        };
        match self.raft.propose(command).await {
            Ok(_) => Ok(true),
            Err(ProposeError::Rejected(ApplyError::OutOfSequence(ObjectId::Cluster))) => Ok(false),
            // The node already exists, so this may be a retry after a lost response. Node IDs are
            // not secret, so the request counts as a retry only if its key matches the recorded
            // key.
            Err(ProposeError::Rejected(ApplyError::Exists(_))) => {
                self.raft
                    .read_index()
                    .await
                    .map_err(|error| JoinRejection::Unavailable(error.to_string()))?;
                let state = self.raft.state();
                let is_retry = state.node(id).is_some_and(|node| {
                    has_never_connected(node)
                        && node.role == role
                        && node.spec.availability == request.availability
                }) && state.node_keys(id).is_some_and(|keys| keys.contains(&key));
                if is_retry { Ok(true) } else { Err(JoinRejection::IdInUse(id)) }
            }
            Err(ProposeError::Rejected(ApplyError::NodeIdCollides(id))) => Err(JoinRejection::IdInUse(id)),
            Err(ProposeError::Rejected(ApplyError::NodeRemoved(id))) => Err(JoinRejection::Removed(id)),
            Err(error) => Err(JoinRejection::Unavailable(error.to_string())),
        }
    }

    /// Renews a node's certificate with the role that is currently in its spec.
    pub async fn renew(&self, caller: &Caller, request: RenewRequest) -> JoinResponse {
        check_size("csr", request.csr_der.len(), CSR_BYTES_MAX)?;
        let (identity, proven) = caller
            .identity
            .zip(caller.key)
            .ok_or_else(|| JoinRejection::Unavailable("a client certificate is required".into()))?;
        self.replace(caller, (identity.node_id, identity.role), proven, &request.csr_der).await
    }

    /// Replaces an expired certificate with one for the same key, which only the node can use.
    pub async fn reissue(&self, caller: &Caller, request: ReissueRequest) -> JoinResponse {
        check_size("csr", request.csr_der.len(), CSR_BYTES_MAX)?;
        if !self.bad_tokens.lock().allows(caller.addr.ip(), Instant::now()) {
            return Err(JoinRejection::Unavailable("too many requests without a certificate".into()));
        }
        let key =
            ca::requested_key(&request.csr_der).map_err(|error| JoinRejection::BadCsr(error.to_string()))?;
        self.replace(caller, (request.node_id, Role::Worker), key, &request.csr_der).await
    }

    /// Issues a certificate to a member that has proven the possession of a key, and that has presented
    /// at least the role `had`.
    async fn replace(
        &self,
        caller: &Caller,
        (id, had): (NodeId, Role),
        proven: KeyDigest,
        csr_der: &[u8],
    ) -> JoinResponse {
        self.raft.read_index().await.map_err(|error| JoinRejection::Unavailable(error.to_string()))?;
        let state = self.raft.state();
        let cluster = state
            .cluster()
            .ok_or_else(|| JoinRejection::Unavailable("the cluster is not initialized".into()))?;
        let node = state.node(id).ok_or(JoinRejection::Removed(id))?;
        // Any key passes for a node without a record, so such a node needs a valid certificate.
        if caller.identity.is_none() && state.node_keys(id).is_none() {
            return Err(JoinRejection::Unavailable("the node has no recorded key".into()));
        }
        if let Err(error) = state.verify_peer(id, &proven, Role::Worker) {
            tracing::warn!(%error, addr = %caller.addr, "certificate renewal rejected");
            return Err(JoinRejection::Unavailable(error.to_string()));
        }
        // With a certificate that is newer than the restore, the node would refuse to report.
        if state.recovery().and_then(|recovery| recovery.awaited(id)) == Some(Awaited::Report) {
            return Err(JoinRejection::Unavailable("the node has not reported since the restore".into()));
        }
        let role = if is_injected(Bug::RoleNeverChanges) { had } else { node.spec.role };
        if role == Role::Worker && (had == Role::Manager || node.role == Role::Manager) {
            // A node with a worker certificate discards its Raft log, so the node must be removed
            // from the voters before it gets that certificate.
            let gone = self.raft.remove_voter(id).await;
            gone.map_err(|error| {
                JoinRejection::Unavailable(format!("failed to remove the node from the raft voters: {error}"))
            })?;
        }
        let joined = sign(&state, cluster, (id, role), csr_der, (self.clock)())?;
        let mut command = Command { at: (self.clock)(), ..Command::default() };
        if node.role != role {
            command.expects.push(Expect::SpecVersion(ObjectId::Node(id), node.meta.spec_version));
            command.writes.push(Write::NodeRole(id, role));
        }
        command.writes.push(Write::NodeKey { node: id, proven, issued: issued_key(&joined)? });
        self.raft.propose(command).await.map_err(|error| JoinRejection::Unavailable(error.to_string()))?;
        if had == Role::Manager && self.raft.voters().len() > 1 {
            tokio::time::sleep(KEY_PROPAGATION_TIME).await;
        }
        tracing::info!(node = %id, %role, "certificate renewed");
        Ok(joined)
    }
}

/// Issues a certificate as of `state`.
pub(crate) fn sign(
    state: &State,
    cluster: &Cluster,
    (node_id, role): (NodeId, Role),
    csr_der: &[u8],
    now: Timestamp,
) -> Result<Joined, JoinRejection> {
    sign_as(
        state,
        cluster,
        Identity { node_id, role, cluster_id: cluster.id, as_of: state.applied() },
        csr_der,
        now,
    )
}

/// Issues a certificate with exactly this identity.
pub(super) fn sign_as(
    state: &State,
    cluster: &Cluster,
    identity: Identity,
    csr_der: &[u8],
    now: Timestamp,
) -> Result<Joined, JoinRejection> {
    let Identity { node_id, role, .. } = identity;
    let bad = |error: ca::CaError| JoinRejection::BadCsr(error.to_string());
    // During a CA rotation, certificates are issued by the next root.
    let next = state.root_rotation().and_then(|rotation| rotation.next.as_ref());
    let root = next.map_or(&cluster.root_ca, |next| &next.ca);
    let ca = CertificateAuthority::load(root).map_err(bad)?;
    let until = now.plus(cluster.spec.ca.node_cert_expiry);
    let mut cert_der = ca.sign(csr_der, &identity, now, until).map_err(bad)?;
    let managers = state
        .nodes()
        .filter_map(|n| Some(ManagerAddr { node_id: n.id, addr: n.manager.as_ref()?.addr.clone() }))
        .collect();
    let mut ca_der = cluster.root_ca.cert_der.clone();
    if let Some(next) = next {
        cert_der.extend(&next.cross_signed);
        ca_der.extend(&next.ca.cert_der);
    }
    let epoch = state.recovery().map_or(0, |recovery| recovery.epoch);
    Ok(Joined { cluster_id: cluster.id, node_id, role, cert_der, ca_der, managers, epoch })
}

fn issued_key(joined: &Joined) -> Result<KeyDigest, JoinRejection> {
    key_digest(&joined.cert_der).ok_or_else(|| JoinRejection::BadCsr("invalid public key".into()))
}

fn role_of(cluster: &Cluster, token: &str) -> Option<Role> {
    let worker = ca::tokens_equal(token, &cluster.tokens.worker);
    let manager = ca::tokens_equal(token, &cluster.tokens.manager);
    match (worker, manager) {
        (_, true) => Some(Role::Manager),
        (true, false) => Some(Role::Worker),
        (false, false) if is_injected(Bug::OldTokenAccepted) => {
            let root = |token: &str| token.rsplit_once('-').map(|(root, _)| root.to_owned());
            (root(token) == root(&cluster.tokens.worker)).then_some(Role::Worker)
        }
        (false, false) => None,
    }
}

/// Users copy commands that contain the hostname.
fn check_hostname(hostname: &str) -> Result<(), JoinRejection> {
    check_size("hostname", hostname.len(), TEXT_BYTES_MAX)?;

    if has_shell_syntax(hostname) {
        return Err(JoinRejection::BadCsr(format!(
            "invalid hostname {hostname:?}: expected letters, digits, `.`, `_` and inner `-`; start the \
             daemon with another --name"
        )));
    }
    Ok(())
}

fn check_size(field: &str, len: usize, most: usize) -> Result<(), JoinRejection> {
    if len > most {
        Err(JoinRejection::BadCsr(format!("{field} is too large: {len} bytes (maximum {most})")))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn join_counts_towards_the_limit_of_its_host_until_the_node_opens_a_session() {
        let (mut state, mut awaited) = (State::default(), PendingJoins::default());
        let hosts = [IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2])];
        let ids: Vec<NodeId> = (0..=PENDING_JOINS_MAX as u128).map(NodeId::from_u128).collect();
        let (last, first) = ids.split_last().unwrap();
        assert!(first.iter().all(|id| awaited.add(hosts[0], *id, &state)));
        assert!(!awaited.add(hosts[0], *last, &state), "uncommitted joins should count towards the limit");
        assert!(awaited.add(hosts[0], first[0], &state) && awaited.add(hosts[1], *last, &state));

        let mut write = |write| {
            let command = Command { writes: vec![write], ..Command::default() };
            state.apply(state.applied() + 1, 1, command).unwrap();
            state.clone()
        };
        // The leader immediately marks a node that never connects as down.
        let status = NodeStatus { state: NodeState::Down, ..NodeStatus::default() };
        let joined = |id: &NodeId| Node { id: *id, status: status.clone(), ..Node::default() };
        first.iter().for_each(|id| drop(write(Write::NodeCreate(Box::new(joined(id))))));
        tokio::time::advance(ADMISSION_TIMEOUT).await;
        let mut reported = NodeDescription::default();
        assert!(!awaited.add(hosts[0], *last, &write(Write::NodeDescription(first[1], reported.clone()))));
        reported.platform.os = "linux".into();
        assert!(awaited.add(hosts[0], *last, &write(Write::NodeDescription(first[1], reported))));
        assert!(awaited.add(hosts[1], *last, &State::default()));
        assert_eq!(awaited.0.len(), 2, "{awaited:?}");
    }

    #[test]
    fn hostname_with_shell_syntax_is_rejected() {
        check_hostname("db-1.example.com").unwrap();
        check_hostname("$(id)").unwrap_err();
    }
}

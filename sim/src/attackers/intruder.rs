//! An external attacker. It tries to join with a revoked token, joins as a worker with a valid
//! token, makes manager-only calls, sends forged requests and is then removed. Each attempt uses a
//! new host.

use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use shoal_actors::api::{Freshness, JoinOptions, LocalState, NodeApi as _};
use shoal_actors::node::Node;
use shoal_model::{Availability, Cluster, NodeId, ObjectId};
use shoal_net::pki::ca::JoinToken;
use shoal_net::{Kind, Peer};
use shoal_state::store::{Command, Expect, State, Write};
use shoal_wire::v1::SessionRequest;
use tokio::time::{Instant, sleep, timeout};

use crate::address::{address, host_number};
use crate::attackers::forgeries::Forger;
use crate::engine::containers::Engine;
use crate::hooks::clock;
use crate::report::trace::Trace;
use crate::storage::disk::Files;
use crate::transport::fabric::Fabric;
use crate::world::Nodes;
use crate::world::host::Host;

/// Timeout for joins and proposals.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Time during which a timed-out join may still be committed.
const LATE: Duration = Duration::from_secs(10);
/// Time within which a removed node must notice its removal and stop its containers.
const GONE_WITHIN: Duration = Duration::from_secs(60);
/// Number of sessions that the removed node tries to open with its old certificate.
const RECONNECT_ATTEMPTS: usize = 3;
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A time limit that counts only the time in which the cluster has a quorum. Random faults can
/// follow each other so closely that it has none for minutes.
struct Patience {
    left: Duration,
    counted_until: Instant,
    /// Ends the wait if the quorum never returns.
    deadline: Instant,
}

impl Patience {
    fn new(limit: Duration) -> Self {
        let now = Instant::now();
        Self { left: limit, counted_until: now, deadline: now + limit * 30 }
    }

    /// Counts the time since the last call, and returns whether any is left.
    fn remains(&mut self) -> bool {
        self.left = self.left.saturating_sub(self.counted_until.elapsed());
        self.skip();

        !self.left.is_zero() && Instant::now() < self.deadline
    }

    /// Does not count the time since the last call.
    fn skip(&mut self) {
        self.counted_until = Instant::now();
    }
}

/// An attacker that joins the cluster with a real node.
pub struct Intruder {
    rng: ChaCha8Rng,
    number: usize,
    seed: u64,
    hosts: usize,
    fabric: Fabric,
    trace: Trace,
    sync: (Duration, Duration),
    /// Violations found so far.
    pub found: Vec<String>,
}

impl Intruder {
    #[must_use]
    pub fn new(
        (number, seed): (usize, u64),
        options: &crate::options::Options,
        fabric: &Fabric,
        trace: &Trace,
    ) -> Self {
        Self {
            rng: ChaCha8Rng::seed_from_u64(seed),
            number,
            seed,
            hosts: options.hosts,
            fabric: fabric.clone(),
            trace: trace.clone(),
            sync: options.sync,
            found: Vec::new(),
        }
    }

    /// Runs the attack sequence once and wipes the host afterwards.
    pub async fn visit(&mut self, nodes: &Nodes) {
        if let Err(error) = self.try_attack(nodes).await {
            self.found.push(format!("{error:#}"));
        }
        self.trace.note(None, "the intruder's node is not running");
    }

    async fn try_attack(&mut self, nodes: &Nodes) -> anyhow::Result<()> {
        let Some((cluster, old)) = self.rotate(nodes).await else { return Ok(()) };
        let (fabric, trace) = (self.fabric.clone(), self.trace.clone());
        let mut host = Host::new(self.number, self.seed, self.sync, fabric, trace);
        host.start().await?;
        let Some(node) = host.node().cloned() else { return Ok(()) };
        if self.join(&node, &old).await.is_some() {
            self.found.push("a rotated join token was accepted".into());
        }
        if let Some(id) = self.join(&node, &cluster.tokens.worker).await {
            sleep(Duration::from_millis(self.rng.random_range(500..5_000))).await;
            self.try_manager_call(&node, nodes).await;
            self.forge(&node, &host.engine, id, nodes).await;
            let mut certificate = host.files.copy();
            certificate.retain(|name, _| name.starts_with("identity/"));
            self.remove(Some(id), nodes).await;
            self.expect_shutdown(&host, &node).await;
            drop(node);
            host.stop().await?;
            host.wipe();
            self.rejoin_with(certificate, &mut host, id, nodes).await?;
        } else {
            sleep(self.at_time_scale(LATE)).await;
            self.remove(None, nodes).await;
        }
        host.stop().await?;
        host.wipe();
        Ok(())
    }

    fn at_time_scale(&self, usual: Duration) -> Duration {
        self.fabric.time_scale().of(usual)
    }

    fn manager(&mut self, nodes: &Nodes) -> Option<(usize, Node)> {
        let nodes = nodes.borrow();
        let managers: Vec<_> = nodes.iter().filter(|(_, node)| node.raft().is_some()).collect();
        let at = self.rng.random_range(0..managers.len().max(1));
        managers.get(at).map(|(host, node)| (**host, (*node).clone()))
    }

    /// Rotates the worker join token. Returns the updated cluster object and the revoked token.
    async fn rotate(&mut self, nodes: &Nodes) -> Option<(Cluster, String)> {
        let (_, node) = self.manager(nodes)?;
        let mut cluster = Cluster::clone(node.state().ok()?.cluster()?);
        let token = JoinToken::generate(&cluster.root_ca.cert_der).ok()?.to_string();
        let old = std::mem::replace(&mut cluster.tokens.worker, token);
        let expects = vec![Expect::SpecVersion(ObjectId::Cluster, cluster.meta.spec_version)];
        let writes = vec![Write::Cluster(Box::new(cluster.clone()))];
        let command = Command { at: clock()(), expects, writes, ..Command::default() };
        timeout(self.at_time_scale(CALL_TIMEOUT), node.propose(command)).await.ok()?.ok()?;
        self.trace.note(None, "the worker join token was rotated");
        Some((cluster, old))
    }

    async fn join(&self, node: &Node, token: &str) -> Option<NodeId> {
        let join = JoinOptions {
            remotes: (1..=self.hosts).map(|host| address(host).to_string()).collect(),
            token: token.to_owned(),
            listen: None,
            advertise: None,
            availability: Availability::Active,
        };
        let joined = timeout(self.at_time_scale(CALL_TIMEOUT), node.join(join)).await.ok()?.ok();
        self.trace.note(None, format!("the intruder joins: {}", joined.is_some()));
        joined
    }

    /// Makes a manager-only call as a worker and reports a violation if it succeeds.
    async fn try_manager_call(&mut self, node: &Node, nodes: &Nodes) {
        let Some((host, manager)) = self.manager(nodes) else { return };
        let peer = Peer { node_id: manager.local().node_id, addr: address(host) };
        let response = node.endpoint().call(&peer, Kind::ReadIndex, &(), Duration::from_secs(3)).await;
        if response.is_ok() {
            self.found.push(format!("h{host} served a manager-only request from a worker"));
        }
    }

    async fn forge(&mut self, worker: &Node, engine: &Engine, id: NodeId, nodes: &Nodes) {
        let leads = |(_, node): &(&usize, &Node)| node.raft().is_some_and(|raft| raft.leads().is_some());
        let leader = nodes.borrow().iter().find(leads).map(|(host, node)| (*host, node.clone()));
        let Some((host, manager)) = leader else { return };
        let peer = Peer { node_id: manager.local().node_id, addr: address(host) };
        let forger = Forger { worker, id, manager: &manager, peer };
        self.found.extend(forger.attack_containers(engine).await);
        self.found.extend(forger.attack().await);
    }

    /// Removes the intruder's node, and any node created by a join that was committed after it
    /// timed out. Repeats until a linearizable read shows that no such node remains.
    async fn remove(&mut self, id: Option<NodeId>, nodes: &Nodes) {
        let mut patience = Patience::new(self.at_time_scale(GONE_WITHIN) * 3);
        while patience.remains() {
            sleep(self.at_time_scale(POLL_INTERVAL)).await;
            let Some((manager, state)) = self.read(nodes).await else {
                patience.skip();
                continue;
            };
            let is_usual = |node: &shoal_model::Node| {
                Some(node.id) != id && host_number(node.hostname()).is_some_and(|host| host <= self.hosts)
            };
            let writes: Vec<_> =
                state.nodes().filter(|node| !is_usual(node)).map(|node| Write::NodeRemove(node.id)).collect();
            if writes.is_empty() {
                return;
            }
            let command = Command { at: clock()(), writes, ..Command::default() };
            let _ = timeout(self.at_time_scale(CALL_TIMEOUT), manager.propose(command)).await;
        }
        self.found.push("failed to remove the intruder".into());
    }

    /// Returns a random manager and its state, if a quorum confirms that the state is current.
    async fn read(&mut self, nodes: &Nodes) -> Option<(Node, State)> {
        let (_, manager) = self.manager(nodes)?;
        let Ok((state, Freshness::Fresh)) = manager.read().await else { return None };

        Some((manager, state))
    }

    /// Starts a new host with the removed node's certificate and checks that its sessions are
    /// rejected by managers that know of the removal.
    async fn rejoin_with(
        &mut self,
        certificate: Files,
        host: &mut Host,
        id: NodeId,
        nodes: &Nodes,
    ) -> anyhow::Result<()> {
        certificate.into_iter().for_each(|file| host.files.restore(file));
        host.start().await?;
        let Some(node) = host.node().cloned() else { return Ok(()) };
        let description = node.local().description.unwrap_or_default();
        let request = SessionRequest { description, incarnation: 0 };
        let mut accepted = 0;
        for _ in 0..RECONNECT_ATTEMPTS {
            let Some((number, manager)) = self.manager(nodes) else { break };
            if !manager.state().is_ok_and(|state| state.is_removed(id)) {
                break;
            }
            let peer = Peer { node_id: manager.local().node_id, addr: address(number) };
            if node.endpoint().open(&peer, Kind::Session, &request, RECONNECT_TIMEOUT).await.is_ok() {
                accepted += 1;
            }
        }
        if accepted == RECONNECT_ATTEMPTS {
            self.found.push("a removed node was accepted with its old certificate".into());
        }
        Ok(())
    }

    /// Waits until the node has noticed its removal and stopped its containers.
    async fn expect_shutdown(&mut self, host: &Host, node: &Node) {
        let give_up = Instant::now() + self.at_time_scale(GONE_WITHIN);
        while Instant::now() < give_up {
            if node.local().state == LocalState::Error && host.engine.running().is_empty() {
                return;
            }
            sleep(self.at_time_scale(POLL_INTERVAL)).await;
        }
        let (state, running) = (node.local().state, host.engine.running().len());
        self.found.push(format!(
            "the intruder was removed, but its node is {state:?} and runs {running} containers"
        ));
    }
}

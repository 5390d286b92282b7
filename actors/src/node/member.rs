//! A node's life in a cluster: its certificate, gossip, its session, its tasks, and the manager in it.

use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use shoal_core::figures::{Plot, Point, Subject, fill_gaps};
use shoal_core::model::{NodeDescription, NodeId, NodeTrust, Role, TaskId, TaskState};
use shoal_core::node_lifecycle::Wanted;
use shoal_core::planted::{Bug, is_planted};
use shoal_core::task::{Controller, EngineHealth, image_holders};
use shoal_net::gossip::{GossipConfig, Membership};
use shoal_net::identity::Credentials;
use shoal_net::relay::relay;
use shoal_net::task_scope::Scope;
use shoal_net::{Endpoint, FrameReceiver, FrameSender, Identity, Peer};
use shoal_wire::v1::{ManagerAddr, MembershipRequest, MembershipResponse, Outcome};
use shoal_wire::{Kind, codec};
use tokio::io::AsyncReadExt as _;
use tokio::sync::{Notify, mpsc, watch};

use super::attached::Attached;
use super::engine_watch::{describe, keep_described, watch_health};
use super::folder_lock::FolderLock;
use super::lifecycle_loop::Orders;
use super::manager::Manager;
use super::volume_watch::watch_volumes;
use super::{FigureSource, Measures, Node, Saved, internal};
use crate::api::ApiError;
use crate::clock::Clock;
use crate::dispatcher::{Agent, AgentHandle, ClusterUpdate};
use crate::engine::EngineConnection;
use crate::figures::{Figures, HostMeter, Meter, Recorder};
use crate::images::{ClusterImages, found};
use crate::inputs::Inputs;
use crate::mesh::{ClusterController, Mesh, MeshParts};
use crate::peer_addresses::PeerAddresses;
use crate::routing::{Prober, Routing};
use crate::task_runner::{TaskRunnerHandle, TaskStore};

const DESCRIBE_FIRST: Duration = Duration::from_secs(2);
const RENEW_LOOK_EVERY: Duration = Duration::from_secs(30);
const WRITE_RETRY_MIN: Duration = Duration::from_secs(1);
const WRITE_RETRY_MAX: Duration = Duration::from_secs(30);
/// For other managers to fill the gaps in a history: without them it is shown as it is.
const GAPS_MAX: Duration = Duration::from_millis(300);
/// For another node to read its history.
const HISTORY_MAX: Duration = Duration::from_secs(3);
/// For another node to open its engine.
const ENGINE_OPEN_MAX: Duration = Duration::from_secs(3);
const ENGINE_BUFFER_BYTES: usize = 64 << 10;
const VOTER_CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the managers to learn that this node stops.
const ANNOUNCE_MAX: Duration = Duration::from_millis(300);
/// How long a leaving node waits for its tasks to stop.
const TASKS_STOP_MAX: Duration = Duration::from_secs(60);

/// What was done with the certificate in use, before the leader may rely on it.
#[derive(Debug, Clone, Copy, Default)]
struct Installed {
    /// It is on the disk.
    is_written: bool,
    /// It was shown on the connections that were open.
    is_shown: bool,
}

pub(super) struct Member {
    pub(super) node: Node,
    pub(super) credentials: Mutex<Arc<Credentials>>,
    /// Held during a renewal: what was signed earlier never takes the place of what was signed later.
    renewing: tokio::sync::Mutex<()>,
    /// Notified when the leader wants a renewal now.
    renewal_wanted: Arc<Notify>,
    installed: Mutex<Installed>,
    /// What the leader is told of this node's certificate.
    trust: watch::Sender<Option<NodeTrust>>,
    pub(super) saved: Mutex<Saved>,
    /// See [`shoal_wire::v1::Instance`].
    pub(super) instance: u64,
    addr: SocketAddr,
    pub(super) addresses: PeerAddresses,
    pub(super) membership: Arc<dyn Membership>,
    pub(super) runner: TaskRunnerHandle,
    pub(super) mesh: Option<Arc<dyn Mesh>>,
    pub(super) routing: Option<Arc<Routing>>,
    pub(super) attached: Attached,
    /// None where nothing is measured.
    pub(super) figures: Option<Arc<Figures>>,
    controller: Arc<dyn Controller>,
    pub(super) agent: AgentHandle,
    pub(super) engine: watch::Receiver<Option<EngineHealth>>,
    pub(super) store: Arc<dyn TaskStore>,
    description: watch::Receiver<NodeDescription>,
    manager: Mutex<Option<Arc<Manager>>>,
    /// What the cluster wants of this node.
    pub(super) orders: Arc<Orders>,
    pub(super) lock: FolderLock,
    /// Held from a write to the disk until memory agrees with it.
    pub(super) writing: tokio::sync::Mutex<()>,
    /// Notified when something could not be written to the disk.
    unwritten: Arc<Notify>,
    stop: watch::Sender<bool>,
    pub(super) scope: Scope,
}

impl Member {
    pub(super) async fn start(
        node: &Node,
        credentials: Arc<Credentials>,
        saved: Saved,
        addr: SocketAddr,
        store: Arc<dyn TaskStore>,
    ) -> Result<Arc<Self>, ApiError> {
        let inner = &node.0;
        let scope = inner.scope.child();
        let identity = *credentials.identity();
        let incarnation = saved.incarnation;
        inner.endpoint.set_credentials(Some(credentials.clone()));
        let addresses = PeerAddresses::new(&saved.managers, inner.endpoint.clone());
        let seeds = saved
            .managers
            .iter()
            .filter(|m| m.node_id != identity.node_id)
            .filter_map(|m| m.addr.parse().ok());
        let gossip = GossipConfig {
            every: shoal_net::gossip::GOSSIP_EVERY,
            time_scale: inner.time_scale,
            credentials: credentials.clone(),
            incarnation,
            addr,
            seeds: seeds.collect(),
        };
        let membership = match &inner.membership {
            Some(make) => make(gossip),
            None => shoal_net::gossip::start(&inner.endpoint, gossip, &scope).await.map_err(internal)?,
        };
        addresses.set_membership(membership.clone());
        let controller = (inner.controller)(identity.node_id);
        if let Some(engine) = &inner.engine {
            controller.use_images(Arc::new(ClusterImages {
                endpoint: inner.endpoint.clone(),
                addresses: addresses.clone(),
                engine: Arc::clone(engine),
                loading: Mutex::default(),
            }));
        }
        let mesh = match &inner.mesh {
            Some(make) => {
                let endpoint = inner.endpoint.clone();
                let parts = MeshParts {
                    node_id: identity.node_id,
                    addr,
                    endpoint,
                    addresses: addresses.clone(),
                    controller: controller.clone(),
                };
                Some(make(parts).map_err(internal)?)
            }
            None => None,
        };
        let routing = match &mesh {
            Some(mesh) => Some(Routing::start(mesh.clone(), inner.data.route_cache(identity.node_id)).await),
            None => None,
        };
        // Containers run on while a node restarts: their networks have to be served again before any manager answers.
        if let Some(mesh) = &mesh {
            for stored in store.load().await.map_err(internal)? {
                let runs = stored.status.state == TaskState::Running;
                if runs && !stored.task.networks.is_empty() {
                    let mesh = Arc::clone(mesh);
                    mesh.resolve(&stored.task);
                    scope.spawn(async move {
                        if let Err(why) = mesh.attach(stored.task.id, &stored.task.networks).await {
                            tracing::warn!(task = %stored.task.id, why, "a task's networks are not ready");
                        }
                    });
                }
            }
        }
        let base = NodeDescription {
            hostname: inner.hostname.clone(),
            addr: addr.to_string(),
            platform: shoal_core::model::Platform {
                os: std::env::consts::OS.into(),
                architecture: std::env::consts::ARCH.into(),
            },
            ..NodeDescription::default()
        };
        let (publish, description) = watch::channel(base.clone());
        let controller: Arc<dyn Controller> = match &mesh {
            Some(mesh) => Arc::new(ClusterController {
                runtime: controller,
                mesh: mesh.clone(),
                inputs: Inputs {
                    node: identity.node_id,
                    endpoint: inner.endpoint.clone(),
                    addresses: addresses.clone(),
                    api_socket: inner.api_socket.clone(),
                    description: description.clone(),
                },
            }),
            None => controller,
        };
        let runner =
            TaskRunnerHandle::start(controller.clone(), store.clone(), inner.clock.clone(), inner.limits);
        let (publish_health, engine) = watch::channel(None);
        scope.spawn(watch_health(controller.clone(), runner.clone(), publish_health, inner.time_scale));
        let (publish_volumes, volumes) = watch::channel(None);
        scope.spawn(watch_volumes(controller.clone(), publish_volumes));
        let labels = inner.labels.clone();
        let described = describe(controller.clone(), &base, &labels);
        if let Ok(Some(first)) = tokio::time::timeout(DESCRIBE_FIRST, described).await {
            publish.send_replace(first);
        }
        let (stop, stopped) = watch::channel(false);
        let (trust, trust_told) = watch::channel(credentials.trust());
        let (updates_tx, updates) = mpsc::channel(16);
        let (agent, run) = Agent {
            node_id: identity.node_id,
            endpoint: inner.endpoint.clone(),
            addresses: addresses.clone(),
            runner: runner.clone(),
            description: description.clone(),
            trust: trust_told,
            tells_trust: false,
            engine: engine.clone(),
            volumes,
            incarnation,
            updates: updates_tx,
            routing: routing.clone(),
            time_scale: inner.time_scale,
            controller: controller.clone(),
        }
        .start(stopped);
        let member = Arc::new(Self {
            node: node.clone(),
            credentials: Mutex::new(credentials),
            renewing: tokio::sync::Mutex::default(),
            renewal_wanted: Arc::default(),
            installed: Mutex::default(),
            trust,
            saved: Mutex::new(saved),
            addr,
            addresses,
            membership,
            runner,
            mesh,
            routing,
            attached: Attached::new(controller.clone()),
            figures: inner.measures.as_ref().map(open_figures),
            controller: controller.clone(),
            agent,
            engine,
            store,
            instance: node.random(|rng| rng.next_u64()),
            description,
            manager: Mutex::default(),
            orders: Arc::default(),
            lock: FolderLock::default(),
            writing: tokio::sync::Mutex::default(),
            unwritten: Arc::default(),
            stop,
            scope,
        });
        member.scope.spawn(run);
        if let Some(routing) = &member.routing {
            let prober = Prober {
                node: identity.node_id,
                routing: routing.clone(),
                endpoint: inner.endpoint.clone(),
                membership: member.membership.clone(),
                runner: member.runner.clone(),
                session: member.agent.status.clone(),
                time_scale: inner.time_scale,
            };
            member.scope.spawn(prober.run());
            member.scope.spawn(routing.clone().keep_cached(inner.time_scale));
        }
        if controller.standalone().is_some() {
            member.scope.spawn(Self::watch_attached(Arc::downgrade(&member), controller.clone()));
            member.scope.spawn(Self::keep_attached(Arc::downgrade(&member)));
        }
        if let (Some(figures), Some(measures)) = (&member.figures, &inner.measures) {
            let manager = Arc::downgrade(&member);
            let meter = match &measures.source {
                FigureSource::Host { folder } => Meter::Host(Box::new(HostMeter::new(
                    folder.clone(),
                    inner.engine.clone(),
                    member.mesh.clone(),
                ))),
                FigureSource::Given(figures) => Meter::Given(Arc::clone(figures)),
            };
            let recorder = Recorder {
                figures: Arc::clone(figures),
                node: identity.node_id,
                name: inner.hostname.clone(),
                runner: member.runner.clone(),
                meter,
                endpoint: inner.endpoint.clone(),
                addresses: member.addresses.clone(),
                clock: inner.clock.clone(),
                state: Box::new(move || Some(manager.upgrade()?.manager()?.raft.state())),
            };
            member.scope.spawn(recorder.run());
        }
        member.scope.spawn(keep_described(controller, base, labels, publish));
        member.scope.spawn(Self::follow_updates(Arc::downgrade(&member), updates));
        member.scope.spawn(Self::keep_renewed(Arc::downgrade(&member), inner.clock.clone()));
        member.scope.spawn(Self::keep_written(Arc::downgrade(&member), Arc::clone(&member.unwritten)));
        Ok(member)
    }

    pub(super) fn identity(&self) -> Identity {
        *self.credentials.lock().identity()
    }

    pub(super) fn node_id(&self) -> NodeId {
        self.identity().node_id
    }

    pub(super) fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Announce to the managers that this node stops and its containers run on: it has some time to be back before its tasks are
    /// replaced.
    pub(super) async fn announce_stop(&self) {
        let (endpoint, me) = (&self.node.0.endpoint, self.node_id());
        let within = self.node.0.time_scale.of(ANNOUNCE_MAX);
        let managers = self.addresses.managers().into_iter().map(|manager| manager.node_id);
        let peers = managers.filter(|manager| *manager != me).filter_map(|manager| {
            Some(Peer { node_id: Some(manager), addr: self.addresses.addr_of(manager)? })
        });
        let announce = |peer: Peer| async move {
            if let Err(error) = endpoint.call(&peer, Kind::Stopping, Vec::new(), within).await {
                tracing::debug!(%error, manager = ?peer.node_id, "the manager does not know that this node stops");
            }
        };
        futures_util::future::join_all(peers.map(announce)).await;
    }

    pub(super) fn description(&self) -> NodeDescription {
        self.description.borrow().clone()
    }

    /// Remember something beyond a restart.
    pub(super) async fn remember(&self, change: impl FnOnce(&mut Saved)) {
        change(&mut self.saved.lock());
        let _writing = self.writing.lock().await;
        self.repeat_if_failed(self.save().await);
    }

    /// Have a failed write repeated later. The error names its file.
    fn repeat_if_failed(&self, written: std::io::Result<()>) {
        if let Err(error) = written {
            tracing::error!(%error, "cannot be written; will try again");
            self.unwritten.notify_one();
        }
    }

    pub(super) async fn save(&self) -> std::io::Result<()> {
        let saved = self.saved.lock().clone();
        self.node.0.data.save(&saved).await
    }

    /// Repeat a failed write until it succeeds: a certificate that is renewed in memory alone is lost with the process, and the
    /// one on the disk expires.
    async fn keep_written(member: std::sync::Weak<Self>, unwritten: Arc<Notify>) {
        loop {
            unwritten.notified().await;
            let mut delay = WRITE_RETRY_MIN;
            loop {
                tokio::time::sleep(delay).await;
                let Some(member) = member.upgrade() else { return };
                match member.write_again().await {
                    Ok(()) => break,
                    Err(error) => {
                        tracing::warn!(%error, "the certificate and the node's state are not written yet");
                    }
                }
                delay = (delay * 2).min(WRITE_RETRY_MAX);
            }
            tracing::info!("the certificate and the node's state are written");
        }
    }

    async fn write_again(&self) -> std::io::Result<()> {
        let _writing = self.writing.lock().await;
        let credentials = self.credentials.lock().clone();
        self.store_identity(&credentials).await?;
        self.installed(|installed| installed.is_written = true);
        self.save().await
    }

    /// Tell the leader what this node has, once it would have it after a restart, too, and no connection depends on a former root.
    fn installed(&self, change: impl FnOnce(&mut Installed)) {
        let mut installed = self.installed.lock();
        change(&mut installed);
        if installed.is_written && installed.is_shown {
            // Also if it is the same as before: the leader may wait for a renewal's end.
            self.trust.send_replace(self.credentials.lock().trust());
        }
    }

    /// Whether the managers have certificates of an authority that this node does not know.
    pub(super) fn is_outdated(&self) -> bool {
        self.agent.status.borrow().is_outdated
    }

    pub(super) fn manager(&self) -> Option<Arc<Manager>> {
        self.manager.lock().clone()
    }

    pub(super) fn take_manager(&self) -> Option<Arc<Manager>> {
        self.manager.lock().take()
    }

    pub(super) fn set_manager(&self, manager: Option<Arc<Manager>>) {
        *self.manager.lock() = manager;
    }

    /// Wait for the first session, so that the node is ready when init or join returns.
    pub(super) async fn first_session(&self, most: Duration) {
        let mut status = self.agent.status.clone();
        let open =
            async { while status.borrow_and_update().sessions == 0 && status.changed().await.is_ok() {} };
        if tokio::time::timeout(most, open).await.is_err() {
            tracing::warn!("no session yet; the node goes on trying");
        }
    }

    /// Ask the managers, the leader first, for a vote.
    pub(super) async fn ask_to_vote(&self, node_id: NodeId, addr: &str) -> Result<(), String> {
        let body = codec::encode(&MembershipRequest { node_id, addr: addr.to_owned() })
            .map_err(|e| e.to_string())?;
        let mut errors = Vec::new();
        for (id, addr) in self.addresses.candidates().into_iter().filter(|(id, _)| *id != node_id) {
            let peer = Peer { node_id: Some(id), addr };
            let answer =
                self.node.0.endpoint.call(&peer, Kind::AddVoter, body.clone(), VOTER_CALL_TIMEOUT).await;
            match answer
                .map_err(|e| e.to_string())
                .and_then(|a| codec::decode::<MembershipResponse>(&a).map_err(|e| e.to_string()))
            {
                Ok(Outcome::Done(_)) => return Ok(()),
                Ok(Outcome::NotLeader(leader)) => {
                    self.addresses.set_leader(leader);
                    errors.push(format!("{id} does not lead"));
                }
                Ok(Outcome::Refused(error)) => errors.push(error.to_string()),
                Ok(Outcome::Unavailable(why) | Outcome::Conflict(why)) => errors.push(why),
                Err(error) => errors.push(format!("{id}: {error}")),
            }
        }
        Err(errors.join("; "))
    }

    async fn follow_updates(member: std::sync::Weak<Self>, mut updates: mpsc::Receiver<ClusterUpdate>) {
        while let Some(update) = updates.recv().await {
            let Some(member) = member.upgrade() else { return };
            match update {
                ClusterUpdate::Removed => {
                    member.orders.set(Wanted::Nothing);
                    return;
                }
                ClusterUpdate::Duplicate(original) => return member.reject_as_duplicate(original),
                ClusterUpdate::Renew => member.renewal_wanted.notify_one(),
                ClusterUpdate::Member { role, removed } => {
                    member.node.0.endpoint.set_banned(removed.into_iter().collect());
                    member.remember_managers().await;
                    member.orders.set(Wanted::Member(role));
                }
            }
        }
    }

    /// Whether it is to stop, or has stopped.
    pub(super) fn is_stopped(&self) -> bool {
        *self.stop.borrow()
    }

    /// Becomes true when it is to stop.
    pub(super) fn stopped(&self) -> watch::Receiver<bool> {
        self.stop.subscribe()
    }

    async fn remember_managers(&self) {
        let managers: Vec<ManagerAddr> = self.addresses.managers();
        if self.saved.lock().managers != managers {
            self.remember(|saved| saved.managers = managers).await;
        }
    }

    /// The managers, the leader first.
    pub(super) fn peers(&self) -> Vec<Peer> {
        self.addresses.candidates().into_iter().map(|(id, addr)| Peer { node_id: Some(id), addr }).collect()
    }

    /// Have the managers sign a certificate of this node's present role, and show that from now on.
    pub(super) async fn renew(&self) -> Result<(), crate::identity::JoinError> {
        let _renewing = self.renewing.lock().await;
        let endpoint: &Endpoint = &self.node.0.endpoint;
        let current = self.credentials.lock().clone();
        let clock = &self.node.0.clock;
        let (credentials, joined) = crate::identity::renew(endpoint, &self.peers(), &current, clock).await?;
        let writing = self.writing.lock().await;
        let written = self.store_identity(&credentials).await;
        *self.installed.lock() = Installed { is_written: written.is_ok(), is_shown: false };
        self.repeat_if_failed(written);
        // The leader's own list, which an open session brings, is newer than the one that came with the certificate.
        if self.agent.status.borrow().leader.is_none() {
            self.addresses.set_managers(&joined.managers);
        }
        let credentials = Arc::new(credentials);
        *self.credentials.lock() = credentials.clone();
        drop(writing);
        self.membership.renewed(credentials.clone());
        if credentials.root() == current.root() {
            endpoint.set_credentials(Some(credentials));
        } else {
            endpoint.change_roots(credentials).await;
        }
        self.installed(|installed| installed.is_shown = true);
        Ok(())
    }

    /// Whether this manager's role was set after its certificate was made: it may have been demoted and promoted again. A
    /// manager that is catching up may know of the demotion alone, and refuses this node until a newer certificate proves the
    /// promotion.
    fn is_promoted_since(&self) -> bool {
        let Some(manager) = self.manager() else { return false };
        let identity = self.identity();
        let state = manager.raft.state();
        state
            .node(identity.node_id)
            .is_some_and(|node| node.spec.role == Role::Manager && node.meta.spec_version > identity.as_of)
    }

    async fn keep_renewed(member: std::sync::Weak<Self>, clock: Clock) {
        let (mut failures, mut is_wanted) = (0u32, false);
        let Some(wanted) = member.upgrade().map(|member| Arc::clone(&member.renewal_wanted)) else { return };
        loop {
            let due = {
                let Some(member) = member.upgrade() else { return };
                let credentials = member.credentials.lock().clone();
                let now = clock();
                let due = credentials.renew_at();
                if (now >= due || is_wanted || member.is_promoted_since()) && !is_planted(Bug::NeverRenewed) {
                    match member.renew().await {
                        // The signing manager's clock is far from this one: asking again at once would bring no better certificate.
                        Ok(()) if member.credentials.lock().renew_at() <= clock() => {
                            is_wanted = false;
                            failures = failures.saturating_add(1);
                            tracing::warn!(
                                failures,
                                "the new certificate is due already: the manager's clock and this one's differ"
                            );
                        }
                        Ok(()) => (failures, is_wanted) = (0, false),
                        Err(error) => {
                            failures = failures.saturating_add(1);
                            tracing::warn!(%error, failures, "certificate not renewed; will try again");
                        }
                    }
                }
                let next = member.credentials.lock().renew_at().since(clock());
                next.clamp(Duration::from_secs(1), RENEW_LOOK_EVERY)
            };
            let backoff = Duration::from_secs(1 << failures.min(5));
            let rest = due.max(if failures > 0 { backoff } else { Duration::ZERO });
            // The leader asks again, but not all the time.
            is_wanted |= tokio::time::timeout(rest, wanted.notified()).await.is_ok();
        }
    }

    pub(super) async fn own_engine(&self) -> Result<EngineConnection, ApiError> {
        let none = || ApiError::NotReady("this node has no container engine".into());
        let opened = self.node.0.engine.as_ref().ok_or_else(none)?.open().await;
        opened.map_err(|error| ApiError::NotReady(format!("this node's engine does not answer: {error}")))
    }

    /// The engine of another node.
    pub(super) async fn engine_of(
        &self,
        node: &shoal_core::model::Node,
    ) -> Result<EngineConnection, ApiError> {
        let away = |why: String| ApiError::NotReady(format!("node {} cannot be reached: {why}", node.name()));
        let told = || node.description.as_ref()?.addr.parse().ok();
        let addr = self.addresses.addr_of(node.id).or_else(told);
        let peer = Peer {
            node_id: Some(node.id),
            addr: addr.ok_or_else(|| away("its address is not known".into()))?,
        };
        let opened = self.node.0.endpoint.open_raw(&peer, Kind::Engine, Vec::new(), ENGINE_OPEN_MAX).await;
        let stream = opened.map_err(|error| away(error.to_string()))?;
        let (near, far) = tokio::io::duplex(ENGINE_BUFFER_BYTES);
        self.scope.spawn(relay(far, stream));
        Ok(Box::new(near))
    }

    /// What this node has kept of itself, its tasks, or the services.
    pub(super) async fn own_history(&self, plot: Plot) -> Result<Vec<Point>, ApiError> {
        let Some(figures) = &self.figures else { return Ok(Vec::new()) };
        figures.read(plot).await.map_err(internal)
    }

    /// The same, asked of the node that has it.
    pub(super) async fn history(&self, plot: Plot) -> Result<Vec<Point>, ApiError> {
        let manager = self.manager().ok_or(ApiError::NotManager)?;
        let state = manager.raft.state();
        let holder = match plot.subject {
            Subject::Service(_) => return self.service_history(&state, plot).await,
            Subject::Node(node) => Some(node),
            Subject::Task(task) => state.task(task).and_then(|task| task.node_id),
        };
        let Some(node) = holder.filter(|node| *node != self.node_id()) else {
            return self.own_history(plot).await;
        };
        self.history_of(node, plot, HISTORY_MAX).await
    }

    /// Each manager keeps that of services while it is one and runs: what this one has missed, others have.
    async fn service_history(
        &self,
        state: &shoal_core::store::State,
        plot: Plot,
    ) -> Result<Vec<Point>, ApiError> {
        let managers = state.nodes().filter(|node| node.manager.is_some() && node.id != self.node_id());
        let there = managers.filter(|node| node.status.is_connected());
        let asked: Vec<_> = there.map(|node| self.history_of(node.id, plot, GAPS_MAX)).collect();
        let mut points = self.own_history(plot).await?;
        for other in futures_util::future::join_all(asked).await.iter().flatten() {
            fill_gaps(&mut points, other);
        }
        Ok(points)
    }

    async fn history_of(&self, node: NodeId, plot: Plot, within: Duration) -> Result<Vec<Point>, ApiError> {
        let away =
            |why: String| ApiError::NotReady(format!("the history is on a node that does not answer: {why}"));
        let addr = self.addresses.addr_of(node).ok_or_else(|| away("its address is not known".into()))?;
        let (peer, body) = (Peer { node_id: Some(node), addr }, codec::encode(&plot).map_err(internal)?);
        let answer = self.node.0.endpoint.call(&peer, Kind::History, body, within).await;
        codec::decode(&answer.map_err(|error| away(error.to_string()))?)
            .map_err(|error| away(error.to_string()))
    }

    /// Pass on the image of a task that its node lacks, if another node has it.
    pub(super) async fn serve_image(&self, from: NodeId, body: &[u8], tx: FrameSender) {
        let mut tx = tx.into_raw().1;
        if let Some((image, mut archive)) = self.find_image(from, body).await {
            tracing::info!(node = %from, image, "an image is passed on");
            let mut next = Some(found());
            while let Some(bytes) = next.filter(|bytes| !bytes.is_empty()) {
                if tx.write(bytes).await.is_err() {
                    return;
                }
                let mut buffer = BytesMut::with_capacity(ENGINE_BUFFER_BYTES);
                match archive.read_buf(&mut buffer).await {
                    Ok(_) => next = Some(buffer.freeze()),
                    // What came is not the whole image: the node must not take it for that.
                    Err(_) => return tx.reset(),
                }
            }
        }
        let _ = tx.finish();
    }

    async fn find_image(&self, from: NodeId, body: &[u8]) -> Option<(String, EngineConnection)> {
        let id: TaskId = codec::decode(body).ok()?;
        let manager = self.manager()?;
        // A state that does not know the task yet may be too old.
        if manager.raft.state().task(id).is_none_or(|task| task.node_id != Some(from)) {
            manager.raft.read_index().await.ok()?;
        }
        let state = manager.raft.state();
        let task = state.task(id).filter(|task| task.node_id == Some(from) && task.occupies_node())?;
        let image = task.spec.container.image.clone();
        let door = self.node.0.engine.clone()?;
        for holder in image_holders(&state, &image, from) {
            let engine = match state.node(holder) {
                _ if holder == self.node_id() => self.own_engine().await,
                Some(node) => self.engine_of(node).await,
                None => continue,
            };
            let Ok(engine) = engine else { continue };
            if let Ok(Some(archive)) = door.save_image(engine, &image).await {
                return Some((image, archive));
            }
        }
        None
    }

    /// Let a manager speak to this node's engine.
    pub(super) async fn serve_engine(&self, from: NodeId, tx: FrameSender, rx: FrameReceiver) {
        // Certificates outlive demotions: whom the cluster names as managers counts.
        if !self.addresses.managers().iter().any(|manager| manager.node_id == from) {
            return tracing::warn!(node = %from, "a node that is no manager asks for this one's engine");
        }
        match self.own_engine().await {
            Ok(engine) => {
                let (first, rx) = rx.into_raw();
                relay(engine, (tx.into_raw().1, rx, first)).await;
            }
            Err(error) => tracing::info!(%error, "a manager cannot speak to the engine"),
        }
    }

    /// Stop everything but the containers.
    pub(super) async fn stop(&self) {
        // First of all: while clients wait for answers, the mesh needs the tasks and routes that a session brings.
        if let Some(mesh) = &self.mesh {
            mesh.close().await;
        }
        let _ = self.stop.send(true);
        let manager = self.take_manager();
        // Time for the session to tell the leader, while the endpoint is still there.
        tokio::time::sleep(Duration::from_millis(20)).await;
        if let Some(manager) = manager {
            manager.stop().await;
        }
        self.membership.shutdown().await;
        if let Some(mesh) = &self.mesh {
            mesh.stop();
        }
        self.runner.shutdown().await;
        if let Some(routing) = &self.routing {
            routing.flush().await;
        }
        if !is_planted(Bug::TasksLeftAtStop) {
            self.scope.abort();
        }
    }

    /// The node is no member any more, and its tasks are gone: leave nothing of the cluster's networks on this host.
    pub(super) async fn leave_host(&self) {
        if let Err(error) = self.controller.leave_networks().await {
            tracing::warn!(%error, "networks may be left on this host's engine: they go when it next joins a cluster");
        }
        if let Some(mesh) = &self.mesh {
            mesh.leave().await;
        }
    }

    /// Wait until the tasks, which were asked to stop, are gone; a minute at most.
    pub(super) async fn tasks_gone(&self) {
        tasks_gone(&self.runner).await;
    }
}

fn open_figures(measures: &Measures) -> Arc<Figures> {
    Figures::open(&measures.file, matches!(measures.source, FigureSource::Given(_)))
}

/// Wait until a runner's tasks, which were asked to stop, are gone; a minute at most.
pub(super) async fn tasks_gone(runner: &TaskRunnerHandle) {
    let idle = async {
        while runner.stats().tasks > 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    if tokio::time::timeout(TASKS_STOP_MAX, idle).await.is_err() {
        tracing::warn!("some tasks did not stop in time");
    }
}

//! A member of the gossip: chitchat, tuned, and its view kept at hand.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, spawn_chitchat};
use shoal_core::model::{NodeId, Role};
use shoal_core::task::BoxFuture;
use shoal_core::time_scale::TimeScale;
use tokio::sync::watch;
use tokio::time::Instant;

use super::check::neighbourhood;
use super::dead_members::DeadMembers;
use super::hub::Hub;
use super::neighbours::Neighbourhood;
use super::transport::{HubTransport, Incoming};
use super::{Member, Membership, View, entry};
use crate::endpoint::Endpoint;
use crate::identity::Credentials;
use crate::task_scope::Scope;
use crate::timer_slots;

/// Time between two rounds. Gossip tells where nodes are, for those that cannot ask the leader. Whether one is down is found out in
/// minutes only, as nothing depends on it.
pub const GOSSIP_EVERY: Duration = Duration::from_secs(3);
/// Rounds between two versions of a node's own entry, by which the others know that it lives. Each of them verifies a signature.
const ROUNDS_OF_ENTRY: u32 = 5;
/// So many rounds after its start a node signs its entry in each: the others take it for alive once they have seen some versions.
const FIRST_ROUNDS: u32 = 5;
/// A node is missed when it has been silent for so many times the mean time between two versions of its entry.
const PHI_THRESHOLD: f64 = 3.0;
const SAMPLES: usize = 20;
/// So many times the time between two versions may pass before one comes, and the time still counts into the mean. Where there are
/// thousands of nodes, hardly anybody else keeps the same neighbours, and a node hears of each only when the two happen to meet.
const ENTRIES_MISSED_MAX: u32 = 10;
/// Chitchat leaves a dead incarnation out of its digests after half of this time, and forgets it after all of it. Short, because each
/// start of a node leaves a dead incarnation behind, and a digest has room for some 930 incarnations only. Nobody needs it for
/// longer: the view keeps dead members for a day by itself.
const DEAD_KEPT: Duration = Duration::from_secs(120);

#[derive(Debug, Clone)]
pub struct GossipConfig {
    /// Sign what the node says of itself. Messages of other clusters than theirs are refused.
    pub credentials: Arc<Credentials>,
    /// Grows with each start.
    pub incarnation: u64,
    /// Address of its endpoint, for the others.
    pub addr: SocketAddr,
    /// Nodes to begin with.
    pub seeds: Vec<SocketAddr>,
    /// Time between two rounds: [`GOSSIP_EVERY`], or less in tests.
    pub every: Duration,
    /// Scales all times.
    pub time_scale: TimeScale,
}

#[derive(Debug, thiserror::Error)]
#[error("gossip cannot start: {0}")]
pub struct GossipError(String);

struct Gossip {
    view: Arc<Mutex<View>>,
    credentials: watch::Sender<Arc<Credentials>>,
    handle: Arc<ChitchatHandle>,
}

/// Chitchat's settings for rounds of this length. A node's entry is its heartbeat.
pub(super) fn chitchat_config(config: &GossipConfig) -> ChitchatConfig {
    let every = config.time_scale.of(config.every);
    let identity = config.credentials.identity();
    let between_entries = every * ROUNDS_OF_ENTRY;
    ChitchatConfig {
        chitchat_id: ChitchatId {
            node_id: identity.node_id.to_string().into(),
            generation_id: config.incarnation,
            gossip_advertise_addr: config.addr,
        },
        cluster_id: identity.cluster_id.to_string(),
        gossip_interval: every,
        listen_addr: config.addr,
        seed_nodes: config.seeds.iter().map(ToString::to_string).collect(),
        failure_detector_config: FailureDetectorConfig::new(
            PHI_THRESHOLD,
            SAMPLES,
            between_entries * ENTRIES_MISSED_MAX,
            between_entries,
            config.time_scale.of(DEAD_KEPT),
        ),
        marked_for_deletion_grace_period: Duration::from_secs(3600),
        catchup_callback: None,
        extra_liveness_predicate: None,
    }
}

/// Whether a node signs its entry anew in this round after its start.
pub(super) const fn is_entry_due(round: u32) -> bool {
    round <= FIRST_ROUNDS || round.is_multiple_of(ROUNDS_OF_ENTRY)
}

/// Sign the next version of this node's entry.
pub(super) fn renew_entry(chitchat: &mut Chitchat, credentials: &Credentials) {
    let id = chitchat.self_chitchat_id().clone();
    let own = chitchat.self_node_state();
    match entry::write(credentials, &id, own.max_version() + 1) {
        Some(text) => own.set(entry::KEY, text),
        None => tracing::error!("the key of this node's certificate cannot sign: gossip does not tell of it"),
    }
}

/// Join the gossip.
///
/// # Errors
/// If chitchat cannot be started.
pub async fn start(
    endpoint: &Endpoint,
    config: GossipConfig,
    scope: &Scope,
) -> Result<Arc<dyn Membership>, GossipError> {
    let (hub, queue) = Hub::start(endpoint);
    let (publish_chitchat, chitchat_started) = watch::channel(None);
    let (credentials, renewed) = watch::channel(config.credentials.clone());
    let transport = HubTransport::new(hub, Incoming::new(queue, chitchat_started));
    let handle = spawn_chitchat(chitchat_config(&config), Vec::new(), &transport)
        .await
        .map_err(|error| GossipError(error.to_string()))?;
    let chitchat = handle.chitchat();
    renew_entry(&mut *chitchat.lock().await, &config.credentials);
    publish_chitchat.send_replace(Some(chitchat));
    let handle = Arc::new(handle);
    let view: Arc<Mutex<View>> = Arc::new(Mutex::new(Arc::from([])));
    let keeper = Keeper {
        handle: handle.clone(),
        endpoint: endpoint.clone(),
        view: view.clone(),
        credentials: renewed,
        dead: DeadMembers::default(),
        attempts: 0,
    };
    scope.spawn(keeper.run(config.time_scale.of(config.every)));
    Ok(Arc::new(Gossip { view, credentials, handle }))
}

/// Keeps the view and this node's own entry up to date.
struct Keeper {
    handle: Arc<ChitchatHandle>,
    endpoint: Endpoint,
    view: Arc<Mutex<View>>,
    credentials: watch::Receiver<Arc<Credentials>>,
    dead: DeadMembers,
    /// Attempts to reach members that chitchat has forgotten.
    attempts: usize,
}

impl Keeper {
    async fn run(mut self, every: Duration) {
        let chitchat = self.handle.chitchat();
        let (mut round, mut next_round) = (0u32, Instant::now());
        loop {
            tokio::select! {
                biased;
                renewed = self.credentials.changed() => {
                    if renewed.is_err() {
                        return;
                    }
                    self.renew_entry().await;
                }
                () = tokio::time::sleep_until(next_round) => {
                    next_round = timer_slots::end_of(every);
                    round = round.wrapping_add(1);
                    if is_entry_due(round) {
                        self.renew_entry().await;
                    }
                    let chitchat = chitchat.lock().await;
                    let (members, neighbours) = (members(&chitchat), neighbourhood(&chitchat));
                    drop(chitchat);
                    self.update_view(members, &neighbours);
                    self.reconnect();
                }
            }
        }
    }

    async fn renew_entry(&mut self) {
        let credentials = self.credentials.borrow_and_update().clone();
        renew_entry(&mut *self.handle.chitchat().lock().await, &credentials);
    }

    fn update_view(&mut self, mut members: BTreeMap<NodeId, Member>, neighbours: &Neighbourhood) {
        let mut known = self.view.lock();
        // A worker that is too far is not followed any more, and so would look dead.
        let is_far =
            |member: &Member| member.role == Role::Worker && !neighbours.holds(&member.node_id.to_string());
        let is_dropped = |member: &Member| self.endpoint.is_banned(member.node_id) || is_far(member);
        members.retain(|_, member| !is_dropped(member));
        for (node, member) in &mut members {
            member.addr = self.endpoint.proven_addr(*node).unwrap_or(member.addr);
        }
        let members = self.dead.complete(members, &known, Instant::now(), is_dropped);
        if **known != *members {
            *known = members.into();
        }
    }

    /// Gossip with the next member that chitchat has forgotten. Without that, two parts of a cluster that were partitioned for longer
    /// than [`DEAD_KEPT`] might not find each other again.
    fn reconnect(&mut self) {
        let view = self.view.lock().clone();
        let forgotten: Vec<_> = view.iter().filter(|member| member.forgotten).collect();
        if !forgotten.is_empty() {
            self.attempts = (self.attempts + 1) % forgotten.len();
            // Fails only once gossip has stopped.
            let _ = self.handle.gossip(forgotten[self.attempts].addr);
        }
    }
}

/// All members that chitchat knows, the newest incarnation of each.
pub(super) fn members(chitchat: &Chitchat) -> BTreeMap<NodeId, Member> {
    let live: BTreeSet<&ChitchatId> = chitchat.live_nodes().collect();
    // Those that digests leave out already.
    let forgotten: BTreeSet<&ChitchatId> = chitchat.scheduled_for_deletion_nodes().collect();
    // In order, so that a node's newest incarnation comes last.
    let members = chitchat.node_states().iter().filter_map(|(id, state)| {
        let member = Member {
            node_id: id.node_id.parse().ok()?,
            incarnation: id.generation_id,
            addr: id.gossip_advertise_addr,
            alive: live.contains(id),
            forgotten: forgotten.contains(id),
            role: entry::role(state.get(entry::KEY)?)?,
        };
        Some((member.node_id, member))
    });
    members.collect()
}

impl Membership for Gossip {
    fn renewed(&self, credentials: Arc<Credentials>) {
        self.credentials.send_replace(credentials);
    }

    fn view(&self) -> View {
        self.view.lock().clone()
    }

    fn contact(&self, addr: SocketAddr) {
        // Fails only once gossip has stopped.
        let _ = self.handle.gossip(addr);
    }

    fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.handle.abort() })
    }
}

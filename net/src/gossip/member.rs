//! Runs this node's chitchat instance and maintains a cached membership view.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, spawn_chitchat};
use shoal_model::time_scale::TimeScale;
use shoal_model::{BoxFuture, NodeId, Role};
use tokio::sync::watch;
use tokio::time::Instant;

use super::check::neighbourhood;
use super::dead_members::DeadMembers;
use super::hub::Hub;
use super::neighbours::Neighbourhood;
use super::pace::Pace;
use super::suspects::RESPONSE_TIMEOUT;
use super::transport::{HubTransport, Incoming};
use super::{Member, Membership, View, entry};
use crate::pki::identity::Credentials;
use crate::runtime::task_scope::Scope;
use crate::runtime::timer_slots;
use crate::transport::endpoint::Endpoint;

/// Interval between gossip rounds. Gossip provides addresses to nodes that cannot reach the leader.
/// Each node contacts another one in every round, so some neighbor soon notices a failure.
pub const GOSSIP_INTERVAL: Duration = Duration::from_secs(3);
/// Number of rounds between new versions of a node's entry, which act as its heartbeat. Each
/// version costs every recipient a signature check.
const ROUNDS_PER_ENTRY: u32 = 5;
/// Number of initial rounds in which a node signs a new entry every round. Peers only consider the
/// node alive after they have seen several versions of its entry.
const FIRST_ROUNDS: u32 = 5;
/// A node is considered dead once its silence exceeds this multiple of the mean interval between
/// its entries.
const PHI_THRESHOLD: f64 = 3.0;
const SAMPLES: usize = 20;
/// Longest gap between a node's entries that the failure detector still samples, in entry
/// intervals. The limit is high because, with thousands of nodes, few peers share a neighbor and
/// can relay its entries. A neighbor's entries therefore mostly arrive through occasional direct
/// contact.
const ENTRIES_MISSED_MAX: u32 = 10;
/// How long chitchat retains a dead incarnation. The incarnation is omitted from digests after half
/// this time.
///
/// This is short because every restart leaves a dead incarnation, and a digest only holds
/// about 930. The view separately keeps dead members for a day.
const DEAD_RETENTION: Duration = Duration::from_secs(120);

#[derive(Debug, Clone)]
pub struct GossipConfig {
    /// Used to sign this node's entry. Messages from other clusters are rejected.
    pub credentials: Arc<Credentials>,
    /// A number that increases with each start of the node.
    pub incarnation: u64,
    /// The address that this node advertises.
    pub addr: SocketAddr,
    /// Addresses of the initial peers.
    pub seeds: Vec<SocketAddr>,
    /// Interval between rounds: [`GOSSIP_INTERVAL`], or less in tests.
    pub every: Duration,
    /// Scale factor for all intervals and timeouts.
    pub time_scale: TimeScale,
}

#[derive(Debug, thiserror::Error)]
#[error("failed to start gossip: {0}")]
pub struct GossipError(String);

struct Gossip {
    hub: Arc<Hub>,
    suspects: watch::Receiver<Vec<NodeId>>,
    view: Arc<Mutex<View>>,
    credentials: watch::Sender<Arc<Credentials>>,
    handle: Arc<ChitchatHandle>,
}

/// Builds chitchat's configuration. Each new signed entry from a node counts as a heartbeat, so the
/// failure detector's intervals are based on how often nodes publish entries.
pub(super) fn chitchat_config(config: &GossipConfig) -> ChitchatConfig {
    let every = config.time_scale.of(config.every);
    let identity = config.credentials.identity();
    let entry_interval = every * ROUNDS_PER_ENTRY;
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
            entry_interval * ENTRIES_MISSED_MAX,
            entry_interval,
            config.time_scale.of(DEAD_RETENTION),
        ),
        marked_for_deletion_grace_period: Duration::from_secs(3600),
        catchup_callback: None,
        extra_liveness_predicate: None,
    }
}

/// Returns whether a node signs a new entry in the given round since its start.
pub(super) const fn is_entry_due(round: u32) -> bool {
    round <= FIRST_ROUNDS || round.is_multiple_of(ROUNDS_PER_ENTRY)
}

/// Signs and publishes the next version of this node's entry.
pub(super) fn renew_entry(chitchat: &mut Chitchat, credentials: &Credentials) {
    let id = chitchat.self_chitchat_id().clone();
    let own = chitchat.self_node_state();
    match entry::write(credentials, &id, own.max_version() + 1) {
        Some(text) => own.set(entry::KEY, text),
        None => tracing::error!(
            "failed to sign gossip entry with the node key; this node's certificate is not announced"
        ),
    }
}

/// Starts gossiping and returns the membership handle.
///
/// # Errors
/// Fails if chitchat cannot be started.
pub async fn start(
    endpoint: &Endpoint,
    config: GossipConfig,
    scope: &Scope,
) -> Result<Arc<dyn Membership>, GossipError> {
    let (hub, queue) = Hub::start(endpoint);
    let (publish_chitchat, chitchat_started) = watch::channel(None);
    let (credentials, renewed) = watch::channel(config.credentials.clone());
    let view: Arc<Mutex<View>> = Arc::new(Mutex::new(Arc::from([])));
    let pace = Pace::new(config.time_scale.of(config.every));
    let transport =
        HubTransport::new(hub.clone(), Incoming::new(queue, chitchat_started), view.clone(), pace);
    let handle = spawn_chitchat(chitchat_config(&config), Vec::new(), &transport)
        .await
        .map_err(|error| GossipError(error.to_string()))?;
    let chitchat = handle.chitchat();
    renew_entry(&mut *chitchat.lock().await, &config.credentials);
    publish_chitchat.send_replace(Some(chitchat));
    let handle = Arc::new(handle);
    let keeper = Keeper {
        handle: handle.clone(),
        endpoint: endpoint.clone(),
        view: view.clone(),
        credentials: renewed,
        dead: DeadMembers::default(),
        attempts: 0,
    };
    scope.spawn(keeper.run(config.time_scale.of(config.every)));
    let ((publish, suspects), timeout) = (watch::channel(Vec::new()), config.time_scale.of(RESPONSE_TIMEOUT));
    let watched = hub.clone();
    scope.spawn(async move { watched.suspects.run(timeout, publish).await });
    Ok(Arc::new(Gossip { hub, suspects, view, credentials, handle }))
}

/// Keeps the view and this node's own entry up to date.
struct Keeper {
    handle: Arc<ChitchatHandle>,
    endpoint: Endpoint,
    view: Arc<Mutex<View>>,
    credentials: watch::Receiver<Arc<Credentials>>,
    dead: DeadMembers,
    /// Round-robin index into the members that chitchat has forgotten.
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
        // Workers outside the neighborhood are no longer tracked and would wrongly appear dead.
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

    /// Gossips with the next member that chitchat has forgotten. Otherwise, a partition that lasts
    /// longer than [`DEAD_RETENTION`] might never heal.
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

/// Returns the newest incarnation of each member that chitchat knows.
pub(super) fn members(chitchat: &Chitchat) -> BTreeMap<NodeId, Member> {
    let live: BTreeSet<&ChitchatId> = chitchat.live_nodes().collect();
    // Dead members that are already omitted from digests.
    let forgotten: BTreeSet<&ChitchatId> = chitchat.scheduled_for_deletion_nodes().collect();
    // The states are sorted, so each node's newest incarnation comes last and wins.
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

    fn suspects(&self) -> watch::Receiver<Vec<NodeId>> {
        let mut suspects = self.suspects.clone();
        suspects.mark_unchanged();
        suspects
    }

    fn contact(&self, addr: SocketAddr) {
        self.hub.requested.lock().insert(addr);
        // Fails only once gossip has stopped.
        let _ = self.handle.gossip(addr);
    }

    fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.handle.abort() })
    }
}

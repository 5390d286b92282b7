//! A membership model that replaces gossip, because the cost of real gossip is quadratic in the
//! number of nodes.
//!
//! Nodes that can reach each other share one view, and changes to a node's entry take effect in a
//! later round. An unreachable node is declared dead after roughly the time that phi-accrual
//! detection takes. Under heavy packet loss, live nodes are occasionally declared dead.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use shoal_model::time_scale::TimeScale;
use shoal_model::{BoxFuture, ClusterId, NodeId};
use shoal_net::gossip::{GossipConfig, Member, Membership, View};
use shoal_net::pki::identity::Credentials;
use tokio::time::Instant;

use crate::transport::links::Links;

const ROUND: Duration = Duration::from_millis(100);
/// Time without contact after which a node is declared dead.
const SILENCE: Duration = Duration::from_millis(450);
/// How long a live node stays wrongly marked as dead.
const FALSE_DEATH_DURATION: Duration = Duration::from_millis(300);
/// Probability per round, under heavy packet loss, that a live node is declared dead.
const FALSE_DEATH_PROBABILITY: f64 = 0.01;

/// ID of a group of nodes that can gossip with each other.
type PartitionId = u64;

struct Process {
    /// The membership entry that the node advertises. The entry may contain false information.
    advertised: Member,
    cluster: ClusterId,
    gossip_group: PartitionId,
    held: bool,
    view: View,
}

#[derive(Debug, Clone)]
struct Known {
    member: Member,
    last_seen: Instant,
}

struct State {
    time_scale: TimeScale,
    links: Links,
    rng: ChaCha8Rng,
    processes: BTreeMap<SocketAddr, Process>,
    /// The members known to each group.
    known: BTreeMap<PartitionId, BTreeMap<NodeId, Known>>,
    /// Each group's view from the previous round.
    views: BTreeMap<PartitionId, View>,
    false_deaths: BTreeMap<NodeId, Instant>,
    is_lossy: bool,
    partition: PartitionId,
    network_faults: u64,
    dirty: bool,
}

/// The membership model of one simulation. Cheap to clone.
#[derive(Clone)]
pub struct Members(Arc<Mutex<State>>);

impl Members {
    /// Creates a model that follows the reachability of `links`. Must be called inside the Tokio
    /// runtime.
    #[must_use]
    pub fn new(seed: u64, time_scale: TimeScale, links: Links) -> Self {
        let state = State {
            time_scale,
            links,
            rng: ChaCha8Rng::seed_from_u64(seed),
            processes: BTreeMap::new(),
            known: BTreeMap::new(),
            views: BTreeMap::new(),
            false_deaths: BTreeMap::new(),
            is_lossy: false,
            partition: 0,
            network_faults: 0,
            dirty: false,
        };
        let members = Self(Arc::new(Mutex::new(state)));
        tokio::spawn(rounds(members.clone(), time_scale));
        members
    }

    #[must_use]
    pub fn time_scale(&self) -> TimeScale {
        self.lock().time_scale
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, State> {
        self.0.lock()
    }

    #[must_use]
    pub fn join(&self, config: &GossipConfig) -> Arc<dyn Membership> {
        let mut state = self.lock();
        let identity = config.credentials.identity();
        let advertised = Member {
            node_id: identity.node_id,
            incarnation: config.incarnation,
            addr: config.addr,
            alive: true,
            forgotten: false,
            role: identity.role,
        };
        state.partition += 1;
        let gossip_group = state.partition;
        let known = Known { member: advertised, last_seen: Instant::now() };
        state.known.insert(gossip_group, BTreeMap::from([(identity.node_id, known)]));
        let view = View::from([advertised]);
        let process = Process { advertised, cluster: identity.cluster_id, gossip_group, held: false, view };
        state.processes.insert(config.addr, process);
        state.dirty = true;
        drop(state);
        Arc::new(Handle { members: self.clone(), addr: config.addr })
    }

    pub fn gone(&self, addr: SocketAddr) {
        let mut state = self.lock();
        state.dirty |= state.processes.remove(&addr).is_some();
    }

    /// Marks the process at `addr` as paused or resumed.
    pub fn hold(&self, addr: SocketAddr, held: bool) {
        let mut state = self.lock();
        if let Some(process) = state.processes.get_mut(&addr) {
            process.held = held;
            state.dirty = true;
        }
    }

    /// Makes the node at `addr` advertise the false address `elsewhere`. The node cannot forge its
    /// identity or role, because both come from its certificate.
    pub fn advertise_address(&self, addr: SocketAddr, elsewhere: SocketAddr) {
        if let Some(process) = self.lock().processes.get_mut(&addr) {
            process.advertised.addr = elsewhere;
        }
    }

    /// Makes the node at `addr` advertise its real address again.
    pub fn restore_address(&self, addr: SocketAddr) {
        self.advertise_address(addr, addr);
    }

    /// Sets whether packet loss is high enough for live nodes to be declared dead.
    pub fn set_lossy(&self, is_lossy: bool) {
        self.lock().is_lossy = is_lossy;
    }
}

async fn rounds(members: Members, time_scale: TimeScale) {
    loop {
        tokio::time::sleep(time_scale.of(ROUND)).await;
        members.lock().round();
    }
}

impl State {
    /// Simulates one round of gossip.
    fn round(&mut self) {
        let now = Instant::now();
        let network_faults = self.links.network_faults(|network_faults| network_faults.version());
        if self.dirty || network_faults != self.network_faults {
            (self.dirty, self.network_faults) = (false, network_faults);
            self.regroup();
        }
        if self.is_lossy && self.rng.random_bool(FALSE_DEATH_PROBABILITY) && !self.processes.is_empty() {
            let at = self.rng.random_range(0..self.processes.len());
            if let Some(process) = self.processes.values().nth(at) {
                self.false_deaths
                    .insert(process.advertised.node_id, now + self.time_scale.of(FALSE_DEATH_DURATION));
            }
        }
        self.false_deaths.retain(|_, until| *until > now);
        self.gossip_group(now);
    }

    /// Groups the processes that can reach each other in both directions, either directly or
    /// through other processes. A paused process is isolated from all other processes.
    fn regroup(&mut self) {
        let addrs: Vec<(SocketAddr, ClusterId, bool)> =
            self.processes.iter().map(|(addr, p)| (*addr, p.cluster, p.held)).collect();
        let whole = self.links.network_faults(|network_faults| network_faults.whole());
        let mut left: BTreeSet<usize> = (0..addrs.len()).collect();
        let mut groups: Vec<Vec<usize>> = Vec::new();
        while let Some(first) = left.pop_first() {
            let (mut group, mut edge) = (vec![first], vec![first]);
            while let Some(one) = edge.pop() {
                let reachable: Vec<usize> = left
                    .iter()
                    .copied()
                    .filter(|other| {
                        let (a, b) = (&addrs[one], &addrs[*other]);
                        let both = a.1 == b.1 && !a.2 && !b.2;
                        both && (whole
                            || self
                                .links
                                .network_faults(|w| !w.cut(a.0.ip(), b.0.ip()) && !w.cut(b.0.ip(), a.0.ip())))
                    })
                    .collect();
                for other in reachable {
                    left.remove(&other);
                    group.push(other);
                    edge.push(other);
                }
            }
            groups.push(group);
        }
        let mut known = BTreeMap::new();
        for group in groups {
            self.partition += 1;
            let mut together: BTreeMap<NodeId, Known> = BTreeMap::new();
            let before: BTreeSet<PartitionId> = group
                .iter()
                .filter_map(|at| self.processes.get(&addrs[*at].0))
                .map(|p| p.gossip_group)
                .collect();
            for gossip_group in before {
                for (id, theirs) in self.known.get(&gossip_group).into_iter().flatten() {
                    let newer = together.get(id).is_none_or(|ours| {
                        (ours.member.incarnation, ours.last_seen)
                            < (theirs.member.incarnation, theirs.last_seen)
                    });
                    if newer {
                        together.insert(*id, theirs.clone());
                    }
                }
            }
            for at in group {
                if let Some(process) = self.processes.get_mut(&addrs[at].0) {
                    process.gossip_group = self.partition;
                }
            }
            known.insert(self.partition, together);
        }
        self.known = known;
    }

    /// Propagates member entries within each group and updates the views.
    fn gossip_group(&mut self, now: Instant) {
        for process in self.processes.values() {
            let Some(known) = self.known.get_mut(&process.gossip_group) else { continue };
            let id = process.advertised.node_id;
            match known.get_mut(&id) {
                Some(ours) if ours.member.incarnation > process.advertised.incarnation => {}
                _ => {
                    known.insert(id, Known { member: process.advertised, last_seen: now });
                }
            }
        }
        let mut views: BTreeMap<PartitionId, View> = BTreeMap::new();
        let (known, false_deaths, silence) = (&self.known, &self.false_deaths, self.time_scale.of(SILENCE));
        for process in self.processes.values_mut() {
            let view = views.entry(process.gossip_group).or_insert_with(|| {
                let members = known.get(&process.gossip_group).into_iter().flat_map(BTreeMap::values);
                let now: View = members
                    .map(|known| {
                        let silent = now.duration_since(known.last_seen) > silence;
                        let alive = !silent && !false_deaths.contains_key(&known.member.node_id);
                        Member { alive, ..known.member }
                    })
                    .collect();
                // Reuse the allocation of an unchanged view, so that views can be compared by
                // pointer, which is cheaper than comparing their contents.
                self.views
                    .get(&process.gossip_group)
                    .filter(|before| ***before == *now)
                    .cloned()
                    .unwrap_or(now)
            });
            process.view = Arc::clone(view);
        }
        self.views = views;
    }
}

struct Handle {
    members: Members,
    addr: SocketAddr,
}

impl Membership for Handle {
    fn renewed(&self, credentials: Arc<Credentials>) {
        if let Some(process) = self.members.lock().processes.get_mut(&self.addr) {
            process.advertised.role = credentials.identity().role;
        }
    }

    fn view(&self) -> View {
        self.members.lock().processes.get(&self.addr).map_or_else(|| View::from([]), |p| p.view.clone())
    }

    fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.members.gone(self.addr) })
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::{Role, Timestamp};
    use shoal_net::Identity;
    use shoal_net::pki::ca::CertificateAuthority;
    use shoal_net::pki::identity::NodeKey;

    use super::*;
    use crate::address::{address, ip};
    use crate::report::trace::Trace;

    struct World {
        links: Links,
        members: Members,
    }

    fn world() -> World {
        let links = Links::new(1, TimeScale::DEFAULT, Trace::new(false));
        World { members: Members::new(2, TimeScale::DEFAULT, links.clone()), links }
    }

    fn join(world: &World, number: usize, incarnation: u64) -> Arc<dyn Membership> {
        let cluster_id = ClusterId::from_u128(1);
        let (now, until) = (Timestamp(1_800_000_000_000), Timestamp(1_900_000_000_000));
        let ca = CertificateAuthority::create(cluster_id, now, until).unwrap();
        let (node_id, role) = (NodeId::from_u128(number as u128), Role::Worker);
        let key = NodeKey::generate().unwrap();
        let identity = Identity { node_id, role, cluster_id, as_of: 1 };
        let certificate = ca.sign(&key.csr().unwrap(), &identity, now, until).unwrap();
        let credentials = Credentials::new(key, certificate, ca.to_root_ca().cert_der).unwrap();
        world.members.join(&GossipConfig {
            every: shoal_net::gossip::GOSSIP_INTERVAL,
            time_scale: TimeScale::DEFAULT,
            credentials: Arc::new(credentials),
            incarnation,
            addr: address(number),
            seeds: Vec::new(),
        })
    }

    fn alive(member: &Arc<dyn Membership>) -> Vec<u128> {
        member.view().iter().filter(|m| m.alive).map(|m| m.node_id.as_u128()).collect()
    }

    async fn rounds(count: u32) {
        tokio::time::sleep(ROUND * count).await;
    }

    #[tokio::test(start_paused = true)]
    async fn connected_nodes_share_one_view() {
        let world = world();
        let all: Vec<_> = (1..=3).map(|number| join(&world, number, 1)).collect();
        world.members.advertise_address(address(1), address(9));
        rounds(3).await;
        for member in &all {
            assert_eq!(alive(member), [1, 2, 3]);
            assert_eq!(member.view()[0].addr, address(9), "the advertised address should reach every member");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn dead_node_is_alive_again_after_restart() {
        let world = world();
        let one = join(&world, 1, 1);
        let _two = join(&world, 2, 1);
        rounds(3).await;
        world.members.gone(address(2));
        rounds(2).await;
        assert_eq!(alive(&one), [1, 2], "node 2 should count as alive until the silence timeout");
        rounds(6).await;
        assert_eq!(alive(&one), [1]);
        assert_eq!(one.view().len(), 2, "a dead member should stay in the view");
        let _two = join(&world, 2, 2);
        rounds(3).await;
        assert_eq!(alive(&one), [1, 2]);
        assert_eq!(one.view()[1].incarnation, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn partitioned_nodes_appear_dead_until_healed() {
        let world = world();
        let all: Vec<_> = (1..=3).map(|number| join(&world, number, 1)).collect();
        rounds(3).await;
        world.links.network_faults(|network_faults| network_faults.split(&BTreeSet::from([ip(1)])));
        rounds(8).await;
        assert_eq!((alive(&all[0]), alive(&all[1])), (vec![1], vec![2, 3]));
        world.links.network_faults(|network_faults| network_faults.split(&BTreeSet::new()));
        rounds(3).await;
        assert_eq!(alive(&all[0]), [1, 2, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn indirectly_connected_nodes_stay_alive() {
        let world = world();
        let all: Vec<_> = (1..=3).map(|number| join(&world, number, 1)).collect();
        world.links.network_faults(|network_faults| network_faults.set_blocked(ip(1), ip(2), true));
        rounds(8).await;
        assert_eq!(alive(&all[0]), [1, 2, 3]);
        assert_eq!(alive(&all[1]), [1, 2, 3]);
    }
}

//! Gossip scale tests that run thousands of members in one process. They use real chitchat
//! instances and signatures, with channels instead of connections.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{ChitchatHandle, ChitchatId};
use parking_lot::Mutex;
use shoal_model::time_scale::TimeScale;
use shoal_model::{ClusterId, NodeId, Role, Timestamp};
use tokio::sync::mpsc;

use super::harness::spawn;
use super::hub::ReceivedMessage;
use super::member::{chitchat_config, is_entry_due, members, renew_entry};
use super::message::DeltaEntry;
use super::neighbours::NEIGHBOURS_MAX;
use super::{GOSSIP_INTERVAL, GossipConfig, entry};
use crate::pki::ca::CertificateAuthority;
use crate::pki::identity::{Credentials, Identity, NodeKey};

const NOW: Timestamp = Timestamp(1_800_000_000_000);
const DAY: Duration = Duration::from_secs(24 * 3600);
/// Number of managers. They are the first nodes and the seeds of all others.
const MANAGERS: u32 = 3;

/// Shared cache of verified entries. In production every member verifies each entry, which would
/// take minutes here.
type Verified = Arc<Mutex<BTreeSet<(ChitchatId, u64, String)>>>;

struct Crowd {
    credentials: Vec<Arc<Credentials>>,
    inboxes: Arc<Mutex<BTreeMap<SocketAddr, mpsc::Sender<ReceivedMessage>>>>,
    verified: Verified,
}

struct Member {
    handle: Arc<ChitchatHandle>,
    renewing: tokio::task::JoinHandle<()>,
}

fn addr(number: u32) -> SocketAddr {
    SocketAddr::from(((0x0a00_0000 + number).to_be_bytes(), 2377))
}

/// Returns a pseudo-random node ID, since real IDs are random.
fn id(number: u32) -> NodeId {
    NodeId::from_u128(u128::from(number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835))
}

impl Crowd {
    fn new(nodes: u32) -> Self {
        let cluster_id = ClusterId::from_u128(5);
        let ca = CertificateAuthority::create(cluster_id, NOW, NOW.plus(DAY * 365)).unwrap();
        let credentials = |number| {
            let role = if number < MANAGERS { Role::Manager } else { Role::Worker };
            let key = NodeKey::generate().unwrap();
            let identity = Identity { node_id: id(number), role, cluster_id, as_of: 1 };
            let certificate = ca.sign(&key.csr().unwrap(), &identity, NOW, NOW.plus(DAY)).unwrap();
            Arc::new(Credentials::new(key, certificate, ca.to_root_ca().cert_der).unwrap())
        };
        Self {
            credentials: (0..nodes).map(credentials).collect(),
            inboxes: Arc::default(),
            verified: Arc::default(),
        }
    }

    async fn start(&self, number: u32, incarnation: u64) -> Member {
        let credentials = self.credentials[number as usize].clone();
        let config = GossipConfig {
            credentials: credentials.clone(),
            incarnation,
            addr: addr(number),
            seeds: (0..MANAGERS).map(addr).collect(),
            every: GOSSIP_INTERVAL,
            time_scale: TimeScale::DEFAULT,
        };
        let (own, verified) = (credentials.clone(), self.verified.clone());
        let is_genuine = move |announced: &DeltaEntry, before: Option<&str>| {
            let all = (announced.id.clone(), announced.version, announced.text.clone());
            let mut verified = verified.lock();
            if verified.contains(&all) {
                return true;
            }
            let is_genuine =
                entry::is_genuine(&own, &announced.id, announced.version, &announced.text, before, NOW);
            is_genuine && verified.insert(all)
        };
        let (from, at, inboxes) = (id(number), addr(number), self.inboxes.clone());
        let send = move |to, bytes: Vec<u8>| {
            let datagram = ReceivedMessage { from, addr: at, bytes: bytes.into() };
            let inbox = inboxes.lock().get(&to).cloned();
            inbox.map(|inbox| inbox.try_send(datagram));
        };
        let (handle, inbox) = spawn(chitchat_config(&config), Arc::new(is_genuine), Arc::new(send)).await;
        self.inboxes.lock().insert(addr(number), inbox);
        let handle = Arc::new(handle);
        let chitchat = handle.chitchat();
        let renewing = tokio::spawn(async move {
            for round in 0..=u32::MAX {
                if is_entry_due(round) {
                    renew_entry(&mut *chitchat.lock().await, &credentials);
                }
                tokio::time::sleep(GOSSIP_INTERVAL).await;
            }
        });
        Member { handle, renewing }
    }

    /// Starts all members, staggered over one gossip round.
    async fn start_all(&self, incarnation: u64) -> Vec<Member> {
        let (mut members, count) = (Vec::new(), self.credentials.len() as u32);
        for number in 0..count {
            members.push(self.start(number, incarnation).await);
            tokio::time::sleep(GOSSIP_INTERVAL / count).await;
        }
        members
    }
}

/// Returns the nodes of the given incarnation that `member` considers alive.
async fn alive(member: &Member, incarnation: u64) -> BTreeSet<NodeId> {
    let chitchat = member.handle.chitchat();
    let members = members(&*chitchat.lock().await);
    let alive = members.values().filter(|member| member.alive && member.incarnation == incarnation);
    alive.map(|member| member.node_id).collect()
}

/// Returns the number of members reachable from the first one in the graph of known members.
fn reached(known: &[BTreeSet<NodeId>]) -> usize {
    let numbers: BTreeMap<NodeId, usize> =
        (0..known.len()).map(|number| (id(number as u32), number)).collect();
    let (mut seen, mut next) = (BTreeSet::from([0]), VecDeque::from([0]));
    while let Some(number) = next.pop_front() {
        let others = known[number].iter().map(|other| numbers[other]);
        next.extend(others.filter(|other| seen.insert(*other)));
    }
    seen.len()
}

async fn restarts(nodes: u32, starts: u64, rounds: u32) {
    let crowd = Crowd::new(nodes);
    let managers: Vec<_> = (0..MANAGERS).map(id).collect();
    for incarnation in 1..=starts {
        let started = std::time::Instant::now();
        let members = crowd.start_all(incarnation).await;
        tokio::time::sleep(GOSSIP_INTERVAL * rounds).await;
        let mut known = Vec::new();
        for member in &members {
            known.push(alive(member, incarnation).await);
        }
        let (least, most) = known.iter().fold((usize::MAX, 0), |(a, b), k| (a.min(k.len()), b.max(k.len())));
        println!(
            "start {incarnation}: members know {least} to {most} others alive, after {:?}",
            started.elapsed()
        );
        assert!(
            known.iter().all(|known| managers.iter().all(|manager| known.contains(manager))),
            "every node should know all managers"
        );
        assert!(
            least >= NEIGHBOURS_MAX.min(nodes as usize) / 2,
            "every node should know enough peers, but one knows only {least}"
        );
        assert_eq!(reached(&known), nodes as usize, "every node should be reachable");
        for member in members {
            member.renewing.abort();
            member.handle.abort();
        }
    }
}

/// Uses more nodes than the neighbor limit.
#[tokio::test(start_paused = true)]
async fn members_reconnect_after_full_restart() {
    restarts(56, 2, 24).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "takes 30 minutes: cargo test --release -p shoal-net --lib -- --ignored thousands"]
async fn thousands_of_members_reconnect_after_repeated_restarts() {
    restarts(2_000, 3, 60).await;
}

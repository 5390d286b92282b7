//! Address book of other nodes, built from gossip, the leader's list of managers, and the list
//! saved before the last shutdown.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use shoal_faults::{Bug, is_injected};
use shoal_model::{KeyDigest, NodeId, NodeKeys, Role};
use shoal_net::gossip::{Member, Membership, find};
use shoal_net::{Endpoint, Peer};
use shoal_wire::v1::ManagerAddr;
use tokio::sync::Notify;

/// Maximum number of unresponsive managers from gossip in one list of candidates. Gossip remembers
/// former managers for long, and each of them delays the next attempt at a current one.
const SILENT_CANDIDATES_MAX: usize = 3;

#[derive(Default)]
struct PeerAddressesState {
    managers: BTreeMap<NodeId, String>,
    /// Manager keys as last sent by the leader. Managers without recorded keys are omitted.
    manager_keys: BTreeMap<NodeId, NodeKeys>,
    leader: Option<NodeId>,
    membership: Option<Arc<dyn Membership>>,
    /// The endpoint is given each new list of managers. It accepts only the listed nodes as
    /// managers.
    endpoint: Option<Endpoint>,
    /// Whether managers that are known only through gossip are skipped.
    ignores_gossip: bool,
    /// Lookup counter, used to alternate between a node's two candidate addresses.
    turn: usize,
    /// Number of candidate lists so far, used to rotate through the unresponsive managers.
    lists: usize,
}

/// A node's address book. Cheap to clone.
#[derive(Clone, Default)]
pub struct PeerAddresses {
    state: Arc<Mutex<PeerAddressesState>>,
    managers_changed: Arc<Notify>,
}

impl PeerAddresses {
    /// Creates an address book with these managers and passes them to the endpoint.
    #[must_use]
    pub fn new(managers: &[ManagerAddr], endpoint: Endpoint) -> Self {
        let addresses = Self::default();
        addresses.lock().endpoint = Some(endpoint);
        addresses.set_managers(managers);
        addresses
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, PeerAddressesState> {
        self.state.lock()
    }

    /// Adds gossip as an address source, which takes precedence over the list of managers.
    pub fn set_membership(&self, membership: Arc<dyn Membership>) {
        self.lock().membership = Some(membership);
    }

    /// Replaces the list of managers, unless the new list is empty. Returns whether the list
    /// changed.
    pub fn set_managers(&self, managers: &[ManagerAddr]) -> bool {
        let managers: BTreeMap<_, _> = managers.iter().map(|m| (m.node_id, m.addr.clone())).collect();
        if managers.is_empty() {
            return false;
        }
        let mut inner = self.lock();
        if let Some(endpoint) = &inner.endpoint {
            endpoint.set_managers(managers.keys().copied().collect());
        }
        let changed = inner.managers != managers;
        inner.managers = managers;
        inner.ignores_gossip = false;
        self.managers_changed.notify_waiters();
        changed
    }

    /// Switches to the managers of a restored cluster. Until the next list arrives, no time is spent
    /// on the lost managers, which gossip still knows.
    pub fn replace_managers(&self, managers: &[ManagerAddr]) {
        self.set_managers(managers);
        let mut inner = self.lock();
        inner.manager_keys.clear();
        (inner.leader, inner.ignores_gossip) = (None, true);
    }

    #[must_use]
    pub fn managers(&self) -> Vec<ManagerAddr> {
        let inner = self.lock();
        inner.managers.iter().map(|(id, addr)| ManagerAddr { node_id: *id, addr: addr.clone() }).collect()
    }

    /// Returns the managers other than `own` whose address is known.
    pub(crate) fn other_managers(&self, own: NodeId) -> Vec<Peer> {
        let others = self.managers().into_iter().map(|manager| manager.node_id).filter(|id| *id != own);
        others.filter_map(|id| Some(Peer { node_id: Some(id), addr: self.addr_of(id)? })).collect()
    }

    /// Resolves once the cluster no longer lists `node` as a manager.
    pub async fn until_not_manager(&self, node: NodeId) {
        loop {
            let changed = self.managers_changed.notified();
            if !self.lock().managers.contains_key(&node) {
                return;
            }
            changed.await;
        }
    }

    pub fn set_manager_keys(&self, keys: Vec<(NodeId, NodeKeys)>) {
        self.lock().manager_keys = keys.into_iter().collect();
    }

    /// Returns whether the cluster lists `node` as a manager. If keys are recorded for `node`,
    /// `key` must be one of the recorded keys.
    #[must_use]
    pub fn is_manager(&self, node: NodeId, key: &KeyDigest) -> bool {
        let inner = self.lock();
        inner.managers.contains_key(&node)
            && inner.manager_keys.get(&node).is_none_or(|keys| keys.contains(key))
    }

    pub fn set_leader(&self, leader: Option<NodeId>) {
        self.lock().leader = leader;
    }

    /// Returns the last known leader.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.lock().leader
    }

    /// Returns the address at which the node was dialed and authenticated, if any.
    #[must_use]
    pub fn proven_addr(&self, node: NodeId) -> Option<SocketAddr> {
        self.lock().endpoint.as_ref()?.proven_addr(node)
    }

    /// Returns a node's candidate addresses. Both gossip and the list of managers may be outdated.
    fn addrs_of(&self, node: NodeId) -> Vec<SocketAddr> {
        if let Some(proven) = self.proven_addr(node) {
            return vec![proven];
        }
        let (membership, listed) = {
            let inner = self.lock();
            (inner.membership.clone(), inner.managers.get(&node).cloned())
        };
        let gossiped = membership.and_then(|m| find(&m.view(), node).map(|member| member.addr));
        let listed = listed.and_then(|addr| addr.parse().ok()).filter(|addr| gossiped != Some(*addr));
        gossiped.into_iter().chain(listed).collect()
    }

    /// Returns the address to try for a node, alternating if there are two candidates.
    #[must_use]
    pub fn addr_of(&self, node: NodeId) -> Option<SocketAddr> {
        let addrs = self.addrs_of(node);
        if addrs.len() < 2 {
            return addrs.first().copied();
        }
        let mut inner = self.lock();
        inner.turn = inner.turn.wrapping_add(1);
        addrs.get((inner.turn - 1) % addrs.len()).copied()
    }

    /// Returns managers in the order to try them: the leader, then the listed managers, then gossip
    /// members with a manager certificate. The last group is the fallback if all listed managers are
    /// gone. It has all that are alive, and a few of the others, which differ between calls.
    #[must_use]
    pub fn candidates(&self) -> Vec<(NodeId, SocketAddr)> {
        let (membership, listed, leader, lists) = {
            let mut inner = self.lock();
            inner.lists = inner.lists.wrapping_add(1);

            let listed = inner.managers.keys().copied().filter(|_| !is_injected(Bug::ManagerRoleNotVerified));
            let membership = inner.membership.clone().filter(|_| !inner.ignores_gossip);
            (membership, listed.collect::<Vec<_>>(), inner.leader, inner.lists)
        };
        let view = membership.map(|membership| membership.view());
        let is_manager =
            |member: &&Member| member.role == Role::Manager || is_injected(Bug::ManagerRoleNotVerified);
        let managers = || view.iter().flat_map(|view| view.iter()).filter(is_manager);

        let mut silent: Vec<_> = managers().filter(|member| !member.alive).collect();
        if silent.len() > SILENT_CANDIDATES_MAX {
            let first = lists % silent.len();
            silent.rotate_left(first);
            silent.truncate(SILENT_CANDIDATES_MAX);
        }
        let gossiped = managers().filter(|member| member.alive).chain(silent).map(|member| member.node_id);

        let mut seen = BTreeSet::new();
        leader
            .into_iter()
            .chain(listed)
            .chain(gossiped)
            .filter(|id| seen.insert(*id))
            .flat_map(|id| self.addrs_of(id).into_iter().map(move |addr| (id, addr)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::BoxFuture;
    use shoal_net::gossip::View;
    use shoal_net::pki::identity::Credentials;

    use super::*;

    struct Gossip(View);

    impl Membership for Gossip {
        fn renewed(&self, _: Arc<Credentials>) {}
        fn view(&self) -> View {
            self.0.clone()
        }
        fn shutdown(&self) -> BoxFuture<'_, ()> {
            Box::pin(std::future::ready(()))
        }
    }

    #[test]
    fn managers_known_only_by_gossip_are_tried_last() {
        let addr = |number: u128| SocketAddr::from(([10, 0, 0, u8::try_from(number).unwrap()], 2377));
        let member = |number: u128, role| Member {
            node_id: NodeId::from_u128(number),
            incarnation: 1,
            addr: addr(number),
            alive: true,
            forgotten: false,
            role,
        };
        let addresses = PeerAddresses::default();
        addresses.set_managers(
            &[5, 6, 7].map(|id| ManagerAddr { node_id: NodeId::from_u128(id), addr: addr(id).to_string() }),
        );
        addresses.set_membership(Arc::new(Gossip(
            [member(1, Role::Manager), member(2, Role::Worker), member(6, Role::Manager)].into(),
        )));
        addresses.set_leader(Some(NodeId::from_u128(7)));
        let asked: Vec<u128> = addresses.candidates().iter().map(|(id, _)| id.as_u128()).collect();
        assert_eq!(asked, [7, 5, 6, 1]);
    }

    #[test]
    fn former_managers_are_tried_a_few_at_a_time() {
        let addr = SocketAddr::from(([10, 0, 0, 1], 2377));
        let former = |number| Member {
            node_id: NodeId::from_u128(number),
            incarnation: 1,
            addr,
            alive: false,
            forgotten: false,
            role: Role::Manager,
        };
        let current = NodeId::from_u128(100);
        let addresses = PeerAddresses::default();
        addresses.set_managers(&[ManagerAddr { node_id: current, addr: addr.to_string() }]);
        addresses.set_membership(Arc::new(Gossip((1..=20).map(former).collect())));

        let mut tried = BTreeSet::new();
        for _ in 0..20 {
            let candidates = addresses.candidates();
            assert_eq!((candidates[0].0, candidates.len()), (current, 1 + SILENT_CANDIDATES_MAX));
            tried.extend(candidates);
        }
        assert_eq!(tried.len(), 21);
    }

    #[test]
    fn addresses_from_gossip_and_from_the_manager_list_are_both_tried() {
        let node_id = NodeId::from_u128(5);
        let [gossiped, listed] = [1, 5].map(|last| SocketAddr::from(([10, 0, 0, last], 2377)));
        let addresses = PeerAddresses::default();
        addresses.set_managers(&[ManagerAddr { node_id, addr: listed.to_string() }]);
        let role = Role::Manager;
        let old = Member { node_id, incarnation: 9, addr: gossiped, alive: true, forgotten: false, role };
        addresses.set_membership(Arc::new(Gossip([old].into())));
        assert_eq!(addresses.candidates(), [(node_id, gossiped), (node_id, listed)]);
        let tried: BTreeSet<_> = (0..2).filter_map(|_| addresses.addr_of(node_id)).collect();
        assert_eq!(tried, BTreeSet::from([gossiped, listed]));
    }

    #[test]
    fn waiting_for_demotion_ends_when_the_node_leaves_the_list_of_managers() {
        let addresses = PeerAddresses::default();
        let list = |ids: &[u128]| {
            let manager = |id: &u128| ManagerAddr { node_id: NodeId::from_u128(*id), addr: String::new() };
            addresses.set_managers(&ids.iter().map(manager).collect::<Vec<_>>());
        };
        list(&[1, 2, 3]);
        let mut demoted = std::pin::pin!(addresses.until_not_manager(NodeId::from_u128(2)));
        let mut is_demoted = || futures_util::FutureExt::now_or_never(demoted.as_mut()).is_some();
        assert!(!is_demoted());
        list(&[1, 2]);
        assert!(!is_demoted());
        list(&[1]);
        assert!(is_demoted());
    }
}

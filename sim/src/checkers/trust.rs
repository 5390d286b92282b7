//! Checks that members trust each other's certificates, even during a CA rotation, and that the
//! rotation completes on all nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_actors::api::{LocalState, NodeApi as _};
use shoal_actors::node::Node;
use shoal_model::time_scale::TimeScale;
use shoal_model::{NodeTrust, RotationStage};
use shoal_net::pki::identity::Credentials;
use shoal_net::transport::verify_client;
use shoal_state::store::State;
use tokio::time::Instant;

use crate::world::host::Host;

/// Maximum time for which one member may reject another's certificate. Some time is allowed because
/// a removed member learns of its removal late, and the checker counts that node as a member until
/// then.
const DISTRUST_MAX: Duration = Duration::from_secs(20);

/// The certificate of each host's node.
type Certificates = BTreeMap<usize, Arc<Credentials>>;

/// Checks that no member keeps a certificate from a root CA that the other members do not trust.
pub struct Trust {
    known: Certificates,
    /// Host pairs in which the first host does not trust the second, and when the distrust began.
    distrusted: BTreeMap<(usize, usize), Instant>,
    most: Duration,
}

impl Trust {
    #[must_use]
    pub fn new(time_scale: TimeScale) -> Self {
        Self { known: BTreeMap::new(), distrusted: BTreeMap::new(), most: time_scale.of(DISTRUST_MAX) }
    }

    /// Reports members whose certificate another member has distrusted for too long.
    #[must_use]
    pub fn observe(&mut self, nodes: &BTreeMap<usize, Node>, states: &BTreeMap<usize, State>) -> Vec<String> {
        let Some(newest) = states.values().max_by_key(|state| state.applied()) else { return Vec::new() };
        let member = |(host, node): (&usize, &Node)| {
            let own = node.endpoint().credentials()?;
            let is_member = newest.node(own.identity().node_id).is_some();
            (is_member && node.local().state == LocalState::Active).then_some((*host, own))
        };
        let members: Certificates = nodes.iter().filter_map(member).collect();
        let is_same = |one: &Certificates, other: &Certificates| {
            one.len() == other.len()
                && one.iter().zip(other).all(|((a, one), (b, other))| a == b && Arc::ptr_eq(one, other))
        };
        if !is_same(&members, &self.known) {
            let now = Instant::now();
            let pairs = members
                .iter()
                .flat_map(|one| members.iter().map(move |other| (one, other)))
                .filter(|((_, one), (_, other))| verify_client(one, other, other.issued_at()).is_err());
            let distrusted = pairs.map(|((one, _), (other, _))| {
                let pair = (*one, *other);
                (pair, self.distrusted.get(&pair).copied().unwrap_or(now))
            });
            self.distrusted = distrusted.collect();
            self.known = members;
        }
        let lasting = self.distrusted.iter().filter(|(_, since)| since.elapsed() > self.most);
        lasting
            .map(|((one, other), _)| format!("h{one} does not trust the certificate of h{other}"))
            .collect()
    }
}

/// Reports a CA rotation that is incomplete although all nodes are up.
#[must_use]
pub(super) fn unsettled(hosts: &[Host], state: &State) -> Option<String> {
    let rotation = state.root_rotation()?;
    if rotation.stage() != RotationStage::Finished || state.nodes_behind().len() > 0 {
        let behind: Vec<_> = state.nodes_behind().filter_map(|id| state.node(id)).collect();
        let names: Vec<_> = behind.iter().map(|node| node.hostname()).collect();
        return Some(format!(
            "the CA rotation has not completed ({:?}): waiting for {names:?}",
            rotation.stage()
        ));
    }
    let wanted = NodeTrust::of(rotation.present);
    hosts.iter().find_map(|host| {
        let own = host.node()?.endpoint().credentials()?;
        (own.trust().as_ref() != Some(&wanted))
            .then(|| format!("h{} still uses or trusts another root CA", host.number))
    })
}

//! Client operations on networks and on the network attachments of services.

use std::sync::Arc;

use shoal_actors::node::Node;
use shoal_model::{EndpointMode, Network, NetworkAttachment, NetworkId, NetworkSpec, Pool, ServiceSpec};
use shoal_state::store::{State, Write};

use super::{Client, NETWORKS, pick};
use crate::engine::bridges::NAMED_RANGES;

impl Client {
    /// Creates a network. Names and subnets come from a small set, so that some requests conflict.
    pub(super) async fn create_network(&self, node: &Node, number: u64) {
        let id = NetworkId::random(&mut *self.rng.borrow_mut());
        let position = number % NETWORKS;
        let pools = if (number / NETWORKS).is_multiple_of(3) {
            let mut subnets = NAMED_RANGES.subnets(24).into_iter().flatten();
            let subnet = subnets.nth(usize::try_from(position / 2).unwrap_or_default());
            subnet.and_then(|subnet| Pool::new(subnet.into(), None).ok()).into_iter().collect()
        } else {
            Vec::new()
        };
        let name = format!("n{position}");
        let text = format!("create network {name}");
        let ipv6 = (number / NETWORKS).is_multiple_of(2);
        let attachable = !(number / NETWORKS).is_multiple_of(5);
        let spec = NetworkSpec { name, ipv6, pools, attachable, ..NetworkSpec::default() };
        let network = Network { id, spec, ..Network::default() };
        self.propose(node, &text, Vec::new(), vec![Write::NetworkCreate(Box::new(network))]).await;
    }

    pub(super) async fn remove_network(&self, node: &Node, state: &State, number: u64) {
        let networks: Vec<_> = state.networks().cloned().collect();
        let Some(network) = pick(&networks, number) else { return };
        let text = format!("remove network {}", network.spec.name);
        self.propose(node, &text, Vec::new(), vec![Write::NetworkRemove(network.id)]).await;
    }

    /// Attaches `spec` to one or two existing networks if `number` is a multiple of 3.
    pub(super) fn join_networks(&self, state: &State, number: u64, spec: &mut ServiceSpec) {
        let networks: Vec<_> = state.networks().collect();
        if !number.is_multiple_of(3) || networks.is_empty() {
            return;
        }
        let wanted =
            networks.iter().cycle().skip(number as usize % networks.len()).take(1 + number as usize % 2);
        let attach = |network: &&Arc<Network>| NetworkAttachment::new(network.id, Vec::new());
        Arc::make_mut(&mut spec.task).networks = wanted.map(attach).collect();
        if number.is_multiple_of(2) {
            spec.endpoint.mode = EndpointMode::Dnsrr;
        }
    }
}

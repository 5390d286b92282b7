//! The spread, binpack and random strategies of classic Docker Swarm, and overcommit.

use shoal_model::labels::{Labels, PLACEMENT_OVERCOMMIT, PLACEMENT_STRATEGY};
use shoal_model::strategy::Strategy;
use shoal_state::store::State;

use super::column::FULL_SHARE;
use super::demand::Demand;
use super::node_info::NodeTable;
use super::strategy::{COUNT, Key};

/// The weight of a node whose CPU and memory are fully reserved.
const WEIGHT_MAX: u32 = 2 * FULL_SHARE;

/// Returns the strategy and overcommit for cluster containers that do not set their own.
#[must_use]
pub fn container_strategy(state: &State) -> (Strategy, f64) {
    let none = Labels::new();
    let labels = state.cluster().map_or(&none, |cluster| &cluster.spec.labels);
    (PLACEMENT_STRATEGY.stored_or_default(labels), PLACEMENT_OVERCOMMIT.stored_or_default(labels))
}

impl NodeTable {
    /// Returns the reserved shares of a node's CPU and memory after placing `demand` on it, for the
    /// resources that it requests.
    pub(super) fn shares(&self, at: usize, demand: &Demand) -> [Option<u32>; 2] {
        [(&self.cpus, demand.nano_cpus), (&self.memory, demand.memory_bytes)]
            .map(|(column, amount)| column.share_after(at, amount, demand.overcommit))
    }

    /// Returns the sort key of each node under the demand's strategy. The result is empty if the
    /// demand has no strategy. `of_service` holds the service's task count per node index.
    pub(super) fn strategy_keys(&self, demand: &Demand, of_service: &[u32]) -> Vec<Key> {
        let Some(strategy) = demand.strategy else { return Vec::new() };
        let key = |(at, of_service): (usize, &u32)| {
            let weight = || self.shares(at, demand).iter().map(|it| it.unwrap_or(FULL_SHARE)).sum::<u32>();
            let order = self.order[at];
            let (first, second, order) = match strategy {
                Strategy::Spread => (weight(), of_service & COUNT, order),
                // Inverting the task count puts the fullest node first.
                Strategy::Binpack => (WEIGHT_MAX - weight(), 0, order ^ u64::from(u32::MAX) << 32),
                Strategy::Random => {
                    let node = self.nodes[at].as_ref().map_or(0, |node| node.id.as_u128());
                    (0, shuffle(demand.seed, node), order)
                }
            };
            u128::from(of_service & !COUNT | first) << 96 | u128::from(second) << 64 | u128::from(order)
        };
        of_service.iter().enumerate().map(key).collect()
    }
}

/// Hashes two IDs with the SplitMix64 finalizer.
fn shuffle(seed: u128, node: u128) -> u32 {
    let words = [seed >> 64, seed, node >> 64, node];
    let hash = words.into_iter().fold(0u64, |hash, word| {
        let z = (hash ^ word as u64).wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ z >> 31
    });
    (hash >> 32) as u32
}

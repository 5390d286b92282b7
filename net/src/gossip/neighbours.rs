//! Selects the nodes that each node tracks in a large cluster. A digest only holds about 930
//! entries, and each one adds cost.
//!
//! Every node tracks all managers and its nearest other nodes by a hash-based distance. The
//! distances of different pairs are independent, so nodes in the same rack or of the same age do
//! not form isolated cliques.

/// Number of neighbors per node, in addition to the managers. This number is enough for the cluster
/// to stay connected if half of the nodes fail. Each neighbor adds to every message, and with more
/// of them, connections would be used too rarely to stay open.
pub(super) const NEIGHBOURS_MAX: usize = 16;

/// The nearest neighbors of one node among the nodes that it knows. Nodes are identified by ID
/// strings.
#[derive(Debug, Clone)]
pub(super) struct Neighbourhood {
    of: u64,
    /// The smallest distances, in ascending order.
    nearest: Vec<u64>,
}

impl Neighbourhood {
    /// Computes the neighborhood of the node `of`. Any peer gets the same result from the same
    /// `known` nodes.
    pub(super) fn new<'a>(of: &str, known: impl IntoIterator<Item = &'a str>) -> Self {
        let of = hash(of);
        let others = known.into_iter().map(hash).filter(|other| *other != of);
        let mut nearest: Vec<u64> = others.map(|other| distance(of, other)).collect();
        nearest.sort_unstable();
        nearest.dedup();
        nearest.truncate(NEIGHBOURS_MAX);
        Self { of, nearest }
    }

    /// Adds a newly discovered node.
    pub(super) fn add(&mut self, other: &str) {
        let distance = distance(self.of, hash(other));
        if let Err(at) = self.nearest.binary_search(&distance) {
            self.nearest.insert(at, distance);
            self.nearest.truncate(NEIGHBOURS_MAX);
        }
    }

    /// Returns whether `other` is near enough to be tracked even if it is not a manager.
    pub(super) fn holds(&self, other: &str) -> bool {
        let other = hash(other);
        let farthest = self.nearest.get(NEIGHBOURS_MAX - 1);
        other == self.of || farthest.is_none_or(|farthest| distance(self.of, other) <= *farthest)
    }
}

/// Hashes a node ID eight bytes at a time. Speed matters, as a message can contain hundreds of IDs.
fn hash(node: &str) -> u64 {
    node.as_bytes().chunks(8).fold(0, |hash, bytes| {
        let word = bytes.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
        mix(hash ^ word)
    })
}

/// Returns a symmetric, pseudo-random distance.
fn distance(one: u64, other: u64) -> u64 {
    mix(one ^ other)
}

/// The SplitMix64 finalizer: every output bit depends on every input bit.
fn mix(mixed: u64) -> u64 {
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use shoal_model::NodeId;

    use super::*;

    fn ids(count: u128) -> Vec<String> {
        (0..count).map(|number| NodeId::from_u128(number).to_string()).collect()
    }

    /// Returns the indices in `ids` of the neighbors of node `of`.
    fn held(of: usize, ids: &[String]) -> BTreeSet<usize> {
        let neighbourhood = Neighbourhood::new(&ids[of], ids.iter().map(String::as_str));
        (0..ids.len()).filter(|other| *other != of && neighbourhood.holds(&ids[*other])).collect()
    }

    #[test]
    fn all_nodes_are_neighbors_in_small_cluster() {
        let ids = ids(17);
        assert_eq!(held(3, &ids[..16]).len(), 15);
        let neighbourhood = Neighbourhood::new(&ids[3], ids[..16].iter().map(String::as_str));
        assert!(neighbourhood.holds(&ids[16]), "a neighborhood with spare capacity should accept any node");
    }

    #[test]
    fn neighbors_are_evenly_spread_in_large_cluster() {
        let ids = ids(1_000);
        let all: Vec<_> = (0..1_000).map(|of| held(of, &ids)).collect();
        assert!(all.iter().all(|held| held.len() == NEIGHBOURS_MAX));
        let known_by = |other| all.iter().filter(|held| held.contains(&other)).count();
        let (least, most) = (0..1_000).map(known_by).fold((usize::MAX, 0), |(a, b), n| (a.min(n), b.max(n)));
        assert!(
            least >= 3 && most <= 32,
            "each node should be known to 3 to 32 others, got {least} to {most}"
        );
        // A node's neighbors must share few neighbors with it.
        let shared = all[0].iter().map(|other| all[*other].intersection(&all[0]).count());
        assert!(shared.sum::<usize>() < NEIGHBOURS_MAX * 2, "the nodes should not form isolated groups");
    }
    #[test]
    fn incremental_add_matches_bulk_construction() {
        let ids = ids(300);
        let mut neighbourhood = Neighbourhood::new(&ids[0], []);
        ids[1..].iter().for_each(|id| neighbourhood.add(id));
        let all = Neighbourhood::new(&ids[0], ids.iter().map(String::as_str));
        assert_eq!(neighbourhood.nearest, all.nearest);
    }
}

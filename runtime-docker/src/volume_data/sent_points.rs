//! The source's record of the points sent to each replica. The leader verifies backups with it.

use std::collections::BTreeMap;

use shoal_model::NodeId;
use shoal_state::storage::PointDigest;

/// By volume and target. It is lost in a restart, after which a backup needs a new round.
#[derive(Default)]
pub(super) struct SentPoints(BTreeMap<(String, NodeId), Sent>);

enum Sent {
    /// The points before and after the last round. The target may not have committed the second.
    Digests(Vec<PointDigest>),
    /// The replica differs from what was sent, so the source's index of it is wrong.
    Damaged,
}

impl SentPoints {
    pub(super) fn digests(&self, volume: &str, target: NodeId) -> Vec<PointDigest> {
        match self.0.get(&(volume.to_owned(), target)) {
            Some(Sent::Digests(digests)) => digests.clone(),
            _ => Vec::new(),
        }
    }

    /// Records a round, unless damage was reported while it ran.
    pub(super) fn record(&mut self, volume: &str, target: NodeId, digests: Vec<PointDigest>) {
        let key = (volume.to_owned(), target);
        if !matches!(self.0.get(&key), Some(Sent::Damaged)) {
            self.0.insert(key, Sent::Digests(digests));
        }
    }

    pub(super) fn report_damage(&mut self, volume: &str, target: NodeId) {
        self.0.insert((volume.to_owned(), target), Sent::Damaged);
    }

    /// Returns whether the round that starts now has to compare all data with the replica's.
    pub(super) fn take_damage(&mut self, volume: &str, target: NodeId) -> bool {
        let key = (volume.to_owned(), target);
        matches!(self.0.get(&key), Some(Sent::Damaged)) && self.0.remove(&key).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_replica_has_no_digest_until_a_later_round_has_compared_it() {
        let mut points = SentPoints::default();
        let target = NodeId::from_u128(1);

        points.report_damage("data", target);
        points.record("data", target, vec![[1; 32]]);
        assert!(points.digests("data", target).is_empty());

        assert!(points.take_damage("data", target));
        points.record("data", target, vec![[2; 32]]);
        assert!(!points.take_damage("data", target));
        assert_eq!(points.digests("data", target), [[2; 32]]);
    }
}

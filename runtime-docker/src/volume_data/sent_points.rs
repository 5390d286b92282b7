//! The source's record of the points sent to each replica. The leader verifies backups with it.

use std::collections::BTreeMap;

use shoal_model::NodeId;
use shoal_state::storage::PointDigest;

/// By volume and target. It is lost in a restart, after which a backup needs a new round.
#[derive(Default)]
pub(super) struct SentPoints(BTreeMap<(String, NodeId), Sent>);

enum Sent {
    Points {
        /// Those of the last two rounds. The target may not have committed the second.
        digests: Vec<PointDigest>,
        /// The rounds that the leader has started since. One of them may still be running.
        open_rounds: u8,
    },
    /// The replica differs from what was sent, so the source's index of it is wrong.
    Damaged,
}

impl SentPoints {
    pub(super) fn digests(&self, volume: &str, target: NodeId) -> Vec<PointDigest> {
        match self.0.get(&(volume.to_owned(), target)) {
            Some(Sent::Points { digests, open_rounds: 0 | 1 }) => digests.clone(),
            _ => Vec::new(),
        }
    }

    /// Counts a round, which the target could report to the leader without running it.
    pub(super) fn expect_round(&mut self, volume: &str, target: NodeId) {
        if let Some(Sent::Points { open_rounds, .. }) = self.0.get_mut(&(volume.to_owned(), target)) {
            *open_rounds = open_rounds.saturating_add(1);
        }
    }

    /// Records a round, unless damage was reported while it ran. The base of the round does not
    /// count, because the target chooses it.
    pub(super) fn record(&mut self, volume: &str, target: NodeId, digest: Option<PointDigest>) {
        let key = (volume.to_owned(), target);
        let previous = match self.0.get(&key) {
            Some(Sent::Damaged) => return,
            Some(Sent::Points { digests, .. }) => digests.last().copied(),
            None => None,
        };

        let digests = digest.map_or_else(Vec::new, |new| previous.into_iter().chain([new]).collect());
        self.0.insert(key, Sent::Points { digests, open_rounds: 0 });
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
    fn target_cannot_stay_on_an_old_point() {
        let mut points = SentPoints::default();
        let target = NodeId::from_u128(1);
        for round in 1..=3 {
            points.record("data", target, Some([round; 32]));
            points.expect_round("data", target);
        }
        assert_eq!(points.digests("data", target), [[2; 32], [3; 32]]);

        points.expect_round("data", target);
        assert!(points.digests("data", target).is_empty());
    }

    #[test]
    fn damaged_replica_has_no_digest_until_a_later_round_has_compared_it() {
        let mut points = SentPoints::default();
        let target = NodeId::from_u128(1);

        points.report_damage("data", target);
        points.record("data", target, Some([1; 32]));
        assert!(points.digests("data", target).is_empty());

        assert!(points.take_damage("data", target));
        points.record("data", target, Some([2; 32]));
        assert!(!points.take_damage("data", target));
        assert_eq!(points.digests("data", target), [[2; 32]]);
    }
}

//! Decides whether a node leaves its managers for those of a restored cluster.
//!
//! Anyone with a backup or an old CA key can claim to have restored the cluster, and a copy that
//! was restored for a test may regain its network. A node therefore follows by itself only if its
//! own cluster has not worked since the restored one first called.

use std::time::Duration;

/// How long a node must have been without a leader. An election takes less.
pub const LEADERLESS_MIN: Duration = Duration::from_secs(5);
/// The same for a caller with a certificate from a root that is being replaced. The node cannot
/// refuse for good, because it may have missed the cancellation of the rotation.
pub const LEADERLESS_MIN_OLD_ROOT: Duration = Duration::from_secs(60);
/// A node that has a leader this long after the first call knows that both clusters are running. A
/// session with a lost leader ends sooner.
pub const RIVAL_MIN: Duration = Duration::from_secs(10);

/// The reason that a node does not follow a restored cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(
        "its old cluster is still working: run `shoal cluster backup follow` on the node to leave that one"
    )]
    Working,
    #[error("a CA rotation began after the backup: the node follows after 60 s without a leader")]
    OldRoot,
    #[error("the node has only just lost its leader")]
    TooSoon,
}

/// What a node knows about its own cluster when a restored one calls.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Standing {
    /// The time since its last session, or `None` while it has one or is the only voter.
    pub leaderless: Option<Duration>,
    /// Whether the node has seen both clusters run at the same time. See [`RIVAL_MIN`].
    pub is_rival: bool,
    /// Whether the caller's certificate is from an older root than the node's own.
    pub has_old_root: bool,
}

impl Standing {
    /// Checks that the node may follow without a user's command.
    ///
    /// # Errors
    /// Returns the reason that it may not.
    pub fn check(self) -> Result<(), Refusal> {
        match self.leaderless.filter(|_| !self.is_rival) {
            None => Err(Refusal::Working),
            Some(time) if self.has_old_root && time < LEADERLESS_MIN_OLD_ROOT => Err(Refusal::OldRoot),
            Some(time) if time < LEADERLESS_MIN => Err(Refusal::TooSoon),
            Some(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_follows_only_if_its_cluster_has_not_worked_since_the_restore() {
        let check = |seconds: Option<u64>, is_rival, has_old_root| {
            Standing { leaderless: seconds.map(Duration::from_secs), is_rival, has_old_root }.check()
        };
        assert_eq!([check(Some(5), false, false), check(Some(60), false, true)], [Ok(()); 2]);
        assert_eq!([check(None, false, false), check(Some(9999), true, false)], [Err(Refusal::Working); 2]);
        assert_eq!(check(Some(4), false, false), Err(Refusal::TooSoon));
        assert_eq!(check(Some(59), false, true), Err(Refusal::OldRoot));
    }
}

//! The limits and messages of the waits for data while a node is out of service. The leader and the
//! CLI both wait, and must give up at the same point.

use std::time::Duration;

use crate::units::format_size;

/// Time for which work may make no progress.
pub const STALL_MAX: Duration = Duration::from_mins(15);
/// Time for which the updates of a replica may fail.
const REPLICA_FAILURE_MAX: Duration = Duration::from_secs(120);

/// A pending condition. The wait fails if `reason` stays the same for `limit`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wait {
    pub reason: String,
    pub limit: Duration,
}

/// The progress of a replica that is not up to date.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaProgress<'a> {
    pub volumes: &'a [String],
    /// The name of the replica's node.
    pub node: &'a str,
    /// Bytes that the current attempt has copied.
    pub copied_bytes: u64,
    /// The failure of the last attempt.
    pub failure: Option<&'a str>,
}

impl ReplicaProgress<'_> {
    /// Returns the wait for this replica. A failure does not count while the next attempt copies.
    #[must_use]
    pub fn wait(self) -> Wait {
        let name = format!("the replica of volume {} on {}", self.volumes.join(", "), self.node);
        if let Some(failure) = self.failure.filter(|_| self.copied_bytes == 0) {
            return Wait { reason: format!("{name} has failed: {failure}"), limit: REPLICA_FAILURE_MAX };
        }

        let copied = format_size(self.copied_bytes as f64);
        Wait { reason: format!("{name} is not up to date ({copied} copied)"), limit: STALL_MAX }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_shortens_the_wait_for_a_replica_only_while_nothing_is_copied() {
        let limit = |copied_bytes, failure| {
            ReplicaProgress { volumes: &[], node: "h2", copied_bytes, failure }.wait().limit
        };

        assert_eq!(limit(0, Some("disk full")), REPLICA_FAILURE_MAX);
        assert_eq!([limit(1, Some("disk full")), limit(0, None)], [STALL_MAX; 2]);
    }
}

//! The vote and last log ID that a demoted manager keeps after its log is deleted.
//!
//! The node may become a voter again under the same ID, and a manager with an outdated membership
//! may still count it as one. If it had forgotten everything, the two could elect a leader that
//! lacks committed entries. It therefore votes as if it still had its old log.

use std::io;
use std::path::Path;
use std::sync::Arc;

use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use serde::{Deserialize, Serialize};
use shoal_model::version::ShoalVersion;
use shoal_model::{NodeId, UnlockKey};
use shoal_wire::codec;

use crate::disk::Disk;
use crate::error::{KeyError, OpenError};
use crate::log::key_ring::{KeyRing, open_dir};
use crate::log::replay::{is_fresh, replay};
use crate::log::snapshot;
use crate::types::{LogId, Vote};

const NAME: &str = "former";

#[derive(Serialize, Deserialize)]
enum Stored {
    V1(RetainedVote),
}

/// Voting state kept from this node's earlier periods as a manager.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RetainedVote {
    /// The last vote it cast.
    vote: Option<Vote>,
    /// The ID of its last log entry.
    last: Option<LogId>,
    /// Whether a corrupt file may have held a later vote or log ID.
    unknown: bool,
}

impl RetainedVote {
    /// Reads the retained vote. Returns the default if the file does not exist.
    pub(crate) async fn read(disk: &dyn Disk) -> io::Result<Self> {
        let bytes = match disk.read(NAME).await {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => return Err(error),
        };
        let (sum, content) = bytes.split_at(SHA256_OUTPUT_LEN.min(bytes.len()));
        let is_intact = digest(&SHA256, content).as_ref() == sum;
        match is_intact.then(|| codec::decode_record(content, ShoalVersion::BASE)) {
            Some(Ok(Stored::V1(retained_vote))) => Ok(retained_vote),
            _ => {
                tracing::warn!(
                    file = NAME,
                    "file is corrupt; this manager will not vote until it is added as a voter again"
                );
                Ok(Self { unknown: true, ..Self::default() })
            }
        }
    }

    async fn write(self, disk: &dyn Disk) -> io::Result<()> {
        let content = codec::encode(&Stored::V1(self), ShoalVersion::BASE).map_err(io::Error::other)?;
        let sum = digest(&SHA256, &content);
        disk.replace(NAME, [sum.as_ref(), &content].concat()).await
    }

    /// Merges two records, keeping the later vote and log ID.
    fn and(self, other: Self) -> Self {
        let newer = |a: Option<Vote>, b: Option<Vote>| if a >= b { a } else { b };
        Self {
            vote: newer(self.vote, other.vote),
            last: self.last.max(other.last),
            unknown: self.unknown || other.unknown,
        }
    }

    /// Returns the vote to start with. It is marked uncommitted, so that its leader must establish
    /// leadership again.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.vote.map(|vote| Vote { committed: false, ..vote })
    }

    /// Returns whether this node may vote for a candidate whose log ends at `theirs`. `is_voter` is
    /// whether this node is a voter according to its own log.
    pub(crate) fn allows(&self, theirs: Option<LogId>, is_voter: bool) -> bool {
        theirs >= self.last && (is_voter || !self.unknown)
    }
}

/// Saves a removed voter's vote and last log ID, after which its log can be deleted. Uses `disk` if
/// given, and the directory `dir` otherwise.
///
/// # Errors
/// Returns an error if disk I/O fails. The call can be retried.
pub async fn retain_vote(
    dir: &Path,
    disk: Option<&Arc<dyn Disk>>,
    node: NodeId,
    unlock_key: Option<&UnlockKey>,
) -> io::Result<()> {
    let Some(disk) = open_dir(dir, disk)? else { return Ok(()) };
    if is_fresh(&disk.list().await?) {
        return Ok(());
    }
    let retained_vote = RetainedVote::read(&*disk).await?;
    let lost = match promised(&disk, node, unlock_key).await {
        Ok(promised) => promised,
        // An earlier call has already saved the vote. A demoted manager can start without the
        // unlock key only after such a call has succeeded.
        Err(OpenError::Key(KeyError::Locked)) if retained_vote != RetainedVote::default() => return Ok(()),
        Err(error) => {
            tracing::warn!(%error, "failed to read this manager's previous vote");
            RetainedVote { unknown: true, ..RetainedVote::default() }
        }
    };
    retained_vote.and(lost).write(&*disk).await
}

/// Deletes a removed voter's log, snapshot and keys. Call [`retain_vote`] first.
///
/// # Errors
/// Returns an error if disk I/O fails. The call can be retried.
pub async fn forget(dir: &Path, disk: Option<&Arc<dyn Disk>>) -> io::Result<()> {
    let Some(disk) = open_dir(dir, disk)? else { return Ok(()) };
    for name in disk.list().await?.iter().filter(|name| *name != NAME) {
        disk.remove(name).await?;
    }
    Ok(())
}

async fn promised(
    disk: &Arc<dyn Disk>,
    node: NodeId,
    unlock_key: Option<&UnlockKey>,
) -> Result<RetainedVote, OpenError> {
    let keys = KeyRing::open(Arc::clone(disk), unlock_key, false).await?;
    let log = replay(disk, &keys.all(), node).await?;
    let snapshot = snapshot::last_included(&**disk, &keys).await?;
    Ok(RetainedVote { vote: log.vote, last: log.index.last().max(snapshot), unknown: false })
}

#[cfg(test)]
mod tests {
    use openraft::CommittedLeaderId;

    use super::*;
    use crate::released::released;
    use crate::tests::disks::MemDisk;

    fn id(term: u64, index: u64) -> Option<LogId> {
        Some(LogId::new(CommittedLeaderId::new(term, NodeId::from_u128(1)), index))
    }

    #[test]
    fn vote_requires_log_at_least_as_new_as_retained_one() {
        let retained_vote = RetainedVote { last: id(2, 5), ..RetainedVote::default() };
        for (theirs, allowed) in
            [(None, false), (id(1, 9), false), (id(2, 4), false), (id(2, 5), true), (id(3, 1), true)]
        {
            assert_eq!(retained_vote.allows(theirs, false), allowed, "{theirs:?}");
        }
        assert!(RetainedVote::default().allows(None, false));
        let unknown = retained_vote.and(RetainedVote { unknown: true, ..RetainedVote::default() });
        assert!(!unknown.allows(id(9, 9), false) && unknown.allows(id(9, 9), true));
    }

    #[test]
    fn merge_keeps_latest_vote_and_log_id() {
        let voted = |term| Some(Vote::new_committed(term, NodeId::from_u128(term.into())));
        let one = RetainedVote { vote: voted(3), last: id(1, 7), unknown: false };
        let other = RetainedVote { vote: voted(2), last: id(2, 3), unknown: false };
        let both = RetainedVote { vote: voted(3), last: id(2, 3), unknown: false };
        assert_eq!((one.and(other), other.and(one)), (both, both));
        assert_eq!(both.vote(), Some(Vote::new(3, NodeId::from_u128(3))));
    }

    #[tokio::test]
    async fn released_vote_is_read() {
        let vote = Some(Vote::new_committed(3, NodeId::from_u128(4)));
        let (retained_vote, disk) =
            (RetainedVote { vote, last: id(2, 5), unknown: false }, MemDisk::default());
        retained_vote.write(&disk).await.unwrap();
        for file in released("records/retained-vote", &disk.read("former").await.unwrap()) {
            disk.replace("former", file).await.unwrap();
            assert_eq!(RetainedVote::read(&disk).await.unwrap(), retained_vote);
        }
    }
}

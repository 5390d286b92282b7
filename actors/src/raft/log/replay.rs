//! Reads the log back from its segments.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_core::model::NodeId;
use shoal_core::planted::{Bug, is_planted};
use shoal_core::release::Release;
use shoal_wire::codec::{self, CodecError};

use crate::disk::Disk;
use crate::raft::error::OpenError;
use crate::raft::log::frame::{Frame, Kind, Scan};
use crate::raft::log::index::{Index, Place, Segment};
use crate::raft::log::key::DataKey;
use crate::raft::log::snapshot;
use crate::raft::types::{Entry, LogId, Vote};

const PREFIX: &str = "log-";
/// The file of the [`CommitHint`].
pub(in crate::raft) const COMMITTED: &str = "committed";

pub(in crate::raft) fn segment_name(number: u64) -> String {
    format!("{PREFIX}{number:016x}")
}

pub(in crate::raft) fn segment_number(name: &str) -> Option<u64> {
    let digits = name.strip_prefix(PREFIX)?;
    (digits.len() == 16).then(|| u64::from_str_radix(digits, 16).ok())?
}

/// Whether a disk with these files holds nothing of consensus yet.
pub(in crate::raft) fn is_fresh(names: &[String]) -> bool {
    !names.iter().any(|name| segment_number(name).is_some() || name == snapshot::FILE)
}

/// What a segment begins with: all that earlier segments say besides entries.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in crate::raft) enum Head {
    V1 { node: NodeId, vote: Option<Vote>, purged: Option<LogId>, last: Option<LogId> },
}

#[derive(Serialize, Deserialize)]
pub(in crate::raft) enum Entries {
    V1(Vec<Entry>),
}

#[derive(Serialize, Deserialize)]
pub(in crate::raft) enum Marks {
    Vote(Vote),
    Purge(LogId),
    CommitHint(CommitHint),
}

/// Written without a sync after each durable write: a log that ends before it has lost something. Without it a damaged record at
/// the end of a log could not be told from a torn one.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::raft) struct CommitHint {
    /// The newest entry that was in the log and committed.
    pub(in crate::raft) committed: Option<LogId>,
    /// The newest segment.
    pub(in crate::raft) segment: u64,
    /// Where it ended.
    pub(in crate::raft) end: u64,
}

/// What the disk held.
#[derive(Default)]
pub(in crate::raft) struct Replayed {
    pub(in crate::raft) index: Index,
    pub(in crate::raft) vote: Option<Vote>,
    pub(in crate::raft) committed: Option<LogId>,
    /// The committed entry of the hint, whether the log holds it or not.
    pub(in crate::raft) known_committed: Option<LogId>,
    /// The oldest release that can read all segments.
    pub(in crate::raft) needs: Release,
    /// Number of the newest segment.
    pub(in crate::raft) newest: u64,
    /// Entries below this were in segments older than the oldest that is left. In the end all of them must have
    /// been purged.
    floor: u64,
}

/// The index behind this entry.
fn after(log_id: Option<LogId>) -> u64 {
    log_id.map_or(0, |id| id.index + 1)
}

pub(in crate::raft) async fn replay(
    disk: &Arc<dyn Disk>,
    keys: &[DataKey],
    node: NodeId,
) -> Result<Replayed, OpenError> {
    let mut names = disk.list().await.map_err(|source| OpenError::io("", source))?;
    names.sort();
    let mut replayed = Replayed::default();
    let mut ends = BTreeMap::new();
    for name in &names {
        let Some(number) = segment_number(name) else { continue };
        let bytes = disk.read(name).await.map_err(|source| OpenError::io(name, source))?;
        let end = replayed.segment(name, number, &bytes, keys, node)?;
        ends.insert(number, end);
    }
    replayed.check_floor()?;
    if let Ok(bytes) = disk.read(COMMITTED).await
        && let Some(hint) = read_commit_hint(&bytes, keys)
    {
        check_end(&hint, &ends)?;
        replayed.known_committed = hint.committed;
        replayed.committed = hint.committed.filter(|committed| replayed.index.is_at(*committed));
    }
    Ok(replayed)
}

/// The hint's segment goes at least as far as it did then, if nothing newer has made it superfluous.
fn check_end(hint: &CommitHint, ends: &BTreeMap<u64, u64>) -> Result<(), OpenError> {
    let newer = ends.range(hint.segment + 1..).next().is_some();
    let found = ends.get(&hint.segment).copied().or_else(|| newer.then_some(hint.end)).unwrap_or_default();
    if found >= hint.end || is_planted(Bug::DamageTakenForTornTail) {
        return Ok(());
    }
    Err(OpenError::Corrupt {
        file: segment_name(hint.segment),
        offset: found,
        reason: format!(
            "nothing can be read from here on, though it went on to byte {}: its end is damaged",
            hint.end
        ),
    })
}

/// The file is not durable and may be anything; what it says was durable when it was written.
pub(in crate::raft) fn read_commit_hint(bytes: &[u8], keys: &[DataKey]) -> Option<CommitHint> {
    let frame = Scan::new(COMMITTED, bytes, keys).ok()?.next_frame().ok()??;
    let Ok(Marks::CommitHint(hint)) = codec::decode_record(&frame.content) else { return None };
    Some(hint)
}

impl Replayed {
    /// Take in a segment. Returns where it ends.
    fn segment(
        &mut self,
        name: &str,
        number: u64,
        bytes: &[u8],
        keys: &[DataKey],
        node: NodeId,
    ) -> Result<u64, OpenError> {
        let corrupt =
            |offset: u64, reason: String| OpenError::Corrupt { file: name.to_owned(), offset, reason };
        let mut scan = Scan::new(name, bytes, keys)?;
        if scan.number != number {
            return Err(corrupt(56, format!("it says that it is segment {}", scan.number)));
        }
        self.needs = self.needs.max(scan.needs);
        let oldest = self.index.segments.is_empty();
        self.index.segments.insert(number, Segment { key: scan.key(), under: scan.under, entries: false });
        let previous = std::mem::replace(&mut self.newest, number);
        let Some(head) = scan.next_frame()? else {
            // A segment appears as a whole with its head, so this is no torn tail.
            return Err(corrupt(64, "the segment's first record is damaged".into()));
        };
        if head.kind != Kind::Head {
            return Err(corrupt(head.offset, "the segment does not begin with a head".into()));
        }
        let Head::V1 { node: owner, vote, purged, last } =
            codec::decode_record(&head.content).map_err(|e| corrupt(head.offset, e.to_string()))?;
        if owner != node {
            return Err(OpenError::OtherNode { found: owner, expected: node });
        }
        self.vote = vote;
        if oldest {
            self.floor = after(last);
        }
        self.head(purged, last).map_err(|mut reason| {
            if !oldest {
                reason += &format!(
                    " (raft/{} is truncated, or a later segment is missing)",
                    segment_name(previous)
                );
            }
            corrupt(head.offset, reason)
        })?;
        while let Some(frame) = scan.next_frame()? {
            let offset = frame.offset;
            self.frame(number, frame).map_err(|reason| corrupt(offset, reason))?;
        }
        Ok(scan.end())
    }

    /// What older segments held must have been purged, or a segment is missing.
    fn check_floor(&self) -> Result<(), OpenError> {
        let purged = after(self.index.purged);
        if self.floor <= purged {
            return Ok(());
        }
        let first = self.index.segments.keys().next().copied().unwrap_or_default();
        Err(OpenError::Corrupt {
            file: segment_name(first),
            offset: 0,
            reason: format!(
                "the segments before it are missing: entries {purged} to {} are nowhere",
                self.floor - 1
            ),
        })
    }

    /// Bring the log to where it was when the segment was begun.
    fn head(&mut self, purged: Option<LogId>, last: Option<LogId>) -> Result<(), String> {
        if let Some(purged) = purged {
            self.index.purge(purged);
        }
        self.truncate(after(last));
        let in_older_segments = self.index.range().is_none() && self.floor > after(self.index.purged);
        let fits = if in_older_segments { self.floor == after(last) } else { self.index.last() == last };
        if fits {
            return Ok(());
        }
        Err(format!(
            "the log ended with {last:?} here, but the segments before end with {:?}",
            self.index.last()
        ))
    }

    fn truncate(&mut self, since: u64) {
        self.index.truncate(since);
        self.floor = self.floor.min(since);
    }

    /// Whether entries that begin here continue the log, or replace a part of it.
    fn fits(&self, index: u64) -> bool {
        match self.index.range() {
            // The oldest segment may have replaced entries that older, removed segments held.
            Some((first, last)) => index <= last + 1 && (index >= first || index <= self.floor),
            None => index <= self.floor.max(after(self.index.purged)),
        }
    }

    fn frame(&mut self, segment: u64, frame: Frame) -> Result<(), String> {
        let text = |error: CodecError| error.to_string();
        match frame.kind {
            Kind::Entries => {
                let Entries::V1(entries) = codec::decode_record(&frame.content).map_err(text)?;
                let first = entries.first().map(|entry| entry.log_id.index);
                if first != Some(frame.index) || !self.fits(frame.index) {
                    return Err(format!(
                        "entries from {first:?} on do not follow {:?}",
                        self.index.last().map(|last| last.index)
                    ));
                }
                let place = Place { segment, offset: frame.offset, len: frame.len };
                self.truncate(frame.index);
                self.index.append(entries, place);
            }
            Kind::Truncate => self.truncate(frame.index),
            Kind::Vote | Kind::Purge => match codec::decode_record(&frame.content).map_err(text)? {
                Marks::Vote(vote) => self.vote = Some(vote),
                Marks::Purge(upto) => self.index.purge(upto),
                Marks::CommitHint(_) => return Err("a record of another kind than it says".into()),
            },
            Kind::Head | Kind::Committed | Kind::Snapshot | Kind::Keys | Kind::Identity => {
                return Err(format!("a record of kind {:?} does not belong here", frame.kind));
            }
        }
        Ok(())
    }
}

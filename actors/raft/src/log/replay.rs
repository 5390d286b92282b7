//! Rebuilds the log from its segments at startup.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_faults::{Bug, is_injected};
use shoal_model::NodeId;
use shoal_model::version::ShoalVersion;
use shoal_wire::codec::{self, CodecError};

use crate::disk::Disk;
use crate::error::OpenError;
use crate::log::frame::{Frame, Kind, Scan};
use crate::log::index::{FrameLocation, Index, Segment};
use crate::log::key::DataKey;
use crate::log::snapshot;
use crate::log::type_config::Entry;
use crate::types::{LogId, Vote};

const PREFIX: &str = "log-";
/// Name of the file that stores the [`CommitHint`].
pub(crate) const COMMITTED: &str = "committed";

pub(crate) fn segment_name(number: u64) -> String {
    format!("{PREFIX}{number:016x}")
}

pub(crate) fn segment_number(name: &str) -> Option<u64> {
    let digits = name.strip_prefix(PREFIX)?;
    (digits.len() == 16).then(|| u64::from_str_radix(digits, 16).ok())?
}

/// Returns whether these file names include no log segment and no snapshot.
pub(crate) fn is_fresh(names: &[String]) -> bool {
    !names.iter().any(|name| segment_number(name).is_some() || name == snapshot::FILE)
}

/// The first record of a segment. It repeats the vote and log bounds, so that older segments can be
/// deleted.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Head {
    V1 { node: NodeId, vote: Option<Vote>, purged: Option<LogId>, last: Option<LogId> },
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Entries {
    V1(Vec<Entry>),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Marks {
    Vote(Vote),
    Purge(LogId),
    CommitHint(CommitHint),
}

/// Records the commit index and the end of the log in a separate file, which is rewritten without
/// an fsync after each durable log write. A log that ends earlier than recorded has lost data.
/// Without this hint, a corrupt last record would look like a write that a crash interrupted.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CommitHint {
    /// The last entry that was both in the log and committed.
    pub(crate) committed: Option<LogId>,
    /// Number of the newest segment.
    pub(crate) segment: u64,
    /// End offset of that segment.
    pub(crate) end: u64,
}

/// The log state recovered from disk.
#[derive(Default)]
pub(crate) struct Replayed {
    pub(crate) index: Index,
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    /// The committed entry according to the hint, even if the log does not contain it.
    pub(crate) known_committed: Option<LogId>,
    /// The oldest Shoal version that can read all segments.
    pub(crate) needs: ShoalVersion,
    /// Number of the newest segment.
    pub(crate) newest: u64,
    /// Entries below this index were in segments that no longer exist. By the end of the replay
    /// they must all have been purged.
    floor: u64,
}

/// Returns the index that follows this entry, or 0 for `None`.
fn after(log_id: Option<LogId>) -> u64 {
    log_id.map_or(0, |id| id.index + 1)
}

pub(crate) async fn replay(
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

/// Checks that the hint's segment is at least as long as recorded, unless it was deleted and a
/// newer one exists.
fn check_end(hint: &CommitHint, ends: &BTreeMap<u64, u64>) -> Result<(), OpenError> {
    let newer = ends.range(hint.segment + 1..).next().is_some();
    let found = ends.get(&hint.segment).copied().or_else(|| newer.then_some(hint.end)).unwrap_or_default();
    if found >= hint.end || is_injected(Bug::CorruptionTreatedAsTornTail) {
        return Ok(());
    }
    Err(OpenError::Corrupt {
        file: segment_name(hint.segment),
        offset: found,
        reason: format!("the end of the segment is damaged: expected records up to byte {}", hint.end),
    })
}

/// Decodes the commit hint. The file is not synced and may be garbage, but a valid hint describes
/// data that was already durable.
pub(crate) fn read_commit_hint(bytes: &[u8], keys: &[DataKey]) -> Option<CommitHint> {
    let frame = Scan::new(COMMITTED, bytes, keys).ok()?.next_frame().ok()??;
    let Ok(Marks::CommitHint(hint)) = codec::decode_record(&frame.content, ShoalVersion::BASE) else {
        return None;
    };
    Some(hint)
}

impl Replayed {
    /// Replays a segment and returns its end offset.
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
            return Err(corrupt(56, format!("the header has unexpected segment number {}", scan.number)));
        }
        self.needs = self.needs.max(scan.needs);
        let oldest = self.index.segments.is_empty();
        self.index.segments.insert(number, Segment { key: scan.key(), under: scan.under, entries: false });
        let previous = std::mem::replace(&mut self.newest, number);
        let Some(head) = scan.next_frame()? else {
            // A segment is created atomically with its first record, so this is corruption and not
            // a partial write.
            return Err(corrupt(64, "the segment's first record is damaged".into()));
        };
        if head.kind != Kind::Head {
            return Err(corrupt(head.offset, "the segment does not start with a head record".into()));
        }
        let Head::V1 { node: owner, vote, purged, last } =
            codec::decode_record(&head.content, ShoalVersion::BASE)
                .map_err(|e| corrupt(head.offset, e.to_string()))?;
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

    /// Checks that all entries before the oldest segment were purged. Otherwise a segment is
    /// missing.
    fn check_floor(&self) -> Result<(), OpenError> {
        let purged = after(self.index.purged);
        if self.floor <= purged {
            return Ok(());
        }
        let first = self.index.segments.keys().next().copied().unwrap_or_default();
        Err(OpenError::Corrupt {
            file: segment_name(first),
            offset: 0,
            reason: format!("earlier segments are missing (entries {purged} to {})", self.floor - 1),
        })
    }

    /// Applies a segment's `Head` record and checks that it matches the log replayed so far.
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
            "this segment continues from {last:?}, but the previous segments end at {:?}",
            self.index.last()
        ))
    }

    fn truncate(&mut self, since: u64) {
        self.index.truncate(since);
        self.floor = self.floor.min(since);
    }

    /// Returns whether entries starting at `index` extend the log or replace part of it.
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
                let Entries::V1(entries) =
                    codec::decode_record(&frame.content, ShoalVersion::BASE).map_err(text)?;
                let first = entries.first().map(|entry| entry.log_id.index);
                if first != Some(frame.index) || !self.fits(frame.index) {
                    return Err(format!(
                        "entries starting at index {} do not follow index {}",
                        first.unwrap_or(frame.index),
                        self.index.last().map_or(0, |last| last.index)
                    ));
                }
                let location = FrameLocation { segment, offset: frame.offset, len: frame.len };
                self.truncate(frame.index);
                self.index.append(entries, location);
            }
            Kind::Truncate => self.truncate(frame.index),
            Kind::Vote | Kind::Purge => {
                match codec::decode_record(&frame.content, ShoalVersion::BASE).map_err(text)? {
                    Marks::Vote(vote) => self.vote = Some(vote),
                    Marks::Purge(upto) => self.index.purge(upto),
                    Marks::CommitHint(_) => return Err("the record's content does not match its kind".into()),
                }
            }
            Kind::Head
            | Kind::Committed
            | Kind::Snapshot
            | Kind::Keys
            | Kind::Identity
            | Kind::Backup
            | Kind::Checkpoint => {
                return Err(format!("unexpected record kind {:?}", frame.kind));
            }
        }
        Ok(())
    }
}

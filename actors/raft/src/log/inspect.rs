//! Read-only access to the log files for external inspection, record by record as written. Nothing
//! is repaired or cross-checked.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::Arc;

use openraft::EntryPayload;
use ring::aead::LessSafeKey;
use shoal_model::version::ShoalVersion;
use shoal_model::{NodeId, UnlockKey};
use shoal_wire::codec;

use crate::log::frame::{self, FILE_HEADER, Kind, Scan};
use crate::log::key::DataKey;
use crate::log::key_ring;
use crate::log::replay::{self, Entries, Head, Marks};
use crate::log::type_config::Entry;
use crate::types::LogId;

/// Name of the key ring file.
pub const KEY: &str = key_ring::FILE;
/// Name of the snapshot file.
pub const SNAPSHOT: &str = crate::log::snapshot::FILE;
/// Name of the file that records the last committed entry. It is written without a sync.
pub const COMMITTED: &str = replay::COMMITTED;

/// Decodes the data keys from the contents of [`KEY`]. Tries plaintext first, then each of
/// `unlock_keys`.
#[must_use]
pub fn data_keys(bytes: &[u8], unlock_keys: &[UnlockKey]) -> Option<Arc<[DataKey]>> {
    let read = |unlock_key| key_ring::keys_of(bytes, unlock_key).ok();
    read(None).or_else(|| unlock_keys.iter().rev().find_map(|unlock_key| read(Some(unlock_key))))
}

/// Identifies a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId {
    pub index: u64,
    pub leader_term: LeaderTerm,
}

/// A term and its leader. Unlike standard Raft, openraft allows successive leaders within one term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaderTerm {
    pub term: u64,
    pub leader: NodeId,
}

impl std::fmt::Display for LeaderTerm {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.term.fmt(f)
    }
}

impl From<LogId> for EntryId {
    fn from(id: LogId) -> Self {
        let leader = id.leader_id;
        Self { index: id.index, leader_term: LeaderTerm { term: leader.term, leader: leader.node_id } }
    }
}

/// Summary of a log entry as it was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Written {
    pub at: EntryId,
    /// Hash of the entry's payload.
    pub payload_hash: u64,
    /// The voter sets, if this is a membership entry. There are two during joint consensus.
    pub voters: Option<Vec<BTreeSet<NodeId>>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// The start of a segment, with the log's state at that time.
    SegmentStart {
        node: NodeId,
        /// The last purged entry.
        purged: Option<EntryId>,
        /// The last entry in the log.
        last: Option<EntryId>,
    },
    /// Entries that replace any existing ones from their first index onwards.
    Entries(Vec<Written>),
    /// Entries from this index onwards were removed.
    Truncated(u64),
    /// Entries up to and including this one were purged.
    Purged(EntryId),
    /// A record that does not affect the entries.
    Other,
}

fn content_hash(entry: &Entry) -> u64 {
    let mut hash = DefaultHasher::new();
    match &entry.payload {
        EntryPayload::Blank => {}
        EntryPayload::Normal(batch) => hash.write(batch.bytes()),
        membership @ EntryPayload::Membership(_) => {
            hash.write(&codec::encode(membership, ShoalVersion::BASE).unwrap_or_default());
        }
    }
    hash.finish()
}

fn written(entry: &Entry) -> Written {
    let voters = match &entry.payload {
        EntryPayload::Membership(membership) => Some(membership.get_joint_config().clone()),
        _ => None,
    };
    Written { at: entry.log_id.into(), payload_hash: content_hash(entry), voters }
}

/// Incrementally reads a segment that may still be growing.
pub struct Segment {
    key: Arc<LessSafeKey>,
    offset: usize,
    counter: u64,
}

impl Segment {
    /// Returns whether `name` is a segment's file name.
    #[must_use]
    pub fn is_segment_name(name: &str) -> bool {
        replay::segment_number(name).is_some()
    }

    /// Starts reading a segment. Returns `None` if the header is invalid or its key is not in
    /// `keys`.
    #[must_use]
    pub fn open(name: &str, bytes: &[u8], keys: &[DataKey]) -> Option<Self> {
        let scan = Scan::new(name, bytes, keys).ok()?;
        Some(Self { key: scan.key(), offset: FILE_HEADER, counter: 0 })
    }

    /// Returns the next record, or `None` if there is none yet or it is unreadable.
    pub fn next(&mut self, bytes: &[u8]) -> Option<Record> {
        let frame = frame::open(&self.key, bytes.get(self.offset..)?, self.offset as u64)?;
        if frame.counter <= self.counter {
            return None;
        }
        let record = match frame.kind {
            Kind::Head => {
                let Head::V1 { node, purged, last, .. } =
                    codec::decode_record(&frame.content, ShoalVersion::BASE).ok()?;
                Record::SegmentStart {
                    node,
                    purged: purged.map(EntryId::from),
                    last: last.map(EntryId::from),
                }
            }
            Kind::Entries => {
                let Entries::V1(entries) = codec::decode_record(&frame.content, ShoalVersion::BASE).ok()?;
                Record::Entries(entries.iter().map(written).collect())
            }
            Kind::Truncate => Record::Truncated(frame.index),
            Kind::Purge => match codec::decode_record(&frame.content, ShoalVersion::BASE).ok()? {
                Marks::Purge(upto) => Record::Purged(upto.into()),
                Marks::Vote(_) | Marks::CommitHint(_) => return None,
            },
            Kind::Vote
            | Kind::Committed
            | Kind::Snapshot
            | Kind::Keys
            | Kind::Identity
            | Kind::Backup
            | Kind::Checkpoint => Record::Other,
        };
        self.offset += frame.len;
        self.counter = frame.counter;
        Some(record)
    }
}

/// Returns the last committed entry, given the contents of [`COMMITTED`].
#[must_use]
pub fn committed(bytes: &[u8], keys: &[DataKey]) -> Option<EntryId> {
    replay::read_commit_hint(bytes, keys)?.committed.map(EntryId::from)
}

/// Returns the index of the last entry included in a snapshot.
#[must_use]
pub fn snapshot_index(bytes: &[u8]) -> Option<u64> {
    frame::file_number(bytes)
}

//! In-memory index of the log entries' locations, with a cache of the newest entries.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use openraft::EntryPayload;
use ring::aead::LessSafeKey;

use crate::log::key::KeyId;
use crate::log::type_config::Entry;
use crate::types::LogId;

/// Size limit of the entry cache.
const CACHE_BYTES: usize = 4 << 20;

/// The location of a frame within a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FrameLocation {
    pub(crate) segment: u64,
    pub(crate) offset: u64,
    pub(crate) len: usize,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Slot {
    pub(crate) log_id: LogId,
    pub(crate) location: FrameLocation,
    pub(crate) bytes: usize,
}

#[derive(Default)]
pub(crate) struct Index {
    pub(crate) purged: Option<LogId>,
    slots: VecDeque<Slot>,
    cache: VecDeque<Entry>,
    cached: usize,
    bytes: usize,
    /// The existing segments, by number.
    pub(crate) segments: BTreeMap<u64, Segment>,
}

/// One of the files that make up the log.
#[derive(Clone)]
pub(crate) struct Segment {
    pub(crate) key: Arc<LessSafeKey>,
    /// ID of the data key that encrypts the segment.
    pub(crate) under: KeyId,
    /// Whether the segment has ever held entries.
    pub(crate) entries: bool,
}

/// Returns the approximate size of an entry in bytes.
pub(crate) fn size(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(batch) => 64 + batch.len(),
        EntryPayload::Blank => 64,
        EntryPayload::Membership(_) => 1024,
    }
}

impl Index {
    fn first(&self) -> Option<u64> {
        self.slots.front().map(|slot| slot.log_id.index)
    }

    pub(crate) fn last(&self) -> Option<LogId> {
        self.slots.back().map(|slot| slot.log_id).or(self.purged)
    }

    /// Returns the total size in bytes and the number of entries.
    pub(crate) fn volume(&self) -> (usize, usize) {
        (self.bytes, self.slots.len())
    }

    pub(crate) fn slot(&self, index: u64) -> Option<&Slot> {
        let at = usize::try_from(index.checked_sub(self.first()?)?).ok()?;
        self.slots.get(at)
    }

    /// Returns whether the log contains this entry or was purged exactly up to it.
    pub(crate) fn is_at(&self, log_id: LogId) -> bool {
        self.slot(log_id.index).map(|slot| slot.log_id).or(self.purged) == Some(log_id)
    }

    pub(crate) fn cached(&self, index: u64) -> Option<&Entry> {
        let first = self.cache.front()?.log_id.index;
        self.cache.get(usize::try_from(index.checked_sub(first)?).ok()?)
    }

    /// Returns the part of `start..end` that is in the log.
    pub(crate) fn clip(&self, start: u64, end: u64) -> std::ops::Range<u64> {
        let Some(first) = self.first() else { return 0..0 };
        let next = first + self.slots.len() as u64;
        start.max(first)..end.min(next).max(start.max(first))
    }

    /// Returns the first and last index, or `None` if the log is empty.
    pub(crate) fn range(&self) -> Option<(u64, u64)> {
        Some((self.first()?, self.slots.back()?.log_id.index))
    }

    /// Adds entries that were written at `location`, replacing any existing ones from their first
    /// index onwards.
    pub(crate) fn append(&mut self, entries: Vec<Entry>, location: FrameLocation) {
        if let Some(segment) = self.segments.get_mut(&location.segment) {
            segment.entries = true;
        }
        if let Some(first) = entries.first() {
            self.truncate(first.log_id.index);
        }
        for entry in entries {
            let bytes = size(&entry);
            self.slots.push_back(Slot { log_id: entry.log_id, location, bytes });
            self.bytes += bytes;
            self.cached += bytes;
            self.cache.push_back(entry);
        }
        while self.cached > CACHE_BYTES && self.cache.len() > 1 {
            if let Some(old) = self.cache.pop_front() {
                self.cached -= size(&old);
            }
        }
    }

    /// Removes entries from index `since` onwards.
    pub(crate) fn truncate(&mut self, since: u64) {
        while self.slots.back().is_some_and(|slot| slot.log_id.index >= since) {
            if let Some(slot) = self.slots.pop_back() {
                self.bytes -= slot.bytes;
            }
        }
        while self.cache.back().is_some_and(|entry| entry.log_id.index >= since) {
            if let Some(entry) = self.cache.pop_back() {
                self.cached -= size(&entry);
            }
        }
    }

    /// Removes entries up to and including `upto`.
    pub(crate) fn purge(&mut self, upto: LogId) {
        while self.slots.front().is_some_and(|slot| slot.log_id.index <= upto.index) {
            if let Some(slot) = self.slots.pop_front() {
                self.bytes -= slot.bytes;
            }
        }
        while self.cache.front().is_some_and(|entry| entry.log_id.index <= upto.index) {
            if let Some(entry) = self.cache.pop_front() {
                self.cached -= size(&entry);
            }
        }
        self.purged = self.purged.max(Some(upto));
    }

    /// Returns the segments other than `active` that can be deleted: leading segments with no
    /// remaining entries, and any that never held entries. Their other records are repeated in the
    /// first record (`Head`) of a later segment.
    ///
    /// A middle segment whose entries were all replaced is kept, because the `Head` records of
    /// later segments refer to those entries.
    pub(crate) fn dead_segments(&self, active: u64) -> Vec<u64> {
        let oldest = self.slots.iter().map(|slot| slot.location.segment).min().unwrap_or(active);
        self.segments
            .iter()
            .filter(|(number, segment)| **number != active && (**number < oldest || !segment.entries))
            .map(|(number, _)| *number)
            .collect()
    }
}

//! On-disk Raft log, implementing openraft's storage traits.

use parking_lot::{Mutex, MutexGuard};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use openraft::storage::{LogFlushed, LogState, RaftLogStorage};
use openraft::{AnyError, RaftLogReader};
use serde::Serialize;
use shoal_faults::{Bug, is_injected};
use shoal_model::version::ShoalVersion;
use shoal_model::{Backoff, NodeId};
use shoal_wire::codec;
use tokio::time::Instant;

use crate::disk::{Disk, is_full};
use crate::error::{KeyError, OpenError};
use crate::health::Health;
use crate::log::frame::{self, Kind, Sealer};
use crate::log::index::{FrameLocation, Index, Segment};
use crate::log::key::KeyId;
use crate::log::key_ring::KeyRing;
use crate::log::replay::{COMMITTED, CommitHint, Entries, Head, Marks, replay, segment_name};
use crate::log::snapshot::SnapshotStore;
use crate::log::type_config::{self, Entry, TypeConfig};
use crate::stats::Counters;
use crate::types::{LogId, RaftNode, StorageError, StorageIoError, Vote};

/// Size at which a segment is closed and a new one is started.
const SEGMENT_BYTES: u64 = 8 << 20;
/// Maximum size of the entries sent to a follower in one request. At least one entry is sent.
const READ_BYTES: usize = 1 << 20;

/// State shared between the log and its readers.
pub(crate) struct LogShared {
    index: Mutex<Index>,
    disk: Arc<dyn Disk>,
}

impl LogShared {
    fn index(&self) -> MutexGuard<'_, Index> {
        self.index.lock()
    }

    /// Returns the total size in bytes and the number of entries.
    pub(crate) fn volume(&self) -> (usize, usize) {
        self.index().volume()
    }

    /// Returns whether all segments on disk are encrypted with `key`.
    pub(crate) fn is_encrypted_with(&self, key: KeyId) -> bool {
        self.index().segments.values().all(|segment| segment.under == key)
    }

    /// Reads the existing entries in `start..end`, up to about `limit` bytes. The first entry is
    /// returned even if it exceeds the limit.
    #[expect(clippy::result_large_err, reason = "openraft's traits require this error type")]
    async fn read(&self, start: u64, end: u64, limit: usize) -> Result<Vec<Entry>, StorageError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let range = self.index().clip(start, end);
        let mut frame: Option<(FrameLocation, Vec<Entry>)> = None;
        for index in range {
            let slot = {
                let log = self.index();
                let Some(slot) = log.slot(index).copied() else { break };
                bytes += slot.bytes;
                if bytes > limit && !entries.is_empty() {
                    break;
                }
                if let Some(entry) = log.cached(index) {
                    entries.push(entry.clone());
                    continue;
                }
                slot
            };
            if frame.as_ref().is_none_or(|(location, _)| *location != slot.location) {
                frame = Some((slot.location, self.read_frame(slot.location).await.map_err(read_error)?));
            }
            let found = frame.iter().flat_map(|(_, frame)| frame).find(|entry| entry.log_id == slot.log_id);
            let Some(entry) = found else {
                return Err(read_error(format!("log entry {index} is missing from its indexed position")));
            };
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    async fn read_frame(&self, location: FrameLocation) -> Result<Vec<Entry>, String> {
        let name = segment_name(location.segment);
        let key = self.index().segments.get(&location.segment).map(|segment| Arc::clone(&segment.key));
        let key = key.ok_or_else(|| format!("log segment {name} no longer exists"))?;
        let bytes =
            self.disk.read_at(&name, location.offset, location.len).await.map_err(|e| e.to_string())?;
        let frame = frame::open(&key, &bytes, location.offset)
            .ok_or_else(|| format!("raft/{name} is corrupt at byte {}", location.offset))?;
        let Entries::V1(entries) =
            codec::decode_record(&frame.content, ShoalVersion::BASE).map_err(|e| e.to_string())?;
        Ok(entries)
    }
}

fn read_error(reason: impl ToString) -> StorageError {
    StorageIoError::read_logs(AnyError::error(reason.to_string())).into()
}

/// Reads entries for replication.
#[derive(Clone)]
pub(crate) struct LogReader(Arc<LogShared>);

/// The Raft log. Only openraft's core task writes to it, one operation at a time.
pub(crate) struct LogStore {
    shared: Arc<LogShared>,
    keys: Arc<KeyRing>,
    node: NodeId,
    health: Arc<Health>,
    counters: Arc<Counters>,
    /// The last persisted vote. See [`vote`](super::vote).
    pub(super) vote: Option<Vote>,
    committed: Option<LogId>,
    /// Last committed entry that was present in the local log when it was committed.
    known_committed: Option<LogId>,
    /// Minimum Shoal version that can read every entry ever written to this log.
    needs: ShoalVersion,
    segment: u64,
    sealer: Sealer,
    offset: u64,
    /// Whether the next write must start a new segment, for example after a failed write.
    closed: bool,
    /// File header and encryption state of the [`CommitHint`] file.
    hint_file: (Vec<u8>, Sealer),
    /// Snapshot store that must cover entries before they are purged.
    snapshots: Option<Arc<SnapshotStore>>,
    /// Bytes withheld from the disk when the simulator injects the bug `AckBeforeSync`. Otherwise
    /// empty.
    held_back: Vec<u8>,
}

/// Permanent write failure.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Codec(#[from] codec::CodecError),
    #[error("write aborted: the node is shutting down and the disk is full")]
    Stopping,
}

impl From<WriteError> for io::Error {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Io(error) => error,
            other => Self::other(other.to_string()),
        }
    }
}

impl LogStore {
    /// Replays the log from disk and starts a new segment.
    pub(crate) async fn open(
        disk: Arc<dyn Disk>,
        keys: Arc<KeyRing>,
        node: NodeId,
        health: Arc<Health>,
        counters: Arc<Counters>,
    ) -> Result<Self, OpenError> {
        let replayed = replay(&disk, &keys.all(), node).await?;
        let key = keys.newest();
        let (_, sealer) = Sealer::new(&key, 0, ShoalVersion::EARLIEST)?;
        let hint_file = Sealer::new(&key, 0, ShoalVersion::EARLIEST)?;
        let mut store = Self {
            shared: Arc::new(LogShared { index: Mutex::new(replayed.index), disk }),
            keys,
            node,
            health,
            counters,
            vote: replayed.vote.map(|vote| vote_at_start(vote, node)),
            committed: replayed.committed,
            known_committed: replayed.known_committed,
            needs: replayed.needs,
            segment: replayed.newest,
            sealer,
            offset: 0,
            closed: true,
            hint_file,
            snapshots: None,
            held_back: Vec::new(),
        };
        // Never append to an old segment after a restart. Its last record may be incomplete, and
        // overwriting it would reuse an encryption nonce.
        store.rotate().await.map_err(|error| OpenError::io(&segment_name(store.segment), error.into()))?;
        store.remove_dead().await;
        Ok(store)
    }

    /// Returns a committed entry that was durable but is now missing from both the log and the
    /// snapshot ending at `snapshot`, if any.
    ///
    /// Such an entry shows that the last record is corrupt and not merely a torn write.
    pub(crate) fn lost(&self, snapshot: Option<LogId>) -> Option<LogId> {
        let has = |last: Option<LogId>| last.map(|last| last.index);
        self.known_committed.filter(|known| Some(known.index) > has(self.last()).max(has(snapshot)))
    }

    /// Makes later purges wait until a snapshot in `snapshots` covers the purged entries.
    pub(crate) fn purge_behind(&mut self, snapshots: Arc<SnapshotStore>) {
        self.snapshots = Some(snapshots);
    }

    pub(crate) fn shared(&self) -> Arc<LogShared> {
        Arc::clone(&self.shared)
    }

    /// Returns a random ID that changes at every start, taken from the encryption salt of the
    /// [`CommitHint`] file.
    pub(crate) fn start_id(&self) -> u64 {
        frame::salt_number(&self.hint_file.0)
    }

    pub(crate) fn last(&self) -> Option<LogId> {
        self.shared.index().last()
    }

    pub(crate) fn purged(&self) -> Option<LogId> {
        self.shared.index().purged
    }

    /// Starts a new segment.
    async fn rotate(&mut self) -> Result<(), WriteError> {
        let number = self.segment + 1;
        let key = self.keys.newest();
        let (mut bytes, mut sealer) = Sealer::new(&key, number, self.needs)?;
        let (purged, last) = {
            let index = self.shared.index();
            (index.purged, index.last())
        };
        let head = Head::V1 { node: self.node, vote: self.vote, purged, last };
        bytes.extend(sealer.seal(Kind::Head, 0, &codec::encode(&head, ShoalVersion::BASE)?)?);
        let offset = bytes.len() as u64;
        self.shared.disk.replace(&segment_name(number), bytes).await?;
        if self.hint_file.1.under != sealer.under {
            self.hint_file = Sealer::new(&key, 0, ShoalVersion::EARLIEST)?;
        }
        let segment = Segment { key: sealer.key(), under: sealer.under, entries: false };
        self.shared.index().segments.insert(number, segment);
        (self.segment, self.sealer, self.offset, self.closed) = (number, sealer, offset, false);
        Ok(())
    }

    async fn try_write(
        &mut self,
        kind: Kind,
        index: u64,
        content: &[u8],
    ) -> Result<FrameLocation, WriteError> {
        // Also start a new segment if the data key changed, so that nothing more is written with
        // the old key.
        if self.closed || self.offset >= SEGMENT_BYTES || self.sealer.under != self.keys.newest_id() {
            self.rotate().await?;
        }
        let bytes = self.sealer.seal(kind, index, content)?;
        let location = FrameLocation { segment: self.segment, offset: self.offset, len: bytes.len() };
        // A failed or cancelled write may be partly on disk, so the next one needs a new segment.
        self.closed = true;
        let (at, bytes) = match is_injected(Bug::AckBeforeSync) {
            true => match self.hold_back(kind, bytes) {
                Some(all) => ((self.offset + location.len as u64).saturating_sub(all.len() as u64), all),
                None => {
                    self.closed = false;
                    self.offset += location.len as u64;
                    return Ok(location);
                }
            },
            false => (self.offset, bytes),
        };
        self.shared.disk.write(&segment_name(self.segment), at, bytes).await?;
        self.closed = false;
        self.offset += location.len as u64;
        Ok(location)
    }

    /// Buffers entries instead of writing them, for the simulator's injected bug `AckBeforeSync`.
    fn hold_back(&mut self, kind: Kind, bytes: Vec<u8>) -> Option<Vec<u8>> {
        self.held_back.extend(bytes);
        let holds = kind == Kind::Entries && self.held_back.len() < 8192;
        (!holds).then(|| std::mem::take(&mut self.held_back))
    }

    /// Writes a record durably. Retries while the disk is full.
    async fn write(&mut self, kind: Kind, index: u64, content: &[u8]) -> Result<FrameLocation, WriteError> {
        let started_at = Instant::now();
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
        self.health.busy(Some(started_at));
        let written = loop {
            match self.try_write(kind, index, content).await {
                Err(WriteError::Io(error)) if is_full(&error) => {
                    self.health.set_full(Some(format!("the manager's disk is full: {error}")));
                    if self.health.pause(backoff.next_delay()).await {
                        break Err(WriteError::Stopping);
                    }
                }
                other => break other,
            }
        };
        self.health.busy(None);
        match &written {
            Ok(location) => {
                self.health.set_full(None);
                self.write_hint();
                self.counters.fsync.record(started_at.elapsed());
                Counters::add(&self.counters.bytes_written, location.len as u64);
            }
            Err(error) => self.health.fail(error.to_string()),
        }
        written
    }

    /// Writes the commit hint (last committed entry and end of the durable log) without an fsync.
    fn write_hint(&mut self) {
        let hint = CommitHint { committed: self.known_committed, segment: self.segment, end: self.offset };
        let (header, sealer) = &mut self.hint_file;
        let hint = codec::encode(&Marks::CommitHint(hint), ShoalVersion::BASE).ok();
        if let Some(frame) = hint.and_then(|content| sealer.seal(Kind::Committed, 0, &content).ok()) {
            // Not durable: after a power loss the state lags until a leader sends the commit index.
            self.shared.disk.lazy_write(COMMITTED, [header.as_slice(), &frame].concat());
        }
    }

    pub(super) async fn mark<T: Serialize>(&mut self, kind: Kind, mark: &T) -> Result<(), WriteError> {
        let content = codec::encode(mark, ShoalVersion::BASE)?;
        self.write(kind, 0, &content).await.map(|_| ())
    }

    /// Appends entries durably.
    pub(crate) async fn write_entries(&mut self, entries: Vec<Entry>) -> Result<(), WriteError> {
        let Some(first) = entries.first().map(|entry| entry.log_id.index) else { return Ok(()) };
        let needs = type_config::needs(&entries);
        if needs > self.needs {
            // Start a new segment, whose header prevents older versions from opening it.
            (self.needs, self.closed) = (needs, true);
        }
        let record = Entries::V1(entries);
        let location =
            self.write(Kind::Entries, first, &codec::encode_record(&record, ShoalVersion::BASE)?).await?;
        let Entries::V1(entries) = record;
        self.shared.index().append(entries, location);
        Ok(())
    }

    /// Removes segment files that are no longer needed.
    async fn remove_dead(&self) {
        let dead = self.shared.index().dead_segments(self.segment);
        for number in dead {
            match self.shared.disk.remove(&segment_name(number)).await {
                Ok(()) => {
                    self.shared.index().segments.remove(&number);
                }
                // The next purge retries. Keep the later segments too, to avoid a gap in the log.
                Err(error) => {
                    tracing::warn!(%error, number, "failed to remove log segment");
                    break;
                }
            }
        }
    }

    /// Appends `membership` to the log in a new term, to force a cluster of only this node.
    pub(crate) async fn force_membership(
        &mut self,
        membership: openraft::Membership<NodeId, RaftNode>,
    ) -> Result<(), io::Error> {
        let last = self.last();
        let term =
            self.vote.map_or(0, |vote| vote.leader_id.term).max(last.map_or(0, |l| l.leader_id.term)) + 1;
        let vote = Vote::new(term, self.node);
        self.write_vote(vote).await?;
        let log_id = LogId::new(vote.leader_id, last.map_or(0, |last| last.index + 1));
        let entry = Entry { log_id, payload: openraft::EntryPayload::Membership(membership) };
        Ok(self.write_entries(vec![entry]).await?)
    }
}

/// Returns the vote to use at startup, clearing `committed` if this node was the leader.
///
/// Otherwise openraft would immediately resume leading in that term. The node's commit index may be
/// behind what it had acknowledged, causing stale reads, and the tail of its log may be lost. It
/// must win a new election, in which the other managers compare their logs with its log.
fn vote_at_start(vote: Vote, node: NodeId) -> Vote {
    Vote { committed: vote.committed && vote.leader_id.node_id != node, ..vote }
}

impl RaftLogReader<TypeConfig> for LogReader {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        let start = match range.start_bound() {
            Bound::Included(at) => *at,
            Bound::Excluded(at) => at + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(at) => at + 1,
            Bound::Excluded(at) => *at,
            Bound::Unbounded => u64::MAX,
        };
        self.0.read(start, end, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, StorageError> {
        self.0.read(start, end, READ_BYTES).await
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        LogReader(self.shared()).try_get_log_entries(range).await
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let index = self.shared.index();
        Ok(LogState { last_purged_log_id: index.purged, last_log_id: index.last() })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader(self.shared())
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let written = self.write_vote(*vote).await;
        written.map_err(|error| StorageIoError::write_vote(AnyError::error(error)).into())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        Ok(self.vote)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.committed = committed;
        if committed.is_some_and(|committed| self.shared.index().is_at(committed)) {
            self.known_committed = committed;
            self.write_hint();
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.committed)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let written = self.write_entries(entries).await;
        callback.log_io_completed(written.map_err(Into::into));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let written = self.write(Kind::Truncate, log_id.index, &[]).await.map(|_| ());
        written.map_err(|error| StorageIoError::write_logs(AnyError::error(error)))?;
        self.shared.index().truncate(log_id.index);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        // openraft purges entries as soon as it hands the snapshot to the state machine, which may
        // not have saved it yet. A crash in between would lose both.
        if let Some(snapshots) = self.snapshots.clone() {
            self.health.busy(Some(Instant::now()));
            let saved = snapshots.holds(log_id).await;
            self.health.busy(None);
            saved.map_err(|error| StorageIoError::write_logs(AnyError::error(error)))?;
        }
        let written = self.mark(Kind::Purge, &Marks::Purge(log_id)).await;
        written.map_err(|error| StorageIoError::write_logs(AnyError::error(error)))?;
        self.shared.index().purge(log_id);
        self.remove_dead().await;
        Ok(())
    }
}

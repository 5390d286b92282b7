//! The Raft state machine: applies committed entries and publishes the resulting state.

use parking_lot::{Mutex, RwLock};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use openraft::storage::RaftStateMachine;
use openraft::{AnyError, EntryPayload, RaftSnapshotBuilder, Snapshot};
use shoal_faults::{Bug, is_injected};
use shoal_model::Timestamp;
use shoal_state::store::{Command, Event, State};
use tokio::sync::{Notify, broadcast, watch};

use crate::batch::Batch;
use crate::log::image::Replicated;
use crate::log::outputs::Outputs;
use crate::log::snapshot::{SnapshotData, SnapshotError, SnapshotStore};
use crate::log::type_config::{Entry, TypeConfig};
use crate::stats::Counters;
use crate::types::{LogId, Reply, SnapshotMeta, StorageError, StorageIoError, StoredMembership};

/// Maximum number of event batches that a subscriber may lag behind.
const EVENT_BACKLOG: usize = 1024;

/// The applied state, shared with readers. It is updated once per batch of applied entries, in this
/// order: state, index, events.
pub(crate) struct View {
    state: RwLock<State>,
    last: Mutex<Option<LogId>>,
    /// Hash of the proposal deduplication table that belongs to this state.
    dedup_digest: AtomicU64,
    dedup_horizon: AtomicU64,
    pub(crate) applied: watch::Sender<u64>,
    pub(crate) events: broadcast::Sender<Arc<[Event]>>,
    pub(crate) outputs: Outputs,
    /// The state after the latest marker, until it is taken.
    marked: Mutex<Option<State>>,
    has_marked: Notify,
}

impl View {
    pub(crate) fn new() -> Self {
        Self {
            state: RwLock::default(),
            last: Mutex::default(),
            dedup_digest: AtomicU64::default(),
            dedup_horizon: AtomicU64::default(),
            applied: watch::Sender::new(0),
            events: broadcast::Sender::new(EVENT_BACKLOG),
            outputs: Outputs::default(),
            marked: Mutex::default(),
            has_marked: Notify::new(),
        }
    }

    /// Waits for a marker, and returns the state after it.
    pub(crate) async fn take_marked(&self) -> State {
        loop {
            if let Some(state) = self.marked.lock().take() {
                return state;
            }
            self.has_marked.notified().await;
        }
    }

    fn set_marked(&self, state: State) {
        *self.marked.lock() = Some(state);
        self.has_marked.notify_one();
    }

    pub(crate) fn state(&self) -> State {
        self.state.read().clone()
    }

    /// Returns the ID of the last applied entry.
    pub(crate) fn last(&self) -> Option<LogId> {
        *self.last.lock()
    }

    /// Returns the hash of the proposal deduplication table for the current state.
    pub(crate) fn dedup_digest(&self) -> u64 {
        self.dedup_digest.load(Relaxed)
    }

    /// Returns whether the deduplication table still recognizes, with a wide margin, every proposal
    /// that was applied after this log index.
    pub(crate) fn remembers_after(&self, index: u64) -> bool {
        self.dedup_horizon.load(Relaxed) <= index
    }

    fn publish(&self, Replicated { state, dedup }: &Replicated, last: Option<LogId>) {
        // Drop the old state outside the lock.
        let old = {
            let mut shown = self.state.write();
            std::mem::replace(&mut *shown, state.clone())
        };
        *self.last.lock() = last;
        self.dedup_digest.store(dedup.digest(), Relaxed);
        self.dedup_horizon.store(dedup.horizon(), Relaxed);
        self.applied.send_replace(last.map_or(0, |last| last.index));
        drop(old);
    }
}

pub(crate) struct StateMachine {
    view: Arc<View>,
    snapshots: Arc<SnapshotStore>,
    counters: Arc<Counters>,
    replicated: Replicated,
    last: Option<LogId>,
    membership: StoredMembership,
}

/// The leader's barriers are also empty, but have a term. They can be frequent.
fn is_marker(command: &Command) -> bool {
    command.writes.is_empty() && command.expects.is_empty() && command.term.is_none()
}

fn failed(error: &SnapshotError) -> StorageError {
    StorageIoError::write_snapshot(None, AnyError::error(error)).into()
}

impl StateMachine {
    pub(crate) fn new(
        view: Arc<View>,
        snapshots: Arc<SnapshotStore>,
        counters: Arc<Counters>,
        found: Option<(SnapshotMeta, Replicated)>,
    ) -> Self {
        let (meta, replicated) = found.unwrap_or_default();
        view.publish(&replicated, meta.last_log_id);
        Self {
            view,
            snapshots,
            counters,
            replicated,
            last: meta.last_log_id,
            membership: meta.last_membership,
        }
    }

    fn apply_batch(
        &mut self,
        log_id: LogId,
        batch: &Batch,
        events: &mut Vec<Event>,
        batch_time: &mut Option<Timestamp>,
    ) -> Reply {
        let Replicated { state, dedup } = &mut self.replicated;
        state.skip(log_id.index);
        let proposals = match batch.proposals() {
            Ok(proposals) => proposals,
            Err(reason) => {
                tracing::error!(index = log_id.index, reason, "failed to decode batch; skipping it");
                return Reply::Unreadable(reason);
            }
        };
        let has_marker = proposals.iter().any(|(_, command)| is_marker(command));
        let mut outcomes = Vec::with_capacity(proposals.len());
        for (id, mut command) in proposals {
            if is_injected(Bug::ApplyDependsOnBatching) {
                command.at = *batch_time.get_or_insert(command.at);
            }
            if let Some(known) = dedup.get(id).filter(|_| !is_injected(Bug::AppliedTwice)) {
                outcomes.push(known.clone());
                continue;
            }
            // Most commands come from the leader itself and have `term` set. They are never
            // retried, so they need no entry in the deduplication table.
            let may_be_retried = command.term.is_none();
            let applied = state.apply(log_id.index, log_id.leader_id.term, command).map(|applied| {
                events.extend(applied.events);
                self.view.outputs.offer(id, applied.results);
            });
            let outcome = (log_id.index, applied);
            if may_be_retried {
                dedup.insert(id, outcome.clone());
            }
            outcomes.push(outcome);
        }
        if has_marker {
            self.view.set_marked(state.clone());
        }
        Reply::Proposals(outcomes)
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        Ok((self.last, self.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Reply>, StorageError>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let mut replies = Vec::new();
        let mut events = Vec::new();
        let mut batch_time = None;
        for entry in entries {
            if is_injected(Bug::EventsDropped) {
                events.clear();
            }
            let log_id = entry.log_id;
            self.last = Some(log_id);
            replies.push(match entry.payload {
                EntryPayload::Normal(batch) => self.apply_batch(log_id, &batch, &mut events, &mut batch_time),
                EntryPayload::Blank => {
                    self.replicated.state.skip(log_id.index);
                    Reply::Nothing
                }
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(log_id), membership);
                    self.replicated.state.skip(log_id.index);
                    Reply::Nothing
                }
            });
        }
        self.view.publish(&self.replicated, self.last);
        if !events.is_empty() {
            // Sending fails only if there are no subscribers.
            let _ = self.view.events.send(events.into());
        }
        Ok(replies)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            snapshots: Arc::clone(&self.snapshots),
            replicated: self.replicated.clone(),
            last: self.last,
            membership: self.membership.clone(),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotData>, StorageError> {
        Ok(Box::new(SnapshotData::Decoded(Box::default())))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        received: Box<SnapshotData>,
    ) -> Result<(), StorageError> {
        let decoded = received.decode(self.replicated.state.clone()).await;
        let replicated = decoded.map_err(|error| failed(&error.into()))?;
        self.snapshots.install(meta, &replicated).await.map_err(|error| failed(&error))?;
        self.replicated = replicated;
        self.last = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.view.publish(&self.replicated, self.last);
        Counters::add(&self.counters.snapshots_installed, 1);
        // A snapshot has no events. An empty batch signals subscribers to reload the full state.
        let _ = self.view.events.send(Arc::new([]));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, StorageError> {
        let found = self.snapshots.read().await.map_err(|error| {
            StorageError::from(StorageIoError::read_snapshot(None, AnyError::error(&error)))
        })?;
        Ok(found
            .map(|(meta, reader)| Snapshot { meta, snapshot: Box::new(SnapshotData::Stored(reader.into())) }))
    }
}

/// Builds a snapshot of the state as of the builder's creation.
pub(crate) struct Builder {
    snapshots: Arc<SnapshotStore>,
    replicated: Replicated,
    last: Option<LogId>,
    membership: StoredMembership,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, StorageError> {
        let last_membership = match is_injected(Bug::SnapshotWithoutMembers) {
            true => StoredMembership::default(),
            false => self.membership.clone(),
        };
        let meta = SnapshotMeta {
            last_log_id: self.last,
            last_membership,
            snapshot_id: self.last.map_or_else(|| "empty".to_owned(), |last| last.to_string()),
        };
        let meta = self.snapshots.build(meta, &self.replicated).await.map_err(|error| failed(&error))?;
        // openraft uses only the description, and asks for the current snapshot when it sends one.
        Ok(Snapshot { meta, snapshot: Box::new(SnapshotData::Decoded(self.replicated.clone().into())) })
    }
}

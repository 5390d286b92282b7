//! Receives a snapshot from the leader. Each chunk is decoded on arrival, so the encoded snapshot
//! is never in memory. The state machine then saves the result under this manager's own key.

use std::time::Duration;

use openraft::Snapshot;
use shoal_state::store::State;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::log::image::Decoder;
use crate::log::sealed::CONTENT_BYTES_MAX;
use crate::log::snapshot::SnapshotData;
use crate::log::type_config::Raft;
use crate::message::SnapshotChunk;
use crate::types::{SnapshotMeta, Vote};

/// Time without a chunk after which a follower drops an incomplete snapshot.
const ABANDONED_AFTER: Duration = Duration::from_secs(120);

/// A snapshot of which some chunks have arrived.
struct Partial {
    /// The sender's vote and file.
    source: (Vote, u64),
    meta: SnapshotMeta,
    received: u64,
    last_chunk_at: Instant,
    decoder: Decoder,
}

/// Receives one snapshot at a time. The first chunk of another one replaces it.
#[derive(Default)]
pub(crate) struct IncomingSnapshot(Mutex<Option<Box<Partial>>>);

impl IncomingSnapshot {
    /// Handles a chunk, and returns this manager's vote. `known` is its current state.
    pub(crate) async fn receive(
        &self,
        raft: &Raft,
        known: State,
        chunk: SnapshotChunk,
    ) -> Result<Vote, String> {
        let SnapshotChunk { vote, meta, needs, file_id, offset, data, is_last } = chunk;
        // This also waits while an earlier snapshot is saved, so that they do not pile up.
        let ours =
            raft.with_raft_state(|state| *state.vote_ref()).await.map_err(|fatal| fatal.to_string())?;
        if ours > vote {
            return Ok(ours);
        }
        let (mut slot, source) = (self.0.lock().await, (vote, file_id));
        if offset == 0 {
            let decoder = Decoder::sharing(known, needs);
            *slot =
                Some(Box::new(Partial { source, meta, received: 0, last_chunk_at: Instant::now(), decoder }));
        }
        if !is_last && slot.as_ref().is_some_and(|it| it.source == source && offset < it.received) {
            return Ok(ours);
        }
        // If decoding fails or is cancelled, the partly updated snapshot is dropped.
        let partial = slot.take_if(|it| it.source == source && it.received == offset);
        let mut partial = partial.ok_or("the snapshot chunk does not continue the current transfer")?;
        for (number, part) in data.chunks(CONTENT_BYTES_MAX).enumerate() {
            if number > 0 {
                tokio::task::yield_now().await;
            }
            partial.decoder.push(part).map_err(|error| format!("failed to decode the snapshot: {error}"))?;
        }
        if !is_last {
            (partial.received, partial.last_chunk_at) = (offset + data.len() as u64, Instant::now());
            *slot = Some(partial);
            return Ok(ours);
        }
        let decoded = partial.decoder.finish().map(Box::new);
        let decoded = decoded.map_err(|error| format!("failed to decode the snapshot: {error}"))?;
        let snapshot = Snapshot { meta: partial.meta, snapshot: Box::new(SnapshotData::Decoded(decoded)) };
        let reply = raft.install_full_snapshot(vote, snapshot).await.map_err(|fatal| fatal.to_string())?;
        Ok(reply.vote)
    }

    /// Frees an incomplete snapshot whose sender has given up.
    pub(crate) fn drop_abandoned(&self) {
        if let Ok(mut slot) = self.0.try_lock() {
            slot.take_if(|partial| partial.last_chunk_at.elapsed() > ABANDONED_AFTER);
        }
    }
}

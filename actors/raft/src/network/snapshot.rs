//! Sends a snapshot to another manager. The file is decrypted and sent one chunk at a time.

use std::sync::Arc;
use std::time::Duration;

use openraft::error::{Fatal, StreamingError, Unreachable};
use openraft::{AnyError, Snapshot};
use shoal_model::NodeId;
use shoal_wire::Kind;
use tokio::time::{Instant, sleep};

use crate::log::sealed::Reader;
use crate::log::snapshot::SnapshotData;
use crate::log::type_config::TypeConfig;
use crate::message::{Chunk, ChunkReply, SnapshotChunk};
use crate::rpc::Net;
use crate::transport::TransportError;
use crate::types::{StorageError, StorageIoError, Vote};

/// Size at which a chunk is sent.
const CHUNK_BYTES: usize = 1 << 20;
/// Timeout for one chunk. There is none for the whole transfer, because its size is unlimited.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// The lowest expected rate at which a follower saves a snapshot, which extends the timeout of the
/// last chunk.
const SAVE_BYTES_PER_SECOND: u64 = 1 << 20;
/// Pauses before a chunk is sent again. Afterwards, the transfer starts from the beginning.
const RETRY_PAUSES: [Duration; 3] =
    [Duration::from_millis(50), Duration::from_millis(200), Duration::from_secs(1)];

pub(super) type SendError = StreamingError<TypeConfig, Fatal<NodeId>>;

fn unreadable(reason: impl ToString) -> SendError {
    StorageError::from(StorageIoError::read_snapshot(None, AnyError::error(reason.to_string()))).into()
}

/// Sends a snapshot, and returns the follower's vote. Unless that is higher than `vote`, the
/// follower has installed the snapshot or already had its entries.
pub(super) async fn send(
    net: &Net,
    (target, addr): (NodeId, &str),
    vote: Vote,
    Snapshot { meta, snapshot }: Snapshot<TypeConfig>,
) -> Result<Vote, SendError> {
    let SnapshotData::Stored(mut reader) = *snapshot else {
        return Err(unreadable("the snapshot is not on the disk"));
    };
    let accepts_term = move |ChunkReply::V1(theirs): &ChunkReply| *theirs <= vote;
    let mut offset = 0;
    loop {
        let data = next_chunk(&mut reader).await?;
        let (len, is_last) = (data.len() as u64, reader.is_finished());
        let (needs, file_id) = (reader.needs, reader.file_id);
        let chunk =
            SnapshotChunk { vote, meta: meta.clone(), needs, file_id, offset, data: data.into(), is_last };
        let saving = Duration::from_secs(if is_last { offset / SAVE_BYTES_PER_SECOND } else { 0 });
        let timeout = CHUNK_TIMEOUT + saving;
        let (chunk, mut pauses) =
            (Arc::new(Chunk::V1(chunk)), RETRY_PAUSES.into_iter().filter(move |_| offset > 0));
        let theirs = loop {
            let reply = net
                .call_checked(target, addr, Kind::RaftSnapshot, chunk.clone(), timeout, accepts_term)
                .await;
            let cancelled = |_| Err(TransportError::Failed("the request was cancelled".into()));
            match (reply.unwrap_or_else(cancelled), pauses.next()) {
                (Ok(ChunkReply::V1(theirs)), _) => break theirs,
                (Err(error @ TransportError::Rejected(_)), _) | (Err(error), None) => {
                    return Err(Unreachable::new(&error).into());
                }
                (Err(_), Some(pause)) => sleep(pause).await,
            }
        };
        if offset > 0 {
            *net.last_chunk_at.lock() = Some(Instant::now());
        }
        if is_last || theirs > vote {
            return Ok(theirs);
        }
        offset += len;
    }
}

async fn next_chunk(reader: &mut Reader) -> Result<Vec<u8>, SendError> {
    let mut data = Vec::new();
    while data.len() < CHUNK_BYTES
        && let Some(content) = reader.next().await.map_err(unreadable)?
    {
        data.extend(content);
    }
    Ok(data)
}

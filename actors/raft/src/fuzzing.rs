//! Fuzzing entry points for the decoders of Raft messages and on-disk records.

use serde::de::DeserializeOwned;
use shoal_model::version::ShoalVersion;
use shoal_wire::codec;

use super::message::{Append, AppendReply, Chunk, ChunkReply, VoteMessage, VoteReply};
use crate::batch::Batch;
use crate::log::image::Decoder;
use crate::log::replay::Entries;

fn read<T: DeserializeOwned>(bytes: &[u8]) {
    let _ = codec::decode::<T>(bytes, ShoalVersion::BASE);
}

/// Decodes a Raft message whose type is selected by the first byte.
pub fn message(data: &[u8]) {
    let Some((kind, body)) = data.split_first() else { return };
    match kind % 7 {
        0 => read::<Append>(body),
        1 => read::<AppendReply>(body),
        2 => read::<VoteMessage>(body),
        3 => read::<VoteReply>(body),
        4 => read::<Chunk>(body),
        5 => read::<ChunkReply>(body),
        _ => read::<Batch>(body),
    }
}

/// Decodes a decrypted log record or snapshot.
pub fn record(data: &[u8]) {
    let _ = codec::decode_record::<Entries>(data, ShoalVersion::BASE);
    let mut decoder = Decoder::sharing(shoal_state::store::State::default(), ShoalVersion::CURRENT);
    let _ = decoder.push(data).and_then(|()| decoder.finish());
}

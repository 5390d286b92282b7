//! The replicated state as a stream of bytes: the content of snapshots and backups, and what a
//! leader sends to a follower that lags behind its log.
//!
//! The stream is a list of items, each preceded by its length as a little-endian `u32`. Only one
//! item is in memory at a time, and the total size is unlimited.

use std::io;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use shoal_faults::{Bug, is_injected};
use shoal_model::version::ShoalVersion;
use shoal_state::store::{Record, RecordError, State, StateBuilder};
use shoal_wire::codec::{self, CodecError, RECORD_BYTES_MAX};

use crate::disk::Disk;
use crate::error::OpenError;
use crate::log::dedup::{DedupTable, Outcome};
use crate::log::sealed::{Header, Reader, Writer};

const LENGTH_BYTES: usize = size_of::<u32>();

/// The full replicated state, including the table that deduplicates proposals.
#[derive(Debug, Clone, Default)]
pub(crate) struct Replicated {
    pub(crate) state: State,
    pub(crate) dedup: DedupTable,
}

/// New variants must be appended.
#[derive(Serialize, Deserialize)]
enum Item {
    State(Record),
    /// An entry of the deduplication table. They are ordered by age.
    Proposal(u128, Outcome),
}

/// The reason that a stream cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error("invalid record of {0} bytes: expected at most {RECORD_BYTES_MAX}")]
    TooLarge(usize),
    #[error("the last record is incomplete")]
    Incomplete,
}

/// Builds the state from a stream that arrives in pieces of any size.
pub(crate) struct Decoder {
    version: ShoalVersion,
    builder: StateBuilder,
    dedup: DedupTable,
    /// Whether the records are only checked, and the result is unusable.
    only_checks: bool,
    /// The start of an incomplete item.
    pending: Vec<u8>,
}

impl Decoder {
    /// Creates a decoder for the format of `version`. Its result shares unchanged objects with
    /// `known`.
    pub(crate) fn sharing(known: State, version: ShoalVersion) -> Self {
        let (builder, dedup) = (StateBuilder::sharing(known), DedupTable::default());
        Self { version, builder, dedup, only_checks: false, pending: Vec::new() }
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<(), DecodeError> {
        self.pending.extend_from_slice(bytes);
        let mut rest = &self.pending[..];
        while let Some((len, tail)) = rest.split_first_chunk::<LENGTH_BYTES>() {
            let len = u32::from_le_bytes(*len) as usize;
            if len > RECORD_BYTES_MAX {
                return Err(DecodeError::TooLarge(len));
            }
            let Some((item, tail)) = tail.split_at_checked(len) else { break };
            match codec::decode_record(item, self.version)? {
                Item::State(record) if self.only_checks => self.builder.check(record)?,
                Item::State(record) => self.builder.add(record)?,
                Item::Proposal(..) if self.only_checks => {}
                Item::Proposal(id, outcome) => self.dedup.insert(id, outcome),
            }
            rest = tail;
        }
        let used = self.pending.len() - rest.len();
        self.pending.drain(..used);
        Ok(())
    }

    pub(crate) fn finish(self) -> Result<Replicated, DecodeError> {
        if !self.pending.is_empty() {
            return Err(DecodeError::Incomplete);
        }
        Ok(Replicated { state: self.builder.finish(), dedup: self.dedup })
    }

    /// Decodes the rest of a file.
    pub(crate) async fn read(mut self, reader: &mut Reader) -> Result<Replicated, OpenError> {
        while let Some(bytes) = reader.next().await? {
            self.push(&bytes).map_err(|error| reader.corrupt(error))?;
        }
        self.finish().map_err(|error| reader.corrupt(error))
    }
}

/// The reason that a file was not written. An existing file is unchanged or completely replaced.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SaveError {
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The new file could not have been loaded.
    #[error("verification failed: {0}")]
    Unreadable(String),
}

impl From<SaveError> for io::Error {
    fn from(error: SaveError) -> Self {
        match error {
            SaveError::Io(error) => error,
            other @ SaveError::Unreadable(_) => Self::other(other),
        }
    }
}

/// Creates or replaces the file `name` atomically and durably, and returns its size in bytes. The
/// new content is first read back from the disk and decoded.
pub(crate) async fn save<H: Serialize + DeserializeOwned + Send + Sync>(
    disk: &dyn Disk,
    name: &str,
    header: &Header<'_>,
    head: &H,
    replicated: &Replicated,
) -> Result<u64, SaveError> {
    let temporary = format!("{name}.tmp");
    disk.remove(&temporary).await?;
    let saved = async {
        let size = write(Writer::new(disk, &temporary, header, head)?, replicated, header.needs).await?;
        verify::<H>(disk, &temporary, header, &replicated.state).await?;
        disk.rename(&temporary, name).await?;
        Ok(size)
    };
    let saved = Box::pin(saved).await;
    if saved.is_err() {
        // Free the space, since the write may have failed on a full disk.
        let _ = disk.remove(&temporary).await;
    }
    saved
}

fn items(Replicated { state, dedup }: &Replicated) -> Box<dyn Iterator<Item = Item> + Send + '_> {
    let keeps_proposals = !is_injected(Bug::SnapshotWithoutDedupTable);
    let proposals = dedup.iter().filter(move |_| keeps_proposals);
    let proposals = proposals.map(|(id, outcome)| Item::Proposal(*id, outcome.clone()));
    Box::new(state.records().map(Item::State).chain(proposals))
}

async fn write(
    mut writer: Writer<'_>,
    replicated: &Replicated,
    version: ShoalVersion,
) -> Result<u64, SaveError> {
    for item in items(replicated) {
        let bytes =
            codec::encode_record(&item, version).map_err(|error| SaveError::Unreadable(error.to_string()))?;
        let len = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        writer.write(&len.to_le_bytes()).await?;
        writer.write(&bytes).await?;
    }
    Ok(writer.finish().await?)
}

async fn verify<H: DeserializeOwned>(
    disk: &dyn Disk,
    name: &str,
    header: &Header<'_>,
    state: &State,
) -> Result<(), SaveError> {
    let failed = |error| match error {
        OpenError::Io { source, .. } => SaveError::Io(source),
        OpenError::Corrupt { offset, reason, .. } => {
            SaveError::Unreadable(format!("{reason} at byte {offset}"))
        }
        other => SaveError::Unreadable(other.to_string()),
    };
    let (stream, keys) = (disk.stream(name).await?, std::slice::from_ref(header.key));
    let (_, mut reader) = Reader::open::<H>(name, stream, keys, header.kind).await.map_err(failed)?;
    let decoder = Decoder { only_checks: true, ..Decoder::sharing(state.clone(), reader.needs) };
    decoder.read(&mut reader).await.map(drop).map_err(failed)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn oversized_length_prefix_is_rejected() {
        let pushed = Decoder::sharing(State::default(), ShoalVersion::CURRENT).push(&u32::MAX.to_le_bytes());
        assert!(matches!(pushed, Err(DecodeError::TooLarge(_))));
    }

    #[test]
    fn stream_that_ends_within_a_record_is_rejected() {
        let mut decoder = Decoder::sharing(State::default(), ShoalVersion::CURRENT);
        decoder.push(&[3, 0, 0, 0, 0]).unwrap();
        assert!(matches!(decoder.finish(), Err(DecodeError::Incomplete)));
    }

    #[test]
    fn records_are_decoded_in_the_format_of_their_stream() {
        let mut service = shoal_state::testkit::service(1, "web");
        std::sync::Arc::make_mut(&mut service.spec.task).container.next_version_field = true;
        let item = Item::State(Record::Service(service.clone().into()));
        let bytes = codec::encode_record(&item, ShoalVersion::NEXT).unwrap();

        let mut decoder = Decoder::sharing(State::default(), ShoalVersion::NEXT);
        decoder.push(&u32::try_from(bytes.len()).unwrap().to_le_bytes()).unwrap();
        decoder.push(&bytes).unwrap();
        assert_eq!(decoder.finish().unwrap().state.service(service.id).unwrap().spec, service.spec);
    }

    proptest! {
        #[test]
        fn arbitrary_records_never_panic(bytes: Vec<u8>) {
            let len = u32::try_from(bytes.len()).unwrap().to_le_bytes();
            let _ = Decoder::sharing(State::default(), ShoalVersion::CURRENT).push(&[&len[..], &bytes].concat());
        }
    }
}

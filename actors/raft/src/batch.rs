//! The payload of a log entry: a batch of commands, kept encoded so that clones are cheap.

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use shoal_model::version::ShoalVersion;
use shoal_state::store::Command;
use shoal_wire::codec;

/// Maximum encoded size of one command.
pub(crate) const COMMAND_BYTES_MAX: usize = 1 << 20;
// Every manager can decode a committed command, although the decoder counts an integer of one byte
// as up to 16.
const _: () = assert!(COMMAND_BYTES_MAX * size_of::<u128>() <= codec::MESSAGE_BYTES_MAX);
/// Maximum total size of a batch's commands. A larger command gets a batch of its own.
pub(crate) const BATCH_BYTES: usize = 256 << 10;
/// Maximum number of commands in a batch.
pub(crate) const BATCH_COMMANDS: usize = 1024;

const FORMAT: u8 = 2;

/// A batch of encoded commands. Integers are little-endian. The layout is:
///
/// - the format version (u8)
/// - the oldest Shoal version that can read the batch, which is the format of its commands (u16)
/// - for each proposal, its ID (u128), the command's length (u32) and the command
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Batch(Bytes);

impl Batch {
    pub(crate) fn of<'a>(needs: ShoalVersion, proposals: impl IntoIterator<Item = (u128, &'a [u8])>) -> Self {
        let mut bytes = BytesMut::new();
        bytes.put_u8(FORMAT);
        bytes.put_u16_le(needs.number());
        for (id, command) in proposals {
            bytes.put_u128_le(id);
            // The length fits, because it was checked against `COMMAND_BYTES_MAX` when proposed.
            bytes.put_u32_le(u32::try_from(command.len()).unwrap_or(u32::MAX));
            bytes.put_slice(command);
        }
        Self(bytes.freeze())
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the oldest Shoal version that can read the batch.
    pub(crate) fn needs(&self) -> ShoalVersion {
        match *self.0 {
            [FORMAT, low, high, ..] => ShoalVersion::from_number(u16::from_le_bytes([low, high])),
            _ => ShoalVersion::EARLIEST,
        }
    }

    /// Decodes the proposals. The result, including any error, is the same on every manager.
    pub(crate) fn proposals(&self) -> Result<Vec<(u128, Command)>, String> {
        let version = self.needs();
        let decode =
            |(id, command)| Ok((id, codec::decode(command, version).map_err(|error| error.to_string())?));
        self.encoded()?.into_iter().map(decode).collect()
    }

    /// Splits the batch into its proposal IDs and encoded commands.
    fn encoded(&self) -> Result<Vec<(u128, &[u8])>, String> {
        let mut rest = match &*self.0 {
            [FORMAT, _, _, rest @ ..] => rest,
            other => return Err(format!("unknown batch version: {:?}", other.first())),
        };
        let mut proposals = Vec::new();
        while !rest.is_empty() {
            let (id, tail) =
                rest.split_first_chunk::<16>().ok_or("truncated batch: incomplete proposal ID")?;
            let (len, tail) = tail.split_first_chunk::<4>().ok_or("truncated batch: incomplete length")?;
            let len = u32::from_le_bytes(*len) as usize;
            let (command, tail) = tail.split_at_checked(len).ok_or("truncated batch: incomplete command")?;
            proposals.push((u128::from_le_bytes(*id), command));
            rest = tail;
        }
        Ok(proposals)
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Batch({} bytes)", self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn arbitrary_batches_never_panic(bytes: Vec<u8>) {
            let _ = Batch(bytes.clone().into()).proposals();
            let _ = codec::decode::<Batch>(&bytes, ShoalVersion::BASE);
        }
    }

    #[test]
    fn batch_round_trips() {
        let commands = vec![Command::default(), Command { term: Some(3), ..Command::default() }];
        for needs in [ShoalVersion::EARLIEST, ShoalVersion::new(1, 2)] {
            let bytes: Vec<_> = commands.iter().map(|c| codec::encode(c, needs).unwrap()).collect();
            let batch = Batch::of(needs, (1..).zip(bytes.iter().map(Vec::as_slice)));
            let again: Batch = codec::decode(&codec::encode(&batch, needs).unwrap(), needs).unwrap();
            assert_eq!((again.needs(), again.bytes()[0]), (needs, FORMAT));
            assert_eq!(again.proposals().unwrap(), (1..).zip(commands.clone()).collect::<Vec<_>>());
        }
    }

    #[test]
    fn truncated_batch_is_rejected() {
        let bytes = codec::encode(&Command::default(), ShoalVersion::EARLIEST).unwrap();
        let Batch(whole) = Batch::of(ShoalVersion::EARLIEST, [(1, bytes.as_slice())]);
        // The first three bytes are a batch without commands.
        for end in (0..whole.len()).filter(|end| *end != 3) {
            assert!(Batch(whole.slice(..end)).proposals().is_err(), "{end}");
        }
    }
}

//! The codec for all messages and stored data: bincode 2 via serde, little endian, with
//! variable-length integers and a size limit on every decode.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Maximum size of a message.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Maximum size of a snapshot or persisted record.
pub const RECORD_BYTES_MAX: usize = 1 << 30;

/// Failure to encode or decode a value.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    /// The input is malformed or exceeds the size limit.
    #[error("malformed {what}: {source}")]
    Decode { what: &'static str, source: bincode::error::DecodeError },
    /// The input has trailing bytes after the message.
    #[error("malformed {what}: {extra} trailing bytes")]
    Trailing { what: &'static str, extra: usize },
    /// The message exceeds a limit of its type.
    #[error("invalid {what}: expected at most {most} {unit}")]
    TooLarge { what: &'static str, most: usize, unit: &'static str },
    #[error("failed to encode {what}: {source}")]
    Encode { what: &'static str, source: bincode::error::EncodeError },
}

/// Encodes a value.
///
/// # Errors
/// Returns an error if the value's `Serialize` implementation fails.
pub fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    bincode::serde::encode_to_vec(value, bincode::config::standard())
        .map_err(|source| CodecError::Encode { what: std::any::type_name::<T>(), source })
}

/// Decodes a message of at most [`MESSAGE_BYTES_MAX`] bytes.
///
/// # Errors
/// Returns an error if the input is malformed, has trailing bytes or exceeds the limit.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    read::<T, MESSAGE_BYTES_MAX>(bytes)
}

/// Decodes a persisted record or snapshot of at most [`RECORD_BYTES_MAX`] bytes.
///
/// # Errors
/// Same as [`decode`].
pub fn decode_record<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    read::<T, RECORD_BYTES_MAX>(bytes)
}

/// Decodes a value from the start of `bytes` and ignores the rest.
///
/// # Errors
/// Returns an error if that prefix is malformed.
pub fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    let config = bincode::config::standard().with_limit::<MESSAGE_BYTES_MAX>();
    let decoded = bincode::serde::decode_from_slice(bytes, config);
    decoded
        .map(|(value, _)| value)
        .map_err(|source| CodecError::Decode { what: std::any::type_name::<T>(), source })
}

fn read<T: DeserializeOwned, const LIMIT: usize>(bytes: &[u8]) -> Result<T, CodecError> {
    let what = std::any::type_name::<T>();
    let config = bincode::config::standard().with_limit::<LIMIT>();
    let (value, used) = bincode::serde::decode_from_slice(bytes, config)
        .map_err(|source| CodecError::Decode { what, source })?;
    if used < bytes.len() {
        return Err(CodecError::Trailing { what, extra: bytes.len() - used });
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use shoal_core::store::{Command, State};

    use super::*;

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            let _ = decode::<Command>(&bytes);
            let _ = decode::<State>(&bytes);
        }
    }

    #[test]
    fn trailing_bytes_are_rejected() {
        let mut bytes = encode(&7u32).unwrap();
        bytes.push(0);
        assert!(matches!(decode::<u32>(&bytes), Err(CodecError::Trailing { extra: 1, .. })));
    }
}

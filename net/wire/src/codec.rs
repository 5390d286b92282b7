//! The codec for all messages and stored data: bincode 2 via serde, little endian, with
//! variable-length integers and a size limit. Each encoder has the same limit as its decoder.

use bincode::enc::write::SizeWriter;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Maximum size of a message.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Maximum size of a persisted record. A snapshot has any number of them.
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

/// Encodes a message that [`decode`] accepts.
///
/// # Errors
/// Returns an error if the message is too large, or if its `Serialize` implementation fails.
pub fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    write::<T, MESSAGE_BYTES_MAX>(value)
}

/// Encodes a persisted record that [`decode_record`] accepts.
///
/// # Errors
/// Returns an error if the record is too large, or if its `Serialize` implementation fails.
pub fn encode_record<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    write::<T, RECORD_BYTES_MAX>(value)
}

/// Decodes a message of at most [`MESSAGE_BYTES_MAX`] bytes.
///
/// # Errors
/// Returns an error if the input is malformed, has trailing bytes or exceeds the limit.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    read::<T, MESSAGE_BYTES_MAX>(bytes)
}

/// Decodes a persisted record of at most [`RECORD_BYTES_MAX`] bytes.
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

fn write<T: Serialize, const LIMIT: usize>(value: &T) -> Result<Vec<u8>, CodecError> {
    let (what, config) = (std::any::type_name::<T>(), bincode::config::standard());
    let failed = |source| CodecError::Encode { what, source };
    let bytes = bincode::serde::encode_to_vec(value, config).map_err(failed)?;
    // The decoder counts each integer at its full width, which is up to 16 times its encoded size.
    let mut counted = SizeWriter::default();
    if bytes.len() > LIMIT / size_of::<u128>() {
        bincode::serde::encode_into_writer(value, &mut counted, config.with_fixed_int_encoding())
            .map_err(failed)?;
    }
    if bytes.len().max(counted.bytes_written) > LIMIT {
        return Err(CodecError::TooLarge { what, most: LIMIT, unit: "bytes" });
    }
    Ok(bytes)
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
    use shoal_state::store::{Command, Record};

    use super::*;

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            let _ = decode::<Command>(&bytes);
            let _ = decode::<Record>(&bytes);
        }

        #[test]
        fn encoder_accepts_exactly_what_the_decoder_accepts(
            value in prop::collection::vec((0..200u64, prop::option::of(0..200u128), "[a-z]{0,9}"), 0..16),
        ) {
            let bytes = encode(&value).unwrap();
            let decoded = read::<Vec<(u64, Option<u128>, String)>, 256>(&bytes);
            prop_assert_eq!(write::<_, 256>(&value).is_ok(), decoded.is_ok());
        }
    }

    #[test]
    fn message_that_cannot_be_decoded_is_not_encoded() {
        let numbers = vec![0u128; MESSAGE_BYTES_MAX / 16];
        let bytes = encode_record(&numbers).unwrap();
        assert!(bytes.len() < MESSAGE_BYTES_MAX / 8 && decode::<Vec<u128>>(&bytes).is_err());
        assert!(matches!(encode(&numbers), Err(CodecError::TooLarge { .. })));
    }

    #[test]
    fn trailing_bytes_are_rejected() {
        let mut bytes = encode(&7u32).unwrap();
        bytes.push(0);
        assert!(matches!(decode::<u32>(&bytes), Err(CodecError::Trailing { extra: 1, .. })));
    }
}

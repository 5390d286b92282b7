//! The codec for all messages and stored data: bincode 2 via serde, little endian, with
//! variable-length integers and a size limit. Each encoder has the same limit as its decoder.
//!
//! The version of a format decides which [marked fields](shoal_model::fields) it has, so a value
//! must be decoded with the version that encoded it. A connection or a file's header supplies it.
//! Data that has neither uses the functions of [`tagged`](crate::tagged).

use bincode::enc::write::SizeWriter;
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_model::fields::{self, Mode};
use shoal_model::version::ShoalVersion;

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
    /// The value sets a field that the reader's version does not know, and must not be read without
    /// it.
    #[error("the data needs {needs} or later, but its reader runs {reader}: upgrade the reader")]
    TooNew { needs: ShoalVersion, reader: ShoalVersion },
    #[error("failed to encode {what}: {source}")]
    Encode { what: &'static str, source: bincode::error::EncodeError },
}

/// Encodes a message that [`decode`] accepts, in the format of `version`.
///
/// # Errors
/// Returns an error if the message is too large or too new for `version`, or if its `Serialize`
/// implementation fails.
pub fn encode<T: Serialize>(value: &T, version: ShoalVersion) -> Result<Vec<u8>, CodecError> {
    write(value, Mode::Format(version), MESSAGE_BYTES_MAX)
}

/// Encodes a persisted record that [`decode_record`] accepts.
///
/// # Errors
/// Same as [`encode`].
pub fn encode_record<T: Serialize>(value: &T, version: ShoalVersion) -> Result<Vec<u8>, CodecError> {
    write(value, Mode::Format(version), RECORD_BYTES_MAX)
}

/// Like [`encode`], but omits every field of a later version, regardless of its mark.
pub(crate) fn encode_lossy<T: Serialize>(value: &T, version: ShoalVersion) -> Result<Vec<u8>, CodecError> {
    write(value, Mode::Lossy(version), MESSAGE_BYTES_MAX)
}

/// Returns a copy of `value` in which every field of a later version has its default.
pub(crate) fn strip<T: Serialize + DeserializeOwned>(
    value: &T,
    version: ShoalVersion,
) -> Result<T, CodecError> {
    decode(&encode_lossy(value, version)?, version)
}

/// Returns the encoded size of a value with all of its fields, in bytes, for limits and estimates.
///
/// # Errors
/// Same as [`encode_record`].
pub fn size<T: Serialize>(value: &T) -> Result<usize, CodecError> {
    write(value, Mode::Lossy(ShoalVersion::CURRENT), RECORD_BYTES_MAX).map(|bytes| bytes.len())
}

/// Decodes a message of at most [`MESSAGE_BYTES_MAX`] bytes, in the format of `version`.
///
/// # Errors
/// Returns an error if the input is malformed, has trailing bytes or exceeds the limit.
pub fn decode<T: DeserializeOwned>(bytes: &[u8], version: ShoalVersion) -> Result<T, CodecError> {
    read::<T, MESSAGE_BYTES_MAX>(bytes, version)
}

/// Decodes a persisted record of at most [`RECORD_BYTES_MAX`] bytes.
///
/// # Errors
/// Same as [`decode`].
pub fn decode_record<T: DeserializeOwned>(bytes: &[u8], version: ShoalVersion) -> Result<T, CodecError> {
    read::<T, RECORD_BYTES_MAX>(bytes, version)
}

/// Decodes a value from the start of `bytes` and ignores the rest.
///
/// # Errors
/// Returns an error if that prefix is malformed.
pub fn decode_prefix<T: DeserializeOwned>(bytes: &[u8], version: ShoalVersion) -> Result<T, CodecError> {
    read_prefix::<T, MESSAGE_BYTES_MAX>(bytes, version).map(|(value, _)| value)
}

fn write<T: Serialize>(value: &T, mode: Mode, limit: usize) -> Result<Vec<u8>, CodecError> {
    let what = std::any::type_name::<T>();
    let config = bincode::config::standard();

    let (encoded, needs) = fields::with_mode(mode, || {
        let bytes = bincode::serde::encode_to_vec(value, config)?;
        // The decoder counts each integer at its full width, which is up to 16 times its encoded
        // size.
        let mut counted = SizeWriter::default();
        if bytes.len() > limit / size_of::<u128>() {
            bincode::serde::encode_into_writer(value, &mut counted, config.with_fixed_int_encoding())?;
        }
        Ok((bytes, counted.bytes_written))
    });
    let (bytes, counted) = encoded.map_err(|source| match mode {
        Mode::Format(reader) if needs.required() > reader => {
            CodecError::TooNew { needs: needs.required(), reader }
        }
        _ => CodecError::Encode { what, source },
    })?;

    if bytes.len().max(counted) > limit {
        return Err(CodecError::TooLarge { what, most: limit, unit: "bytes" });
    }
    Ok(bytes)
}

fn read<T: DeserializeOwned, const LIMIT: usize>(
    bytes: &[u8],
    version: ShoalVersion,
) -> Result<T, CodecError> {
    let (value, used) = read_prefix::<T, LIMIT>(bytes, version)?;
    if used < bytes.len() {
        return Err(CodecError::Trailing { what: std::any::type_name::<T>(), extra: bytes.len() - used });
    }
    Ok(value)
}

fn read_prefix<T: DeserializeOwned, const LIMIT: usize>(
    bytes: &[u8],
    version: ShoalVersion,
) -> Result<(T, usize), CodecError> {
    let config = bincode::config::standard().with_limit::<LIMIT>();
    let (decoded, _) =
        fields::with_mode(Mode::Format(version), || bincode::serde::decode_from_slice(bytes, config));
    decoded.map_err(|source| CodecError::Decode { what: std::any::type_name::<T>(), source })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde::Deserialize;
    use shoal_model::fields::{InfoSince, ManagersSince, Since};
    use shoal_state::store::{Command, Record};

    use super::*;

    const OLD: ShoalVersion = ShoalVersion::new(0, 3);
    const NEW: ShoalVersion = ShoalVersion::new(0, 4);

    /// Version 0.3 has only `first` and `last`.
    #[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
    struct Marked {
        first: u8,
        #[serde(with = "Since::<4>")]
        limit: Option<u8>,
        #[serde(with = "ManagersSince::<4>")]
        is_paused: bool,
        #[serde(default, with = "InfoSince::<4>")]
        notes: Vec<u8>,
        last: u8,
    }

    fn released() -> Marked {
        Marked { first: 1, last: 2, ..Marked::default() }
    }

    #[test]
    fn marked_fields_have_no_bytes_in_an_older_format() {
        let list = vec![released(), released()];
        assert_eq!(encode(&list, OLD).unwrap(), [2, 1, 2, 1, 2]);
        assert_eq!(decode::<Vec<Marked>>(&[2, 1, 2, 1, 2], OLD).unwrap(), list);
    }

    #[test]
    fn marked_fields_round_trip_in_their_own_format() {
        let value = Marked { limit: Some(7), is_paused: true, notes: vec![9], ..released() };
        let bytes = encode(&value, NEW).unwrap();
        assert_eq!(bytes, [1, 1, 7, 1, 1, 9, 2]);
        assert_eq!(decode::<Marked>(&bytes, NEW).unwrap(), value);
        assert_eq!(size(&value).unwrap(), bytes.len());
    }

    #[test]
    fn older_format_omits_only_informational_fields() {
        assert_eq!(encode(&Marked { notes: vec![9], ..released() }, OLD).unwrap(), [1, 2]);

        for value in [Marked { limit: Some(0), ..released() }, Marked { is_paused: true, ..released() }] {
            let encoded = encode(&Some(&value), OLD);
            assert!(matches!(encoded, Err(CodecError::TooNew { needs: NEW, reader: OLD })), "{encoded:?}");
            assert_eq!(strip(&value, OLD).unwrap(), released());
        }
    }

    #[test]
    fn marked_field_cannot_be_encoded_without_a_version() {
        encode(&released(), NEW).unwrap();
        let config = bincode::config::standard();
        assert!(bincode::serde::encode_to_vec(released(), config).is_err());
        assert!(bincode::serde::decode_from_slice::<Marked, _>(&[1, 2], config).is_err());
    }

    #[test]
    fn json_has_marked_fields_in_every_version() {
        let value = Marked { limit: Some(7), ..released() };
        let (json, _) = fields::with_mode(Mode::Format(OLD), || serde_json::to_string(&value).unwrap());
        assert_eq!(json, r#"{"first":1,"limit":7,"is_paused":false,"notes":[],"last":2}"#);

        let without_notes = json.replace(r#""notes":[],"#, "");
        assert_eq!(serde_json::from_str::<Marked>(&without_notes).unwrap(), value);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            let _ = decode::<Command>(&bytes, NEW);
            let _ = decode::<Record>(&bytes, NEW);
        }

        #[test]
        fn encoder_accepts_exactly_what_the_decoder_accepts(
            value in prop::collection::vec((0..200u64, prop::option::of(0..200u128), "[a-z]{0,9}"), 0..16),
        ) {
            let bytes = encode(&value, NEW).unwrap();
            let decoded = read::<Vec<(u64, Option<u128>, String)>, 256>(&bytes, NEW);
            prop_assert_eq!(write(&value, Mode::Format(NEW), 256).is_ok(), decoded.is_ok());
        }
    }

    #[test]
    fn message_that_cannot_be_decoded_is_not_encoded() {
        let numbers = vec![0u128; MESSAGE_BYTES_MAX / 16];
        let bytes = encode_record(&numbers, NEW).unwrap();
        assert!(bytes.len() < MESSAGE_BYTES_MAX / 8 && decode::<Vec<u128>>(&bytes, NEW).is_err());
        assert!(matches!(encode(&numbers, NEW), Err(CodecError::TooLarge { .. })));
    }

    #[test]
    fn trailing_bytes_are_rejected() {
        let mut bytes = encode(&7u32, NEW).unwrap();
        bytes.push(0);
        assert!(matches!(decode::<u32>(&bytes, NEW), Err(CodecError::Trailing { extra: 1, .. })));
    }
}

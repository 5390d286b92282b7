//! Records that name the version of their own format, for files and streams that have no header.
//!
//! A record in the format of 0.3 has no tag, as that version wrote it. Any other starts with the
//! byte 255 and the version's number as a little-endian `u16`. No variant, length, option or
//! integer wider than a byte starts with 255, so version 0.3 rejects such a record instead of
//! misreading it.

use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_model::version::ShoalVersion;

use crate::codec::{self, CodecError};

const MARKER: u8 = 255;

/// Encodes a record for a reader of `version`.
///
/// # Errors
/// Same as [`codec::encode_record`].
pub fn encode<T: Serialize>(value: &T, version: ShoalVersion) -> Result<Vec<u8>, CodecError> {
    let bytes = codec::encode_record(value, version)?;
    if version == ShoalVersion::BASE && bytes.first() != Some(&MARKER) {
        return Ok(bytes);
    }
    Ok([&[MARKER][..], &version.number().to_le_bytes(), &bytes].concat())
}

/// Encodes a record for an unknown reader, in the oldest format that can hold it. Informational
/// fields of later versions are omitted, so that they do not prevent a downgrade.
///
/// # Errors
/// Same as [`codec::encode_record`].
pub fn encode_oldest<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    let mut version = ShoalVersion::EARLIEST;
    loop {
        match encode(value, version) {
            Err(CodecError::TooNew { needs, .. }) => version = needs,
            result => return result,
        }
    }
}

/// Returns the version of a record's format.
#[must_use]
pub fn version(bytes: &[u8]) -> ShoalVersion {
    split(bytes).0
}

/// Decodes a record.
///
/// # Errors
/// Returns [`CodecError::TooNew`] if a later version has written it, and otherwise the errors of
/// [`codec::decode_record`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    let (version, record) = split(bytes);
    if version > ShoalVersion::CURRENT {
        return Err(CodecError::TooNew { needs: version, reader: ShoalVersion::CURRENT });
    }
    codec::decode_record(record, version)
}

fn split(bytes: &[u8]) -> (ShoalVersion, &[u8]) {
    match bytes {
        [MARKER, low, high, record @ ..] => {
            (ShoalVersion::from_number(u16::from_le_bytes([*low, *high])), record)
        }
        _ => (ShoalVersion::BASE, bytes),
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use shoal_model::ContainerSpec;
    use shoal_model::fields::{InfoSince, Since};

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Stored {
        V1 {
            id: u8,
            #[serde(with = "Since::<4>")]
            limit: u8,
            #[serde(with = "InfoSince::<4>")]
            note: u8,
        },
    }

    #[test]
    fn record_without_new_fields_has_the_bytes_of_the_first_release() {
        let bytes = encode_oldest(&Stored::V1 { id: 7, limit: 0, note: 9 }).unwrap();
        assert_eq!(bytes, [0, 7]);
        assert_eq!(decode::<Stored>(&bytes).unwrap(), Stored::V1 { id: 7, limit: 0, note: 0 });
    }

    #[test]
    fn record_with_a_new_field_names_its_version_and_is_rejected_by_the_first_release() {
        let stored = Stored::V1 { id: 7, limit: 8, note: 9 };
        let bytes = encode_oldest(&stored).unwrap();
        assert_eq!(bytes, [255, 4, 0, 0, 7, 8, 9]);
        assert_eq!(decode::<Stored>(&bytes).unwrap(), stored);
        assert!(codec::decode_prefix::<Stored>(&bytes, ShoalVersion::BASE).is_err());
    }

    #[test]
    fn record_of_a_later_version_is_rejected() {
        let spec = ContainerSpec { next_version_field: true, ..ContainerSpec::default() };
        let decoded = decode::<ContainerSpec>(&encode_oldest(&spec).unwrap());
        assert!(matches!(decoded, Err(CodecError::TooNew { needs: ShoalVersion::NEXT, .. })), "{decoded:?}");
    }

    #[test]
    fn value_that_starts_like_a_tag_round_trips() {
        let value = [MARKER, 4, 0, 1];
        assert_eq!(decode::<[u8; 4]>(&encode_oldest(&value).unwrap()).unwrap(), value);
    }
}

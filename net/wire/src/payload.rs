//! The bodies of requests and responses. Their format is known only once there is a connection, so
//! the transport encodes them.

use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_model::version::ShoalVersion;

use crate::codec::{self, CodecError};

/// A body that has yet to be encoded. `()` is the empty body.
pub trait Body: Sync {
    /// Encodes the body in the format of `version`.
    ///
    /// # Errors
    /// Same as [`codec::encode`].
    fn to_bytes(&self, version: ShoalVersion) -> Result<Vec<u8>, CodecError>;
}

impl<T: Serialize + Sync> Body for T {
    fn to_bytes(&self, version: ShoalVersion) -> Result<Vec<u8>, CodecError> {
        codec::encode(self, version)
    }
}

/// A node's report about itself. An older reader gets it without the fields of later versions,
/// regardless of their marks.
pub struct Report<'a, T>(pub &'a T);

impl<T: Serialize + Sync> Body for Report<'_, T> {
    fn to_bytes(&self, version: ShoalVersion) -> Result<Vec<u8>, CodecError> {
        codec::encode_lossy(self.0, version)
    }
}

/// Bytes that are not a message, such as padding. They are sent unchanged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Raw(pub Vec<u8>);

impl Body for Raw {
    fn to_bytes(&self, _: ShoalVersion) -> Result<Vec<u8>, CodecError> {
        Ok(self.0.clone())
    }
}

/// A received body, with the version of its format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Payload {
    pub bytes: Vec<u8>,
    pub version: ShoalVersion,
}

impl Payload {
    /// Decodes the body.
    ///
    /// # Errors
    /// Same as [`codec::decode`].
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, CodecError> {
        codec::decode(&self.bytes, self.version)
    }
}

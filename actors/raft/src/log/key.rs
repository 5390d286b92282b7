//! The data key that encrypts files on disk.

use std::fmt;
use std::sync::Arc;

use ring::aead::{AES_256_GCM, LessSafeKey, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use shoal_model::UnlockKey;

use crate::error::KeyError;

/// Identifies a key without revealing it.
pub type KeyId = [u8; 8];

/// A secret 256-bit key.
#[derive(Clone, PartialEq, Eq)]
pub struct DataKey([u8; 32]);

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DataKey(…)")
    }
}

/// The key ring's file is encrypted like any other, with the unlock key as its data key.
impl From<&UnlockKey> for DataKey {
    fn from(key: &UnlockKey) -> Self {
        Self(*key.bytes())
    }
}

impl DataKey {
    #[must_use]
    pub const fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Generates a random key.
    ///
    /// # Errors
    /// Returns an error if the system's random number generator fails.
    pub fn random() -> Result<Self, KeyError> {
        let mut bytes = [0; 32];
        SystemRandom::new().fill(&mut bytes).map_err(|_| KeyError::Random)?;
        Ok(Self(bytes))
    }

    pub(crate) const fn bytes(&self) -> &[u8; 32] {
        &self.0
    }

    pub(crate) fn id(&self) -> KeyId {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), b"shoal raft key id");
        let mut id = [0; 8];
        id.copy_from_slice(&tag.as_ref()[..8]);
        id
    }

    /// Derives a file's key with HKDF-SHA256. Each file has a random salt, so its nonces can be a
    /// simple counter.
    pub(crate) fn for_file(&self, salt: &[u8]) -> Option<Arc<LessSafeKey>> {
        let prk = Salt::new(HKDF_SHA256, salt).extract(&self.0);
        let okm = prk.expand(&[b"shoal raft file v1"], &AES_256_GCM).ok()?;
        Some(Arc::new(LessSafeKey::new(UnboundKey::from(okm))))
    }
}

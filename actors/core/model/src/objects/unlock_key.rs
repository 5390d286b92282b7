//! The key that unlocks the managers' data directories when autolock is enabled.

use std::fmt;

use rand::Rng;
use serde::{Deserialize, Serialize};

/// A 256-bit secret shared by all managers. It is part of the replicated state, so it is stored on
/// disk only within the encrypted data that it protects.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlockKey([u8; 32]);

impl fmt::Debug for UnlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UnlockKey(…)")
    }
}

impl UnlockKey {
    #[must_use]
    pub const fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Generates a new key. `rng` must be cryptographically secure.
    pub fn random(rng: &mut dyn Rng) -> Self {
        let mut bytes = [0; 32];
        rng.fill_bytes(&mut bytes);
        Self(bytes)
    }

    /// Returns the raw key.
    #[must_use]
    pub const fn bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the key after a cluster update. While autolock stays enabled, the key changes only
    /// if it is rotated.
    pub fn after_update(
        current: Option<&Self>,
        autolock: bool,
        rotates: bool,
        fresh: impl FnOnce() -> Self,
    ) -> Option<Self> {
        autolock.then(|| current.filter(|_| !rotates).cloned().unwrap_or_else(fresh))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unlock_key_is_created_rotated_or_removed_with_autolock_settings() {
        let (old, new) = (UnlockKey::new([1; 32]), UnlockKey::new([2; 32]));
        for (current, autolock, rotates, expected) in [
            (None, false, false, None),
            (None, false, true, None),
            (None, true, false, Some(&new)),
            (None, true, true, Some(&new)),
            (Some(&old), true, false, Some(&old)),
            (Some(&old), true, true, Some(&new)),
            (Some(&old), false, false, None),
            (Some(&old), false, true, None),
        ] {
            let next = UnlockKey::after_update(current, autolock, rotates, || new.clone());
            assert_eq!(
                next.as_ref(),
                expected,
                "wrong key for current={current:?}, autolock={autolock}, rotates={rotates}"
            );
        }
    }

    #[test]
    fn debug_output_hides_unlock_key() {
        assert_eq!(format!("{:?}", UnlockKey::new([7; 32])), "UnlockKey(…)");
    }
}

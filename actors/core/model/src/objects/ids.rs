//! Object IDs: 128 random bits, formatted as 25 base-36 characters. Each kind of object has its own
//! type, so IDs cannot be mixed up.

use std::fmt;
use std::str::FromStr;

use rand::Rng;
use serde::{Deserialize, Serialize};

/// Length of an ID in text form.
pub const ID_LEN: usize = 25;
const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";

/// Error returned when text is not 25 characters of `0-9a-z` with a value below 2^128.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid ID {0:?}: expected 25 characters from 0-9 and a-z")]
pub struct ParseIdError(pub String);

fn parse(text: &str) -> Result<u128, ParseIdError> {
    let bad = || ParseIdError(text.chars().take(64).collect());
    if text.len() != ID_LEN {
        return Err(bad());
    }
    text.bytes().try_fold(0u128, |acc, byte| {
        let digit = match byte {
            b'0'..=b'9' => byte - b'0',
            b'a'..=b'z' => byte - b'a' + 10,
            _ => return Err(bad()),
        };
        acc.checked_mul(36).and_then(|acc| acc.checked_add(digit.into())).ok_or_else(bad)
    })
}

const TWELVE_DIGITS: u128 = 36_u128.pow(12);

fn write(mut value: u128, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let mut text = [b'0'; ID_LEN];
    // Listings format many IDs and 128-bit division is slow, so convert 12 digits at a time in a
    // `u64`.
    for part in text.rchunks_mut(12) {
        let mut rest = (value % TWELVE_DIGITS) as u64;
        value /= TWELVE_DIGITS;
        for digit in part.iter_mut().rev() {
            *digit = DIGITS[(rest % 36) as usize];
            rest /= 36;
        }
    }
    f.pad(std::str::from_utf8(&text).map_err(|_| fmt::Error)?)
}

macro_rules! id {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(u128);

        impl $name {
            /// Generates a random ID.
            pub fn random(rng: &mut dyn Rng) -> Self {
                let mut bytes = [0; 16];
                rng.fill_bytes(&mut bytes);
                Self(u128::from_le_bytes(bytes))
            }
            /// Creates an ID from its raw value. Meant for tests and decoders.
            pub const fn from_u128(value: u128) -> Self {
                Self(value)
            }
            pub const fn as_u128(self) -> u128 {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write(self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write(self.0, f)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;
            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                parse(text).map(Self)
            }
        }
    )*};
}

id! {
    /// Identifies a cluster. Used as the organization in every certificate.
    ClusterId,
    /// Identifies a node. Used as its certificate's common name and as its Raft ID.
    NodeId,
    ServiceId,
    TaskId,
    NetworkId,
    /// Identifies a standalone container's attachment to overlay networks.
    AttachmentId,
    /// Identifies a secret or config.
    ContentId,
    /// Identifies a cluster container. The engine gives each of its copies another ID.
    ContainerId,
    /// Identifies a release of a stack.
    ReleaseId,
    /// Identifies a volume move.
    MoveId,
    /// Identifies one test of a backup.
    DrillId,
    /// Identifies one procedure that takes nodes out of service.
    DepartureId,
    /// Identifies one restore of a backup.
    RestoreId,
    /// Identifies the data of a local volume, whatever node has it.
    VolumeId,
}

/// Converts a small number to a node ID, for storage test suites that number their nodes.
impl From<u64> for NodeId {
    fn from(value: u64) -> Self {
        Self(value.into())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn id_round_trips_through_text(value: u128) {
            let id = TaskId::from_u128(value);
            prop_assert_eq!(id.to_string().len(), ID_LEN);
            prop_assert_eq!(id.to_string().parse::<TaskId>(), Ok(id));
        }

        #[test]
        fn id_order_matches_text_order(a: u128, b: u128) {
            let (a, b) = (NodeId::from_u128(a), NodeId::from_u128(b));
            prop_assert_eq!(a.cmp(&b), a.to_string().cmp(&b.to_string()));
        }
    }

    #[test]
    fn malformed_ids_are_rejected() {
        for text in
            ["", "abc", "zzzzzzzzzzzzzzzzzzzzzzzzz", "A000000000000000000000000", "é00000000000000000000000"]
        {
            assert!(text.parse::<NodeId>().is_err(), "{text}");
        }
    }
}

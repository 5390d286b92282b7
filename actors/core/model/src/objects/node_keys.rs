//! The public keys by which a node is recognized.
//!
//! A certificate only proves that a holder of the CA key signed it. Recording each node's key in
//! the replicated state prevents such a holder from impersonating a node.

use serde::{Deserialize, Serialize};

/// SHA-256 of a node's public key.
pub type KeyDigest = [u8; 32];

/// Maximum number of issued keys that the node has not used for a renewal yet.
const ISSUED_MAX: usize = 8;

/// The keys that a node may currently have.
///
/// Each renewal replaces the key, but managers cannot know whether the node received and stored
/// the new certificate. The previous key therefore stays valid until the next renewal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeKeys {
    /// The key with which the node joined or requested its latest renewal.
    proven: KeyDigest,
    /// Keys issued in renewals that were authenticated with `proven`, oldest first. There are
    /// several if responses were lost or a delayed request was committed late.
    issued: Vec<KeyDigest>,
}

impl NodeKeys {
    #[must_use]
    pub const fn new(key: KeyDigest) -> Self {
        Self { proven: key, issued: Vec::new() }
    }

    #[must_use]
    pub fn contains(&self, key: &KeyDigest) -> bool {
        self.proven == *key || self.issued.contains(key)
    }

    /// Returns the keys after a renewal in which the node authenticated with `proven` and received
    /// a certificate for `issued`, or `None` if `proven` is not one of the node's keys.
    ///
    /// If `proven` and `issued` are equal, all keys stay valid. A node renews this way while its
    /// current key has not been written to disk.
    #[must_use]
    pub fn renewed(&self, proven: KeyDigest, issued: KeyDigest) -> Option<Self> {
        if !self.contains(&proven) {
            return None;
        }
        let is_retry = proven == self.proven || proven == issued;
        let mut keys = if is_retry { self.clone() } else { Self::new(proven) };
        if !keys.contains(&issued) {
            keys.issued.push(issued);
            keys.issued.drain(..keys.issued.len().saturating_sub(ISSUED_MAX));
        }
        Some(keys)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const fn key(number: u8) -> KeyDigest {
        [number; 32]
    }

    #[test]
    fn certificate_renewal_with_unknown_key_is_rejected() {
        assert_eq!(NodeKeys::new(key(1)).renewed(key(9), key(9)), None);
    }

    #[test]
    fn renewing_with_new_key_revokes_old_key_and_other_keys_issued_to_it() {
        let keys = NodeKeys::new(key(1)).renewed(key(1), key(2)).unwrap();
        let keys = keys.renewed(key(1), key(9)).unwrap();
        assert!([1, 2, 9].iter().all(|number| keys.contains(&key(*number))));
        let keys = keys.renewed(key(2), key(3)).unwrap();
        assert_eq!([1, 2, 3, 9].map(|number| keys.contains(&key(number))), [false, true, true, false]);
    }

    #[derive(Debug, Clone, Copy)]
    enum Step {
        Renew { is_received: bool, is_stored: bool },
        Restart,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            3 => any::<(bool, bool)>()
                .prop_map(|(is_received, is_stored)| Step::Renew { is_received, is_stored }),
            1 => Just(Step::Restart),
        ]
    }

    proptest! {
        #[test]
        fn node_key_stays_valid_despite_lost_renewal_responses_and_restarts(
            steps in prop::collection::vec(step(), 0..200)
        ) {
            let (mut memory, mut disk) = (key(0), key(0));
            let mut keys = NodeKeys::new(memory);
            for (step, number) in steps.into_iter().zip(1u8..) {
                match step {
                    Step::Restart => memory = disk,
                    Step::Renew { is_received, is_stored } => {
                        let next = if memory == disk { key(number) } else { memory };
                        keys = keys.renewed(memory, next).unwrap();
                        if is_received {
                            memory = next;
                            disk = if is_stored { next } else { disk };
                        }
                    }
                }
                prop_assert!(keys.contains(&memory) && keys.contains(&disk));
                prop_assert!(keys.issued.len() <= ISSUED_MAX);
            }
        }
    }
}

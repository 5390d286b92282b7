//! Public key infrastructure: the cluster CA, node certificates, TLS and signatures.

pub mod ca;
pub mod identity;
pub mod life_proof;
pub(crate) mod manager_keys;
pub mod next_root;
pub mod peer;
pub(crate) mod reauthentication;
pub(crate) mod signature;
pub(crate) mod tls;

/// Returns the SHA-256 digest of `bytes`, such as a root certificate or the secret of a token.
#[must_use]
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut digest = [0; 32];
    digest.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref());
    digest
}

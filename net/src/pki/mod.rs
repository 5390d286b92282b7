//! Public key infrastructure: the cluster CA, node certificates, TLS and signatures.

pub mod ca;
pub mod identity;
pub mod life_proof;
pub mod next_root;
pub mod peer;
pub(crate) mod signature;
pub(crate) mod tls;
pub mod unverified;
pub mod web;

use std::sync::Arc;

use crate::pki::identity::Credentials;
pub use crate::pki::tls::crypto_provider;

/// How the client authenticates itself and verifies the server.
#[derive(Debug, Clone)]
pub enum Proof {
    /// Presents this certificate and verifies the server against the same roots.
    Certificate(Arc<Credentials>),
    /// Presents no certificate and requires the server's root certificate to have this digest.
    Pinned([u8; 32]),
    /// Presents no certificate and verifies the server against only these roots of a peer cluster,
    /// in DER format.
    PeerRoots(Vec<Vec<u8>>),
}

/// Returns the SHA-256 digest of `bytes`, such as a root certificate or the secret of a token.
#[must_use]
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut digest = [0; 32];
    digest.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref());
    digest
}

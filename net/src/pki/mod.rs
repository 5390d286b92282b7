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

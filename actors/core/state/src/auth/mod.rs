//! The cluster's authorization model. A credential identifies a principal, a principal has grants,
//! and everything that no grant allows is denied. A user is a token that also has a role, which
//! gives it permissions in the Docker API and the dashboard.

mod authenticate;
#[cfg(test)]
pub(crate) mod tests;

pub use authenticate::{Claim, Sender, may_revoke, network_grants};

pub use crate::tables::auth::*;

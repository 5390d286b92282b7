//! The cluster's authorization model. A credential identifies a principal, a principal has grants,
//! and everything that no grant allows is denied.

mod authenticate;
mod grants;
mod model;
#[cfg(test)]
mod tests;
mod tokens;

pub use authenticate::{Claim, Sender, may_revoke, network_grants};
pub use model::{Access, Caller, Credential, Denied, Grant, Grants, NamePattern, Principal, Resource, Token};
pub use tokens::{TokenError, TokenWrite, Tokens, check_token_name};

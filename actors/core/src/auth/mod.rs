//! The cluster's authorization model. A credential identifies a principal, a principal has grants,
//! and everything that no grant allows is denied. A user is a token that also has a role, which
//! gives it permissions in the Docker API and the dashboard.

mod audit;
mod authenticate;
pub mod dns_names;
mod grants;
mod model;
mod remote;
mod roles;
mod sequence;
pub mod stacks;
#[cfg(test)]
pub(crate) mod tests;
mod tokens;

pub use audit::{AUDIT_RECORDS_MAX, AuditKind, AuditLog, AuditRecord};
pub use authenticate::{Claim, Sender, may_revoke, network_grants};
pub use model::{Access, Caller, Credential, Denied, Grant, Grants, NamePattern, Principal, Resource, Token};
pub use remote::RemoteApi;
pub use roles::{HIDDEN, Permission, Role, STACK_LABEL, User, stack_of};
pub use sequence::{ChangeCounts, Sequence};
pub use tokens::{TokenError, TokenWrite, Tokens, check_token_name};

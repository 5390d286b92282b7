//! Tokens, users, the TLS API and the audit log.

mod audit;
mod model;
mod remote;
mod roles;
mod tokens;

pub use audit::{AUDIT_RECORDS_MAX, AuditLog};
pub use model::{Caller, Credential, Denied, Principal, Token};
pub use remote::RemoteApi;
pub use roles::{HIDDEN, Permission, Role, User};
pub use tokens::{InvalidName, TokenError, TokenRecord, TokenWrite, Tokens, check_token_name};

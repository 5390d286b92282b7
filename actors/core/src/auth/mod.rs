//! The cluster's authorization model. A credential identifies a principal, a principal has grants,
//! and everything that no grant allows is denied.

mod model;

pub use model::{Access, Caller, Credential, Denied, Grant, Grants, NamePattern, Principal, Resource, Token};

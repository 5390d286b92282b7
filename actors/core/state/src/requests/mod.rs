//! The requests to the catalog and the key-value store, and their responses.

mod request;
mod response;

pub use request::{Blocking, Consistency, Mutation, Operation, Query, Request, Source};
pub use response::{Body, RequestError, Response};

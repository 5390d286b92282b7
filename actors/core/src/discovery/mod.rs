//! Requests to the catalog and the key-value store. The Consul API, workers and peer datacenters
//! all use these types, so a request is authorized and evaluated in one place.

mod request;
mod response;

pub use request::{Blocking, Consistency, Mutation, Operation, Query, Request, Source};
pub use response::{Body, RequestError, Response};

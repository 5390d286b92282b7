//! Tests the request path in one process, from a client's bytes to a stub task and back. See
//! [`fixture`].

mod dashboard;
mod fixture;
mod routing;
mod streaming;
mod tasks;

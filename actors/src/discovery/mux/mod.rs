//! Carries all requests of a worker to a manager on one stream, because a worker may open only a
//! few streams and blocking queries stay open for minutes.

mod client;
mod serve;
#[cfg(test)]
mod tests;

pub(super) use client::{Client, Failure};
pub(crate) use serve::serve;

/// Maximum size of a request's frame.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// Maximum number of open requests on a stream.
const REQUESTS_MAX: usize = 8_192;

//! The frames of the stream on which a worker forwards catalog and key-value requests.

use serde::{Deserialize, Serialize};
use shoal_state::discovery::{Request, RequestError, Response};

/// A frame from the worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiscoveryCall {
    /// A request, with an ID that no open request on the stream has.
    Request(u64, Box<Request>),
    /// Cancels the read with this ID. Its response may still arrive.
    Cancel(u64),
    Ping,
}

/// A frame from the manager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiscoveryReply {
    Response(u64, Result<Response, RequestError>),
    /// The response to a ping. It is also the first frame, which accepts the stream.
    Pong,
}

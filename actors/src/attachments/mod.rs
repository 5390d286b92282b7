//! Performs I/O for the network attachments of standalone containers. The decision logic is in
//! [`shoal_agent::attach`].
//!
//! - `local`: a node requests attachments and sets up host networking for them.
//! - `held` and `resolvers`: the attachments on this host, and their DNS configuration.
//! - `server`: a manager commits the requests.

mod held;
mod local;
mod resolvers;
mod server;

pub(crate) use local::Attachments;
pub(crate) use server::AttachmentServer;

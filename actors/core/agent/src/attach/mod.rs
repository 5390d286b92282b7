//! Rules for attaching standalone containers to overlay networks.
//!
//! Each container runs on one node's Docker Engine. The managers store its attachment: its
//! networks, addresses and aliases. This module validates a node's attachment requests and detects
//! stale attachments.

mod names;
mod request;
#[cfg(test)]
mod tests;
mod tracker;

pub use names::{takeover_warning, warnings};
pub use request::{AttachError, AttachRequest, Plan, plan};
pub use tracker::{AttachmentTracker, CREATION_TIMEOUT, StandaloneContainer, Step, state_reports};

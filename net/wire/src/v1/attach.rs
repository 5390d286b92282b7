//! Messages for attaching standalone containers to overlay networks.

use std::sync::Arc;

use shoal_model::Attachment;

use super::Outcome;

/// Attachment request for the caller's own containers. The caller is identified by its certificate.
pub use shoal_agent::attach::AttachRequest;

/// The current state of the requested attachments.
pub type AttachResponse = Outcome<Vec<Arc<Attachment>>>;

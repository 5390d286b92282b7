//! Limits for a node's response to a create request. The node is untrusted.

use shoal_agent::task::{CreateFailure, EngineCreated};
use shoal_model::sanitize_text;

const WARNINGS_MAX: usize = 16;

/// Truncates the messages in a response, and replaces a status that is not an HTTP error with 500.
/// The store validates the engine ID.
///
/// # Errors
/// Returns the sanitized failure if `response` is a failure.
pub fn sanitize_response(
    response: Result<EngineCreated, CreateFailure>,
) -> Result<EngineCreated, CreateFailure> {
    match response {
        Ok(EngineCreated { engine_id, warnings }) => Ok(EngineCreated {
            engine_id: sanitize_text(&engine_id),
            warnings: warnings.iter().take(WARNINGS_MAX).map(|text| sanitize_text(text)).collect(),
        }),
        Err(CreateFailure::Rejected { status, message }) => Err(CreateFailure::Rejected {
            status: if (400..600).contains(&status) { status } else { 500 },
            message: sanitize_text(&message),
        }),
        Err(CreateFailure::Unknown(message)) => Err(CreateFailure::Unknown(sanitize_text(&message))),
    }
}

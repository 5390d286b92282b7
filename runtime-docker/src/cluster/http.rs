//! Engine requests with a raw JSON body. The client library would drop the fields that it does not
//! know, and always uses its own API version.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use shoal_agent::task::CreateFailure;

use super::rejected;
use crate::raw::{Error, Request, Response};

/// Sends a POST request and returns the JSON body of a successful response.
pub(super) async fn post(socket: &str, target: &str, body: &Value) -> Result<Value, CreateFailure> {
    classify(Request::post(target, Some(body)).send(socket).await)
}

pub(super) fn classify(result: Result<Response, Error>) -> Result<Value, CreateFailure> {
    let response = result.map_err(|error| match error {
        Error::InvalidTarget => rejected(400, error.to_string()),
        Error::Connect(_) => rejected(503, format!("failed to connect to the container engine: {error}")),
        Error::Incomplete => {
            CreateFailure::Unknown("the container engine sent an incomplete response".into())
        }
        _ => CreateFailure::Unknown(format!("failed to call the container engine: {error}")),
    })?;
    let body: Value = response.json().unwrap_or_default();
    if (200..300).contains(&response.status) {
        return Ok(body);
    }
    // API versions before 1.24 send errors as plain text.
    let text = String::from_utf8_lossy(&response.body);
    Err(rejected(response.status, body["message"].as_str().unwrap_or(&text).trim()))
}

/// Percent-encodes a path segment or query value.
pub(super) fn escape(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'_').remove(b'-');
    utf8_percent_encode(text, ESCAPED).to_string()
}

//! Builds HTTP responses.

use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use shoal_state::discovery::Response;

pub(crate) type Reply = axum::response::Response;

pub(crate) const JSON: &str = "application/json";

pub(crate) const TEXT: &str = "text/plain; charset=utf-8";

pub(crate) fn reply(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Reply {
    let mut reply = empty(status);
    *reply.body_mut() = body.into().into();
    set(&mut reply, CONTENT_TYPE, content_type);
    if content_type != JSON {
        // Raw values and errors contain text that clients chose, which a browser must not execute.
        set(&mut reply, X_CONTENT_TYPE_OPTIONS, "nosniff");
    }
    reply
}

pub(crate) fn empty(status: StatusCode) -> Reply {
    let mut reply = Reply::default();
    *reply.status_mut() = status;
    reply
}

pub(crate) fn boolean(value: bool) -> Reply {
    reply(StatusCode::OK, JSON, if value { "true" } else { "false" })
}

pub(crate) fn set(reply: &mut Reply, name: HeaderName, value: &'static str) {
    reply.headers_mut().insert(name, HeaderValue::from_static(value));
}

/// Sets a header, unless `value` contains characters that a header cannot.
pub(crate) fn set_text(reply: &mut Reply, name: &'static str, value: &str) {
    if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
        reply.headers_mut().insert(name, value);
    }
}

/// Adds the headers that clients need for blocking queries.
pub(crate) fn with_index(mut reply: Reply, response: &Response) -> Reply {
    reply
        .headers_mut()
        .insert(const { HeaderName::from_static("x-consul-index") }, response.index.max(1).into());
    with_leader(reply, response.has_leader, response.last_contact)
}

pub(crate) fn with_leader(mut reply: Reply, has_leader: bool, last_contact: Duration) -> Reply {
    let has_leader = if has_leader { "true" } else { "false" };
    set(&mut reply, const { HeaderName::from_static("x-consul-knownleader") }, has_leader);
    let millis = u64::try_from(last_contact.as_millis()).unwrap_or(u64::MAX);
    reply.headers_mut().insert(const { HeaderName::from_static("x-consul-lastcontact") }, millis.into());
    reply
}

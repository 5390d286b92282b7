//! Counts the large responses that are not streamed against their client's budget.

use http_body_util::BodyExt as _;

use super::Context;
use crate::http::body::{self, Buffered, HttpResponse};
use crate::http::error::HttpError;
use crate::http::listen::Access;
use crate::http::unread::UnreadBudget;

/// Size of a client's unread responses at which further large ones are rejected. There is no limit
/// for all clients together, with which some users could lock out the others.
const CLIENT_BYTES_MAX: usize = 64 << 20;

/// The clients that share a budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reader {
    /// The user with this token digest.
    User([u8; 32]),
    ReadOnlySocket,
    /// Administrators without a user, such as clients of the local socket.
    Administrator,
}

/// The unread responses of all listeners.
#[derive(Debug)]
pub(crate) struct UnreadResponses(UnreadBudget<Reader>);

impl Default for UnreadResponses {
    fn default() -> Self {
        Self(UnreadBudget::new((usize::MAX, CLIENT_BYTES_MAX)))
    }
}

impl Context {
    /// Counts a [`Buffered`] response until it has been sent. Other responses are returned
    /// unchanged.
    ///
    /// # Errors
    /// 429 if the client has too many unread responses.
    pub(crate) async fn limit_unread(&self, response: HttpResponse) -> Result<HttpResponse, HttpError> {
        if response.extensions().get::<Buffered>().is_none() {
            return Ok(response);
        }
        let reader = match self.user() {
            Some(user) => Reader::User(user.token),
            None if self.identity.access == Access::ReadOnly => Reader::ReadOnlySocket,
            None => Reader::Administrator,
        };
        let (head, body) = response.into_parts();
        let bytes = body.collect().await.map_err(|error| HttpError::internal(error.to_string()))?.to_bytes();
        let held = self.server.unread.0.hold(reader, bytes).ok_or_else(|| {
            HttpError::too_many(
                "failed to send the response: too many large responses are unread: read them, or close \
                 their connections",
            )
        })?;
        Ok(HttpResponse::from_parts(head, body::full(held)))
    }
}

//! Error responses, which are plain text.

use hyper::StatusCode;
use shoal_api::extension::HttpError;
use shoal_state::auth::Denied;
use shoal_state::discovery::RequestError;
use shoal_state::kv::KvError;

use crate::reply::{Reply, TEXT, reply};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Error {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
}

impl Error {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }

    /// Status 400.
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// Status 500. Consul also uses it for invalid input that its servers detect, as opposed to
    /// its HTTP handlers.
    pub(crate) fn failed(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    /// The manager returned a body that does not belong to the request.
    pub(crate) fn unexpected() -> Self {
        Self::failed("unexpected response type from manager")
    }

    /// Returns an empty list if the client has no credential, and otherwise this error. Consul
    /// filters the lists of an agent instead of denying them.
    pub(crate) fn or_empty<T: Default>(self) -> Result<T, Self> {
        if self == Self::from(RequestError::from(Denied::NoCredential)) {
            Ok(T::default())
        } else {
            Err(self)
        }
    }

    pub(crate) fn into_reply(self) -> Reply {
        reply(self.status, TEXT, self.message)
    }
}

impl From<HttpError> for Error {
    fn from(error: HttpError) -> Self {
        Self::new(error.status, error.message)
    }
}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Self {
        let status = match &error {
            // Patroni recognizes this error only with status 500.
            RequestError::Invalid(message) if message.starts_with("Invalid Session TTL") => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
            RequestError::Invalid(_) => StatusCode::BAD_REQUEST,
            RequestError::Denied(_) => StatusCode::FORBIDDEN,
            RequestError::NotFound(_) => StatusCode::NOT_FOUND,
            RequestError::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
            RequestError::Quota(_) | RequestError::Kv(KvError::Quota(_)) => StatusCode::TOO_MANY_REQUESTS,
            RequestError::Kv(_) | RequestError::NoDatacenter(_) | RequestError::Unavailable(_) => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
        };
        Self::new(status, error.to_string())
    }
}

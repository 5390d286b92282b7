//! HTTP API errors and their mapping to status codes.

use axum::response::{IntoResponse, Response};
use hyper::StatusCode;
use shoal_actors::api::ApiError;
use shoal_agent::image::ImportError;
use shoal_control::admission::AdmissionError;
use shoal_model::ObjectId;
use shoal_model::labels::LabelError;
use shoal_runtime_docker::json::AmbiguousKey;
use shoal_state::store::ApplyError;

/// An error response: a status code and a `{"message": …}` body.
///
/// The response has the error as an extension, so that middleware can count or reformat it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct HttpError {
    pub status: StatusCode,
    pub message: String,
}

impl HttpError {
    fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }

    /// 400: the request is invalid.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// 400: the field at `path` is invalid.
    pub fn field(path: &str, problem: impl AsRef<str>) -> Self {
        Self::invalid(format!("{path}: {}", problem.as_ref()))
    }

    /// 401: the credentials or the supplied key are not valid.
    pub(crate) fn unauthorized(message: impl Into<String>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, message)
    }

    /// 429: too many attempts.
    pub(crate) fn too_many(message: impl Into<String>) -> Self {
        Self::new(StatusCode::TOO_MANY_REQUESTS, message)
    }

    /// 403: the operation is not allowed on this object.
    pub fn forbidden(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, message)
    }

    /// 403: a page on another site has sent the request.
    pub(crate) fn cross_site() -> Self {
        Self::forbidden("cross-site browser requests to the API are not allowed")
    }

    /// 404: the object does not exist.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    /// 404: no route matches the request path.
    pub fn no_route() -> Self {
        Self::not_found("page not found")
    }

    /// 409: the request conflicts with the current state.
    pub fn conflict(message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    /// 413: the body is too large.
    pub(crate) fn too_large(limit: usize) -> Self {
        Self::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("request body is larger than the limit of {limit} bytes"),
        )
    }

    /// 408: the body did not arrive in time.
    pub(crate) fn slow_body() -> Self {
        Self::new(StatusCode::REQUEST_TIMEOUT, "timed out reading the request body")
    }

    /// 500: internal error.
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    /// 502: an engine or another node sent an unusable response.
    pub(crate) fn bad_gateway(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_GATEWAY, message)
    }

    /// 503: this node cannot currently serve the request.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// 409: the client tried to update a stale version of an object.
    pub(crate) fn out_of_sequence() -> Self {
        AdmissionError::OutOfSequence.into()
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let mut response = super::body::error(&self);
        response.extensions_mut().insert(self);
        response
    }
}

impl From<ImportError> for HttpError {
    fn from(error: ImportError) -> Self {
        let status = match error {
            ImportError::Invalid(_) => StatusCode::BAD_REQUEST,
            ImportError::MissingLayers => StatusCode::PRECONDITION_FAILED,
            ImportError::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
            ImportError::Failed(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error.to_string())
    }
}

fn object_name(object: ObjectId) -> String {
    match object {
        ObjectId::Cluster => "the swarm".to_owned(),
        ObjectId::Node(id) => format!("node {id}"),
        ObjectId::Service(id) => format!("service {id}"),
        ObjectId::Task(id) => format!("task {id}"),
        ObjectId::Network(id) => format!("network {id}"),
        ObjectId::Attachment(id) => format!("network attachment {id}"),
        ObjectId::Container(id) => format!("container {id}"),
        ObjectId::Content(id) => format!("secret or config {id}"),
        ObjectId::Release(id) => format!("release {id}"),
    }
}

impl From<LabelError> for HttpError {
    fn from(error: LabelError) -> Self {
        Self::field(&format!("Spec.Labels.{}", error.label), error.problem)
    }
}

impl From<AmbiguousKey> for HttpError {
    fn from(error: AmbiguousKey) -> Self {
        Self::invalid(error.to_string())
    }
}

impl From<ApplyError> for HttpError {
    fn from(error: ApplyError) -> Self {
        match error {
            ApplyError::OutOfSequence(_) => Self::out_of_sequence(),
            ApplyError::NotFound(object) => Self::not_found(format!("{} not found", object_name(object))),
            ApplyError::Exists(object) => Self::conflict(format!("{} already exists", object_name(object))),
            ApplyError::NameTaken(_) | ApplyError::ContentNameTaken { .. } => {
                Self::conflict(format!("rpc error: code = AlreadyExists desc = {error}"))
            }
            ApplyError::StaleTerm { .. } => {
                Self::unavailable(format!("the leader changed during the request, try again: {error}"))
            }
            ApplyError::UnknownUpload(reason) => Self::invalid(reason),
            ApplyError::OutdatedVariables { .. } => {
                Self::new(StatusCode::PRECONDITION_FAILED, error.to_string())
            }
            ApplyError::StackInUse { .. } => Self::conflict(error.to_string()),
            ApplyError::BeingRemoved(reason) => Self::unavailable(reason),
            ApplyError::Denied(reason) => Self::forbidden(reason),
            ApplyError::TenantConflict(reason) | ApplyError::TargetConflict(reason) => Self::conflict(reason),
            ApplyError::Peering(error) => error.into(),
            ApplyError::Token(error) => error.into(),
            ApplyError::NoSuchNetwork(_) => Self::not_found(error.to_string()),
            ApplyError::OverBudget(_) => Self::new(StatusCode::INSUFFICIENT_STORAGE, error.to_string()),
            ApplyError::InvalidContainerId => Self::bad_gateway(error.to_string()),
            ApplyError::NetworkNameTaken(_)
            | ApplyError::ContainerNameTaken { .. }
            | ApplyError::AddressTaken(_)
            | ApplyError::VolumeInUse { .. } => Self::conflict(error.to_string()),
            ApplyError::NetworkInUse { .. } | ApplyError::NotAttachable(_) => {
                Self::forbidden(error.to_string())
            }
            ApplyError::PortTaken { .. }
            | ApplyError::InvalidRoute(_)
            | ApplyError::ContainerPortTaken { .. }
            | ApplyError::NoPortLeft
            | ApplyError::SubnetTaken { .. }
            | ApplyError::NoSubnetLeft
            | ApplyError::NoAddressLeft(_)
            | ApplyError::ContentInUse { .. } => {
                Self::invalid(format!("rpc error: code = InvalidArgument desc = {error}"))
            }
            ApplyError::NodeRemoved(_)
            | ApplyError::NodeIdCollides(_)
            | ApplyError::TooOld(_)
            | ApplyError::Kv(_)
            | ApplyError::Catalog(_) => Self::conflict(error.to_string()),
        }
    }
}

impl From<ApiError> for HttpError {
    fn from(error: ApiError) -> Self {
        match error {
            ApiError::NotInCluster
            | ApiError::NotManager
            | ApiError::AlreadyMember
            | ApiError::Locked
            | ApiError::NoLeader(_)
            | ApiError::Unavailable(_)
            | ApiError::NotReady(_) => Self::unavailable(error.to_string()),
            ApiError::NotLocked => Self::conflict(error.to_string()),
            ApiError::WrongUnlockKey => Self::unauthorized(error.to_string()),
            ApiError::TooManyAttempts => Self::too_many(error.to_string()),
            ApiError::Rejected(rejected) => rejected.into(),
            ApiError::Invalid(message) => Self::invalid(message),
            ApiError::Conflict(message) => Self::conflict(message),
            ApiError::Internal(message) => Self::internal(message),
        }
    }
}

impl From<AdmissionError> for HttpError {
    fn from(error: AdmissionError) -> Self {
        let status = match error {
            AdmissionError::NoPreviousSpec(_)
            | AdmissionError::NoRevision { .. }
            | AdmissionError::Contradiction(_)
            | AdmissionError::ScriptCheck(_)
            | AdmissionError::ContentRemoved { .. }
            | AdmissionError::Route(_)
            | AdmissionError::Label(_) => StatusCode::BAD_REQUEST,
            AdmissionError::Denied(_) => StatusCode::FORBIDDEN,
            AdmissionError::NotFound(_) => StatusCode::NOT_FOUND,
            AdmissionError::OutOfSequence
            | AdmissionError::StoredSetting { .. }
            | AdmissionError::AwaitsPromotion(_)
            | AdmissionError::OneOff(_)
            | AdmissionError::Promotion(_) => StatusCode::CONFLICT,
            AdmissionError::NeedsImage(_) => StatusCode::INTERNAL_SERVER_ERROR,
            AdmissionError::Renamed | AdmissionError::ModeChanged => StatusCode::NOT_IMPLEMENTED,
        };
        Self::new(status, error.to_string())
    }
}

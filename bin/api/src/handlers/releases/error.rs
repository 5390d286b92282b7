//! The response to a rejected release, which names every rejected object.

use hyper::StatusCode;
use shoal_api_types::v1;
use shoal_control::release_admission::{Reason, Rejection, ReleaseError};
use shoal_state::store::ApplyError;

use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};

pub(super) enum SubmitError {
    /// Concerns the whole request.
    Request(HttpError),
    Objects(Rejections),
}

#[derive(Default)]
pub(super) struct Rejections(Vec<v1::Rejection>);

impl Rejections {
    pub(super) fn add(&mut self, kind: &str, name: &str, HttpError { status, message }: HttpError) {
        let status = status.as_u16();
        self.0.push(v1::Rejection { kind: kind.to_owned(), name: name.to_owned(), status, message });
    }

    /// Rejects a service, or its `pre_start` command at position `step`.
    pub(super) fn add_service(&mut self, key: &str, step: Option<usize>, mut error: HttpError) {
        if let Some(step) = step {
            error.message = format!("PreStart.{step}: {}", error.message);
        }
        self.add("service", key, error);
    }

    pub(super) fn finish(self) -> Result<(), SubmitError> {
        if self.0.is_empty() { Ok(()) } else { Err(SubmitError::Objects(self)) }
    }
}

impl SubmitError {
    /// Returns all reasons as one error. Its status is 403 if one of them is a denial.
    pub(super) fn summary(&self) -> HttpError {
        let rejections = match self {
            Self::Request(error) => return error.clone(),
            Self::Objects(Rejections(rejections)) => rejections,
        };

        let reasons: Vec<_> =
            rejections.iter().map(|it| format!("{} {}: {}", it.kind, it.name, it.message)).collect();
        let status = [StatusCode::FORBIDDEN, StatusCode::SERVICE_UNAVAILABLE, StatusCode::CONFLICT]
            .into_iter()
            .find(|status| rejections.iter().any(|it| it.status == status.as_u16()));
        HttpError { status: status.unwrap_or(StatusCode::BAD_REQUEST), message: reasons.join("\n") }
    }

    pub(super) fn into_reply(self) -> Handled<v1::ReleaseAccepted> {
        let summary = self.summary();
        match self {
            Self::Request(_) => Err(summary),
            Self::Objects(Rejections(rejections)) => Ok(Reply::rejected(summary, rejections)),
        }
    }
}

impl From<HttpError> for SubmitError {
    fn from(error: HttpError) -> Self {
        Self::Request(error)
    }
}

impl From<ReleaseError> for SubmitError {
    fn from(error: ReleaseError) -> Self {
        match error {
            ReleaseError::NoServices => HttpError::invalid(error.to_string()).into(),
            ReleaseError::Apply(ApplyError::TooOld(error)) => HttpError::conflict(format!(
                "{error}. Until the upgrade is finished, use `docker stack deploy`"
            ))
            .into(),
            ReleaseError::Apply(error) => Self::Request(error.into()),
            ReleaseError::Services(services) => {
                let mut rejections = Rejections::default();
                for Rejection { key, step, reason } in services {
                    rejections.add_service(&key, step, http_error(*reason));
                }
                Self::Objects(rejections)
            }
        }
    }
}

fn http_error(reason: Reason) -> HttpError {
    match reason {
        Reason::Admission(error) => error.into(),
        Reason::Apply(error) => error.into(),
        Reason::NameTaken(_)
        | Reason::DataInUse { .. }
        | Reason::Volume(_)
        | Reason::OtherData(_)
        | Reason::Forecast(_)
        | Reason::Cycle(_) => HttpError::conflict(reason.to_string()),
        Reason::Duplicate | Reason::NotAJob | Reason::OtherStack(_) | Reason::UnknownDependency(_) => {
            HttpError::invalid(reason.to_string())
        }
    }
}

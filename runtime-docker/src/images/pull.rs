//! Pulls images from registries.

use std::collections::BTreeMap;
use std::time::Duration;

use bollard::models::CreateImageInfo;
use bollard::query_parameters::CreateImageOptionsBuilder;
use bollard::{BollardRequest, Docker};
use futures_util::StreamExt;
use shoal_agent::task::{ControllerError, Progress};
use shoal_model::{Reference, RegistryAuth};

use crate::call::Failure;

/// Maximum time without progress output during a pull.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of layers tracked for progress reporting.
const LAYERS_MAX: usize = 512;

/// Failure of a pull. `Rejected` means that the engine or registry returned an error, and
/// `Unavailable` means that the request timed out or one of them was unreachable.
pub(crate) enum PullError {
    Rejected(String),
    Unavailable(ControllerError),
}

/// Pulls an image and reports the number of completed layers through `progress`.
pub(crate) async fn pull(
    docker: &Docker,
    image: &str,
    auth: Option<&RegistryAuth>,
    progress: &Progress,
) -> Result<(), PullError> {
    progress(format!("pulling {image}"));
    let docker = match auth {
        Some(auth) => with_auth(docker.clone(), auth)?,
        None => docker.clone(),
    };
    // Always pass a tag or digest, or the engine would pull every tag.
    let reference = Reference::parse(image);
    let options = CreateImageOptionsBuilder::default()
        .from_image(reference.repository)
        .tag(reference.version())
        .build();
    let mut lines = std::pin::pin!(docker.create_image(Some(options), None, None));
    let mut layers = Layers::default();
    loop {
        let line = match tokio::time::timeout(PROGRESS_TIMEOUT, lines.next()).await {
            Ok(Some(Ok(line))) => line,
            Ok(None) => return Ok(()),
            Ok(Some(Err(error))) => return Err(sort(Failure::Engine(error))),
            Err(_) => return Err(sort(Failure::Timeout(PROGRESS_TIMEOUT))),
        };
        if let Some((done, all)) = layers.take(&line) {
            progress(format!("pulling {image}: {done} of {all} layers"));
        }
    }
}

fn sort(failure: Failure) -> PullError {
    use bollard::errors::Error;
    let responded = failure.status().is_some_and(|status| !matches!(status, 502..=504))
        || matches!(failure, Failure::Engine(Error::DockerStreamError { .. }));
    if responded {
        PullError::Rejected(failure.message())
    } else {
        PullError::Unavailable(failure.unavailable())
    }
}

/// Sends the registry credentials exactly as the client provided them. The engine expects URL-safe
/// base64, which bollard would not produce.
fn with_auth(docker: Docker, auth: &RegistryAuth) -> Result<Docker, PullError> {
    let mut value = bollard_header(auth.header()).ok_or_else(|| {
        PullError::Rejected("invalid registry credentials: not a valid HTTP header value".into())
    })?;
    value.set_sensitive(true);
    Ok(docker.with_request_modifier(move |mut request: BollardRequest| {
        request.headers_mut().insert("x-registry-auth", value.clone());
        request
    }))
}

fn bollard_header(bytes: &[u8]) -> Option<http::HeaderValue> {
    http::HeaderValue::from_bytes(bytes).ok()
}

/// Completion state of each layer seen in the pull output.
#[derive(Default)]
struct Layers(BTreeMap<String, bool>);

impl Layers {
    /// Records a progress line. Returns the completed and total layer counts if they changed.
    fn take(&mut self, line: &CreateImageInfo) -> Option<(usize, usize)> {
        let (id, status) = (line.id.as_deref()?, line.status.as_deref()?);
        if status.starts_with("Pulling from") || self.0.len() >= LAYERS_MAX {
            return None;
        }
        let done = matches!(status, "Pull complete" | "Already exists");
        if self.0.insert(id.to_string(), done) == Some(done) {
            return None;
        }
        Some((self.0.values().filter(|done| **done).count(), self.0.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_counts_layers() {
        let mut layers = Layers::default();
        let mut take = |id: &str, status: &str| {
            layers.take(&CreateImageInfo {
                id: Some(id.into()),
                status: Some(status.into()),
                ..CreateImageInfo::default()
            })
        };
        assert_eq!(take("latest", "Pulling from library/busybox"), None);
        assert_eq!(take("a", "Pulling fs layer"), Some((0, 1)));
        assert_eq!(take("b", "Already exists"), Some((1, 2)));
        assert_eq!(take("a", "Downloading"), None);
        assert_eq!(take("a", "Pull complete"), Some((2, 2)));
    }
}

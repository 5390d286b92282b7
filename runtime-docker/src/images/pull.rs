//! Pulls images from registries.

use std::collections::BTreeMap;
use std::time::Duration;

use bollard::models::CreateImageInfo;
use bollard::query_parameters::CreateImageOptionsBuilder;
use bollard::{BollardRequest, Docker};
use futures_util::StreamExt;
use shoal_agent::task::{ControllerError, Progress};
use shoal_model::{Reference, RegistryAuth};
use tokio::time::Instant;

use super::progress::{REPORT_INTERVAL, amount};
use crate::call::{Failure, within};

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

impl From<ControllerError> for PullError {
    fn from(error: ControllerError) -> Self {
        Self::Unavailable(error)
    }
}

/// Requires that the registry shows the image's manifest to a client with these credentials.
pub(crate) async fn require_access(
    docker: &Docker,
    image: &str,
    auth: Option<&RegistryAuth>,
) -> Result<(), PullError> {
    let docker = with_auth(docker, auth)?;
    match within(PROGRESS_TIMEOUT, docker.inspect_registry_image(image, None)).await {
        // The engine has reported success. For an image without a platform, it omits a field.
        Ok(_) | Err(Failure::Engine(bollard::errors::Error::JsonDataError { .. })) => Ok(()),
        Err(failure) => Err(sort(failure)),
    }
}

/// Pulls an image and reports its layers and bytes through `progress`.
pub(crate) async fn pull(
    docker: &Docker,
    image: &str,
    auth: Option<&RegistryAuth>,
    progress: &Progress,
) -> Result<(), PullError> {
    progress(format!("pulling {image}"));
    let docker = with_auth(docker, auth)?;
    // Always pass a tag or digest, or the engine would pull every tag.
    let reference = Reference::parse(image);
    let options = CreateImageOptionsBuilder::default()
        .from_image(reference.repository)
        .tag(reference.version())
        .build();
    let mut lines = std::pin::pin!(docker.create_image(Some(options), None, None));
    let mut layers = Layers::default();
    let started = Instant::now();
    loop {
        let line = match tokio::time::timeout(PROGRESS_TIMEOUT, lines.next()).await {
            Ok(Some(Ok(line))) => line,
            Ok(None) => return Ok(()),
            Ok(Some(Err(error))) => return Err(sort(Failure::Engine(error))),
            Err(_) => return Err(sort(Failure::Timeout(PROGRESS_TIMEOUT))),
        };
        if let Some(summary) = layers.take(&line, started.elapsed()) {
            progress(format!("pulling {image}: {summary}"));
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

/// Sends the registry credentials exactly as the client provided them. bollard would encode them
/// again.
fn with_auth(docker: &Docker, auth: Option<&RegistryAuth>) -> Result<Docker, PullError> {
    let Some(auth) = auth else { return Ok(docker.clone()) };
    let mut value = bollard_header(auth.header()).ok_or_else(|| {
        PullError::Rejected("invalid registry credentials: not a valid HTTP header value".into())
    })?;
    value.set_sensitive(true);
    Ok(docker.clone().with_request_modifier(move |mut request: BollardRequest| {
        request.headers_mut().insert("x-registry-auth", value.clone());
        request
    }))
}

fn bollard_header(bytes: &[u8]) -> Option<http::HeaderValue> {
    http::HeaderValue::from_bytes(bytes).ok()
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Layer {
    downloaded_bytes: u64,
    /// Bytes, or seconds with the containerd image store.
    extracted: u64,
    is_done: bool,
}

/// The state of each layer seen in the pull output.
#[derive(Default)]
struct Layers {
    layers: BTreeMap<String, Layer>,
    /// Time of the last summary, since the start of the pull.
    reported: Duration,
}

impl Layers {
    /// Records a progress line. Returns a summary if the pull has advanced and a report is due.
    fn take(&mut self, line: &CreateImageInfo, elapsed: Duration) -> Option<String> {
        let (id, status) = (line.id.as_deref()?, line.status.as_deref()?);
        let before = self.layers.get(id).copied();
        if status.starts_with("Pulling from") || before.is_none() && self.layers.len() >= LAYERS_MAX {
            return None;
        }

        let current = line.progress_detail.as_ref().and_then(|detail| u64::try_from(detail.current?).ok());
        let layer = self.layers.entry(id.to_owned()).or_default();
        match (status, current) {
            ("Downloading", Some(current)) => layer.downloaded_bytes = current,
            ("Extracting", Some(current)) => layer.extracted = current,
            ("Pull complete" | "Already exists", _) => layer.is_done = true,
            _ => {}
        }

        let has_new_count = before.is_none_or(|before| before.is_done != layer.is_done);
        let is_due = has_new_count || elapsed >= self.reported + REPORT_INTERVAL;
        if before == Some(*layer) || !is_due {
            return None;
        }

        self.reported = elapsed;
        let done = self.layers.values().filter(|layer| layer.is_done).count();
        let bytes = self.layers.values().map(|layer| layer.downloaded_bytes).fold(0, u64::saturating_add);
        Some(format!("{done} of {} layers, {}", self.layers.len(), amount(bytes, elapsed)))
    }
}

#[cfg(test)]
mod tests {
    use bollard::models::ProgressDetail;

    use super::*;

    fn take(layers: &mut Layers, second: u64, id: &str, status: &str, current: i64) -> Option<String> {
        let line = CreateImageInfo {
            id: Some(id.into()),
            status: Some(status.into()),
            progress_detail: Some(ProgressDetail { current: Some(current), total: None }),
            ..CreateImageInfo::default()
        };
        layers.take(&line, Duration::from_secs(second))
    }

    #[test]
    fn progress_counts_layers() {
        let layers = &mut Layers::default();

        assert_eq!(take(layers, 0, "latest", "Pulling from library/busybox", 0), None);
        assert!(take(layers, 0, "a", "Pulling fs layer", 0).unwrap().starts_with("0 of 1 layers"));
        assert!(take(layers, 0, "b", "Already exists", 0).unwrap().starts_with("1 of 2 layers"));
        assert!(take(layers, 0, "a", "Pull complete", 0).unwrap().starts_with("2 of 2 layers"));
    }

    #[test]
    fn summary_changes_only_while_bytes_are_downloaded_or_extracted() {
        let layers = &mut Layers::default();
        let first = take(layers, 0, "a", "Downloading", 1 << 30).unwrap();
        assert_eq!(take(layers, 1, "a", "Downloading", (1 << 30) + 1), None, "no report is due");

        let second = take(layers, 10, "a", "Downloading", (1 << 30) + 2).unwrap();
        assert_ne!(first, second);
        assert_eq!(take(layers, 20, "a", "Downloading", (1 << 30) + 2), None, "the download has stalled");

        assert_ne!(take(layers, 30, "a", "Extracting", 1).unwrap(), second);
    }
}

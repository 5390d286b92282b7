//! Sends images and project files to a stack, without the layers that it already has.

use std::io::{self, IsTerminal as _, Read};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use shoal_api_types::UploadRef;
use shoal_api_types::v1::operations::{CheckUpload, CreateUpload};
use shoal_api_types::v1::{UploadQuery, UploadStatus};
use shoal_image_archive::{SavedImage, Stream, compress, temporary_file};
use shoal_model::Digest;
use shoal_model::units::format_size;
use tokio::process::Command;
use tokio::time::timeout;

use crate::client::Client;
use crate::error::{CliError, ClientError, Outcome};
use crate::output::{counted, sanitize};

/// The status with which a manager asks for all layers.
const LAYERS_MISSING: u16 = 412;
const TERMINAL_REPORT_INTERVAL: Duration = Duration::from_secs(3);
const LOG_REPORT_INTERVAL: Duration = Duration::from_secs(15);

/// Uploads the image `reference` of the engine at which `docker` points. With the digest of its
/// configuration, an image that the stack already has is not even exported.
pub(crate) async fn built(
    client: &Client,
    stack: &str,
    name: &str,
    docker: &dyn Fn() -> Command,
    reference: &str,
    config: Option<Digest>,
) -> Outcome<UploadRef> {
    if let Some(id) = config
        && let Some(upload) = check(client, stack, id, &[]).await?.upload
    {
        return Ok(upload.image);
    }

    let failed = |error| CliError::failed(format!("failed to export the image of {name}: {error}"));
    let image = save(docker(), reference).await.map_err(failed)?;
    packed(client, stack, name, image).await
}

/// Uploads `image` unless the stack has it. `name` is for messages.
pub(crate) async fn packed(
    client: &Client,
    stack: &str,
    name: &str,
    image: SavedImage,
) -> Outcome<UploadRef> {
    let UploadStatus { upload, known_layers, base } =
        check(client, stack, image.id(), image.diff_ids()).await?;
    if let Some(upload) = upload {
        return Ok(upload.image);
    }

    let create = |base| CreateUpload { name: stack.to_owned(), id: Some(image.id().to_string()), base };
    let base = (known_layers > 0).then_some(base);
    let result = match send(client, create(base), name, &image, known_layers as usize).await {
        Err(CliError::Client(ClientError::Rejected { status: LAYERS_MISSING, .. })) if known_layers > 0 => {
            send(client, create(None), name, &image, 0).await
        }
        result => result,
    };
    result.map_err(|error| error.failed_to(&format!("upload {name}")))
}

async fn check(client: &Client, stack: &str, id: Digest, layers: &[Digest]) -> Outcome<UploadStatus> {
    let layers = layers.iter().map(Digest::to_string).collect();
    let request = UploadQuery { id: Some(id.to_string()), layers: Some(layers) };
    client.call(CheckUpload { name: stack.to_owned(), request }).await
}

async fn save(mut docker: Command, reference: &str) -> io::Result<SavedImage> {
    let file = temporary_file()?;
    docker.args(["image", "save", "--", reference]).kill_on_drop(true);
    docker.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(Stdio::piped());

    let output = docker.spawn()?.wait_with_output().await?;
    if !output.status.success() {
        return Err(io::Error::other(sanitize(String::from_utf8_lossy(&output.stderr).trim())));
    }
    SavedImage::open(file)
}

async fn send(
    client: &Client,
    operation: CreateUpload,
    name: &str,
    image: &SavedImage,
    omit: usize,
) -> Outcome<UploadRef> {
    let stream = image.pack_upload(omit).and_then(compress).map_err(CliError::failed)?;
    let bytes = Arc::new(AtomicU64::new(0));
    let body = Box::new(Counted { stream, bytes: Arc::clone(&bytes) });
    let sent = || format_size(bytes.load(Ordering::Relaxed) as f64);

    let interval = if io::stderr().is_terminal() { TERMINAL_REPORT_INTERVAL } else { LOG_REPORT_INTERVAL };
    let mut request = Box::pin(client.call_with_upload(operation, body));
    let upload = loop {
        match timeout(interval, &mut request).await {
            Ok(response) => break response?,
            Err(_) => print_status!("Uploading {name}: {} sent", sent()),
        }
    };

    print_status!("Uploaded {name}: {} for {}", sent(), sent_parts(image.diff_ids().len(), omit));
    Ok(upload.image)
}

fn sent_parts(layers: usize, omitted: usize) -> String {
    match layers.saturating_sub(omitted) {
        0 => "metadata (the cluster already has all layers)".to_owned(),
        sent => format!("{sent} of {}", counted(layers, "layer")),
    }
}

struct Counted {
    stream: Stream,
    bytes: Arc<AtomicU64>,
}

impl Read for Counted {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.stream.read(buffer)?;
        self.bytes.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_without_new_layers_says_that_the_cluster_has_them() {
        assert_eq!(sent_parts(2, 1), "1 of 2 layers");
        assert_eq!(sent_parts(2, 2), "metadata (the cluster already has all layers)");
    }
}

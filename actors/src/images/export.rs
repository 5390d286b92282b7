//! Lets managers read the images of any node. That node omits layers and compresses the rest, so
//! that every hop of a transfer is small.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use shoal_agent::image::{ImageCall, ImageExport, ImageOffer, ImageStore};
use shoal_agent::task::Controller;
use shoal_model::{BoxFuture, NodeId};
use shoal_net::transport::{Rx, Tx, Window};
use shoal_net::{FrameReceiver, FrameSender};
use shoal_state::peering::printable;
use shoal_state::storage::{DataReader, StreamError};
use shoal_wire::Kind;
use tokio::time::timeout;

use super::restore::BackedUpImages;
use crate::engine::Engines;

const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Callers that know the size of the image set a shorter timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Clone)]
pub(super) struct Exporter {
    pub(super) engines: Arc<Engines>,
    pub(super) controller: Arc<dyn Controller>,
    pub(super) backups: BackedUpImages,
}

impl Exporter {
    pub(super) fn store(&self) -> Result<&dyn ImageStore, String> {
        self.controller.image_store().ok_or_else(|| "this node has no container engine".to_owned())
    }

    pub(super) async fn open(
        &self,
        node: NodeId,
        export: ImageExport,
    ) -> Result<Box<dyn DataReader>, String> {
        if node == ImageOffer::BACKUP {
            return Box::pin(self.backups.read(export.image)).await;
        }
        if node == self.engines.node {
            return self.store()?.export_image(export).await;
        }

        let call = ImageCall::Export(export);
        let opened = self.engines.open_stream(node, Kind::ImageCall, &call, Window::Large).await;
        let (tx, mut rx) = opened.map_err(|error| error.to_string())?;

        response::<()>(&mut rx).await?;
        Ok(Box::new(RemoteArchive::new(tx, rx)))
    }

    pub(super) async fn serve(&self, export: ImageExport, mut tx: FrameSender) {
        let archive = async { self.store()?.export_image(export).await }.await;
        let response = archive.as_ref().map(|_| ()).map_err(String::clone);
        let is_sent = tx.send_message(Kind::ImageCall, &response).await.is_ok();

        let mut tx = tx.into_raw();
        let result = match archive {
            Ok(archive) if is_sent => copy(archive, &mut *tx, u64::MAX, RESPONSE_TIMEOUT).await,
            _ => Ok(()),
        };
        match result {
            Ok(()) => drop(tx.finish()),
            Err(error) => {
                tracing::debug!(image = ?export.image, error, "failed to export image");
                tx.reset();
            }
        }
    }
}

/// Waits for the result of an [`ImageCall`].
pub(super) async fn response<T: DeserializeOwned>(rx: &mut FrameReceiver) -> Result<T, String> {
    rx.set_limit(RESPONSE_BYTES_MAX);
    let frame = timeout(RESPONSE_TIMEOUT, rx.recv()).await.ok().and_then(Result::ok).flatten();
    let response = frame.and_then(|frame| frame.decode::<Result<T, String>>().ok());
    response.ok_or("the node sent no valid response")?.map_err(|cause| printable(&cause))
}

/// Writes an archive of at most `bytes_max` to `tx`, and waits at most `idle` for each part.
pub(super) async fn copy(
    mut archive: Box<dyn DataReader>,
    tx: &mut dyn Tx,
    bytes_max: u64,
    idle: Duration,
) -> Result<(), String> {
    let mut sent = 0;
    loop {
        let read = timeout(idle, archive.read()).await.unwrap_or(Err(StreamError::TimedOut));
        let Some(bytes) = read.map_err(|error| error.to_string())? else { return Ok(()) };

        sent += bytes.len() as u64;
        if sent > bytes_max {
            return Err(format!("the archive is larger than {bytes_max} bytes"));
        }
        tx.write(bytes.into()).await?;
    }
}

/// The rest of a stream from another node.
pub(super) struct RemoteArchive {
    /// Keeps the stream open.
    _tx: Box<dyn Tx>,
    first: Bytes,
    rx: Box<dyn Rx>,
}

impl RemoteArchive {
    pub(super) fn new(tx: FrameSender, rx: FrameReceiver) -> Self {
        let (first, rx) = rx.into_raw();
        Self { _tx: tx.into_raw(), first, rx }
    }
}

impl DataReader for RemoteArchive {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
        Box::pin(async {
            if !self.first.is_empty() {
                return Ok(Some(std::mem::take(&mut self.first).into()));
            }
            Ok(self.rx.read().await.map_err(StreamError::broken)?.map(Vec::from))
        })
    }
}

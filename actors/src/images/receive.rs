//! The receiving side of image transfers. The runtime verifies the received archives.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use shoal_agent::image::cleanup::UsageQuery;
use shoal_agent::image::{
    ExportedImage, ImageExport, ImageOffer, ImageOffers, ImageRequest, ImageSource, PendingArchive, Transfer,
    TransferLimits, offer_upload,
};
use shoal_model::{BoxFuture, NodeId, UploadRef};
use shoal_net::{Endpoint, FrameReceiver, FrameSender, Peer};
use shoal_state::storage::{CountedReader, DataReader};
use shoal_wire::Kind;

use super::export::{Exporter, RemoteArchive};
use crate::peer_addresses::PeerAddresses;

const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a manager's response to an image request. The manager may have to query the engines
/// of all managers first.
const OFFER_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct TransferStats {
    pub(crate) started: AtomicU64,
    /// Transfers that failed, after which the runtime requested the image from another node.
    pub(crate) failed: AtomicU64,
    pub(crate) received_bytes: AtomicU64,
    /// Unused images and expired uploads that were removed.
    pub(crate) removed: AtomicU64,
}

pub(crate) struct ClusterImages {
    pub(crate) endpoint: Endpoint,
    pub(crate) addresses: PeerAddresses,
    pub(crate) stats: Arc<TransferStats>,
}

impl ImageSource for ClusterImages {
    fn offer<'a>(&'a self, request: &'a ImageRequest) -> BoxFuture<'a, Result<Option<Transfer>, String>> {
        Box::pin(async move {
            self.stats.failed.fetch_add(u64::from(!request.skip.is_empty()), Ordering::Relaxed);
            let mut last_error = "no known manager".to_owned();
            for (manager, addr) in self.addresses.candidates() {
                match self.call_manager(&Peer { node_id: Some(manager), addr }, request).await {
                    Ok(transfer) => return Ok(transfer),
                    Err(error) => last_error = error,
                }
            }
            Err(last_error)
        })
    }

    fn keys_in_use(&self, query: UsageQuery) -> BoxFuture<'_, Result<BTreeSet<String>, String>> {
        Box::pin(async move {
            let mut last_error = "no known manager".to_owned();
            for (manager, addr) in self.addresses.candidates() {
                let peer = Peer { node_id: Some(manager), addr };
                match self.endpoint.call(&peer, Kind::ImagesInUse, &query, OPEN_TIMEOUT).await {
                    Ok(response) => return response.decode().map_err(|error| error.to_string()),
                    Err(error) => last_error = error.to_string(),
                }
            }
            Err(format!("failed to ask a manager which images are in use: {last_error}"))
        })
    }
}

impl ClusterImages {
    async fn call_manager(&self, manager: &Peer, request: &ImageRequest) -> Result<Option<Transfer>, String> {
        let opened = self.endpoint.open(manager, Kind::ImageContent, request, OPEN_TIMEOUT).await;
        let (tx, mut rx) = opened.map_err(|error| error.to_string())?;
        let frame =
            tokio::time::timeout(OFFER_TIMEOUT, rx.recv()).await.map_err(|error| error.to_string())?;
        let frame = frame
            .map_err(|error| error.to_string())?
            .ok_or("the manager is busy, or the node or backup that has the image is unavailable")?;
        let offer: Option<ImageOffer> = frame.decode().map_err(|error| error.to_string())?;
        let archive = Relayed { tx, rx, stats: Arc::clone(&self.stats) };
        Ok(offer.map(|offer| (offer, Box::new(archive) as Box<dyn PendingArchive>)))
    }
}

/// An archive that a manager has offered to relay.
struct Relayed {
    tx: FrameSender,
    rx: FrameReceiver,
    stats: Arc<TransferStats>,
}

impl PendingArchive for Relayed {
    fn accept(self: Box<Self>, omit: u32) -> BoxFuture<'static, Result<Box<dyn DataReader>, String>> {
        let Self { mut tx, rx, stats } = *self;
        Box::pin(async move {
            tx.send_message(Kind::ImageContent, &omit).await.map_err(|error| error.to_string())?;
            Ok(counted(Box::new(RemoteArchive::new(tx, rx)), stats))
        })
    }
}

/// The nodes from which this manager can read an upload itself.
#[derive(Clone)]
pub(super) struct UploadHolders {
    pub(super) image: UploadRef,
    pub(super) exporter: Exporter,
    pub(super) stats: Arc<TransferStats>,
}

impl ImageOffers for UploadHolders {
    fn next<'a>(&'a self, skip: &'a [NodeId]) -> BoxFuture<'a, Result<Option<Transfer>, String>> {
        Box::pin(async move {
            self.stats.failed.fetch_add(u64::from(!skip.is_empty()), Ordering::Relaxed);
            let engines = &self.exporter.engines;
            let state = engines.raft.get().ok_or("this node is not a manager")?.state();

            let mut offer = offer_upload(&state, self.image, engines.node, engines.node, skip);
            if offer.is_none() {
                let backed_up = self.exporter.backups.offer_upload(self.image, skip).await;
                offer = backed_up.map_err(|error| error.to_string())?;
            }
            Ok(offer.map(|offer| {
                let archive = Direct { holders: self.clone(), holder: offer.holder, size: offer.size };
                (offer, Box::new(archive) as Box<dyn PendingArchive>)
            }))
        })
    }
}

/// An upload that this manager reads from `holder`.
struct Direct {
    holders: UploadHolders,
    holder: NodeId,
    size: Option<u64>,
}

impl PendingArchive for Direct {
    fn accept(self: Box<Self>, omit: u32) -> BoxFuture<'static, Result<Box<dyn DataReader>, String>> {
        let Self { holders: UploadHolders { image, exporter, stats }, holder, size } = *self;
        Box::pin(async move {
            let export = ImageExport { image: ExportedImage::Upload(image), omit, compress: true };
            let limit = TransferLimits::for_size(size).first_byte;
            let opened = tokio::time::timeout(limit, exporter.open(holder, export)).await;
            Ok(counted(opened.map_err(|error| error.to_string())??, stats))
        })
    }
}

fn counted(archive: Box<dyn DataReader>, stats: Arc<TransferStats>) -> Box<dyn DataReader> {
    stats.started.fetch_add(1, Ordering::Relaxed);
    let count = move |bytes: u64| {
        stats.received_bytes.fetch_add(bytes, Ordering::Relaxed);
    };
    Box::new(CountedReader { reader: archive, count })
}

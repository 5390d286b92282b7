//! The receiving side of image transfers. The runtime verifies the received archives.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use shoal_agent::image::{ImageArchive, ImageOffer, ImageRequest, ImageSource, Transfer};
use shoal_model::BoxFuture;
use shoal_net::transport::{Rx, Tx};
use shoal_net::{Endpoint, Peer};
use shoal_wire::Kind;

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
    /// Unused images that were removed to free disk space.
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

    fn keys_in_use(&self, keys: BTreeSet<String>) -> BoxFuture<'_, Result<BTreeSet<String>, String>> {
        Box::pin(async move {
            let mut last_error = "no known manager".to_owned();
            for (manager, addr) in self.addresses.candidates() {
                let peer = Peer { node_id: Some(manager), addr };
                match self.endpoint.call(&peer, Kind::ImagesInUse, &keys, OPEN_TIMEOUT).await {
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
            .ok_or("the manager is busy, or the node that has the image is down")?;
        let offer: Option<ImageOffer> = frame.decode().map_err(|error| error.to_string())?;
        // The manager sends nothing more until this node requests the archive, so no buffered bytes
        // are lost here.
        let (tx, rx) = (tx.into_raw(), rx.into_raw().1);
        let archive = RemoteArchive { tx, rx, has_started: false, stats: Arc::clone(&self.stats) };
        Ok(offer.map(|offer| (offer, Box::new(archive) as Box<dyn ImageArchive>)))
    }
}

struct RemoteArchive {
    tx: Box<dyn Tx>,
    rx: Box<dyn Rx>,
    has_started: bool,
    stats: Arc<TransferStats>,
}

impl ImageArchive for RemoteArchive {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, String>> {
        Box::pin(async {
            if !std::mem::replace(&mut self.has_started, true) {
                self.stats.started.fetch_add(1, Ordering::Relaxed);
                self.tx.write(Bytes::from_static(&[1])).await?;
            }
            let Some(bytes) = self.rx.read().await? else { return Ok(None) };
            self.stats.received_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            Ok(Some(bytes.into()))
        })
    }
}

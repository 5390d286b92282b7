//! Sends a manager's calls that concern volumes to any node, including itself.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::try_join;
use parking_lot::Mutex;
use rand::RngExt as _;
use rand_chacha::ChaCha12Rng;
use shoal_control::volume_protection::PreflightPlan;
use shoal_model::labels::Labels;
use shoal_model::{Backoff, MoveId, NodeId};
use shoal_net::{Endpoint, FrameReceiver, Peer};
use shoal_raft::RaftHandle;
use shoal_state::storage::{DataReader, DataWriter, Preflight, VolumeError};
use shoal_wire::v1::{VolumeCall, VolumeOutcome, VolumeReply};
use shoal_wire::{Kind, codec};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::streams::{ArchivePart, CallData, ChannelWriter, PART_BYTES_MAX};
use super::transfers::VolumeTransfers;
use super::{OPEN_TIMEOUT, REPLY_INTERVAL, REPLY_TIMEOUT, unavailable};
use crate::peer_addresses::PeerAddresses;

const REPLY_BYTES_MAX: usize = 16 << 10;
/// The repetitions of a call whose node or engine does not respond. They take about 15 s.
const RETRIES_MAX: usize = 5;
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(8));
/// The limit for a preflight, which can wait for a round and fetch images.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(600);
/// The time within which a node reports a new volume.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct VolumeCaller {
    pub(crate) node: NodeId,
    pub(crate) raft: RaftHandle,
    pub(crate) endpoint: Endpoint,
    pub(crate) addresses: PeerAddresses,
    /// Executes the calls to this node.
    pub(crate) local: Arc<VolumeTransfers>,
    pub(crate) rng: Mutex<ChaCha12Rng>,
}

impl VolumeCaller {
    /// Returns a number for a ticket or an ID.
    pub(crate) fn random(&self) -> u128 {
        self.rng.lock().random()
    }

    pub(crate) fn addr_of(&self, node: NodeId) -> Result<SocketAddr, VolumeError> {
        let described = || self.raft.state().node(node)?.description.as_ref()?.addr.parse().ok();
        let known = (node != self.node).then(|| self.addresses.addr_of(node)).flatten();
        known.or_else(described).ok_or_else(|| unavailable(format!("the address of node {node} is unknown")))
    }

    /// Sends a call to a node, and adds the node's name to an error.
    pub(crate) async fn call(
        &self,
        node: NodeId,
        call: VolumeCall,
        data: CallData,
    ) -> Result<VolumeOutcome, VolumeError> {
        let mut result = if node == self.node {
            Box::pin(self.local.handle_call(call, data)).await
        } else {
            Box::pin(self.call_remote(node, &call, data)).await
        };
        if let Err(error) = &mut result {
            let name = self.raft.state().node(node).map(|it| it.name().to_owned()).unwrap_or_default();
            error.add_context(&format!("on node {name}"));
        }
        result
    }

    /// Sends an idempotent call without data, and repeats it during a short outage.
    pub(crate) async fn call_with_retries(&self, node: NodeId, call: VolumeCall) -> Result<(), VolumeError> {
        let mut backoff = RETRY;
        for _ in 0..RETRIES_MAX {
            match self.call(node, call.clone(), CallData::default()).await {
                Err(VolumeError::Unavailable(_)) => sleep(backoff.next_delay()).await,
                result => return result.map(drop),
            }
        }
        self.call(node, call, CallData::default()).await.map(drop)
    }

    /// Has a node check that it can take over volumes, and fetch the images of their tasks.
    pub(crate) async fn preflight(
        &self,
        PreflightPlan { node, checks, images }: PreflightPlan,
    ) -> Result<(), VolumeError> {
        let checking = async {
            if checks != Preflight::default() {
                self.call_with_retries(node, VolumeCall::Preflight(checks)).await?;
            }
            for image in images {
                self.call_with_retries(node, image.into()).await?;
            }
            Ok(())
        };
        timeout(PREFLIGHT_TIMEOUT, Box::pin(checking))
            .await
            .map_err(|_| unavailable("timed out checking the node"))?
    }

    /// Sends a call to a node, and relays its output to `writer`.
    pub(crate) async fn call_with_output(
        &self,
        node: NodeId,
        call: VolumeCall,
        writer: &mut dyn DataWriter,
    ) -> Result<VolumeOutcome, VolumeError> {
        let (data, mut parts) = CallData::default().with_output();
        let writing = async {
            while let Some(part) = parts.recv().await {
                let ArchivePart::Data(bytes) = part else { continue };
                writer.write(bytes).await.map_err(unavailable)?;
            }
            Ok(())
        };

        let (outcome, ()) = try_join(self.call(node, call, data), writing).await?;
        Ok(outcome)
    }

    /// Writes a node's copy of a volume as a tar archive.
    pub(crate) async fn export(
        &self,
        node: NodeId,
        volume: String,
        is_live: bool,
        writer: &mut dyn DataWriter,
    ) -> Result<(), VolumeError> {
        self.call_with_output(node, VolumeCall::Export { volume, is_live }, writer).await.map(drop)
    }

    /// Creates a volume on a node from a tar archive, and waits until the state has it. A task that
    /// is placed any earlier would get an empty volume on another node.
    pub(crate) async fn import(
        &self,
        node: NodeId,
        volume: String,
        labels: Labels,
        reader: &mut dyn DataReader,
    ) -> Result<(), VolumeError> {
        let (data, sender) = CallData::default().with_input();
        let sending = async {
            let mut writer = ChannelWriter { sender, wrap: std::convert::identity };
            // If the node has stopped reading, its result has the cause.
            while let Some(bytes) = reader.read().await.map_err(unavailable)?
                && writer.write(bytes).await.is_ok()
            {}
            Ok(())
        };
        let call =
            VolumeCall::Import { id: MoveId::from_u128(self.random()), volume: volume.clone(), labels };
        try_join(self.call(node, call, data), sending).await?;

        let mut applied = self.raft.applied();
        let deadline = Instant::now() + REPORT_TIMEOUT;
        while !self.raft.state().volume(&volume).is_some_and(|it| it.copies.contains_key(&node)) {
            if !matches!(timeout_at(deadline, applied.changed()).await, Ok(Ok(()))) {
                return Err(unavailable(format!(
                    "volume {volume} was created, but its node has not reported it"
                )));
            }
        }
        Ok(())
    }

    async fn call_remote(
        &self,
        node: NodeId,
        call: &VolumeCall,
        mut data: CallData,
    ) -> Result<VolumeOutcome, VolumeError> {
        let peer = Peer { node_id: Some(node), addr: self.addr_of(node)? };
        let opened = self.endpoint.open(&peer, Kind::VolumeCall, &(), OPEN_TIMEOUT).await;
        // Dropping the sender cancels the call.
        let (mut tx, rx) = opened.map_err(unavailable)?;
        let body = codec::encode(call, tx.version()).map_err(unavailable)?;

        let input = data.input.take();
        let sending = async {
            if tx.send(Kind::VolumeCall, body).await.is_ok()
                && let Some(mut input) = input
            {
                while let Some(bytes) = input.recv().await
                    && tx.send(Kind::VolumeData, bytes).await.is_ok()
                {}
                // The node's reply has the cause of a failure.
                let _ = tx.send(Kind::VolumeData, Vec::new()).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            result = receive_replies(rx, &data) => result,
            never = sending => never,
        }
    }
}

async fn receive_replies(mut rx: FrameReceiver, data: &CallData) -> Result<VolumeOutcome, VolumeError> {
    rx.set_limit(REPLY_BYTES_MAX + if data.output.is_some() { PART_BYTES_MAX } else { 0 });
    let invalid = |problem: &str| VolumeError::Invalid(format!("the node sent {problem}"));

    let started_at = Instant::now();
    let mut replies = 0;
    let mut counted = 0;
    loop {
        let frame = timeout(REPLY_TIMEOUT, rx.recv()).await.map_err(|_| unavailable("no response"))?;
        let frame = frame.map_err(unavailable)?.ok_or_else(|| unavailable("the node closed the stream"))?;
        let part = match frame.kind {
            Kind::VolumeData if !frame.body.is_empty() => ArchivePart::Data(frame.body),
            _ if frame.body.len() > REPLY_BYTES_MAX => return Err(invalid("a reply that is too large")),
            _ => match frame.decode().map_err(unavailable)? {
                VolumeReply::Finished(result) => return result,
                VolumeReply::Archive(point) => ArchivePart::Begin(point),
                VolumeReply::Progress(bytes) => {
                    data.bytes.fetch_add(bytes.saturating_sub(counted), Ordering::Relaxed);
                    counted = counted.max(bytes);
                    replies += 1;
                    if REPLY_INTERVAL * replies > started_at.elapsed() * 2 + REPLY_TIMEOUT {
                        return Err(invalid("too many progress messages"));
                    }
                    continue;
                }
            },
        };

        let output = data.output.as_ref().ok_or_else(|| invalid("an unexpected archive"))?;
        output.send(part).await.map_err(|_| unavailable("the archive is no longer needed"))?;
    }
}

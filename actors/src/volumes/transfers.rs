//! Executes the managers' calls that concern this node's volumes and replicas.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::try_join;
use parking_lot::Mutex;
use shoal_agent::task::{Controller, ControllerError};
use shoal_model::version::ShoalVersion;
use shoal_model::{FoundCopy, MoveId, NodeId, StampChange, VolumeStamp};
use shoal_net::{Endpoint, FrameReceiver, FrameSender, Peer};
use shoal_state::protection::{RecoveryPoint, without_output};
use shoal_state::storage::{
    CopyPass, DataReader as _, RemovalError, ReplicaStore, Round, TaskImage, VolumeError, VolumeStore,
    copy_identity,
};
use shoal_wire::v1::{VolumeCall, VolumeOutcome, VolumeReply, VolumeTicket};
use shoal_wire::{Kind, codec};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::drills::NodeDrills;
use super::streams::{ArchivePart, CallData, ChannelReader, ChannelWriter, Incoming, Outgoing, channel};
use super::{DATA_TIMEOUT, OPEN_TIMEOUT, REPLY_INTERVAL, REPLY_TIMEOUT, unavailable};
use crate::peer_addresses::PeerAddresses;
use crate::repository::OpenRepository;

/// Time within which the target has to use a grant.
const GRANT_LIFETIME: Duration = Duration::from_secs(60);
/// Maximum number of grants that have not been used.
const GRANTS_MAX: usize = 256;
/// Maximum size of a call, and of each part of an archive that follows it. A drill's call has
/// the secrets and configs of its services.
const CALL_BYTES_MAX: usize = 16 << 20;

enum Granted {
    Pass(CopyPass),
    Round(Round),
}

/// The leader's permission for one node to read one pass or round.
struct VolumeGrant {
    granted: Granted,
    target: NodeId,
    ticket: VolumeTicket,
    expires_at: Instant,
}

/// A volume that a move has created on this node.
struct Published {
    id: MoveId,
    volume: String,
}

/// A node's part in moves, rounds, backups and restores.
pub(crate) struct VolumeTransfers {
    controller: Arc<dyn Controller>,
    endpoint: Endpoint,
    addresses: PeerAddresses,
    open_repository: Option<OpenRepository>,
    drills: Arc<NodeDrills>,
    grants: Mutex<Vec<VolumeGrant>>,
    /// The volumes that the latest move has published here. A new leader repeats their last steps.
    published: Mutex<Vec<Published>>,
}

fn unsupported() -> VolumeError {
    VolumeError::Conflict("the node's runtime has no volumes".into())
}

fn archive_writer(
    output: Option<mpsc::Sender<ArchivePart>>,
) -> Result<ChannelWriter<ArchivePart>, VolumeError> {
    Ok(ChannelWriter { sender: output.ok_or_else(unsupported)?, wrap: ArchivePart::Data })
}

impl VolumeTransfers {
    pub(crate) fn new(
        controller: Arc<dyn Controller>,
        endpoint: Endpoint,
        addresses: PeerAddresses,
        open_repository: Option<OpenRepository>,
        drills: Arc<NodeDrills>,
    ) -> Self {
        Self {
            controller,
            endpoint,
            addresses,
            open_repository,
            drills,
            grants: Mutex::default(),
            published: Mutex::default(),
        }
    }

    fn volumes(&self) -> Result<Arc<dyn VolumeStore>, VolumeError> {
        self.controller.volume_store().ok_or_else(unsupported)
    }

    fn replicas(&self) -> Result<Arc<dyn ReplicaStore>, VolumeError> {
        self.controller.replica_store().ok_or_else(unsupported)
    }

    /// Serves [`Kind::VolumeCall`]. The call is cancelled when the manager closes the stream.
    pub(crate) async fn serve_call(
        &self,
        from: NodeId,
        mut tx: FrameSender,
        mut rx: FrameReceiver,
    ) -> Option<()> {
        // A manager's certificate stays valid after a demotion, so also check that the caller is in
        // the current list of managers.
        if !self.addresses.managers().iter().any(|manager| manager.node_id == from) {
            tracing::warn!(node = %from, "rejected volume request from a node that is not a manager");
            return None;
        }
        rx.set_limit(CALL_BYTES_MAX);
        let frame = timeout(REPLY_TIMEOUT, rx.recv()).await.ok()?.ok()??;
        let (data, input) = CallData::default().with_input();
        let (data, parts) = data.with_output();
        let call = frame.decode().ok()?;
        let bytes = Arc::clone(&data.bytes);

        let receiving = async {
            let mut input = Some(input);
            while let Ok(Some(frame)) = rx.recv().await {
                input.take_if(|_| frame.body.is_empty());
                if let Some(input) = &input {
                    let _ = input.send(frame.body).await;
                }
            }
        };

        let working = async {
            let work = Box::pin(self.handle_call(call, data)).map(Ok);
            let (result, ()) =
                try_join(work, send_parts(&mut tx, parts, &bytes).map(|it| it.ok_or(()))).await.ok()?;
            send_reply(&mut tx, &VolumeReply::Progress(bytes.load(Ordering::Relaxed))).await?;
            send_reply(&mut tx, &VolumeReply::Finished(result)).await?;
            tx.finish().await.ok()
        };
        tokio::select! {
            biased;
            () = receiving => None,
            sent = working => sent,
        }
    }

    /// Executes a call.
    pub(super) async fn handle_call(
        &self,
        call: VolumeCall,
        data: CallData,
    ) -> Result<VolumeOutcome, VolumeError> {
        let CallData { bytes, input, output } = data;
        match call {
            VolumeCall::Allow { pass, target, ticket } => self.allow(Granted::Pass(pass), target, ticket)?,
            VolumeCall::AllowRound { round, ticket } => {
                for volume in &round.volumes {
                    self.replicas()?.expect_round(&volume.name, round.target);
                }
                self.allow(Granted::Round(round.clone()), round.target, ticket)?
            }
            VolumeCall::Receive { pass, .. } if pass.is_final && self.is_published(pass.id, &pass.volume) => {
            }
            VolumeCall::Receive { pass, source, addr, ticket } => {
                // The tasks have run on the source again, so a published copy is outdated.
                self.published.lock().retain(|it| it.volume != pass.volume);
                let (mut reader, mut writer) = self.connect(source, &addr, ticket, &bytes).await?;
                self.volumes()?.receive(&pass, &mut reader, &mut writer).await?;
            }
            VolumeCall::ReceiveRound { round, source, addr, ticket } => {
                let store = self.replicas()?;
                let points = if source == round.target {
                    self.copy_locally(&*store, &round, ticket, &bytes).await?
                } else {
                    let (mut reader, mut writer) = self.connect(source, &addr, ticket, &bytes).await?;
                    store.receive_round(&round, &mut reader, &mut writer).await?
                };
                return Ok(points.map_or(VolumeOutcome::PointLost, VolumeOutcome::Points));
            }
            VolumeCall::Publish { id, volume } if self.is_published(id, &volume) => {}
            VolumeCall::Publish { id, volume } => {
                self.volumes()?.publish(id, &volume).await?;
                let mut published = self.published.lock();
                published.retain(|it| it.id == id);
                published.push(Published { id, volume });
            }
            VolumeCall::Seal { volume } => _ = self.volumes()?.restamp(&volume, StampChange::Seal).await?,
            VolumeCall::Discard { id, volume, pinned } => {
                let stamps = self.volumes()?.inspect(&volume).await?.stamp().zip(pinned);
                if stamps
                    .is_some_and(|(own, pinned)| own.id == pinned.id && own.generation > pinned.generation)
                {
                    return Err(VolumeError::Conflict(format!("volume {volume} has been in use here")));
                }
                self.volumes()?.discard(id, &volume).await?;
            }
            VolumeCall::Retire { volume, new_name } => {
                if self.volumes()?.inspect(&volume).await?.stamp().is_some_and(|stamp| !stamp.is_sealed) {
                    return Err(VolumeError::Conflict(format!(
                        "volume {volume} is not the copy that has moved"
                    )));
                }
                self.volumes()?.retire(&volume, &new_name).await?;
            }
            VolumeCall::Supersede { volume, current, new_name } => {
                let own = self.volumes()?.inspect(&volume).await?.stamp();
                if own.is_some_and(|own| own.id != current.id || own.generation >= current.generation) {
                    return Err(VolumeError::Conflict(format!("volume {volume} has not been superseded")));
                }
                self.volumes()?.retire(&volume, &new_name).await?;
            }
            VolumeCall::Delete { volume, stamp } => self.delete(volume, stamp).await?,
            VolumeCall::Owner { volume, stack } => {
                return self.volumes()?.owner(&volume, &stack).await.map(VolumeOutcome::Owner);
            }
            VolumeCall::FetchImage { task, container, user, check } => {
                self.fetch_image(&TaskImage { task, container: *container, user, check }).await?
            }
            VolumeCall::Preflight(checks) => self.replicas()?.preflight(&checks).await?,
            VolumeCall::Seed { id, volume } => self.replicas()?.seed(id, &volume).await?,
            VolumeCall::TakeOver { volume, takeover, labels } => {
                self.replicas()?.take_over(&volume, &takeover, labels).await?;
            }
            VolumeCall::RemoveReplica { volume, keeps_data } => {
                self.replicas()?.remove(&volume, keeps_data).await?
            }
            VolumeCall::CheckReplica { volume } => {
                if !self.replicas()?.has_point(&volume).await? {
                    return Ok(VolumeOutcome::PointLost);
                }
            }
            VolumeCall::Measure { volume } => {
                return self.replicas()?.measure(&volume).await.map(VolumeOutcome::Size);
            }
            VolumeCall::ExportReplicas { volumes } => {
                let mut writer = archive_writer(output)?;
                for replica in self.replicas()?.open(&volumes).await? {
                    writer.sender.send(ArchivePart::Begin(replica.point())).await.map_err(unavailable)?;
                    replica.export(&mut writer).await?;
                }
            }
            VolumeCall::ServeReplicas { volumes } => {
                let requested = AtomicU64::new(0);
                let mut reader =
                    ChannelReader { receiver: input.ok_or_else(unsupported)?, bytes: &requested };
                let mut writer = archive_writer(output)?;
                for replica in self.replicas()?.open(&volumes).await? {
                    writer.sender.send(ArchivePart::Begin(replica.point())).await.map_err(unavailable)?;
                    replica.serve(&mut reader, &mut writer).await?;
                }
            }
            VolumeCall::SentDigests { volume, target } => {
                return Ok(VolumeOutcome::Digests(self.replicas()?.sent_digests(&volume, target)));
            }
            VolumeCall::DistrustReplica { volume, target } => self.replicas()?.distrust(&volume, target),
            VolumeCall::MovePath(request) => {
                return self.replicas()?.move_path(request).await.map(VolumeOutcome::Moved);
            }
            VolumeCall::Export { volume, is_live } => {
                let mut writer = archive_writer(output)?;
                self.volumes()?.export(&volume, is_live, &mut writer).await?;
            }
            VolumeCall::Import { id, volume, labels } => {
                let mut reader = ChannelReader { receiver: input.ok_or_else(unsupported)?, bytes: &bytes };
                self.volumes()?.import(id, &volume, labels, &mut reader).await?;
            }
            VolumeCall::ImportScratch(volume) => {
                let mut reader = ChannelReader { receiver: input.ok_or_else(unsupported)?, bytes: &bytes };
                self.drills.import(volume, &mut reader).await?;
            }
            VolumeCall::Drill { id, checks } => return self.drills.check(id, &checks).await,
            VolumeCall::RunInDrill(command) => {
                let mut writer = archive_writer(output)?;
                return Box::pin(self.drills.run(&command, &mut writer)).await.map(VolumeOutcome::Exited);
            }
            VolumeCall::KeepReplicas(names) => self.replicas()?.keep(&names).await?,
            VolumeCall::CheckDestination { destination, key } => {
                let open = self.open_repository.as_ref().ok_or_else(unsupported)?;
                let checked = open(&destination, &key).check_access().await;
                checked.map_err(|error| VolumeError::Conflict(error.to_string()))?;
            }
        }
        Ok(VolumeOutcome::Done)
    }

    async fn delete(&self, volume: String, confirmed: Option<VolumeStamp>) -> Result<(), VolumeError> {
        let store = self.volumes()?;
        match store.inspect(&volume).await? {
            // Copies of project files have other names in the engine, and no stamp.
            FoundCopy::Missing if confirmed.is_some() => Ok(()),
            found if copy_identity(found.stamp()) == copy_identity(confirmed) => store.delete(&volume).await,
            _ => Err(VolumeError::Conflict(RemovalError::Changed(volume).to_string())),
        }
    }

    fn is_published(&self, id: MoveId, volume: &str) -> bool {
        self.published.lock().iter().any(|it| it.id == id && it.volume == volume)
    }

    fn allow(&self, granted: Granted, target: NodeId, ticket: VolumeTicket) -> Result<(), VolumeError> {
        let now = Instant::now();
        let mut grants = self.grants.lock();
        grants.retain(|grant| now < grant.expires_at);
        if grants.len() >= GRANTS_MAX {
            return Err(unavailable("too many copies are waiting for their targets"));
        }

        grants.push(VolumeGrant { granted, target, ticket, expires_at: now + GRANT_LIFETIME });
        Ok(())
    }

    /// Uses up a grant. A wrong ticket uses up all grants of its node, so that none can be guessed.
    fn redeem(&self, from: NodeId, ticket: VolumeTicket) -> Option<Granted> {
        let mut grants = self.grants.lock();
        let Some(position) = grants.iter().position(|it| it.target == from && it.ticket == ticket) else {
            grants.retain(|grant| grant.target != from);
            return None;
        };
        Some(grants.swap_remove(position)).filter(|it| Instant::now() < it.expires_at).map(|it| it.granted)
    }

    async fn connect<'a>(
        &self,
        source: NodeId,
        addr: &str,
        ticket: VolumeTicket,
        bytes: &'a AtomicU64,
    ) -> Result<(Incoming<'a>, Outgoing), VolumeError> {
        let peer = Peer { node_id: Some(source), addr: addr.parse().map_err(unavailable)? };
        let opened = self.endpoint.open(&peer, Kind::VolumeData, &ticket, OPEN_TIMEOUT).await;
        let (tx, rx) =
            opened.map_err(|error| unavailable(format!("failed to connect to the source: {error}")))?;
        Ok((Incoming::new(rx, bytes), Outgoing(tx.into_raw())))
    }

    /// Runs both sides of a round whose target is the source itself.
    async fn copy_locally(
        &self,
        store: &dyn ReplicaStore,
        round: &Round,
        ticket: VolumeTicket,
        bytes: &AtomicU64,
    ) -> Result<Option<Vec<RecoveryPoint>>, VolumeError> {
        let Some(Granted::Round(granted)) = self.redeem(round.target, ticket) else {
            return Err(unavailable("the round's grant has expired"));
        };

        let ignored = AtomicU64::new(0);
        let (mut data_tx, mut data_rx) = channel(bytes);
        let (mut request_tx, mut request_rx) = channel(&ignored);
        let sending = async {
            // The target gets the error too.
            let _ = store.send_round(&granted, ShoalVersion::CURRENT, &mut request_rx, &mut data_tx).await;
            drop(data_tx);
            while let Ok(Some(_)) = request_rx.read().await {}
            std::future::pending().await
        };

        tokio::select! {
            biased;
            points = store.receive_round(round, &mut data_rx, &mut request_tx) => points,
            never = sending => never,
        }
    }

    async fn fetch_image(&self, image: &TaskImage) -> Result<(), VolumeError> {
        self.controller.prefetch_image(image).await.map_err(|error| {
            let message = error.to_string();
            match error {
                ControllerError::Unavailable(_) | ControllerError::Blocked(_) => {
                    VolumeError::Unavailable(message)
                }
                ControllerError::Task(_) | ControllerError::NotFound(_) => VolumeError::NotFound(message),
            }
        })
    }

    /// Serves [`Kind::VolumeData`]. The caller chooses nothing: the grant names the volumes.
    pub(crate) async fn serve_data(
        &self,
        from: NodeId,
        body: &[u8],
        tx: FrameSender,
        rx: FrameReceiver,
    ) -> Option<()> {
        let Some(granted) = self.redeem(from, codec::decode(body, tx.version()).ok()?) else {
            tracing::debug!(node = %from, "rejected request for a volume without a grant");
            return None;
        };

        let bytes = AtomicU64::new(0);
        let mut reader = Incoming::new(rx, &bytes);
        let receiver = tx.version();
        let mut writer = Outgoing(tx.into_raw());
        let sent = match &granted {
            Granted::Pass(pass) => self.volumes().ok()?.send(pass, &mut reader, &mut writer).await,
            Granted::Round(round) => {
                self.replicas().ok()?.send_round(round, receiver, &mut reader, &mut writer).await
            }
        };
        if let Err(error) = sent {
            tracing::warn!(target = %from, error = without_output(&error.to_string()), "failed to send a volume");
        }

        writer.0.finish().ok()?;
        // Otherwise the target could fail to write its request, and never read the error.
        timeout(DATA_TIMEOUT, async { while let Ok(Some(_)) = reader.read().await {} }).await.ok()
    }
}

async fn send_reply(tx: &mut FrameSender, reply: &VolumeReply) -> Option<()> {
    timeout(DATA_TIMEOUT, tx.send_message(Kind::VolumeCall, reply)).await.ok()?.ok()
}

/// Sends the parts of archives until the call ends, and the progress while there are none.
async fn send_parts(
    tx: &mut FrameSender,
    mut parts: mpsc::Receiver<ArchivePart>,
    bytes: &AtomicU64,
) -> Option<()> {
    loop {
        match timeout(REPLY_INTERVAL, parts.recv()).await {
            Err(_) => send_reply(tx, &VolumeReply::Progress(bytes.load(Ordering::Relaxed))).await?,
            Ok(Some(ArchivePart::Begin(point))) => send_reply(tx, &VolumeReply::Archive(point)).await?,
            Ok(Some(ArchivePart::Data(data))) => {
                timeout(DATA_TIMEOUT, tx.send(Kind::VolumeData, data)).await.ok()?.ok()?
            }
            Ok(None) => return Some(()),
        }
    }
}

//! The report with which a node responds to the leader of a restored cluster.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::task::{Controller, RunState};
use shoal_model::{NodeId, TaskId};
use shoal_net::gossip::Membership;
use shoal_net::{FrameReceiver, FrameSender};
use shoal_wire::Kind;
use shoal_wire::v1::RestoreReply;
use tokio::time::timeout;

use super::checkpoint::CheckpointStore;
use crate::error::{ApiError, internal};
use crate::routing::Routing;

pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Size of a checkpoint's parts.
const PART_BYTES: usize = 128 << 10;
const REASON_CHARS_MAX: usize = 200;

/// A node's response. All of it is untrusted.
pub(crate) struct Response {
    pub(crate) checkpoint: Vec<u8>,
    pub(crate) running: BTreeSet<TaskId>,
    pub(crate) peers: Vec<(NodeId, SocketAddr)>,
}

/// The sources of this node's report.
pub(crate) struct LocalRecovery {
    pub(crate) controller: Arc<dyn Controller>,
    pub(crate) membership: Arc<dyn Membership>,
    pub(crate) routing: Option<Arc<Routing>>,
    pub(crate) checkpoints: CheckpointStore,
}

impl LocalRecovery {
    pub(crate) async fn report(&self) -> Result<Response, ApiError> {
        let containers = self.controller.list().await;
        let containers =
            containers.map_err(|error| internal(format!("failed to list containers: {error}")))?;
        let running = containers.iter().filter(|it| matches!(it.state, RunState::Running { .. }));
        let running = running.map(|container| container.task_id).collect();
        // Gossip is slow to learn of a new node and to consider it alive, but routes are not.
        let mut peers = self.routing.as_ref().map(|routing| routing.backend_nodes()).unwrap_or_default();
        peers.extend(self.membership.view().iter().map(|peer| (peer.node_id, peer.addr)));
        let peers = peers.into_iter().take(RestoreReply::PEERS_MAX).collect();
        Ok(Response { running, peers, checkpoint: self.checkpoints.checkpoint().await.into() })
    }
}

/// Sends a report, or the reason that this node refuses to follow the restored cluster.
pub(crate) async fn send(mut tx: FrameSender, report: Result<Response, ApiError>) {
    let replies = match report {
        Err(error) => vec![RestoreReply::Refused(error.to_string())],
        Ok(Response { checkpoint, running, peers }) => {
            let parts = checkpoint.chunks(PART_BYTES).map(|part| RestoreReply::Checkpoint(part.to_vec()));
            parts.chain([RestoreReply::Accepted { running, peers }]).collect()
        }
    };
    let send = async {
        for reply in replies {
            tx.send_message(Kind::Restore, &reply).await.ok()?;
        }
        tx.finish().await.ok()
    };
    let _ = timeout(RESPONSE_TIMEOUT, send).await;
}

pub(crate) async fn receive(mut rx: FrameReceiver) -> Result<Response, String> {
    rx.set_limit(RestoreReply::BYTES_MAX);
    let mut checkpoint = Vec::new();
    loop {
        let frame =
            rx.recv().await.map_err(|error| error.to_string())?.ok_or("the node closed the stream")?;
        match frame.decode().map_err(|error| error.to_string())? {
            RestoreReply::Checkpoint(part) => checkpoint.extend(part),
            RestoreReply::Accepted { running, peers } => return Ok(Response { checkpoint, running, peers }),
            RestoreReply::Refused(why) => {
                return Err(why.chars().filter(|it| !it.is_control()).take(REASON_CHARS_MAX).collect());
            }
        }
        if checkpoint.len() > RestoreReply::CHECKPOINT_BYTES_MAX {
            return Err("the node's checkpoint is too large".into());
        }
    }
}

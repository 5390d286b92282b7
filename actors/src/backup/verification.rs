//! Gets the digests against which a backup is verified. They come from the volume's own node, so
//! the node of a replica cannot choose the content.

use shoal_model::NodeId;
use shoal_state::storage::{PointDigest, VolumeError};
use shoal_wire::v1::{VolumeCall, VolumeOutcome};
use tokio::time::timeout;

use crate::volumes::{CallData, REPLY_TIMEOUT, VolumeCaller, unavailable};

/// The replicas from which a backup is made.
#[derive(Clone, Copy)]
pub(crate) struct Origin {
    /// The node that has the volumes.
    pub(crate) source: NodeId,
    /// The node that has the replicas. It can be the source.
    pub(crate) node: NodeId,
}

impl Origin {
    /// Returns the digests that the replica of `volume` may have. There are none after the source
    /// has restarted, and after [`Self::report_damage`].
    pub(super) async fn digests(
        self,
        caller: &VolumeCaller,
        volume: &str,
    ) -> Result<Vec<PointDigest>, VolumeError> {
        match self
            .ask(caller, VolumeCall::SentDigests { volume: volume.to_owned(), target: self.node })
            .await?
        {
            VolumeOutcome::Digests(digests) => Ok(digests),
            _ => Err(VolumeError::Invalid("the node sent an invalid digest".into())),
        }
    }

    /// Makes the next round repair the replicas. They share a disk, so all of them are compared.
    pub(super) async fn report_damage(self, caller: &VolumeCaller, volumes: &[String]) {
        tracing::warn!(?volumes, node = %self.node, "a replica differs from its volume; check that node's disk");

        for volume in volumes {
            let call = VolumeCall::DistrustReplica { volume: volume.clone(), target: self.node };
            if let Err(error) = self.ask(caller, call).await {
                let error = shoal_model::sanitize_text(&error.to_string());
                tracing::warn!(volume, error, "failed to request the repair of a replica");
            }
        }
    }

    async fn ask(self, caller: &VolumeCaller, call: VolumeCall) -> Result<VolumeOutcome, VolumeError> {
        let result = timeout(REPLY_TIMEOUT, caller.call(self.source, call, CallData::default())).await;
        result.map_err(|_| unavailable("the volume's node does not respond"))?
    }
}

//! Keeps the leader's heartbeats going while openraft is blocked on the disk.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;

use crate::consensus::Consensus;

/// Maximum disk stall during which heartbeats continue. After it, they stop so that the leader is
/// replaced.
const DISK_STALL_MAX: Duration = Duration::from_secs(4);

/// Sends empty heartbeats while openraft is blocked on a disk write.
pub(crate) async fn heartbeat(consensus: Arc<Consensus>) {
    let interval = consensus.timing.heartbeat;
    let mut server = consensus.raft.server_metrics();
    while !consensus.health.pause(interval).await {
        if server.borrow_and_update().state != ServerState::Leader {
            tokio::select! {
                biased;
                () = consensus.health.stopped() => return,
                changed = server.changed() => if changed.is_err() { return },
            }
            continue;
        }
        let busy = consensus.health.busy_for();
        // Send no heartbeats while the disk is full, so that a manager with free space can take
        // over.
        if busy < interval * 2
            || busy > consensus.timing.time_scale.of(DISK_STALL_MAX)
            || consensus.health.full().is_some()
        {
            continue;
        }
        let (vote, members) = {
            let metrics = consensus.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.vote, Arc::clone(&metrics.membership_config))
        };
        if !vote.committed || vote.leader_id.node_id != consensus.me {
            continue;
        }
        for (node, member) in members.nodes().filter(|(node, _)| **node != consensus.me) {
            drop(consensus.net.heartbeat(*node, &member.addr, vote));
        }
    }
}

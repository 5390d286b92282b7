//! Paces a burst of joins. A new node makes several handshakes with each manager, so admitting
//! hundreds at once would delay Raft's heartbeats.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::{NodeId, NodeState};
use shoal_raft::RaftHandle;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

/// Maximum number of hosts whose nodes are admitted, but not yet ready.
const STARTING_MAX: usize = 8;
/// Time after which a node that is still not ready no longer counts.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time that a join waits for its turn.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(9);

/// The latest admitted node of each host, with the end of its [`START_TIMEOUT`]. One host cannot
/// fill the queue.
#[derive(Default)]
pub(super) struct JoinQueue(Mutex<BTreeMap<IpAddr, (NodeId, Instant)>>);

impl JoinQueue {
    /// Waits until `node` may be admitted. Returns `false` after [`WAIT_MAX`].
    pub(super) async fn enter(&self, raft: &RaftHandle, host: IpAddr, node: NodeId) -> bool {
        let turn = async {
            let (mut starting, mut applied) = (self.0.lock().await, raft.applied());
            loop {
                let (state, now) = (raft.state(), Instant::now());
                let is_starting = |id| state.node(id).is_none_or(|it| it.status.state == NodeState::Unknown);
                starting.retain(|_, (id, until)| now < *until && is_starting(*id));
                let first_timeout = starting.values().map(|(_, until)| *until).min();
                let Some(until) = first_timeout.filter(|_| starting.len() >= STARTING_MAX) else { break };
                if let Ok(Err(_)) = timeout_at(until, applied.changed()).await {
                    break;
                }
            }
            starting.insert(host, (node, Instant::now() + START_TIMEOUT));
        };
        is_injected(Bug::OverloadIgnored) || timeout(WAIT_MAX, turn).await.is_ok()
    }
}

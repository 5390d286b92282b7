//! Sends the probes that [`PeerMonitor`] schedules and applies its exclusions.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use shoal_agent::mesh::{PROBE_ROUND, PeerMonitor};
use shoal_model::NodeId;
use shoal_model::time_scale::TimeScale;
use shoal_net::gossip::Membership;
use shoal_net::runtime::timer_slots;
use shoal_net::{Endpoint, Peer};
use shoal_wire::v1::PeerStatus;
use shoal_wire::{Kind, Payload};
use tokio::sync::watch;
use tokio::time::Instant;

use super::Routing;
use crate::agent_status::AgentStatus;
use crate::task_runner::TaskRunnerHandle;

/// Probe timeout, long enough for a handshake on a slow link. A peer may be excluded sooner.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);

pub(crate) struct Prober {
    pub(crate) node: NodeId,
    pub(crate) routing: Arc<Routing>,
    pub(crate) endpoint: Endpoint,
    pub(crate) membership: Arc<dyn Membership>,
    pub(crate) runner: TaskRunnerHandle,
    pub(crate) session: watch::Receiver<AgentStatus>,
    pub(crate) time_scale: TimeScale,
}

impl Prober {
    /// Probes peers in rounds and updates the route exclusions. Runs until it is cancelled.
    pub(crate) async fn run(mut self) {
        let mut monitor = PeerMonitor::new(self.node);
        let mut probes = FuturesUnordered::new();
        let (mut known_version, mut suspects) = (None, self.membership.suspects());
        loop {
            let version = self.routing.version.load(Relaxed);
            if known_version.replace(version) != Some(version) {
                monitor.set_peers(&self.routing.routes.lock().nodes());
            }
            monitor
                .suspect(self.membership.view().iter().filter(|peer| !peer.alive).map(|peer| peer.node_id));
            for node in self.endpoint.take_failing_data_peers() {
                monitor.connection_failed(node);
            }
            let has_leader = {
                let session = self.session.borrow_and_update();
                session.leader.is_some() || session.follows_election
            };
            let stopped =
                if has_leader { Vec::new() } else { self.runner.stopped().await.unwrap_or_default() };
            for (node, addr) in monitor.round(has_leader) {
                let (endpoint, timeout) = (self.endpoint.clone(), self.time_scale.of(PROBE_TIMEOUT));
                probes.push(async move { (node, probe(&endpoint, node, &addr, timeout).await) });
            }
            self.routing.exclude(monitor.exclusions(&stopped));

            let is_idle = monitor.is_idle();
            let next_round = if is_idle {
                timer_slots::next_second(self.time_scale)
            } else {
                Instant::now() + self.time_scale.of(PROBE_ROUND)
            };
            loop {
                tokio::select! {
                    biased;
                    Some((node, status)) = probes.next() => match status {
                        Some(PeerStatus { unreachable, stopped }) => {
                            monitor.responded(node, stopped);
                            monitor.suspect(unreachable);
                        }
                        None => monitor.failed(node),
                    },
                    Ok(()) = self.session.changed(), if is_idle => break,
                    Ok(()) = suspects.changed() => monitor.suspect(suspects.borrow_and_update().clone()),
                    () = tokio::time::sleep_until(next_round) => {
                        if !timer_slots::is_punctual(next_round, self.time_scale.of(PROBE_ROUND)) {
                            monitor.was_slow();
                        }
                        break;
                    }
                }
            }
        }
    }
}

async fn probe(endpoint: &Endpoint, node: NodeId, addr: &str, timeout: Duration) -> Option<PeerStatus> {
    let peer = Peer { node_id: Some(node), addr: addr.parse().ok()? };
    decode(&endpoint.call(&peer, Kind::PeerStatus, &(), timeout).await.ok()?)
}

fn decode(body: &Payload) -> Option<PeerStatus> {
    if body.bytes.len() > PeerStatus::BYTES_MAX {
        return None;
    }
    let status: PeerStatus = body.decode().ok()?;
    (status.unreachable.len().max(status.stopped.len()) <= PeerStatus::ENTRIES_MAX).then_some(status)
}

/// Builds this node's response to a probe.
pub(crate) async fn peer_status(routing: &Routing, runner: &TaskRunnerHandle) -> PeerStatus {
    let mut stopped = runner.stopped().await.unwrap_or_default();
    stopped.truncate(PeerStatus::ENTRIES_MAX);
    let routes = routing.routes.lock();
    let unreachable = routes.exclusions().nodes.iter().copied().take(PeerStatus::ENTRIES_MAX).collect();
    PeerStatus { unreachable, stopped }
}

#[cfg(test)]
mod tests {
    use shoal_model::TaskId;
    use shoal_model::version::ShoalVersion;
    use shoal_wire::Body as _;

    use super::*;

    #[test]
    fn oversized_peer_status_is_rejected() {
        let is_accepted = |id, count| {
            let (unreachable, stopped) =
                (vec![NodeId::from_u128(id); count], vec![TaskId::from_u128(id); count]);
            let version = ShoalVersion::CURRENT;
            let bytes = PeerStatus { unreachable, stopped }.to_bytes(version).unwrap();
            decode(&Payload { bytes, version }).is_some()
        };
        assert!(is_accepted(u128::MAX, PeerStatus::ENTRIES_MAX));
        assert!(!is_accepted(1, PeerStatus::ENTRIES_MAX + 1));
    }
}

//! Starts an election when the leader has been silent for longer than a randomized election
//! timeout.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use shoal_faults::{Bug, is_injected};
use tokio::time::Instant;

use crate::consensus::Consensus;
use crate::election::pre_vote::{VOTE_GRACE, would_win};
use crate::stats::Counters;

/// Minimum interval between checks. Usually the next check is when the timeout could expire.
const TICK: Duration = Duration::from_millis(20);

/// No election is started while openraft has been blocked on the disk for longer than this.
const BUSY: Duration = Duration::from_millis(50);
/// Number of missed heartbeats after which the leader is considered lost even if its transport
/// packets still arrive.
const MESSAGES_MISSED_MAX: u32 = 4;

/// Runs the election timer until Raft stops.
pub(crate) async fn elections(consensus: Arc<Consensus>) {
    let mut election_timeout = random_timeout(&consensus);
    let mut not_before = Instant::now();
    let mut server = consensus.raft.server_metrics();
    let time_scale = consensus.timing.time_scale;
    let mut next = Duration::ZERO;
    while !consensus.health.pause(next.max(time_scale.of(TICK))).await {
        next = Duration::ZERO;
        server.borrow_and_update();
        let metrics = consensus.raft.metrics();
        let (state, membership) = {
            let metrics = metrics.borrow();
            (metrics.state, Arc::clone(&metrics.membership_config))
        };
        if matches!(state, ServerState::Leader | ServerState::Shutdown) {
            tokio::select! {
                biased;
                () = consensus.health.stopped() => return,
                changed = server.changed() => if changed.is_err() { return },
            }
            continue;
        }
        if consensus.health.full().is_some() {
            next = time_scale.of(TICK * 5);
            continue;
        }
        let groups = membership.membership().get_joint_config();
        let pausing = not_before.saturating_duration_since(Instant::now());
        if !groups.iter().any(|group| group.contains(&consensus.me)) || !pausing.is_zero() {
            next = pausing;
            continue;
        }
        let allowance = consensus.allowance();
        let led_within = consensus.timing.heartbeat * MESSAGES_MISSED_MAX + allowance;
        consensus
            .reachability
            .record_leader_packet(|leader| consensus.net.transport.last_packet(leader), led_within);
        let alone = groups.iter().all(|group| group.iter().all(|node| *node == consensus.me));
        let left = (election_timeout + allowance).saturating_sub(consensus.reachability.leader_silence());
        if !alone && !left.is_zero() {
            next = left;
            continue;
        }
        if consensus.reachability.voted_for_other_than(consensus.me, time_scale.of(VOTE_GRACE)) {
            continue;
        }
        // openraft cannot start an election while it is blocked on the disk. If the election
        // started late, it could disrupt a leader that was elected in the meantime.
        if consensus.health.busy_for() > time_scale.of(BUSY) {
            continue;
        }
        election_timeout = random_timeout(&consensus);
        let wins = alone || is_injected(Bug::NoPreVote) || would_win(&consensus, groups).await;
        // This node may have voted for another candidate during the pre-vote. Starting an election
        // now would disrupt that candidate.
        if wins && !consensus.reachability.voted_for_other_than(consensus.me, time_scale.of(VOTE_GRACE)) {
            Counters::add(&consensus.counters.elections, 1);
            tracing::info!(node = %consensus.me, "starting election");
            if consensus.raft.trigger().elect().await.is_err() {
                return;
            }
            let pause = time_scale.both((Duration::from_millis(200), Duration::from_millis(400)));
            not_before = Instant::now() + consensus.scope.random_between(pause.0, pause.1);
        } else {
            let pause = time_scale.both((Duration::from_millis(20), Duration::from_millis(80)));
            not_before = Instant::now() + consensus.scope.random_between(pause.0, pause.1);
        }
    }
}

fn random_timeout(consensus: &Consensus) -> Duration {
    let (low, high) = consensus.timing.election_timeout;
    consensus.scope.random_between(low, high)
}

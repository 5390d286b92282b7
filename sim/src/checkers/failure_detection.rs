//! Checks failure detection: healthy, reachable nodes are not marked down, and dead nodes are.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_model::time_scale::TimeScale;
use shoal_model::{NodeId, NodeState};
use shoal_state::store::State;

use tokio::time::Instant;

use super::world_history::WorldHistory;
use crate::address::host_number;

/// A node must not be marked down if the leader has been able to reach that node through another
/// host for this long.
const REACHED: Duration = Duration::from_secs(4);
/// Replaces `REACHED` if the leader itself had a fault, because a slow disk may have delayed the
/// leader's decision.
const REACHED_BY_FAULTY_LEADER: Duration = Duration::from_secs(12);
/// Time within which a healthy leader must detect a dead node.
const DETECTION_DEADLINE: Duration = Duration::from_secs(8);
/// Time that must pass after an election before state changes are attributed to the new leader.
/// Earlier changes may have been made by the previous leader.
const ATTRIBUTION_DELAY: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct FailureDetectionChecker {
    time_scale: TimeScale,
    known: BTreeMap<NodeId, NodeState>,
    index: u64,
    leader: Option<(usize, u64, Instant)>,
}

impl FailureDetectionChecker {
    pub(super) fn new(time_scale: TimeScale) -> Self {
        Self { time_scale, ..Self::default() }
    }

    pub(super) fn on_no_leader(&mut self) {
        self.leader = None;
    }

    /// Checks the state of the leader of `term`.
    pub(super) fn observe(
        &mut self,
        (leader, term): (usize, u64),
        voters: &BTreeSet<usize>,
        state: &State,
        history: &WorldHistory,
        hosts: usize,
    ) -> Vec<String> {
        if state.applied() < self.index {
            return Vec::new();
        }
        if self.leader.is_none_or(|(who, when, _)| (who, when) != (leader, term)) {
            self.leader = Some((leader, term, Instant::now()));
        }
        // Changes seen just after an election may have been made by the previous leader.
        let long =
            self.leader.is_some_and(|(.., since)| since.elapsed() > self.time_scale.of(DETECTION_DEADLINE));
        let by_this_leader =
            self.leader.is_some_and(|(.., since)| since.elapsed() > self.time_scale.of(ATTRIBUTION_DELAY));
        let reached = if history.healthy(leader, REACHED) { REACHED } else { REACHED_BY_FAULTY_LEADER };
        let mut found = Vec::new();
        self.index = state.applied();
        for node in state.nodes() {
            let Some(host) = host_number(node.hostname()).filter(|host| *host <= hosts) else { continue };
            let now = node.status.state;
            let before = self.known.insert(node.id, now);
            if by_this_leader
                && now == NodeState::Down
                && before.is_some_and(|before| before != NodeState::Down)
                && history.certified(host, reached)
                && let Some(witness) = (1..=hosts).find(|witness| {
                    *witness != host
                        && *witness != leader
                        && history.certified(*witness, reached)
                        && history.healthy_link(*witness, host, reached)
                        && history.linked(*witness, leader, reached)
                        && can_be_asked(*witness, state, history, reached)
                })
            {
                let why = &node.status.message();
                found.push(format!(
                    "h{host} was marked down by h{leader}, but h{witness} can reach it: {why}"
                ));
            }
            let still_ready = now == NodeState::Ready && before == Some(NodeState::Ready);
            if long
                && still_ready
                && history.dead(host, DETECTION_DEADLINE)
                && is_leader_healthy(leader, voters, history, hosts)
            {
                found.push(format!(
                    "h{host} has been dead for {DETECTION_DEADLINE:?}, but h{leader} reports it as ready"
                ));
            }
        }
        found
    }
}

/// Returns whether the leader can ask a host that it reaches to probe another.
///
/// A node that has missed the restart of a CA rotation refuses its managers for a minute, and an
/// attacker with a worker's credentials takes over that worker's session.
fn can_be_asked(host: usize, state: &State, history: &WorldHistory, time: Duration) -> bool {
    let is_down = state.nodes().any(|node| host_number(node.hostname()) == Some(host) && node.is_down());
    let has_missed_rotation = is_down && history.rotating(host, time);

    !has_missed_rotation && !history.malicious(host, time)
}

/// Returns whether the leader has been healthy and connected to a majority of healthy hosts and
/// voters. Without a majority of the voters, a leader marks no node as down.
fn is_leader_healthy(leader: usize, voters: &BTreeSet<usize>, history: &WorldHistory, hosts: usize) -> bool {
    let linked = (1..=hosts).filter(|host| history.healthy_link(leader, *host, DETECTION_DEADLINE));
    let linked: BTreeSet<usize> = linked.collect();
    linked.len() > hosts / 2 && linked.intersection(voters).count() > voters.len() / 2
}

#[cfg(test)]
mod tests {
    use shoal_model::{Node, NodeDescription, NodeStatus};
    use shoal_state::store::{Command, Write};

    use super::super::world_history::WorldSnapshot;
    use super::*;

    fn set_state(state: &mut State, life: NodeState) {
        let status = NodeStatus { state: life, ..NodeStatus::default() };
        let id = NodeId::from_u128(1);
        let write = match state.node(id) {
            Some(_) => Write::NodeStatus(id, status),
            None => {
                let description = Some(NodeDescription { hostname: "h1".into(), ..Default::default() });
                Write::NodeCreate(Box::new(Node { id, status, description, ..Node::default() }))
            }
        };
        let index = state.applied() + 1;
        state
            .apply(index, 1, Command { writes: vec![write], ..Command::default() })
            .expect("the command should apply");
    }

    #[tokio::test(start_paused = true)]
    async fn no_violation_is_reported_without_healthy_leader_or_peer() {
        let (mut verdicts, mut history, mut state) =
            (FailureDetectionChecker::default(), WorldHistory::default(), State::default());
        set_state(&mut state, NodeState::Ready);
        let nodes = BTreeMap::new();
        for _ in 0..2 {
            history.observe(&WorldSnapshot {
                nodes: &nodes,
                states: &BTreeMap::new(),
                turning: &Default::default(),
                exited: &Default::default(),
                faults: &[],
                hosts: 3,
            });
            assert!(verdicts.observe((2, 1), &[1, 2, 3].into(), &state, &history, 3).is_empty());
            tokio::time::advance(DETECTION_DEADLINE).await;
        }
        // No host is up, so there is neither a healthy leader nor a peer that reaches the dead
        // node.
        set_state(&mut state, NodeState::Down);
        assert!(verdicts.observe((2, 1), &[1, 2, 3].into(), &state, &history, 3).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn violation_is_reported_when_healthy_leader_keeps_a_dead_node_ready() {
        let (mut verdicts, mut state) = (FailureDetectionChecker::default(), State::default());
        let history = WorldHistory::of(&[2, 3], &[1]);
        set_state(&mut state, NodeState::Ready);
        assert!(verdicts.observe((2, 1), &[1, 2, 3].into(), &state, &history, 3).is_empty());
        tokio::time::advance(DETECTION_DEADLINE + ATTRIBUTION_DELAY).await;
        let found = verdicts.observe((2, 1), &[1, 2, 3].into(), &state, &history, 3);
        assert!(found.len() == 1 && found[0].contains("h1 has been dead for"), "{found:?}");
        assert!(verdicts.observe((2, 1), &[1, 2].into(), &state, &history, 3).is_empty(), "h2 has no quorum");
        // A newly elected leader has not had time to detect the failure.
        assert!(verdicts.observe((3, 2), &[1, 2, 3].into(), &state, &history, 3).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn violation_is_reported_when_a_reachable_node_is_marked_down() {
        let (mut verdicts, mut state) = (FailureDetectionChecker::default(), State::default());
        let history = WorldHistory::of(&[1, 2, 3], &[]);
        set_state(&mut state, NodeState::Ready);
        assert!(verdicts.observe((2, 1), &[1, 2, 3].into(), &state, &history, 3).is_empty());
        tokio::time::advance(REACHED).await;
        set_state(&mut state, NodeState::Down);
        let found = verdicts.observe((2, 1), &[1, 2, 3].into(), &state, &history, 3);
        assert!(
            found.len() == 1 && found[0].contains("h1 was marked down by h2, but h3 can reach it"),
            "{found:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn node_cannot_be_asked_only_while_it_is_down_in_a_rotation() {
        let (mut history, mut state) = (WorldHistory::of(&[1, 2, 3], &[]), State::default());

        set_state(&mut state, NodeState::Down);
        assert!(can_be_asked(1, &state, &history, REACHED));

        history.record_rotation(1);
        assert!(!can_be_asked(1, &state, &history, REACHED));

        set_state(&mut state, NodeState::Ready);
        assert!(can_be_asked(1, &state, &history, REACHED));

        set_state(&mut state, NodeState::Down);
        tokio::time::advance(REACHED).await;
        assert!(can_be_asked(1, &state, &history, REACHED));
    }

    #[tokio::test(start_paused = true)]
    async fn attack_excuses_only_its_own_host_and_only_briefly() {
        let (mut history, state) = (WorldHistory::of(&[1, 2, 3], &[]), State::default());

        history.record_attacks(&[1]);
        assert!(!can_be_asked(1, &state, &history, REACHED));
        assert!(can_be_asked(2, &state, &history, REACHED));

        tokio::time::advance(REACHED).await;
        assert!(can_be_asked(1, &state, &history, REACHED));
    }

    #[tokio::test(start_paused = true)]
    async fn node_is_unreachable_only_while_its_certificate_is_expired() {
        let (mut verdicts, mut state) = (FailureDetectionChecker::default(), State::default());
        let mut history = WorldHistory::of(&[1, 2, 3], &[]);
        let mut violations = |life, history: &WorldHistory| {
            set_state(&mut state, life);
            verdicts.observe((2, 1), &[1, 2, 3].into(), &state, history, 3).len()
        };

        assert_eq!(violations(NodeState::Ready, &history), 0);
        tokio::time::advance(REACHED).await;
        history.record_expired_certificate(1);
        assert_eq!(violations(NodeState::Down, &history), 0);

        assert_eq!(violations(NodeState::Ready, &history), 0);
        tokio::time::advance(REACHED).await;
        assert_eq!(violations(NodeState::Down, &history), 1);
    }
}

//! Checks that the managers' states are valid, only move forward and are equal at the same index.

use std::collections::BTreeMap;

use shoal_actors::node::Node;
use shoal_state::store::State;
use shoal_state::testkit::check::{Violation, check, check_transition};

/// Maximum number of states kept for comparison between managers.
const KEPT_MAX: usize = 2_000;

#[derive(Default)]
pub struct States {
    by_index: BTreeMap<u64, State>,
    /// Digests of the deduplication tables, by applied index.
    dedup_digests: BTreeMap<u64, u64>,
    seen: BTreeMap<usize, u64>,
}

impl States {
    /// Returns whether this manager's state has changed since the last check.
    #[must_use]
    pub fn is_new(&self, host: usize, state: &State) -> bool {
        self.seen.get(&host) != Some(&state.applied())
    }

    pub fn observe(&mut self, host: usize, state: &State) -> Vec<String> {
        let index = state.applied();
        if self.seen.insert(host, index) == Some(index) {
            return Vec::new();
        }
        if let Some(known) = self.by_index.get(&index) {
            if known == state {
                return Vec::new();
            }
            return vec![format!("the state of h{host} at index {index} differs from another manager's")];
        }
        let mut found: Vec<String> = check(state).iter().map(ToString::to_string).collect();
        if let Some((before, old)) = self.by_index.range(..index).next_back() {
            found.extend(between(old, state, before + 1 == index));
        }
        if let Some((after, new)) = self.by_index.range(index..).next() {
            found.extend(between(state, new, index + 1 == *after));
        }
        self.by_index.insert(index, state.clone());
        while self.by_index.len() > KEPT_MAX {
            self.by_index.pop_first();
        }
        found
    }

    /// Checks that all managers have the same proposal deduplication digest at `index`.
    pub fn observe_dedup_digest(&mut self, host: usize, index: u64, digest: u64) -> Vec<String> {
        let known = *self.dedup_digests.entry(index).or_insert(digest);
        while self.dedup_digests.len() > KEPT_MAX {
            self.dedup_digests.pop_first();
        }
        let differs = known != digest;
        let violation =
            || format!("the recorded proposals of h{host} at index {index} differ from another manager's");
        differs.then(violation).into_iter().collect()
    }

    #[must_use]
    pub fn newest(&self) -> u64 {
        self.by_index.keys().next_back().copied().unwrap_or_default()
    }
}

/// Reports the findings of a manager's own checks. [`States`] has found the same states to be equal
/// and valid, so they would be false alarms.
#[must_use]
pub fn false_findings(host: usize, node: &Node) -> Vec<String> {
    let findings = node.state_findings().unwrap_or_default();

    let mismatch = findings.mismatch.map(|mismatch| format!("h{host} reports {mismatch:?}"));
    let violation = findings.violation.map(|violation| format!("h{host} reports that {violation}"));
    mismatch.into_iter().chain(violation).collect()
}

/// Checks a transition. Placement and replica count rules apply only to consecutive states, because
/// these rules depend on the state in which the decision was made.
fn between(before: &State, after: &State, neighbours: bool) -> Vec<String> {
    let always = |violation: &Violation| {
        neighbours
            || !matches!(
                violation,
                Violation::Misplaced { .. }
                    | Violation::MisplacedContainer { .. }
                    | Violation::ExcessReplicas { .. }
            )
    };
    // If states were skipped, the task's exit may have been reported in a skipped state, so the
    // task only appears to have been deleted while it was live.
    let lasting = |violation: &Violation| neighbours || !matches!(violation, Violation::LiveTaskDeleted(_));
    check_transition(before, after)
        .iter()
        .filter(|violation| always(violation) && lasting(violation))
        .map(ToString::to_string)
        .collect()
}

#[cfg(test)]
mod tests {
    use shoal_model::{Node, NodeId, Task, TaskState, TaskStatus};
    use shoal_state::store::{Command, Write};

    use super::*;
    use crate::sample;

    fn applied(writes: impl IntoIterator<Item = Write>) -> State {
        let mut state = State::default();
        for (at, write) in writes.into_iter().enumerate() {
            state
                .apply(at as u64 + 1, 1, Command { writes: vec![write], ..Command::default() })
                .expect("the command should apply");
        }
        state
    }

    fn node(id: u128) -> Write {
        Write::NodeCreate(Box::new(Node { id: NodeId::from_u128(id), ..Node::default() }))
    }

    fn task(state: TaskState) -> Write {
        Write::TaskCreate(
            Task {
                desired: TaskState::Shutdown,
                status: TaskStatus { state, ..TaskStatus::default() },
                ..sample::task(1)
            }
            .into(),
        )
    }

    #[test]
    fn diverging_manager_states_are_reported() {
        let mut states = States::default();
        assert!(states.observe(1, &applied([node(1)])).is_empty());
        assert!(states.observe(2, &applied([node(1)])).is_empty());
        assert_eq!(states.observe(3, &applied([node(2)])).len(), 1);
    }

    #[test]
    fn diverging_dedup_tables_are_reported() {
        let mut states = States::default();
        assert!(
            states.observe_dedup_digest(1, 7, 1).is_empty()
                && states.observe_dedup_digest(2, 7, 1).is_empty()
        );
        assert!(states.observe_dedup_digest(2, 8, 2).is_empty());
        assert_eq!(states.observe_dedup_digest(3, 7, 2).len(), 1);
    }

    #[test]
    fn task_state_regression_is_reported() {
        let mut states = States::default();
        states.observe(1, &applied([node(1), task(TaskState::Running)]));
        let found = states.observe(2, &applied([node(1), task(TaskState::Starting), node(3)]));
        assert!(found.iter().any(|violation| violation.contains("regressed")), "{found:?}");
    }
}

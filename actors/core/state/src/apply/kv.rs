//! Applies writes to the key-value store, and ends the sessions that have lost a node or check.

use shoal_model::{NodeId, NodeState, ObjectId};

use super::{ApplyError, Applying};
use crate::catalog::{Health, SERF_HEALTH};
use crate::kv::{KvError, KvWrite, Session, SessionId, Tie};
use crate::store::{EventKind, State};

impl Applying<'_> {
    pub(super) fn kv(&mut self, write: KvWrite) -> Result<(), ApplyError> {
        let index = self.next_discovery_index;
        let has_changed = match write {
            KvWrite::Transaction { ops, owner } => {
                let (results, has_changed) = self.state.kv.transact(ops, &owner, index)?;
                self.results = results;
                has_changed
            }
            KvWrite::SessionCreate { id, spec, owner } => {
                let member = self.state.catalog().node(&spec.node).and_then(|node| node.member);
                let session = Session { id, spec: *spec, owner, member, create_index: index };
                if let Some(problem) = session.ties().find_map(|tie| problem(self.state, &tie)) {
                    return Err(KvError::SessionCheck(problem).into());
                }
                self.state.kv.create_session(session)?;
                true
            }
            KvWrite::SessionEnd(id) => self.state.kv.end_session(id, index),
            KvWrite::LockDelayEnd(id) => {
                self.state.kv.end_lock_delay(id);
                false
            }
        };
        if has_changed {
            self.discovery_index();
        }
        Ok(())
    }

    /// Ends the sessions whose node or check this command has removed, or whose check it has made
    /// critical. The sessions of a member that is down are left to the leader's timers.
    pub(super) fn end_invalid_sessions(&mut self, before: &State) {
        let state = &*self.state;
        let has_removed_node = || {
            let mut events = self.events.iter();
            events.any(|event| matches!(event.object, ObjectId::Node(_)) && event.kind == EventKind::Removed)
        };
        if state.discovery_index() < self.next_discovery_index && !has_removed_node() {
            return;
        }
        // Clients can create many ties and change the catalog at a high rate, so only a change to a
        // member visits all ties.
        let ties: Vec<_> = if self.events.iter().any(|event| matches!(event.object, ObjectId::Node(_))) {
            state.kv.ties().collect()
        } else {
            let replaced = before.catalog().replaced_in(state.catalog());
            let ties =
                replaced.map(|(node, check)| Tie::new(&node.name, node.member, check.map(str::to_owned)));
            ties.filter_map(|tie| state.kv.tied_to(&tie)).collect()
        };
        let is_broken = |tie: &Tie| !is_down(state, tie.member) && problem(state, tie).is_some();
        let broken = ties.into_iter().filter(|(tie, _)| is_broken(tie));
        let sessions: Vec<SessionId> = broken.flat_map(|(_, sessions)| sessions).copied().collect();
        for id in sessions {
            let index = self.discovery_index();
            self.state.kv.end_session(id, index);
        }
    }
}

fn is_down(state: &State, member: Option<NodeId>) -> bool {
    member.and_then(|id| state.node(id)).is_some_and(|node| node.status.state == NodeState::Down)
}

/// Returns the reason that a session cannot depend on `tie`, in Consul's words.
fn problem(state: &State, tie: &Tie) -> Option<String> {
    let catalog = state.catalog();
    let node = match tie.member {
        // A member is found by its ID, so that its sessions survive a change of its name.
        Some(id) => state.node(id).and_then(|_| catalog.member(id)),
        None => catalog.node(&tie.node),
    };
    let Some(node) = node else { return Some("Missing node registration".into()) };
    let check = tie.check.as_deref()?;
    let is_critical = match tie.member {
        Some(_) if check == SERF_HEALTH => Some(is_down(state, tie.member)),
        _ => catalog.check(&node.name, check).map(|check| check.status.health == Health::Critical),
    };
    match is_critical {
        None => Some(format!("Missing check '{check}' registration")),
        Some(true) => Some(format!("Check '{check}' is in critical state")),
        Some(false) => None,
    }
}

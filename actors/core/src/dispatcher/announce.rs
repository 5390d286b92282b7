//! Messages to nodes about a change of the state.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::changes::Changes;
use super::leader::{cluster_view, heartbeat};
use super::{Assignments, Change, Dispatcher, Message, Output};
use crate::dirty_set::DirtySet;
use crate::mesh::DirtyRoutes;
use crate::model::{NetworkId, NodeId, NodeState, Timestamp};
use crate::planted::{Bug, is_planted};
use crate::store::State;

impl Dispatcher {
    /// Something was committed, and `state` has it.
    pub fn observe(&mut self, state: &State, change: Change<'_>, now: Timestamp) {
        if self.committing && is_planted(Bug::ChangesMissedWhileBusy) {
            return;
        }
        let changes = match change {
            Change::Events(events) => Changes::of(state, events, &self.routes, &self.holders),
            Change::Unknown => Changes::all(state, &self.routes, self.sessions.keys().copied()),
        };
        if changes.members {
            let gone: Vec<_> = self.detector.nodes().filter(|id| state.node(*id).is_none()).collect();
            gone.into_iter().for_each(|node| self.detector.forget(node));
            self.inventories.forget_removed(state);
        }
        changes.joined.iter().for_each(|node| self.detector.expect_newly_joined(*node, now));
        changes.states.iter().for_each(|node| self.inventories.recheck(*node));
        // A node that was down when this manager began to lead is not watched yet; that it came back may be committed
        // only now. After a snapshot nobody knows which nodes are newly joined: they get the ordinary grace.
        let is_up =
            |node: &&NodeId| state.node(**node).is_some_and(|node| node.status.state != NodeState::Down);
        for node in changes.states.iter().filter(is_up) {
            self.detector.expect(*node, now);
        }
        if changes.settings {
            self.follow_heartbeat(state);
        }
        if changes.cluster {
            self.tell_cluster(state, &changes.nodes);
        }
        self.tell_routes(state, &changes.routes);
        for (node, dirty) in &changes.tasks {
            self.assign(state, *node, dirty);
        }
        if changes.networks {
            for node in self.sessions.keys().copied().collect::<Vec<_>>() {
                self.ask_for_cleared(state, node);
            }
        }
    }

    /// Send a node what changed of its tasks, in as many messages as it takes.
    pub(super) fn assign(&mut self, state: &State, node: NodeId, dirty: &DirtySet) {
        while let Some(assignments) = self.next_assignments(state, node, dirty) {
            self.send(node, Message::Tasks(assignments));
        }
    }

    fn next_assignments(&mut self, state: &State, node: NodeId, dirty: &DirtySet) -> Option<Assignments> {
        let sent = &mut self.sessions.get_mut(&node)?.sent;
        let next = match dirty {
            DirtySet::All => sent.next(state),
            DirtySet::Some(tasks) => sent.next_of(state, tasks),
        }?;
        match &next {
            Assignments::Complete { tasks, .. } => self.holders.extend(tasks.iter().map(|t| (t.id, node))),
            Assignments::Incremental { changed, removed, .. } => {
                self.holders.extend(changed.iter().map(|t| (t.id, node)));
                for id in removed {
                    self.holders.remove(id);
                }
            }
        }
        Some(next)
    }

    /// Ask a node to report when its host has nothing of removed networks any more, if it may still have.
    pub(super) fn ask_for_cleared(&mut self, state: &State, node: NodeId) {
        let retired: Vec<NetworkId> = state.retired_on(node).map(|network| network.id).collect();
        if !retired.is_empty() {
            self.send(node, Message::NetworksRemoved(retired));
        }
    }

    /// The time between two heartbeats may have been changed: sessions are opened anew, so that all nodes send
    /// heartbeats as the detector expects.
    fn follow_heartbeat(&mut self, state: &State) {
        let heartbeat = heartbeat(state);
        if self.heartbeat == heartbeat {
            return;
        }
        self.heartbeat = heartbeat;
        self.detector.set_heartbeat(heartbeat, self.time_scale);
        for node in self.sessions.keys().copied().collect::<Vec<_>>() {
            self.send(node, Message::Closed);
            self.end(node);
        }
    }

    /// Send every node the changed routes.
    fn tell_routes(&mut self, state: &State, dirty: &DirtyRoutes) {
        let changed = self.routes.renew(state, dirty);
        if is_planted(Bug::RoutesNotTold) || self.sessions.is_empty() {
            return;
        }
        let nodes: Vec<NodeId> = self.sessions.keys().copied().collect();
        self.outputs.extend(changed.into_iter().map(|routes| Output::SendRoutes(nodes.clone(), routes)));
    }

    /// Send every node the cluster view if that changed, or else only the nodes whose role may have changed.
    fn tell_cluster(&mut self, state: &State, changed: &BTreeSet<NodeId>) {
        let view = cluster_view(state);
        let all = *self.cluster != view;
        if all {
            self.cluster = Arc::new(view);
        }
        let nodes: Vec<_> = self.sessions.keys().filter(|id| all || changed.contains(id)).copied().collect();
        for node in nodes {
            if state.is_removed(node) {
                self.send(node, Message::Removed);
                self.end(node);
            } else if let Some(known) = state.node(node) {
                let role = known.spec.role;
                self.send(node, Message::Cluster { view: Arc::clone(&self.cluster), role });
            }
        }
    }
}

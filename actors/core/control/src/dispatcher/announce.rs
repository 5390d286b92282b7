//! Notifies nodes of committed state changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_agent::mesh::DirtyRoutes;
use shoal_faults::{Bug, is_injected};
use shoal_model::{NetworkId, NodeId, NodeState, Timestamp};
use shoal_state::dirty_set::DirtySet;
use shoal_state::ingress::HttpRoute;
use shoal_state::store::State;

use super::changes::Changes;
use super::leader::{cluster_view, heartbeat};
use super::{Assignments, Change, Dispatcher, Message, Output};

impl Dispatcher {
    /// Handles a committed change. `state` already includes it.
    pub fn observe(&mut self, state: &State, change: Change<'_>, now: Timestamp) {
        if self.committing && is_injected(Bug::ChangesMissedWhileBusy) {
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
        // A node that was down when this term began is not monitored yet, and its recovery may be
        // committed only now. After a snapshot is installed, newly joined nodes cannot be
        // identified, so they get the normal grace period.
        let is_up =
            |node: &&NodeId| state.node(**node).is_some_and(|node| node.status.state != NodeState::Down);
        for node in changes.states.iter().filter(is_up) {
            self.detector.expect(*node, now);
        }
        if changes.settings {
            self.apply_heartbeat_period(state, now);
        }
        if changes.cluster {
            self.broadcast_cluster_view(state, &changes.nodes);
        }
        self.broadcast_routes(state, &changes.routes);
        for (node, dirty) in &changes.tasks {
            self.assign(state, *node, dirty);
        }
        self.request_discarded_fields(state);
        if changes.networks {
            for node in self.sessions.keys().copied().collect::<Vec<_>>() {
                self.request_network_cleanup(state, node);
            }
        }
    }

    /// Sends the complete assignments again after the minimum version has risen. A node then repeats
    /// the statuses whose newer fields the log could not hold.
    fn request_discarded_fields(&mut self, state: &State) {
        let before = std::mem::replace(&mut self.minimum_version, state.needs());
        if before == self.minimum_version {
            return;
        }

        let mut nodes = Vec::new();
        for (node, session) in self.sessions.iter_mut().filter(|(_, session)| session.version > before) {
            session.sent.reset();
            nodes.push(*node);
        }
        for node in nodes {
            self.assign(state, node, &DirtySet::All);
        }
    }

    /// Sends a node its task changes, in as many messages as needed.
    pub(super) fn assign(&mut self, state: &State, node: NodeId, dirty: &DirtySet) {
        while let Some(mut assignments) = self.next_assignments(state, node, dirty) {
            self.withhold_unreadable(state, node, &mut assignments);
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

    /// Asks a node to confirm that it has cleaned up the removed networks it may still have.
    pub(super) fn request_network_cleanup(&mut self, state: &State, node: NodeId) {
        let retired: Vec<NetworkId> = state.retired_on(node).map(|network| network.id).collect();
        if !retired.is_empty() {
            self.send(node, Message::NetworksRemoved(retired));
        }
    }

    /// Sends the nodes their new periods if the cluster's heartbeat period has changed.
    fn apply_heartbeat_period(&mut self, state: &State, now: Timestamp) {
        let heartbeat = heartbeat(state);
        if self.heartbeat == heartbeat {
            return;
        }
        let responsive = self.responsive_nodes(now);
        self.heartbeat = heartbeat;
        self.detector.set_heartbeat(heartbeat, self.time_scale);
        // A shorter timeout must not apply to the silence so far.
        for (node, session) in self.sessions.iter_mut().filter(|(node, _)| responsive.contains(node)) {
            session.last_message_at = now;
            self.detector.record_message(*node, now);
        }
        for node in self.sessions.keys().copied().collect::<Vec<_>>() {
            self.send_period(state, node);
        }
    }

    /// Returns the HTTP routes. The list is replaced whenever the ingress may have changed.
    #[must_use]
    pub const fn http_routes(&self) -> &Arc<[Arc<HttpRoute>]> {
        self.routes.http_routes()
    }

    /// Sends the changed routes to every node.
    fn broadcast_routes(&mut self, state: &State, dirty: &DirtyRoutes) {
        let changed = self.routes.renew(state, dirty);
        if is_injected(Bug::RouteUpdatesNotSent) || self.sessions.is_empty() {
            return;
        }
        let nodes: Vec<NodeId> = self.sessions.keys().copied().collect();
        self.outputs.extend(changed.into_iter().map(|routes| Output::SendRoutes(nodes.clone(), routes)));
    }

    /// Sends the cluster view to every node if it changed, and otherwise only to the `changed`
    /// nodes. Closes the sessions of removed nodes.
    fn broadcast_cluster_view(&mut self, state: &State, changed: &BTreeSet<NodeId>) {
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
                // A promoted worker needs the period of a manager before it joins Raft.
                if self.sessions.get(&node).is_some_and(|it| it.period > self.heartbeat_period(state, node)) {
                    self.send_period(state, node);
                }
            }
        }
    }
}

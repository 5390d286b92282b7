//! Sends the ingress's routes and certificates to the nodes that serve it, and to no others. All
//! nodes learn which ones those are.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_agent::mesh::{IngressChange, IngressConfig, IngressRoster, IngressUpdate, Listeners};
use shoal_model::NodeId;
use shoal_state::ingress::{HttpRoute, Ingress};
use shoal_state::store::State;
use shoal_wire::codec;

/// The size at which an update continues in another message.
const PART_BYTES: usize = 1 << 20;

/// What a node's session has been sent.
struct Sent {
    /// Whether that was the feed's configuration, and not the empty one.
    is_ingress: bool,
    /// The indexes of the last update, and of the last one that the node has confirmed.
    index: u64,
    confirmed: u64,
}

#[derive(Default)]
pub(super) struct IngressFeed {
    routes: Arc<[Arc<HttpRoute>]>,
    config: IngressConfig,
    /// The table whose certificates `config` has.
    table: Ingress,
    roster: IngressRoster,
    /// The log index of the state from which `config` was computed.
    index: u64,
    /// The log index at which the nodes were last compared with `sent`.
    checked: Option<u64>,
    sent: BTreeMap<NodeId, Sent>,
}

fn split(changes: Vec<IngressChange>, index: u64) -> Vec<IngressUpdate> {
    let mut parts = Vec::new();
    let mut open = Vec::new();
    let mut bytes = 0;
    for change in changes {
        if bytes >= PART_BYTES {
            parts.push(IngressUpdate { changes: std::mem::take(&mut open), completes: None, roster: None });
            bytes = 0;
        }
        bytes += codec::size(&change).unwrap_or_default();
        open.push(change);
    }
    parts.push(IngressUpdate { changes: open, completes: Some(index), roster: None });
    parts
}

impl IngressFeed {
    /// Makes the next update of a node a complete one.
    pub(super) fn start_session(&mut self, node: NodeId) {
        self.sent.remove(&node);
        self.checked = None;
    }

    pub(super) fn confirm(&mut self, node: NodeId, index: u64) {
        if let Some(sent) = self.sent.get_mut(&node) {
            sent.confirmed = index;
        }
    }

    /// Returns the messages that are due. `sessions` has the nodes with an open session.
    pub(super) fn updates(
        &mut self,
        state: &State,
        routes: &Arc<[Arc<HttpRoute>]>,
        sessions: impl Iterator<Item = NodeId>,
    ) -> Vec<(NodeId, IngressUpdate)> {
        let is_rerouted = !Arc::ptr_eq(routes, &self.routes);
        let is_quiet = state.ingress().settings.is_none() && self.checked.is_some();
        if !is_rerouted && (is_quiet || self.checked == Some(state.applied())) {
            return Vec::new();
        }
        self.checked = Some(state.applied());

        let known = self.config.clone();
        if is_rerouted || Listeners::of(state).as_ref() != known.listeners.as_deref() {
            self.config = IngressConfig::of(state, routes);
        } else if known.listeners.is_some() {
            self.config.follow_certificates(&self.table, state.ingress());
        }
        self.routes = Arc::clone(routes);
        self.table.clone_from(state.ingress());
        self.index = state.applied();

        let changes = self.config.changes_since(Some(&known));
        let changes = if changes.is_empty() { Vec::new() } else { split(changes, self.index) };

        let roster = IngressRoster::of(state);
        let is_new_roster = roster != self.roster;
        self.roster = roster;

        let mut updates = Vec::new();
        let mut before = std::mem::take(&mut self.sent);
        for node in sessions {
            let is_ingress = self.roster.nodes.contains(&node);
            let sent = before.remove(&node).filter(|sent| sent.is_ingress == is_ingress);
            let mut parts = match (&sent, is_ingress) {
                (Some(_), true) => changes.clone(),
                (Some(_), false) => Vec::new(),
                (None, true) => split(self.config.changes_since(None), self.index),
                (None, false) => split(vec![IngressChange::Clear], self.index),
            };
            if is_new_roster || sent.is_none() {
                self.add_roster(&mut parts);
            }

            let mut sent = sent.unwrap_or(Sent { is_ingress, index: 0, confirmed: 0 });
            if !parts.is_empty() {
                sent.index = self.index;
            }
            self.sent.insert(node, sent);
            updates.extend(parts.into_iter().map(|part| (node, part)));
        }
        updates
    }

    fn add_roster(&self, parts: &mut Vec<IngressUpdate>) {
        let changes = parts.pop().map(|last| last.changes).unwrap_or_default();
        parts.push(IngressUpdate { changes, completes: Some(self.index), roster: Some(self.roster.clone()) });
    }

    /// Returns the log index as of which all ingress nodes that are not down serve it.
    pub(super) fn served_index(&self, state: &State) -> u64 {
        let Some(settings) = state.ingress().enabled() else { return 0 };
        let index = |node| match self.sent.get(&node) {
            Some(sent) if sent.confirmed >= sent.index => self.index,
            sent => sent.map_or(0, |sent| sent.confirmed),
        };

        let live = state.nodes().filter(|node| settings.runs_on(node) && !node.is_down());
        live.map(|node| index(node.id)).min().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use shoal_agent::mesh::{DirtyRoutes, RouteTable};
    use shoal_model::{ObjectId, Secret};
    use shoal_state::ingress::{Certificate, Challenge, IngressSettings, IngressWrite, Order};
    use shoal_state::store::EventKind;
    use shoal_state::testkit::Cluster;

    use super::*;

    #[test]
    fn challenges_change_without_resolving_the_routes() {
        let mut cluster = Cluster::without_consul_api();
        let settings = IngressSettings { is_enabled: true, ..IngressSettings::default() };
        cluster.write(IngressWrite::Settings(settings).into());
        let table = RouteTable::new(&cluster.state);
        let mut feed = IngressFeed::default();

        let http = |token: &str| Some(Challenge::Http { token: token.into(), response: "key".into() });
        for challenge in [http("a"), http("b"), Some(Challenge::TlsAlpn("key".into())), None] {
            let version = cluster.state.ingress().certificates.get("a.test").map_or(0, |it| it.version);
            let order =
                Order { directory: String::new(), url: String::new(), key: Secret::default(), challenge };
            let certificate = Certificate { version, order: Some(order), ..Certificate::default() };
            cluster.write(IngressWrite::Certificate("a.test".into(), certificate).into());

            let mut dirty = DirtyRoutes::new();
            table.touch(&cluster.state, ObjectId::Cluster, EventKind::StatusChanged, &mut dirty);
            assert!(dirty.is_empty());

            feed.updates(&cluster.state, table.http_routes(), std::iter::empty());
            assert_eq!(feed.config, IngressConfig::of(&cluster.state, &[]));
        }
    }
}

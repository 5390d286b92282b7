//! Buffers and rate-limits node description updates.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::{Node, NodeDescription, NodeId, Timestamp, has_shell_syntax};
use shoal_state::store::State;

/// Minimum interval between writes of a node's description. A description can be about 60 KB and
/// stays in every manager's Raft log until the log is compacted.
const EVERY: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Default)]
pub(super) struct Descriptions {
    /// Latest unwritten description of each node.
    waiting: BTreeMap<NodeId, NodeDescription>,
    /// When each node's description was last written.
    written: BTreeMap<NodeId, Timestamp>,
}

impl Descriptions {
    pub(super) fn add(&mut self, node: NodeId, description: NodeDescription) {
        let description = description.after(self.waiting.get(&node));
        self.waiting.insert(node, description);
    }

    /// Removes and returns the descriptions that differ from the stored ones and are not
    /// rate-limited.
    pub(super) fn due(&mut self, state: &State, now: Timestamp) -> Vec<(NodeId, NodeDescription)> {
        if self.waiting.is_empty() {
            return Vec::new();
        }
        self.written.retain(|_, at| at.pending_until(EVERY, now).is_some());
        let written = &self.written;
        let ready = self.waiting.extract_if(.., |node, _| !written.contains_key(node));
        let due: Vec<_> =
            ready.filter_map(|(node, reported)| Some((node, changed(state, node, reported)?))).collect();
        self.written.extend(due.iter().map(|(node, _)| (*node, now)));
        due
    }
}

/// Merges a reported description with the stored one. Returns `None` if nothing changes.
fn changed(state: &State, node: NodeId, reported: NodeDescription) -> Option<NodeDescription> {
    let known = state.node(node)?.description.as_ref();
    let mut description = reported.after(known);

    // Users copy commands that contain the hostname.
    if let Some(known) = known
        && has_shell_syntax(&description.hostname)
    {
        description.hostname.clone_from(&known.hostname);
    }

    // Services can be pinned to hostnames, so a node must not take another node's hostname, either
    // directly or by clearing its own first.
    let is_named =
        |known: &&NodeDescription| !known.hostname.is_empty() && known.hostname != description.hostname;
    if let Some(known) = known.filter(is_named) {
        // Case-insensitive, like placement constraints.
        let is_other = |other: &Arc<Node>| {
            other.id != node && other.hostname().eq_ignore_ascii_case(&description.hostname)
        };
        if description.hostname.is_empty() || state.nodes().any(is_other) {
            description.hostname.clone_from(&known.hostname);
        }
    }
    (known != Some(&description)).then_some(description)
}

#[cfg(test)]
mod tests {
    use shoal_state::store::{Command, Write};

    use super::*;

    fn called(hostname: &str) -> NodeDescription {
        NodeDescription { hostname: hostname.into(), ..NodeDescription::default() }
    }

    #[test]
    fn node_description_writes_are_rate_limited() {
        let id = NodeId::from_u128(1);
        let mut state = State::default();
        let mut write = |write| {
            let index = state.applied() + 1;
            state.apply(index, 1, Command { writes: vec![write], ..Command::default() }).unwrap();
            state.clone()
        };
        let mut known = write(Write::NodeCreate(Box::new(Node { id, ..Node::default() })));
        let mut descriptions = Descriptions::default();
        let mut written = Vec::new();
        for millisecond in 0..5_000 {
            descriptions.add(id, called(&format!("h{millisecond}")));
            for (node, description) in descriptions.due(&known, Timestamp(millisecond)) {
                written.push(description.hostname.clone());
                known = write(Write::NodeDescription(node, description));
            }
        }
        assert_eq!(written, ["h0", "h2000", "h4000"]);
        // The last update is not lost, and an unchanged description is not written again.
        let due = descriptions.due(&known, Timestamp(6_000));
        assert_eq!(due, [(id, called("h4999"))]);
        descriptions.add(id, called("h4000"));
        assert!(descriptions.due(&known, Timestamp(9_000)).is_empty() && descriptions.waiting.is_empty());
    }

    #[test]
    fn node_cannot_change_its_hostname_to_shell_syntax() {
        let (id, mut state) = (NodeId::from_u128(1), State::default());
        let node = Node { id, description: Some(called("")), ..Node::default() };
        let writes = vec![Write::NodeCreate(Box::new(node))];
        state.apply(1, 1, Command { writes, ..Command::default() }).unwrap();

        for hostname in ["$(id)", "a;id", "a --force", "--force", "a`id`", "a\nid"] {
            assert_eq!(changed(&state, id, called(hostname)), None, "{hostname}");
        }
        assert_eq!(changed(&state, id, called("Db_1.eu-west")), Some(called("Db_1.eu-west")));
    }
}

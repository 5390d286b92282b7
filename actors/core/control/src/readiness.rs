//! Which nodes take the tasks that have no choice of node.

use shoal_model::{Availability, Node, NodeState};

/// Returns whether a node takes the tasks that cannot run elsewhere: those of global services and jobs,
/// and those whose data it has. Unlike [`Node::is_schedulable`], this holds with a full disk.
pub(crate) fn accepts_tied_tasks(node: &Node) -> bool {
    node.status.state == NodeState::Ready && node.spec.availability == Availability::Active
}

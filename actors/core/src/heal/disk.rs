//! A node whose disk is nearly full takes no new tasks, and takes some again once there is room.

use super::disk_limit;
use crate::figures::{Board, Figure};
use crate::model::{Author, Availability, Node, NodeSpec, Note, Rule};
use crate::plan::{Action, Step};
use crate::store::{Expect, ObjectId, State, Write};

/// Label of a node that was paused for its disk. A person who lets it take tasks again all the same is not overruled.
const PAUSED_LABEL: &str = "shoal.paused";
/// There is room again once so much of the disk more is free.
const ROOM: f64 = 0.05;

/// Whether it is this rule that keeps new tasks off a node.
#[must_use]
pub fn is_paused_for_disk(node: &Node) -> bool {
    node.spec.availability == Availability::Pause && node.spec.labels.contains_key(PAUSED_LABEL)
}

pub(super) fn decide(state: &State, board: &Board) -> Vec<Action> {
    let judged = |node: &std::sync::Arc<Node>| {
        let was_paused = node.spec.labels.contains_key(PAUSED_LABEL);
        let Ok(Some(limit)) = disk_limit(&node.spec.labels) else {
            return was_paused.then(|| resume(node, "takes tasks again, however full its disk is"));
        };
        let used = f64::from(board.node(node.id)?.get(Figure::Disk)?);
        let percent = (used * 100.0).round();
        if used >= limit {
            let is_wanted = !was_paused && node.spec.availability == Availability::Active;
            return is_wanted
                .then(|| pause(node, &format!("takes no new tasks: its disk is {percent} % full")));
        }
        let has_room = was_paused && used < limit - ROOM;
        has_room.then(|| resume(node, &format!("takes tasks again: its disk is {percent} % full")))
    };
    state.nodes().filter_map(judged).collect()
}

fn pause(node: &Node, what: &str) -> Action {
    let mut spec = node.spec.clone();
    spec.availability = Availability::Pause;
    spec.labels.insert(PAUSED_LABEL.into(), "disk".into());
    change(node, spec, what)
}

fn resume(node: &Node, what: &str) -> Action {
    let mut spec = node.spec.clone();
    spec.labels.remove(PAUSED_LABEL);
    if spec.availability == Availability::Pause {
        spec.availability = Availability::Active;
    }
    change(node, spec, what)
}

fn change(node: &Node, spec: NodeSpec, what: &str) -> Action {
    let object = ObjectId::Node(node.id);
    let note = Note { by: Author::Rule(Rule::Disk), what: what.to_owned() };
    let expects = vec![Expect::SpecVersion(object, node.meta.spec_version)];
    let writes = vec![Write::NodeSpec(node.id, spec), Write::Note(object, Box::new(note))];
    Action { step: Step { expects, writes }, told: format!("{} {what}", node.name()) }
}

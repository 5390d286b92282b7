//! Pauses a node whose disk is nearly full, and resumes it once space is freed.

use shoal_agent::metrics_cache::MetricsCache;
use shoal_model::labels::{HEAL_DISK, PAUSED};
use shoal_model::{AuditRecord, Author, Availability, Metric, Node, NodeSpec, ObjectId, Rule};
use shoal_state::plan::{Action, Step};
use shoal_state::store::{Expect, State, Write};

/// Hysteresis: a node resumes once its disk usage is this far below the limit.
const HYSTERESIS: f64 = 0.05;

/// Returns whether the node is currently paused because its disk is nearly full.
#[must_use]
pub fn is_paused_for_disk(node: &Node) -> bool {
    node.spec.availability == Availability::Pause && node.spec.labels.contains_key(PAUSED.key)
}

pub(super) fn decide(state: &State, cache: &MetricsCache) -> Vec<Action> {
    let evaluated = |node: &std::sync::Arc<Node>| {
        let was_paused = node.spec.labels.contains_key(PAUSED.key);
        let Some(limit) = HEAL_DISK.stored(&node.spec.labels) else {
            return was_paused.then(|| resume(node, "accepts tasks again: its disk usage limit was removed"));
        };
        let used = f64::from(cache.node(node.id)?.get(Metric::Disk)?);
        let percent = (used * 100.0).round();
        if used >= limit {
            let is_desired = !was_paused && node.spec.availability == Availability::Active;
            return is_desired
                .then(|| pause(node, &format!("accepts no new tasks: its disk is {percent}% full")));
        }
        let has_capacity = was_paused && used < limit - HYSTERESIS;
        has_capacity.then(|| resume(node, &format!("accepts tasks again: its disk is {percent}% full")))
    };
    state.nodes().filter_map(evaluated).collect()
}

fn pause(node: &Node, description: &str) -> Action {
    let mut spec = node.spec.clone();
    spec.availability = Availability::Pause;
    spec.labels.insert(PAUSED.key.into(), "disk".into());
    change(node, spec, description)
}

fn resume(node: &Node, description: &str) -> Action {
    let mut spec = node.spec.clone();
    spec.labels.remove(PAUSED.key);
    if spec.availability == Availability::Pause {
        spec.availability = Availability::Active;
    }
    change(node, spec, description)
}

fn change(node: &Node, spec: NodeSpec, description: &str) -> Action {
    let object = ObjectId::Node(node.id);
    let audit_entry = AuditRecord::new(Author::Rule(Rule::Disk), description);
    let expects = vec![Expect::SpecVersion(object, node.meta.spec_version)];
    let writes = vec![Write::NodeSpec(node.id, spec), Write::audit(object, audit_entry)];
    Action { step: Step { expects, writes }, log_message: format!("{} {description}", node.name()) }
}

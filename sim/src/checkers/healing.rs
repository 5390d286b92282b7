//! Whether rules that mend act where the workload has something to mend, in time, and nowhere else.

use std::time::Duration;

use shoal_core::model::{Author, Change, Timestamp};
use shoal_core::store::{ObjectId, State};

use crate::workload::load::{DISK_FILLS, FILLING_HOST, LEAK_FILLS, LEAKS};

/// What is wrong with a state, `elapsed` after the workload began.
#[must_use]
pub fn healing(state: &State, now: Timestamp, elapsed: Duration) -> Vec<String> {
    let by_rule = |change: &&Change| matches!(change.note.by, Author::Rule(_));
    let actions = |object| state.changes(object).iter().filter(by_rule).count();
    let mut found = Vec::new();
    for service in state.services() {
        let name = &service.spec.name;
        let live = || state.tasks_of_service(service.id).filter(|task| task.is_live());
        if name != LEAKS && actions(ObjectId::Service(service.id)) > 0 {
            found.push(format!("{name} is mended, though nothing is wrong with it"));
        }
        if name == LEAKS && live().any(|task| now.since(task.meta.created_at) > LEAK_FILLS) {
            found.push(format!("a task of {name} has reached its limit"));
        }
        if live().filter(|task| state.successor(task.id).is_some()).count() > 1 {
            found.push(format!("several tasks of {name} are replaced at once"));
        }
    }
    // It is paused and resumed once each time.
    let fillings = elapsed.div_duration_f64(DISK_FILLS) as usize;
    for node in state.nodes() {
        let fills = node.hostname() == format!("h{FILLING_HOST}");
        let expected = if fills { fillings.min(1)..=2 * fillings + 1 } else { 0..=0 };
        let count = actions(ObjectId::Node(node.id));
        if !expected.contains(&count) {
            found.push(format!("{} was paused or resumed {count} times, not {expected:?}", node.hostname()));
        }
    }
    found
}

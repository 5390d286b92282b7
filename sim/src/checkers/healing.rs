//! Whether rules that mend act where the workload has something to mend, in time, and nowhere else.

use std::time::Duration;

use shoal_core::heal::Message;
use shoal_core::model::{Author, Change, Timestamp};
use shoal_core::store::{ObjectId, State};

use crate::workload::load::{
    DISK_FILLS, FILLING_HOST, FULL, LEAK_FILLS, LEAKS, NEW_IMAGE, QUEUE, QUEUE_TURN, REFUSES, RELEASE_AT,
    SAME, WORSE, has_work,
};

/// For anything to be done, though figures are missing for minutes and leaders are lost.
const DUE: Duration = Duration::from_mins(15);

/// What is wrong with a state, `elapsed` after the workload began.
#[must_use]
pub fn healing(state: &State, now: Timestamp, elapsed: Duration) -> Vec<String> {
    let by_rule = |change: &&Change| matches!(change.note.by, Author::Rule(_));
    let actions = |object| state.changes(object).iter().filter(by_rule).count();
    let mut found = Vec::new();
    for service in state.services() {
        let name = &service.spec.name;
        let live = || state.tasks_of_service(service.id).filter(|task| task.is_live());
        if name != LEAKS && actions(ObjectId::Service(service.id)) > usize::from(name == WORSE) {
            found.push(format!("{name} is mended, though nothing is wrong with it"));
        }
        let image = &service.spec.task.container.image;
        if elapsed > RELEASE_AT + DUE && (image == NEW_IMAGE) != (name == SAME) {
            found.push(format!("{name} is left with {image}"));
        }
        let is_due = elapsed.as_secs() % QUEUE_TURN.as_secs() > DUE.as_secs();
        if name == QUEUE && is_due && has_work(elapsed) != live().next().is_some() {
            found.push(format!("{name} has {} tasks after {elapsed:?}", live().count()));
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

/// What is wrong with all that addresses were told. Nothing is done to the service that refuses clients: its trend is all there is to tell.
#[must_use]
pub fn calls(calls: &[Message], elapsed: Duration) -> Vec<String> {
    let needless = calls.iter().filter(|call| [FULL, SAME].contains(&call.service.as_str()));
    let mut found: Vec<_> =
        needless.map(|call| format!("{} is called needlessly: {}", call.service, call.text)).collect();
    if elapsed > DUE * 2 && !calls.iter().any(|call| call.service == REFUSES) {
        found.push(format!("nobody is told of {REFUSES}"));
    }
    found
}

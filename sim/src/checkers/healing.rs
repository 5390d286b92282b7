//! Checks that self-healing rules act in time on the problems that the workload injects. Also
//! checks that the rules act on nothing else.

use std::time::Duration;

use shoal_control::notify::Message;
use shoal_model::{AuditRecord, Author, ObjectId, Timestamp};
use shoal_state::notifications::{Level, Subject};
use shoal_state::store::State;

use crate::workload::load::{
    DISK_FILL_TIME, FILLING_HOST, FULL, LEAK_FILL_TIME, LEAKS, NEW_IMAGE, QUEUE, QUEUE_TURN, REFUSES,
    ROLLOUT_AT, SAME, WORSE, has_work,
};

/// Deadline for a self-healing action. Allows for minutes of missing metrics and for leader
/// failures.
const DUE: Duration = Duration::from_mins(15);

/// Returns the violations in `state` at `elapsed` after the workload started.
#[must_use]
pub fn healing(state: &State, now: Timestamp, elapsed: Duration) -> Vec<String> {
    let by_rule = |change: &&AuditRecord| matches!(change.by, Author::Rule(_));
    let actions = |object| state.changes(object).iter().filter(by_rule).count();
    let mut found = Vec::new();
    for service in state.services() {
        let name = &service.spec.name;
        let live = || state.tasks_of_service(service.id).filter(|task| task.is_live());
        if name != LEAKS && actions(ObjectId::Service(service.id)) > usize::from(name == WORSE) {
            found.push(format!("self-healing acted on service {name:?}, although it is healthy"));
        }
        let image = &service.spec.task.container.image;
        if elapsed > ROLLOUT_AT + DUE && (image == NEW_IMAGE) != (name == SAME) {
            found.push(format!("service {name:?} has the wrong image after self-healing: {image}"));
        }
        let is_due = elapsed.as_secs() % QUEUE_TURN.as_secs() > DUE.as_secs();
        if name == QUEUE && is_due && has_work(elapsed) != live().next().is_some() {
            found.push(format!(
                "service {name:?} did not scale with its queue: {} tasks after {elapsed:?}",
                live().count()
            ));
        }
        if name == LEAKS && live().any(|task| now.since(task.meta.created_at) > LEAK_FILL_TIME) {
            found.push(format!(
                "a task of service {name:?} was not replaced before reaching its memory limit"
            ));
        }
        if live().filter(|task| state.replacement_task(task.id).is_some()).count() > 1 {
            found.push(format!("several tasks of service {name:?} are being replaced at once"));
        }
    }
    // The node is paused and resumed once each time its disk fills.
    let disk_fill_count = elapsed.div_duration_f64(DISK_FILL_TIME) as usize;
    for node in state.nodes() {
        let fills = node.hostname() == format!("h{FILLING_HOST}");
        let expected = if fills { disk_fill_count.min(1)..=2 * disk_fill_count + 1 } else { 0..=0 };
        let count = actions(ObjectId::Node(node.id));
        if !expected.contains(&count) {
            found.push(format!(
                "{} was paused or resumed {count} times, expected {expected:?}",
                node.hostname()
            ));
        }
    }
    found
}

/// Checks the webhook calls made so far. The `FULL` and `SAME` services must not have any automatic
/// action. The `REFUSES` service has no automatic fix, so its alert must trigger a call. An event may be
/// repeated only with its ID.
#[must_use]
pub fn calls(calls: &[Message], elapsed: Duration) -> Vec<String> {
    let items = || calls.iter().flat_map(|call| &call.items);
    let about = |name: &'static str| {
        items()
            .filter(move |it| matches!(&it.notice.subject, Subject::Service(service, _) if service == name))
    };
    let unexpected = about(FULL).chain(about(SAME)).filter(|it| it.notice.level == Level::Info);
    let mut found: Vec<_> =
        unexpected.map(|it| format!("a webhook was called without a cause: {}", it.notice.text)).collect();
    if elapsed > DUE * 2 && !about(REFUSES).any(|it| it.notice.text.contains("refus")) {
        found.push(format!("no webhook was called for service {REFUSES:?}"));
    }
    let mut actions = std::collections::BTreeMap::new();
    for item in items().filter(|it| it.notice.level == Level::Info) {
        if *actions.entry((&item.notice.text, item.notice.at)).or_insert(&item.id) != &item.id {
            found.push(format!("an action was queued twice: {}", item.notice.text));
        }
    }
    found
}

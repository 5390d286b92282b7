//! Spreads a service anew after nodes came back, where people want that: one task at a time, started elsewhere before it ends here.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::mesh::OptionsError;
use crate::model::{NodeId, Note, Service, Slot, Task, TaskState, Timestamp};
use crate::scheduler::{NodeVerdict, Scheduler};
use crate::storage::Storage;
use crate::store::{ObjectId, Write};

use super::pass::ReconcilePass;
use super::slot::SlotTasks;

/// Label of a replicated service: its tasks move to where there are fewer.
const REBALANCE_LABEL: &str = "shoal.rebalance";
/// After a node has come, and after each task that was made, nothing moves for so long: who comes may go again.
const REST: Duration = Duration::from_secs(300);
/// A task that has not come to run within this time moves nowhere.
const START_MAX: Duration = Duration::from_secs(600);

/// Whether tasks move to where there are fewer.
///
/// # Errors
/// The label has another value than `on` and `off`.
pub fn rebalances(labels: &BTreeMap<String, String>) -> Result<bool, OptionsError> {
    match labels.get(REBALANCE_LABEL).map(String::as_str) {
        None | Some("off") => Ok(false),
        Some("on") => Ok(true),
        Some(other) => {
            Err(OptionsError::new(REBALANCE_LABEL, format!("{other:?} is unknown: on or off is wanted")))
        }
    }
}

/// How many replicas there are to be for now: one more than `replicas` while a task moves. It starts where there are the fewest, and once it runs
/// the service shrinks, which it does where there are the most.
pub(super) fn replicas(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    replicas: u64,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
) -> u64 {
    let is_settled = service.update.as_ref().is_none_or(|update| update.state.is_completed());
    // By a preference other numbers count than those of nodes.
    let is_wanted =
        rebalances(&service.spec.labels) == Ok(true) && service.spec.task.placement.preferences.is_empty();
    if !is_wanted || !is_settled || !is_movable(service) {
        pass.moved_at = None;
        return replicas;
    }
    let held = slots.values().flat_map(SlotTasks::holders).filter(|task| !task.status.state.is_terminal());
    let live: Vec<&Task> = held.map(|task| &**task).collect();
    if let Some(began) = pass.moved_at
        && live.len() as u64 == replicas + 1
        && live.iter().any(|task| task.status.state < TaskState::Running && task.meta.created_at >= began)
        && let Some(end) = began.waits(START_MAX, pass.now)
    {
        pass.wake(end);
        pass.awaits_running = true;
        return replicas + 1;
    }
    if live.len() as u64 != replicas || !live.iter().all(|task| task.runs_well()) {
        // Neither a task that comes to run nor a node without any of them makes this look again.
        pass.wake(pass.now.plus(REST));
        return replicas;
    }
    if let Some(end) = newest_change(pass, &live).waits(REST, pass.now) {
        pass.wake(end);
        return replicas;
    }
    pass.wake(pass.now.plus(REST));
    if !is_better_spread(pass, service, &live) {
        return replicas;
    }
    let what = "a task moves to where there are fewer";
    pass.because(|| format!("{}: {what}", service.spec.name));
    if pass.state.notes_changes() {
        pass.on_specification(vec![Write::Note(
            ObjectId::Service(service.id),
            Box::new(Note::of_cluster(what)),
        )]);
    }
    pass.moved_at = Some(pass.now);
    replicas + 1
}

/// A move adds a slot and removes another, which would separate tasks from their data.
fn is_movable(service: &Service) -> bool {
    Storage::of_slot(service.id, &service.spec, Slot::Replica(1)) == Storage::default()
        && service.spec.task.container.options.lease.is_none()
}

/// When the newest task was made, a task began to move, or the newest node came.
fn newest_change(pass: &ReconcilePass<'_>, live: &[&Task]) -> Timestamp {
    let nodes = pass.state.nodes().filter(|node| node.is_schedulable()).map(|node| node.status.since);
    live.iter().map(|task| task.meta.created_at).chain(nodes).chain(pass.moved_at).max().unwrap_or_default()
}

/// Whether the fullest node would still have no fewer than the one that the scheduler gives the task.
fn is_better_spread(pass: &ReconcilePass<'_>, service: &Service, live: &[&Task]) -> bool {
    let mut counts: BTreeMap<Option<NodeId>, u32> = BTreeMap::new();
    live.iter().for_each(|task| *counts.entry(task.node_id).or_default() += 1);
    let fullest = counts.values().max().copied().unwrap_or_default();
    if fullest < 2 {
        return false;
    }
    let verdicts = Scheduler::new(pass.state).explain(pass.state, service, pass.now);
    // Where its tasks kept failing they would again.
    let can_take = |node: &&NodeVerdict| node.score.as_ref().is_some_and(|score| !score.is_failing);
    let emptiest = verdicts.iter().filter(can_take).map(|node| node.service_tasks).min();
    emptiest.is_some_and(|emptiest| fullest >= emptiest + 2)
}

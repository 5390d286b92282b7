//! Computes a service's progress from API objects. It does no I/O, so it is tested without a
//! cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_api_types::{Node, Service, ServiceSpec, Task};
use shoal_model::labels::SCHEDULE;

/// One slot of the service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SlotView {
    /// The slot number, or the node's name for a global service.
    pub(crate) name: String,
    /// State of the slot's current task.
    pub(crate) state: String,
    /// Why the task is not running, if known.
    pub(crate) why: String,
}

/// A task that exited or failed without being asked to stop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct End {
    /// Task ID.
    pub(crate) task: String,
    /// Name of the task's slot.
    pub(crate) slot: String,
    pub(crate) reason: String,
}

/// A service's progress towards its desired state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct View {
    /// Desired number of tasks.
    pub(crate) wanted: u64,
    /// Number of running tasks with the latest specification.
    pub(crate) running: u64,
    /// Number of running tasks with an older specification that have not been replaced yet.
    pub(crate) former: u64,
    /// Number of tasks that are still stopping.
    pub(crate) ending: u64,
    /// Whether a rollout is in progress.
    pub(crate) updating: bool,
    /// Status message if the rollout is waiting to be promoted.
    pub(crate) awaits: Option<String>,
    /// Reason if the rollout is paused.
    pub(crate) stopped: Option<String>,
    /// Whether the service has a previous spec.
    pub(crate) can_roll_back: bool,
    /// Reason if the change was rolled back.
    pub(crate) rolled_back: Option<String>,
    /// The slots that should be running, in order.
    pub(crate) slots: Vec<SlotView>,
    /// Tasks with the latest specification that exited or failed and are still in the task history.
    pub(crate) ends: Vec<End>,
    /// Number of slots whose task completed and will not be restarted.
    pub(crate) finished: u64,
    /// Whether the service is a job with zero completions.
    pub(crate) is_empty_job: bool,
    /// Delay from the service's restart policy.
    pub(crate) restart_delay: Duration,
    /// Error of the first task that failed and will not be restarted, if any.
    pub(crate) failed: Option<String>,
    /// Maximum number of restart attempts, if limited.
    pub(crate) restarts_max: Option<u64>,
}

impl View {
    /// Returns whether the desired number of tasks are running or finished, and none is stopping.
    pub(crate) fn has_desired_tasks(&self) -> bool {
        self.running + self.finished == self.wanted && self.ending == 0
    }

    /// Returns whether the remaining tasks are blocked, for example on a node, image or network.
    pub(crate) fn is_blocked(&self) -> bool {
        let mut waiting = self.slots.iter().filter(|slot| slot.state != "running").peekable();
        let waits = waiting.peek().is_some() && waiting.all(|slot| !slot.why.is_empty());
        self.ending == 0 && (waits || self.has_no_node())
    }

    /// Returns a text that changes whenever any slot makes progress, such as in a download.
    pub(crate) fn fingerprint(&self) -> String {
        self.slots.iter().fold(self.line(), |text, slot| text + &slot.why)
    }

    /// Returns whether the service has no slots, as for a global service that matches no node.
    pub(crate) fn has_no_node(&self) -> bool {
        self.wanted == 0 && self.slots.is_empty()
    }

    /// Returns whether the service has its desired tasks and no rollout is in progress.
    pub(crate) fn is_converged(&self) -> bool {
        self.has_desired_tasks() && !self.updating
    }

    /// Returns whether all tasks have completed.
    pub(crate) fn is_completed(&self) -> bool {
        self.finished == self.wanted && (self.wanted > 0 || self.is_empty_job)
    }

    /// Returns the reasons why tasks are waiting, with their counts, most frequent first.
    pub(crate) fn reasons(&self) -> Vec<(usize, &str)> {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for slot in self.slots.iter().filter(|slot| slot.state != "running" && !slot.why.is_empty()) {
            *counts.entry(&slot.why).or_default() += 1;
        }
        let mut reasons: Vec<(usize, &str)> = counts.into_iter().map(|(why, count)| (count, why)).collect();
        reasons.sort_by_key(|(count, _)| std::cmp::Reverse(*count));
        reasons
    }

    /// Returns a one-line summary that includes the most frequent waiting reason.
    pub(crate) fn line(&self) -> String {
        let mut line = match self.former {
            0 => format!("{}/{} running", self.running, self.wanted),
            former => format!("{}/{} updated, {former} still on an old revision", self.running, self.wanted),
        };
        if self.finished > 0 {
            line.push_str(&format!(", {} finished", self.finished));
        }
        if self.ending > 0 {
            line.push_str(&format!(", {} stopping", self.ending));
        }
        if let Some((count, why)) = self.reasons().first() {
            line.push_str(&format!("; {count} waiting: {why}"));
        } else if self.updating {
            line.push_str("; updating");
        }
        line
    }
}

/// Counts a removed service's remaining tasks. Returns the counts on reachable nodes and on nodes
/// that are down.
pub(crate) fn leftovers(service: &str, tasks: &[Task], nodes: &[Node]) -> (u64, u64) {
    let nodes: BTreeMap<&str, &Node> = nodes.iter().map(|node| (node.id(), node)).collect();
    let its = tasks.iter().filter(|task| task.service_id() == service);
    let (ending, away): (Vec<_>, Vec<_>) = its.partition(|task| is_reachable(task, &nodes));
    (ending.len() as u64, away.len() as u64)
}

/// Computes a service's progress from all of its `tasks`. `fresh` has the IDs of the tasks with the
/// latest specification.
pub(crate) fn view(service: &Service, tasks: &[Task], fresh: &BTreeSet<String>, nodes: &[Node]) -> View {
    let nodes: BTreeMap<&str, &Node> = nodes.iter().map(|node| (node.id(), node)).collect();
    let mut slots: BTreeMap<SlotKey<'_>, &Task> = BTreeMap::new();
    let mut failures: BTreeMap<SlotKey<'_>, &Task> = BTreeMap::new();
    let mut last: BTreeMap<SlotKey<'_>, &Task> = BTreeMap::new();
    // Tasks that the cluster leaves on a node that is down or drained.
    let mut held: BTreeMap<SlotKey<'_>, &Task> = BTreeMap::new();
    let spec = service.spec();
    let delay = spec.restart_delay().map(Duration::from_nanos);
    let mut view = View {
        restart_delay: delay.unwrap_or_default(),
        restarts_max: spec.restart_max_attempts().filter(|most| *most > 0),
        ..View::default()
    };
    for task in tasks {
        let live = match task.desired_state() {
            "running" | "ready" | "accepted" | "new" | "pending" => true,
            // Job tasks have the desired state `complete`.
            "complete" => !task.has_ended() || would_restart(service, task),
            _ => false,
        };
        if !live && fresh.contains(task.id()) && !would_restart(service, task) {
            // The task has completed or failed, and will not be replaced.
            keep_newest(&mut last, spec, task);
        } else if !live {
            view.ending += u64::from(!task.has_ended() && is_placed(task) && is_reachable(task, &nodes));
        } else if !is_reachable(task, &nodes) && !task.has_ended() {
            // A global service has no slot on a node that is down.
            if task.slot_number(spec).is_some() {
                keep_newest(&mut held, spec, task);
            }
        } else if fresh.contains(task.id()) {
            keep_newest(&mut slots, spec, task);
        } else if task.state() == "running" {
            view.former += 1;
            if !task.hold_volumes().is_empty() {
                keep_newest(&mut held, spec, task);
            }
        }
        if fresh.contains(task.id())
            && let Some(reason) = end_of(task)
            // Job tasks are expected to complete, so that is not an unexpected exit.
            && !(spec.is_job() && task.state() == "complete")
        {
            keep_newest(&mut failures, spec, task);
            view.ends.push(End { task: task.id().to_owned(), slot: slot_name(spec, task, &nodes), reason });
        }
    }
    held.retain(|slot, _| !slots.contains_key(slot));
    for (slot, task) in last.into_iter().filter(|(slot, _)| !held.contains_key(slot)) {
        slots.entry(slot).or_insert(task);
    }
    view.slots = slots
        .iter()
        .map(|(slot, task)| slot_view(service, task, failures.get(slot).copied(), &nodes))
        .chain(held.values().map(|task| held_slot_view(spec, task, &nodes)))
        .collect();
    for task in slots.values().filter(|task| !would_restart(service, task)) {
        match task.state() {
            "complete" => view.finished += 1,
            _ => drop(view.failed.get_or_insert_with(|| failure_reason(task))),
        }
    }
    if let Some(most) = view.restarts_max {
        let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
        view.ends.iter().for_each(|end| *counts.entry(&end.slot).or_default() += 1);
        let is_exhausted = |task: &&&Task| {
            matches!(task.state(), "failed" | "rejected")
                && counts.get(slot_name(spec, task, &nodes).as_str()).is_some_and(|count| *count > most)
        };
        if let Some(task) = slots.values().find(is_exhausted) {
            view.failed.get_or_insert_with(|| failure_reason(task));
        }
    }
    view.running = view.slots.iter().filter(|slot| slot.state == "running").count() as u64;
    let completions = spec.total_completions();
    view.wanted = match spec.replicas().or(completions) {
        Some(replicas) => replicas,
        None if spec.is_replicated() => 1,
        None => view.slots.len() as u64,
    };
    view.is_empty_job = completions == Some(0);
    view.can_roll_back = service.previous_spec.is_some();
    let message = service.update_message();
    match service.update_state() {
        _ if service.awaits_promotion() => view.awaits = Some(message.to_owned()),
        "updating" | "rollback_started" => view.updating = true,
        "paused" | "rollback_paused" => view.stopped = Some(format!("the update is paused: {message}")),
        "rollback_completed" => view.rolled_back = Some(format!("the update was rolled back: {message}")),
        _ => {}
    }
    view
}

/// Returns whether a job runs on a schedule, in which case the CLI does not wait for it.
pub(crate) fn is_scheduled(spec: &ServiceSpec) -> bool {
    spec.labels().contains_key(SCHEDULE.key)
}

/// Returns the reason if the task exited or failed without being asked to stop.
fn end_of(task: &Task) -> Option<String> {
    match (task.state(), task.error()) {
        ("complete", _) => Some("exited on its own (exit code 0)".to_owned()),
        (state @ ("failed" | "rejected"), "") => Some(state.to_owned()),
        ("failed" | "rejected", error) => Some(error.to_owned()),
        _ => None,
    }
}

/// Returns why a task failed permanently. If the task itself reports no failure, it was stopped
/// because its job exceeded the deadline.
fn failure_reason(task: &Task) -> String {
    end_of(task).unwrap_or_else(|| match task.error() {
        "" => "its slot exceeded the job's deadline".to_owned(),
        error => error.to_owned(),
    })
}

/// Returns whether the restart policy would replace this task, ignoring the attempt limit. Returns
/// `true` for a task that is still running.
fn would_restart(service: &Service, task: &Task) -> bool {
    // The desired state `failed` marks a task of a job that has timed out.
    if service.spec().is_job() && task.state() == "complete" || task.desired_state() == "failed" {
        return false;
    }
    let condition = service.spec().restart_condition();
    match task.state() {
        "complete" => !matches!(condition, "none" | "on-failure"),
        "failed" | "rejected" => condition != "none",
        _ => true,
    }
}

/// Returns `false` only if the task's node is known to be down.
fn is_reachable(task: &Task, nodes: &BTreeMap<&str, &Node>) -> bool {
    nodes.get(task.node_id()).is_none_or(|node| node.state() != "down")
}

fn is_placed(task: &Task) -> bool {
    !task.node_id().is_empty()
}

fn stamp(task: &Task) -> (u64, &str) {
    (task.version_index(), task.created_at())
}

/// Slot key: the slot number, or the node ID for a global service.
type SlotKey<'a> = (Option<u64>, &'a str);

fn keep_newest<'a>(slots: &mut BTreeMap<SlotKey<'a>, &'a Task>, spec: &ServiceSpec, task: &'a Task) {
    let slot = task.slot_number(spec);
    let node = if slot.is_none() { task.node_id() } else { "" };
    let newest = slots.entry((slot, node)).or_insert(task);
    if stamp(task) > stamp(newest) {
        *newest = task;
    }
}

/// Returns the slot number, or the node's name for a global service.
fn slot_name(spec: &ServiceSpec, task: &Task, nodes: &BTreeMap<&str, &Node>) -> String {
    let node = task.node_id();
    match (task.slot_number(spec), nodes.get(node)) {
        (Some(slot), _) => slot.to_string(),
        (None, Some(node)) => node.hostname().to_owned(),
        (None, None) => node.to_owned(),
    }
}

fn slot_view(
    service: &Service,
    task: &Task,
    failure: Option<&Task>,
    nodes: &BTreeMap<&str, &Node>,
) -> SlotView {
    let state = task.state().to_owned();
    let (error, message) = (task.error(), task.message());
    let now = if error.is_empty() { message } else { error };
    let why = match failure.and_then(end_of) {
        _ if state == "running" || !would_restart(service, task) => String::new(),
        // The message shows the progress of a download.
        _ if state == "preparing" => now.to_owned(),
        // In a crash loop, the last failure is more useful than the current status message.
        Some(end) => format!("the last attempt ended: {end}"),
        None => now.to_owned(),
    };
    SlotView { name: slot_name(service.spec(), task, nodes), state, why }
}

fn held_slot_view(spec: &ServiceSpec, task: &Task, nodes: &BTreeMap<&str, &Node>) -> SlotView {
    let why = match task.hold_reason() {
        "" => "its node is down",
        reason => reason,
    };
    SlotView { name: slot_name(spec, task, nodes), state: "waiting".to_owned(), why: why.to_owned() }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::objects::fixture;

    fn task(id: &str, slot: u64, desired: &str, state: &str, why: &str) -> Value {
        json!({"ID": id, "Slot": slot, "NodeID": "n1", "DesiredState": desired, "Version": {"Index": 1},
               "Status": {"State": state, "Err": why, "Message": "started"}})
    }

    fn evaluate(service: &Value, tasks: &[Value]) -> View {
        let tasks: Vec<Task> = fixture(tasks);
        let fresh = tasks.iter().map(|t| t.id().to_owned()).filter(|id| !id.starts_with("old")).collect();
        let node = |id: &str, state: &str| fixture(json!({"ID": id, "Status": {"State": state}}));
        view(&fixture(service), &tasks, &fresh, &[node("n1", "ready"), node("n2", "down")])
    }

    #[test]
    fn download_of_any_slot_is_progress() {
        let after = |why| {
            let waiting = task("a", 1, "running", "pending", "no suitable node");
            let failed = task("b", 2, "shutdown", "rejected", "connection reset");
            evaluate(&web(2), &[waiting, failed, task("c", 2, "running", "preparing", why)]).fingerprint()
        };

        assert_ne!(after("pulling: 1 MB"), after("pulling: 2 MB"));
    }

    fn web(replicas: u64) -> Value {
        json!({"Spec": {"Name": "web", "Mode": {"Replicated": {"Replicas": replicas}}}})
    }

    #[test]
    fn converged_when_every_slot_runs() {
        let tasks = [task("a", 1, "running", "running", ""), task("b", 2, "running", "running", "")];
        assert!(evaluate(&web(2), &tasks).is_converged());
        assert!(!evaluate(&web(3), &tasks).is_converged());
    }

    #[test]
    fn leftovers_on_down_nodes_are_counted_separately() {
        let node = |id: &str, state: &str| fixture(json!({"ID": id, "Status": {"State": state}}));
        let task = |service: &str, node: &str| fixture(json!({"ServiceID": service, "NodeID": node}));
        let tasks = [task("web", "up"), task("web", "away"), task("web", "away"), task("other", "up")];
        let nodes = [node("up", "ready"), node("away", "down")];
        assert_eq!(leftovers("web", &tasks, &nodes), (1, 2));
        assert_eq!(leftovers("web", &tasks[1..], &nodes), (0, 2));
    }

    #[test]
    fn outdated_tasks_do_not_count_as_running() {
        let view = evaluate(&web(1), &[task("old", 1, "running", "running", "")]);
        assert_eq!((view.running, view.is_converged()), (0, false));
    }

    #[test]
    fn not_converged_while_surplus_tasks_are_stopping() {
        let tasks = [task("a", 1, "running", "running", ""), task("old", 2, "shutdown", "running", "")];
        let view = evaluate(&web(1), &tasks);
        assert_eq!((view.ending, view.is_converged()), (1, false));
        let tasks = [task("a", 1, "running", "running", ""), task("old", 2, "shutdown", "shutdown", "")];
        assert!(evaluate(&web(1), &tasks).is_converged());
    }

    #[test]
    fn stopping_task_on_down_node_is_not_awaited() {
        let tasks = [task("a", 1, "running", "running", ""), on_down_node("old", 1, "shutdown")];
        assert!(evaluate(&web(1), &tasks).is_converged());
    }

    fn on_down_node(id: &str, slot: u64, desired: &str) -> Value {
        let mut task = task(id, slot, desired, "running", "");
        task["NodeID"] = json!("n2");
        task["Version"]["Index"] = json!(9);
        task["Status"]["HoldReason"] = json!("node h2 is down");
        task
    }

    #[test]
    fn task_on_a_down_node_does_not_count_as_running() {
        let original = on_down_node("a", 1, "running");
        let view = evaluate(&web(1), std::slice::from_ref(&original));
        assert_eq!(view.line(), "0/1 running; 1 waiting: node h2 is down");
        assert!(view.is_blocked());
        assert!(evaluate(&web(1), &[original, task("b", 1, "running", "running", "")]).is_converged());
    }

    #[test]
    fn global_service_converges_without_its_down_nodes() {
        let service = json!({"Spec": {"Mode": {"Global": {}}}});
        let view =
            evaluate(&service, &[on_down_node("a", 0, "running"), task("b", 0, "running", "running", "")]);
        assert_eq!((view.line().as_str(), view.is_converged()), ("1/1 running", true));
    }

    #[test]
    fn update_of_a_pinned_task_on_a_drained_node_shows_the_reason() {
        let mut old = task("old", 1, "running", "running", "");
        old["Status"]["HoldReason"] = json!("node h1 is drained");
        old["Status"]["HoldVolumes"] = json!(["data"]);
        let view = evaluate(&web(1), &[old]);
        assert_eq!(view.line(), "0/1 updated, 1 still on an old revision; 1 waiting: node h1 is drained");
        assert!(view.is_blocked());
    }

    #[test]
    fn summary_shows_most_frequent_waiting_reason() {
        let why = "no suitable node (insufficient resources on 3 nodes)";
        let tasks = [
            task("a", 1, "running", "pending", why),
            task("b", 2, "running", "pending", why),
            task("c", 3, "running", "running", ""),
            task("d", 4, "ready", "preparing", "pulling image"),
        ];
        assert_eq!(evaluate(&web(4), &tasks).line(), format!("1/4 running; 2 waiting: {why}"));
    }

    #[test]
    fn restarting_slot_shows_last_failure() {
        let mut failed = task("a", 1, "shutdown", "failed", "non-zero exit (1)");
        failed["CreatedAt"] = json!("1");
        let view = evaluate(&web(1), &[failed, task("b", 1, "ready", "ready", "")]);
        assert_eq!(view.line(), "0/1 running; 1 waiting: the last attempt ended: non-zero exit (1)");
    }

    #[test]
    fn exited_tasks_are_classified_by_restart_policy() {
        let mut service = web(2);
        let tasks = [task("a", 1, "running", "complete", ""), task("b", 2, "running", "running", "")];
        let view = evaluate(&service, &tasks);
        assert_eq!(view.ends[0].reason, "exited on its own (exit code 0)");
        assert!(!view.is_converged() && view.finished == 0, "another follows");
        service["Spec"]["TaskTemplate"]["RestartPolicy"]["Condition"] = json!("on-failure");
        let view = evaluate(&service, &tasks);
        assert!(view.is_converged());
        assert_eq!(view.line(), "1/2 running, 1 finished");
        let unwanted = [task("a", 1, "shutdown", "complete", ""), tasks[1].clone()];
        assert_eq!(evaluate(&service, &unwanted).finished, 1);
        service["Spec"]["TaskTemplate"]["RestartPolicy"]["Condition"] = json!("none");
        let failed = [task("a", 1, "running", "failed", "non-zero exit (3)"), tasks[1].clone()];
        assert_eq!(evaluate(&service, &failed).failed.as_deref(), Some("non-zero exit (3)"));
    }

    #[test]
    fn service_is_blocked_only_if_tasks_wait_and_none_is_stopping() {
        let waits =
            |state: &str, why: &str| evaluate(&web(1), &[task("a", 1, "running", state, why)]).is_blocked();
        assert!(waits("pending", "no suitable node") && waits("preparing", "no such network"));
        assert!(!waits("running", ""));
        let old = task("old", 1, "shutdown", "running", "");
        assert!(
            !evaluate(&web(1), &[task("a", 1, "running", "pending", "x"), old]).is_blocked(),
            "a service with a stopping task is not blocked"
        );
    }

    #[test]
    fn update_status_is_reflected_in_view() {
        let mut service = web(1);
        service["UpdateStatus"] = json!({"State": "paused", "Message": "task x failed"});
        let view = evaluate(&service, &[task("a", 1, "running", "running", "")]);
        assert_eq!(view.stopped.as_deref(), Some("the update is paused: task x failed"));
        service["UpdateStatus"] = json!({"State": "rollback_completed"});
        assert!(evaluate(&service, &[task("a", 1, "running", "running", "")]).rolled_back.is_some());
        service["UpdateStatus"] =
            json!({"State": "completed", "Awaits": "promotion", "Message": "canaries run"});
        let waiting = evaluate(&service, &[task("old", 1, "running", "running", "")]);
        assert_eq!(waiting.awaits.as_deref(), Some("canaries run"));
        service["UpdateStatus"] = json!({"State": "updating"});
        assert!(evaluate(&service, &[task("a", 1, "running", "running", "")]).updating);
    }

    #[test]
    fn global_service_converges_when_its_tasks_run() {
        let service = json!({"Spec": {"Mode": {"Global": {}}}});
        let mut one = task("a", 0, "running", "running", "");
        one.as_object_mut().expect("the value should be an object").remove("Slot");
        assert!(evaluate(&service, &[one]).is_converged());
    }

    #[test]
    fn job_that_exceeds_its_deadline_reports_the_reason() {
        let job = json!({"Spec": {"Mode": {"ReplicatedJob": {"TotalCompletions": 1}}}});
        let failed =
            |state: &str, error: &str| evaluate(&job, &[task("a", 0, "failed", state, error)]).failed;
        let reason = "its slot exceeded the deadline of 2 s";
        assert_eq!(failed("running", reason).as_deref(), Some(reason));
        assert_eq!(failed("shutdown", "").as_deref(), Some("its slot exceeded the job's deadline"));
    }
}

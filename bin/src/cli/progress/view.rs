//! How far a service is, judged from the API's objects. Pure, so that every case is tested without a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;

use crate::cli::output::{items, number, slot_of, text};

/// One slot of the service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SlotView {
    /// `3`, or the node's name for a global service.
    pub(crate) name: String,
    /// State of the task that shall run in it.
    pub(crate) state: String,
    /// Why it is not running, if it says so.
    pub(crate) why: String,
}

/// A task that ended by itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct End {
    /// Its id.
    pub(crate) task: String,
    /// The slot that it was in.
    pub(crate) slot: String,
    pub(crate) reason: String,
}

/// How far a service is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct View {
    /// Tasks that shall run.
    pub(crate) wanted: u64,
    /// Tasks of the newest specification that run.
    pub(crate) running: u64,
    /// Tasks of a former specification that run until others take their places.
    pub(crate) former: u64,
    /// Tasks that shall end and have not yet.
    pub(crate) ending: u64,
    /// Whether the node is still rolling a change out.
    pub(crate) updating: bool,
    /// If somebody has to say that it goes on, how far it is.
    pub(crate) awaits: Option<String>,
    /// If the roll-out stopped, why.
    pub(crate) stopped: Option<String>,
    /// If the change was taken back, why.
    pub(crate) rolled_back: Option<String>,
    /// The slots that shall run, in order.
    pub(crate) slots: Vec<SlotView>,
    /// Tasks of the newest specification that ended by themselves, as far as they are remembered.
    pub(crate) ends: Vec<End>,
    /// Slots whose task has done its work, and is not started again.
    pub(crate) finished: u64,
    /// Whether it is a job of which nothing is asked.
    pub(crate) is_empty_job: bool,
    /// The service's own pause before a task is started again.
    pub(crate) restart_delay: Duration,
    /// Slots whose task failed and is not started again: how the first of them did.
    pub(crate) failed: Option<String>,
    /// How often a task is started again at most, if that is bounded.
    pub(crate) restarts_max: Option<u64>,
}

/// How far a service is on its way, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// It was not created or changed yet.
    Waiting,
    Begun,
    /// A container of the newest specification runs.
    Started,
    /// As many tasks as asked are up, and healthy if they say so.
    Healthy,
    /// All tasks have done their work.
    Completed,
    /// It will not come further. It is the last, so that whoever waits for any other learns of it.
    Failed,
}

impl Stage {
    pub(super) fn of(view: &View) -> Self {
        let has_container =
            |slot: &SlotView| matches!(slot.state.as_str(), "starting" | "running" | "complete");
        if view.finished == view.wanted && (view.wanted > 0 || view.is_empty_job) {
            Self::Completed
        } else if view.awaits.is_some() {
            // The old tasks serve as before.
            Self::Healthy
        } else if view.is_converged() && (view.wanted > 0 || !view.slots.is_empty()) {
            Self::Healthy
        } else if view.slots.iter().any(has_container) {
            Self::Started
        } else {
            Self::Begun
        }
    }
}

impl View {
    /// Whether as many tasks run as asked, and no others.
    pub(crate) fn has_its_tasks(&self) -> bool {
        self.running + self.finished == self.wanted && self.ending == 0
    }

    /// Whether tasks wait for something other than time: a node, an image, a network.
    pub(crate) fn is_held_up(&self) -> bool {
        let mut waiting = self.slots.iter().filter(|slot| slot.state != "running").peekable();
        let waits = waiting.peek().is_some() && waiting.all(|slot| !slot.why.is_empty());
        self.ending == 0 && (waits || self.has_no_node())
    }

    /// Whether it runs on each node that fits, and none does.
    pub(crate) fn has_no_node(&self) -> bool {
        self.wanted == 0 && self.slots.is_empty()
    }

    /// Whether the cluster is as asked, and no roll-out is under way.
    pub(crate) fn is_converged(&self) -> bool {
        self.has_its_tasks() && !self.updating
    }

    /// Why tasks wait, the most frequent reason first, with its count.
    pub(crate) fn reasons(&self) -> Vec<(usize, &str)> {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for slot in self.slots.iter().filter(|slot| slot.state != "running" && !slot.why.is_empty()) {
            *counts.entry(&slot.why).or_default() += 1;
        }
        let mut reasons: Vec<(usize, &str)> = counts.into_iter().map(|(why, count)| (count, why)).collect();
        reasons.sort_by_key(|(count, _)| std::cmp::Reverse(*count));
        reasons
    }

    /// Summary in one line, with the most frequent reason for waiting.
    pub(crate) fn line(&self) -> String {
        let mut line = match self.former {
            0 => format!("{}/{} running", self.running, self.wanted),
            former => format!("{}/{} updated, {former} still run as before", self.running, self.wanted),
        };
        if self.finished > 0 {
            line.push_str(&format!(", {} finished", self.finished));
        }
        if self.ending > 0 {
            line.push_str(&format!(", {} ending", self.ending));
        }
        if let Some((count, why)) = self.reasons().first() {
            line.push_str(&format!("; {count} waiting: {why}"));
        } else if self.updating {
            line.push_str("; updating");
        }
        line
    }
}

/// What is left of a removed service: how many tasks may end soon, and how many are on nodes that are down.
pub(crate) fn leftovers(service: &str, tasks: &[Value], nodes: &[Value]) -> (u64, u64) {
    let nodes: BTreeMap<&str, &Value> = nodes.iter().map(|node| (text(node, "/ID"), node)).collect();
    let its = tasks.iter().filter(|task| text(task, "/ServiceID") == service);
    let (ending, away): (Vec<_>, Vec<_>) = its.partition(|task| is_reachable(task, &nodes));
    (ending.len() as u64, away.len() as u64)
}

/// Judge. `tasks` are all of the service's, `fresh` the ids of those of its newest specification.
pub(crate) fn view(service: &Value, tasks: &[Value], fresh: &BTreeSet<String>, nodes: &[Value]) -> View {
    let nodes: BTreeMap<&str, &Value> = nodes.iter().map(|node| (text(node, "/ID"), node)).collect();
    let mut slots: BTreeMap<Place<'_>, &Value> = BTreeMap::new();
    let mut failures: BTreeMap<Place<'_>, &Value> = BTreeMap::new();
    let mut last: BTreeMap<Place<'_>, &Value> = BTreeMap::new();
    // Tasks that the cluster leaves on a node that is down or drained.
    let mut held: BTreeMap<Place<'_>, &Value> = BTreeMap::new();
    let spec = &service["Spec"];
    let delay = number(service, "/Spec/TaskTemplate/RestartPolicy/Delay").map(Duration::from_nanos);
    let mut view = View {
        restart_delay: delay.unwrap_or_default(),
        restarts_max: number(service, "/Spec/TaskTemplate/RestartPolicy/MaxAttempts")
            .filter(|most| *most > 0),
        ..View::default()
    };
    for task in tasks {
        let live = match text(task, "/DesiredState") {
            "running" | "ready" | "accepted" | "new" | "pending" => true,
            // Of a job.
            "complete" => !has_ended(task) || starts_again(service, task),
            _ => false,
        };
        if !live && fresh.contains(text(task, "/ID")) && !starts_again(service, task) {
            // It has done what it was for, or cannot, and nothing follows it.
            keep_newest(&mut last, spec, task);
        } else if !live {
            view.ending += u64::from(!has_ended(task) && is_placed(task) && is_reachable(task, &nodes));
        } else if !is_reachable(task, &nodes) && !has_ended(task) {
            // A global service has no slot on a node that is down.
            if slot_of(task, spec).is_some() {
                keep_newest(&mut held, spec, task);
            }
        } else if fresh.contains(text(task, "/ID")) {
            keep_newest(&mut slots, spec, task);
        } else if text(task, "/Status/State") == "running" {
            view.former += 1;
            if task.pointer("/Status/HoldVolumes").is_some() {
                keep_newest(&mut held, spec, task);
            }
        }
        if fresh.contains(text(task, "/ID"))
            && let Some(reason) = end_of(task)
            // What a job has done is counted, and no news.
            && !(is_job(spec) && text(task, "/Status/State") == "complete")
        {
            keep_newest(&mut failures, spec, task);
            view.ends.push(End {
                task: text(task, "/ID").to_owned(),
                slot: slot_name(spec, task, &nodes),
                reason,
            });
        }
    }
    held.retain(|slot, _| !slots.contains_key(slot));
    for (slot, task) in last.into_iter().filter(|(slot, _)| !held.contains_key(slot)) {
        slots.entry(slot).or_insert(task);
    }
    view.slots = slots
        .iter()
        .map(|(slot, task)| slot_view(service, task, failures.get(slot).copied(), &nodes))
        .chain(held.values().map(|task| held_view(spec, task, &nodes)))
        .collect();
    for task in slots.values().filter(|task| !starts_again(service, task)) {
        match text(task, "/Status/State") {
            "complete" => view.finished += 1,
            _ => drop(view.failed.get_or_insert_with(|| end_of(task).unwrap_or_default())),
        }
    }
    if let Some(most) = view.restarts_max {
        let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
        view.ends.iter().for_each(|end| *counts.entry(&end.slot).or_default() += 1);
        let is_used_up = |task: &&&Value| {
            matches!(text(task, "/Status/State"), "failed" | "rejected")
                && counts.get(slot_name(spec, task, &nodes).as_str()).is_some_and(|count| *count > most)
        };
        if let Some(task) = slots.values().find(is_used_up) {
            view.failed.get_or_insert_with(|| end_of(task).unwrap_or_default());
        }
    }
    view.running = view.slots.iter().filter(|slot| slot.state == "running").count() as u64;
    let completions = number(service, "/Spec/Mode/ReplicatedJob/TotalCompletions");
    view.wanted = match number(service, "/Spec/Mode/Replicated/Replicas").or(completions) {
        Some(replicas) => replicas,
        None if service.pointer("/Spec/Mode/Replicated").is_some() => 1,
        None => view.slots.len() as u64,
    };
    view.is_empty_job = completions == Some(0);
    let message = text(service, "/UpdateStatus/Message");
    match text(service, "/UpdateStatus/State") {
        _ if !text(service, "/UpdateStatus/Awaits").is_empty() => view.awaits = Some(message.to_owned()),
        "updating" | "rollback_started" => view.updating = true,
        "paused" | "rollback_paused" => view.stopped = Some(format!("the update is paused: {message}")),
        "rollback_completed" => view.rolled_back = Some(format!("the update was rolled back: {message}")),
        _ => {}
    }
    view
}

/// Whether the tasks of a service with this specification are to end.
pub(crate) fn is_job(spec: &Value) -> bool {
    let mode = spec["Mode"].as_object();
    mode.is_some_and(|mode| mode.contains_key("ReplicatedJob") || mode.contains_key("GlobalJob"))
}

/// Whether a job runs by a schedule: then nobody waits for it to be done.
pub(crate) fn is_scheduled(spec: &Value) -> bool {
    spec.pointer("/Labels/shoal.schedule").is_some()
}

pub(crate) fn has_ended(task: &Value) -> bool {
    matches!(
        text(task, "/Status/State"),
        "complete" | "shutdown" | "failed" | "rejected" | "remove" | "orphaned"
    )
}

/// How a task ended by itself, if it did.
fn end_of(task: &Value) -> Option<String> {
    match (text(task, "/Status/State"), text(task, "/Status/Err")) {
        ("complete", _) => Some("it ended by itself (exit code 0)".to_owned()),
        (state @ ("failed" | "rejected"), "") => Some(state.to_owned()),
        ("failed" | "rejected", error) => Some(error.to_owned()),
        _ => None,
    }
}

/// Whether a task of the service that ended by itself is followed by another, whatever came of those before it. One that runs
/// is, too.
fn starts_again(service: &Value, task: &Value) -> bool {
    // The last is of a job whose time is over.
    if is_job(&service["Spec"]) && text(task, "/Status/State") == "complete"
        || text(task, "/DesiredState") == "failed"
    {
        return false;
    }
    let condition = text(service, "/Spec/TaskTemplate/RestartPolicy/Condition");
    match text(task, "/Status/State") {
        "complete" => !matches!(condition, "none" | "on-failure"),
        "failed" | "rejected" => condition != "none",
        _ => true,
    }
}

/// Whether the task's node is up, as far as is known.
fn is_reachable(task: &Value, nodes: &BTreeMap<&str, &Value>) -> bool {
    nodes.get(text(task, "/NodeID")).is_none_or(|node| text(node, "/Status/State") != "down")
}

fn is_placed(task: &Value) -> bool {
    !text(task, "/NodeID").is_empty()
}

fn stamp(task: &Value) -> (u64, &str) {
    (number(task, "/Version/Index").unwrap_or_default(), text(task, "/CreatedAt"))
}

/// The number of a slot, or the node whose it is.
type Place<'a> = (Option<u64>, &'a str);

fn keep_newest<'a>(slots: &mut BTreeMap<Place<'a>, &'a Value>, spec: &Value, task: &'a Value) {
    let slot = slot_of(task, spec);
    let node = if slot.is_none() { text(task, "/NodeID") } else { "" };
    let newest = slots.entry((slot, node)).or_insert(task);
    if stamp(task) > stamp(newest) {
        *newest = task;
    }
}

/// `3`, or the node's name for a global service.
fn slot_name(spec: &Value, task: &Value, nodes: &BTreeMap<&str, &Value>) -> String {
    let node = text(task, "/NodeID");
    match (slot_of(task, spec), nodes.get(node)) {
        (Some(slot), _) => slot.to_string(),
        (None, Some(node)) => text(node, "/Description/Hostname").to_owned(),
        (None, None) => node.to_owned(),
    }
}

fn slot_view(
    service: &Value,
    task: &Value,
    failure: Option<&Value>,
    nodes: &BTreeMap<&str, &Value>,
) -> SlotView {
    let state = text(task, "/Status/State").to_owned();
    let (error, message) = (text(task, "/Status/Err"), text(task, "/Status/Message"));
    let now = if error.is_empty() { message } else { error };
    let why = match failure.and_then(end_of) {
        _ if state == "running" || !starts_again(service, task) => String::new(),
        // What a task does now says little while it fails again and again.
        Some(end) => format!("the last attempt ended: {end}"),
        None => now.to_owned(),
    };
    SlotView { name: slot_name(&service["Spec"], task, nodes), state, why }
}

fn held_view(spec: &Value, task: &Value, nodes: &BTreeMap<&str, &Value>) -> SlotView {
    let why = match text(task, "/Status/HoldReason") {
        "" => "its node is down",
        reason => reason,
    };
    SlotView { name: slot_name(spec, task, nodes), state: "waiting".to_owned(), why: why.to_owned() }
}

/// The ids of tasks in an answer.
pub(crate) fn ids(tasks: &Value) -> BTreeSet<String> {
    items(tasks).iter().map(|task| text(task, "/ID").to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn task(id: &str, slot: u64, desired: &str, state: &str, why: &str) -> Value {
        json!({"ID": id, "Slot": slot, "NodeID": "n1", "DesiredState": desired, "Version": {"Index": 1},
               "Status": {"State": state, "Err": why, "Message": "started"}})
    }

    fn judge(service: &Value, tasks: &[Value]) -> View {
        let fresh =
            tasks.iter().map(|t| text(t, "/ID").to_owned()).filter(|id| !id.starts_with("old")).collect();
        let node = |id: &str, state: &str| json!({"ID": id, "Status": {"State": state}});
        view(service, tasks, &fresh, &[node("n1", "ready"), node("n2", "down")])
    }

    fn web(replicas: u64) -> Value {
        json!({"Spec": {"Name": "web", "Mode": {"Replicated": {"Replicas": replicas}}}})
    }

    #[test]
    fn converged_when_every_slot_runs() {
        let tasks = [task("a", 1, "running", "running", ""), task("b", 2, "running", "running", "")];
        assert!(judge(&web(2), &tasks).is_converged());
        assert!(!judge(&web(3), &tasks).is_converged());
    }

    #[test]
    fn a_removed_service_does_not_wait_for_nodes_that_are_down() {
        let node = |id: &str, state: &str| json!({"ID": id, "Status": {"State": state}});
        let task = |service: &str, node: &str| json!({"ServiceID": service, "NodeID": node});
        let tasks = [task("web", "up"), task("web", "away"), task("web", "away"), task("other", "up")];
        let nodes = [node("up", "ready"), node("away", "down")];
        assert_eq!(leftovers("web", &tasks, &nodes), (1, 2));
        assert_eq!(leftovers("web", &tasks[1..], &nodes), (0, 2));
    }

    #[test]
    fn old_tasks_do_not_count_as_running() {
        let view = judge(&web(1), &[task("old", 1, "running", "running", "")]);
        assert_eq!((view.running, view.is_converged()), (0, false));
    }

    #[test]
    fn not_converged_while_surplus_tasks_end() {
        let tasks = [task("a", 1, "running", "running", ""), task("old", 2, "shutdown", "running", "")];
        let view = judge(&web(1), &tasks);
        assert_eq!((view.ending, view.is_converged()), (1, false));
        let tasks = [task("a", 1, "running", "running", ""), task("old", 2, "shutdown", "shutdown", "")];
        assert!(judge(&web(1), &tasks).is_converged());
    }

    #[test]
    fn tasks_on_a_node_that_is_down_are_not_waited_for() {
        let tasks = [task("a", 1, "running", "running", ""), on_down_node("old", 1, "shutdown")];
        assert!(judge(&web(1), &tasks).is_converged());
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
        let view = judge(&web(1), std::slice::from_ref(&original));
        assert_eq!(view.line(), "0/1 running; 1 waiting: node h2 is down");
        assert!(view.is_held_up());
        assert!(judge(&web(1), &[original, task("b", 1, "running", "running", "")]).is_converged());
    }

    #[test]
    fn global_service_converges_without_its_down_nodes() {
        let service = json!({"Spec": {"Mode": {"Global": {}}}});
        let view =
            judge(&service, &[on_down_node("a", 0, "running"), task("b", 0, "running", "running", "")]);
        assert_eq!((view.line().as_str(), view.is_converged()), ("1/1 running", true));
    }

    #[test]
    fn update_of_a_pinned_task_on_a_drained_node_shows_the_reason() {
        let mut old = task("old", 1, "running", "running", "");
        old["Status"]["HoldReason"] = json!("node h1 is drained");
        old["Status"]["HoldVolumes"] = json!(["data"]);
        let view = judge(&web(1), &[old]);
        assert_eq!(view.line(), "0/1 updated, 1 still run as before; 1 waiting: node h1 is drained");
        assert!(view.is_held_up());
    }

    #[test]
    fn the_line_tells_the_most_frequent_reason() {
        let why = "no suitable node (insufficient resources on 3 nodes)";
        let tasks = [
            task("a", 1, "running", "pending", why),
            task("b", 2, "running", "pending", why),
            task("c", 3, "running", "running", ""),
            task("d", 4, "ready", "preparing", "pulling image"),
        ];
        assert_eq!(judge(&web(4), &tasks).line(), format!("1/4 running; 2 waiting: {why}"));
    }

    #[test]
    fn a_slot_that_fails_again_and_again_says_why() {
        let mut failed = task("a", 1, "shutdown", "failed", "non-zero exit (1)");
        failed["CreatedAt"] = json!("1");
        let view = judge(&web(1), &[failed, task("b", 1, "ready", "ready", "")]);
        assert_eq!(view.line(), "0/1 running; 1 waiting: the last attempt ended: non-zero exit (1)");
    }

    #[test]
    fn ends_are_told_with_their_reasons_and_what_is_done_is_done() {
        let mut service = web(2);
        let tasks = [task("a", 1, "running", "complete", ""), task("b", 2, "running", "running", "")];
        let view = judge(&service, &tasks);
        assert_eq!(view.ends[0].reason, "it ended by itself (exit code 0)");
        assert!(!view.is_converged() && view.finished == 0, "another follows");
        service["Spec"]["TaskTemplate"]["RestartPolicy"]["Condition"] = json!("on-failure");
        let view = judge(&service, &tasks);
        assert!(view.is_converged());
        assert_eq!(view.line(), "1/2 running, 1 finished");
        let unwanted = [task("a", 1, "shutdown", "complete", ""), tasks[1].clone()];
        assert_eq!(judge(&service, &unwanted).finished, 1);
        service["Spec"]["TaskTemplate"]["RestartPolicy"]["Condition"] = json!("none");
        let failed = [task("a", 1, "running", "failed", "non-zero exit (3)"), tasks[1].clone()];
        assert_eq!(judge(&service, &failed).failed.as_deref(), Some("non-zero exit (3)"));
    }

    #[test]
    fn only_who_waits_for_something_is_held_up() {
        let waits =
            |state: &str, why: &str| judge(&web(1), &[task("a", 1, "running", state, why)]).is_held_up();
        assert!(waits("pending", "no suitable node") && waits("preparing", "no such network"));
        assert!(!waits("running", ""));
        let old = task("old", 1, "shutdown", "running", "");
        assert!(
            !judge(&web(1), &[task("a", 1, "running", "pending", "x"), old]).is_held_up(),
            "an end takes its time"
        );
    }

    #[test]
    fn a_failed_update_stops_the_wait() {
        let mut service = web(1);
        service["UpdateStatus"] = json!({"State": "paused", "Message": "task x failed"});
        let view = judge(&service, &[task("a", 1, "running", "running", "")]);
        assert_eq!(view.stopped.as_deref(), Some("the update is paused: task x failed"));
        service["UpdateStatus"] = json!({"State": "rollback_completed"});
        assert!(judge(&service, &[task("a", 1, "running", "running", "")]).rolled_back.is_some());
        service["UpdateStatus"] =
            json!({"State": "completed", "Awaits": "promotion", "Message": "canaries run"});
        let waiting = judge(&service, &[task("old", 1, "running", "running", "")]);
        assert_eq!((waiting.awaits.as_deref(), Stage::of(&waiting)), (Some("canaries run"), Stage::Healthy));
        service["UpdateStatus"] = json!({"State": "updating"});
        assert!(judge(&service, &[task("a", 1, "running", "running", "")]).updating);
    }

    #[test]
    fn a_global_service_wants_a_task_on_each_node_that_got_one() {
        let service = json!({"Spec": {"Mode": {"Global": {}}}});
        let mut one = task("a", 0, "running", "running", "");
        one.as_object_mut().expect("object").remove("Slot");
        assert!(judge(&service, &[one]).is_converged());
    }
}

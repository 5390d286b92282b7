//! Follows the drain of a node and reports the tasks that stay.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::args::ConvergeArgs;
use super::client::{Client, filters};
use super::error::{CliError, Outcome};
use super::node;
use super::output::{items, text};
use super::progress::{AWAY_MAX, Draw, HELD_UP_MAX, POLL_MAX, has_ended, may_pass};
use super::tasks::{Services, services_by_id, task_name};

pub(super) const DEADLINE_LABEL: &str = "shoal.drain.deadline";

/// The tasks that are left on a drained node.
#[derive(Debug, Default, PartialEq, Eq)]
struct Progress {
    /// Tasks that have not been told to stop yet.
    waiting: usize,
    stopping: usize,
    /// Tasks that were told to stop, on a node that is down and cannot confirm it.
    unconfirmed: usize,
    /// A message for each task that the drain does not move.
    held: Vec<String>,
}

impl Progress {
    fn of(node: &Value, tasks: &[Value], services: &Services<'_>) -> Self {
        let is_down = text(node, "/Status/State") == "down";
        let mut progress = Self::default();
        for task in tasks.iter().filter(|task| !has_ended(task)) {
            match text(task, "/DesiredState") {
                "shutdown" | "remove" | "failed" if is_down => progress.unconfirmed += 1,
                "shutdown" | "remove" | "failed" => progress.stopping += 1,
                // On a node that is down, the failure policy decides and may take any time.
                _ if is_down || task.pointer("/Status/HoldVolumes").is_some() => {
                    let reason = text(task, "/Status/HoldReason");
                    progress.held.push(format!("{} stays: {reason}", task_name(task, services)));
                }
                _ => progress.waiting += 1,
            }
        }
        progress.held.sort();
        progress
    }

    const fn is_done(&self) -> bool {
        self.waiting + self.stopping == 0
    }

    fn line(&self) -> String {
        let counts = [
            (self.waiting, "waiting to move"),
            (self.stopping, "stopping"),
            (self.unconfirmed, "to stop when the node returns"),
            (self.held.len(), "not moved"),
        ];
        let counts = counts.into_iter().filter(|(count, _)| *count > 0);
        let counts =
            counts.map(|(count, what)| format!(", {count} task{} {what}", if count == 1 { "" } else { "s" }));
        format!("{}{}", if self.is_done() { "drained" } else { "draining" }, counts.collect::<String>())
    }
}

struct Drain<'a> {
    client: &'a Client,
    name: &'a str,
    /// The services that have had tasks on the node.
    services: BTreeSet<String>,
    /// Warnings that have been printed.
    warned: BTreeSet<String>,
}

/// Waits until all tasks that can move have stopped. Tasks that stay are reported even if detached.
pub(super) async fn watch(client: &Client, name: &str, flags: &ConvergeArgs) -> Outcome {
    let mut drain = Drain { client, name, services: BTreeSet::new(), warned: BTreeSet::new() };
    let hint = format!("The drain continues: `shoal node ps {name}` shows the remaining tasks.");
    let timeout = flags.timeout.and_then(|nanos| u64::try_from(nanos).ok()).filter(|nanos| *nanos > 0);
    let timeout = timeout.map_or(Duration::MAX, Duration::from_nanos);
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => Err(CliError::NotConverged(format!("no longer watching {name}. {hint}"))),
        result = drain.follow(flags) => result,
        () = sleep(timeout) => Err(CliError::NotConverged(format!("{name} was not drained within {timeout:?}. {hint}"))),
    }
}

impl Drain<'_> {
    async fn follow(&mut self, flags: &ConvergeArgs) -> Outcome {
        let name = self.name;
        let mut draw = Draw::new(flags.quiet || flags.detach);
        let (mut last_line, mut changed_at, mut responded_at) =
            (String::new(), Instant::now(), Instant::now());
        loop {
            match self.poll().await {
                Ok((node, progress)) => {
                    responded_at = Instant::now();
                    let line = progress.line();
                    if line != last_line {
                        draw.say(&format!("{name}: {line}"));
                        (last_line, changed_at) = (line, Instant::now());
                    }
                    if progress.is_done() || flags.detach {
                        return Ok(());
                    }
                    let has_deadline = node["Spec"]["Labels"].get(DEADLINE_LABEL).is_some();
                    if progress.stopping == 0 && !has_deadline && changed_at.elapsed() >= HELD_UP_MAX {
                        return Err(CliError::GaveUp(format!(
                            "{name}: gave up waiting: no replacement has started for {HELD_UP_MAX:?}. The drain \
                             continues; `shoal node update --drain-deadline 1s {name}` stops the remaining tasks."
                        )));
                    }
                }
                Err(CliError::Client(error)) if may_pass(&error) && responded_at.elapsed() < AWAY_MAX => {
                    draw.say(&format!("{name}: {error}; trying again"));
                }
                Err(error) => return Err(error),
            }
            sleep(POLL_MAX).await;
        }
    }

    async fn poll(&mut self) -> Outcome<(Value, Progress)> {
        let node = node::find(self.client, self.name).await?;
        if text(&node, "/Spec/Availability") != "drain" {
            return Err(CliError::Failed(format!("the drain of {} was cancelled", self.name)));
        }
        let tasks =
            self.client.get(&format!("/tasks?{}", filters(&[("node", &[text(&node, "/ID")])]))).await?;
        let services = self.client.get("/services").await?;
        let services = services_by_id(&services);
        let progress = Progress::of(&node, items(&tasks), &services);
        let mut warnings = progress.held.clone();

        // A short-lived task may have stopped before the first poll, so ended ones count too.
        self.services.extend(items(&tasks).iter().map(|task| text(task, "/ServiceID").to_owned()));
        let ids: Vec<&str> =
            self.services.iter().map(String::as_str).filter(|id| services.contains_key(id)).collect();
        if !ids.is_empty() {
            let others = self.client.get(&format!("/tasks?{}", filters(&[("service", &ids)]))).await?;
            warnings.extend(unplaced(items(&others), &services));
        }
        for warning in warnings {
            if self.warned.insert(warning.clone()) {
                say!("warning: {warning}");
            }
        }
        Ok((node, progress))
    }
}

/// A message for each task for which the scheduler has found no node.
fn unplaced(tasks: &[Value], services: &Services<'_>) -> Vec<String> {
    let is_unplaced = |task: &&Value| {
        text(task, "/Status/State") == "pending"
            && matches!(text(task, "/DesiredState"), "ready" | "running" | "complete")
            && text(task, "/Status/Err").starts_with("no suitable node")
    };
    let message =
        |task| format!("new task of {} is waiting: {}", task_name(task, services), text(task, "/Status/Err"));
    tasks.iter().filter(is_unplaced).map(message).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn task(desired: &str, state: &str, status: Value) -> Value {
        let mut task = json!({"ServiceID": "db", "Slot": 1, "DesiredState": desired, "Status": status});
        task["Status"]["State"] = state.into();
        task
    }

    fn progress(node_state: &str, tasks: &[Value]) -> Progress {
        Progress::of(&json!({"Status": {"State": node_state}}), tasks, &Services::new())
    }

    #[test]
    fn drain_waits_for_tasks_that_can_move_and_reports_the_others() {
        let tasks = [
            task("running", "running", json!({"HoldReason": "node h1 is draining"})),
            task("shutdown", "running", json!({})),
            task("shutdown", "shutdown", json!({})),
            task(
                "running",
                "running",
                json!({"HoldReason": "volume data is on node h1", "HoldVolumes": ["data"]}),
            ),
        ];
        let line = progress("ready", &tasks).line();
        assert_eq!(line, "draining, 1 task waiting to move, 1 task stopping, 1 task not moved");
        assert!(!progress("ready", &tasks[1..]).is_done());
        let done = progress("ready", &tasks[2..]);
        assert_eq!(done.line(), "drained, 1 task not moved");
        assert_eq!(done.held, ["db.1 stays: volume data is on node h1"]);
    }

    #[test]
    fn drain_does_not_wait_for_a_node_that_is_down() {
        let tasks = [task("shutdown", "running", json!({})), task("remove", "running", json!({}))];
        assert_eq!(progress("down", &tasks).line(), "drained, 2 tasks to stop when the node returns");
    }

    #[test]
    fn replacement_without_a_node_is_reported() {
        let error = json!({"Err": "no suitable node (1 node not available)"});
        let tasks = [
            task("running", "pending", error.clone()),
            task("shutdown", "pending", error),
            task("running", "pending", json!({"Err": "replaces a task"})),
        ];
        assert_eq!(
            unplaced(&tasks, &Services::new()),
            ["new task of db.1 is waiting: no suitable node (1 node not available)"]
        );
    }
}

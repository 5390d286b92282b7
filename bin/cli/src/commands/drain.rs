//! Waits for a node to drain and reports the tasks that stay on it.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_api_types::{Node, Task};
use shoal_model::labels::DRAIN_DEADLINE;
use tokio::time::{Instant, sleep};

use crate::args::ConvergeArgs;
use crate::client::Client;
use crate::commands::container;
use crate::error::{CliError, Outcome};
use crate::objects::{WithJson, find_node, get_list, get_tasks};
use crate::output::counted;
use crate::progress::{BLOCKED_TIMEOUT, POLL_MAX, ProgressOutput, UNAVAILABLE_TIMEOUT, is_transient};
use crate::tasks::{Services, services_by_id, task_name};

pub(crate) const DEADLINE_LABEL: &str = DRAIN_DEADLINE.key;

/// The tasks that are left on a draining node.
#[derive(Debug, Default, PartialEq, Eq)]
struct Progress {
    /// Tasks that have not been signalled to stop yet.
    waiting: usize,
    stopping: usize,
    /// Tasks that should stop, on a node that is down and cannot confirm it.
    unconfirmed: usize,
    /// A message for each task that the drain does not move.
    held: Vec<String>,
}

impl Progress {
    fn of(node: &Node, tasks: &[Task], services: &Services<'_>) -> Self {
        let is_down = node.state() == "down";
        let mut progress = Self::default();
        for task in tasks.iter().filter(|task| !task.has_ended()) {
            match task.desired_state() {
                "shutdown" | "remove" | "failed" if is_down => progress.unconfirmed += 1,
                "shutdown" | "remove" | "failed" => progress.stopping += 1,
                // On a node that is down, the failure policy decides when a task moves, which may
                // take arbitrarily long, so do not wait for it.
                _ if is_down || !task.hold_volumes().is_empty() => {
                    let reason = task.hold_reason();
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
        let counts = counts.map(|(count, what)| format!(", {} {what}", counted(count, "task")));
        format!("{}{}", if self.is_done() { "drained" } else { "draining" }, counts.collect::<String>())
    }
}

struct Drain<'a> {
    client: &'a Client,
    id: &'a str,
    name: &'a str,
    /// The services that have had tasks on the node.
    services: BTreeSet<String>,
    /// Warnings that were already printed and must not be repeated.
    warned: BTreeSet<String>,
}

/// Waits until all tasks that can move have stopped. Tasks that stay are reported even if detached.
/// The node is looked up by `id` and shown as `name`.
pub(crate) async fn watch(client: &Client, id: &str, name: &str, flags: &ConvergeArgs) -> Outcome {
    let mut drain = Drain { client, id, name, services: BTreeSet::new(), warned: BTreeSet::new() };
    let hint = format!("The drain continues: `shoal node ps {name}` shows the remaining tasks.");
    let timeout = flags.timeout.and_then(|nanos| u64::try_from(nanos).ok()).filter(|nanos| *nanos > 0);
    let timeout = timeout.map_or(Duration::MAX, Duration::from_nanos);
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => Err(CliError::NotConverged(format!("stopped watching {name}. {hint}"))),
        result = drain.follow(flags) => result,
        () = sleep(timeout) => Err(CliError::NotConverged(format!("{name} was not drained within {timeout:?}. {hint}"))),
    }
}

impl Drain<'_> {
    async fn follow(&mut self, flags: &ConvergeArgs) -> Outcome {
        let name = self.name;
        container::warn_of_staying(self.client, self.id, name).await;
        let mut draw = ProgressOutput::new(flags.quiet || flags.detach);
        let (mut last_line, mut changed_at, mut responded_at) =
            (String::new(), Instant::now(), Instant::now());
        loop {
            match self.poll().await {
                Ok((node, progress)) => {
                    responded_at = Instant::now();
                    let line = progress.line();
                    if line != last_line {
                        draw.print_status(&format!("{name}: {line}"));
                        (last_line, changed_at) = (line, Instant::now());
                    }
                    if progress.is_done() || flags.detach {
                        return Ok(());
                    }
                    let has_deadline = node.labels().contains_key(DEADLINE_LABEL);
                    if progress.stopping == 0 && !has_deadline && changed_at.elapsed() >= BLOCKED_TIMEOUT {
                        return Err(CliError::GaveUp(format!(
                            "{name}: gave up waiting: no replacement has started for {BLOCKED_TIMEOUT:?}. The drain \
                             continues; `shoal node update --drain-deadline 1s {name}` stops the remaining tasks."
                        )));
                    }
                }
                Err(CliError::Client(error))
                    if is_transient(&error) && responded_at.elapsed() < UNAVAILABLE_TIMEOUT =>
                {
                    draw.print_status(&format!("{name}: {error}; retrying"));
                }
                Err(error) => return Err(error),
            }
            sleep(POLL_MAX).await;
        }
    }

    async fn poll(&mut self) -> Outcome<(WithJson<Node>, Progress)> {
        let node = find_node(self.client, self.id).await?;
        if node.availability() != "drain" {
            return Err(CliError::Failed(format!("the drain of {} was cancelled", self.name)));
        }
        let tasks = get_tasks(self.client, &[("node", &[node.id()])]).await?;
        let services = get_list(self.client, "/services").await?;
        let services = services_by_id(&services);
        let progress = Progress::of(&node, &tasks, &services);
        let mut warnings = progress.held.clone();

        // A task may have stopped before the first poll, so include the services of ended tasks
        // too.
        self.services.extend(tasks.iter().map(|task| task.service_id().to_owned()));
        let ids: Vec<&str> =
            self.services.iter().map(String::as_str).filter(|id| services.contains_key(id)).collect();
        if !ids.is_empty() {
            let others = get_tasks(self.client, &[("service", &ids)]).await?;
            warnings.extend(unplaced(&others, &services));
        }
        for warning in warnings {
            if self.warned.insert(warning.clone()) {
                print_status!("warning: {warning}");
            }
        }
        Ok((node, progress))
    }
}

/// Returns a message for each task that the scheduler could not place.
fn unplaced(tasks: &[Task], services: &Services<'_>) -> Vec<String> {
    let is_unplaced = |task: &&Task| {
        task.state() == "pending"
            && matches!(task.desired_state(), "ready" | "running" | "complete")
            && task.error().starts_with("no suitable node")
    };
    let message =
        |task: &Task| format!("new task of {} is waiting: {}", task_name(task, services), task.error());
    tasks.iter().filter(is_unplaced).map(message).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::objects::fixture;

    fn task(desired: &str, state: &str, status: Value) -> Task {
        let mut task = json!({"ServiceID": "db", "Slot": 1, "DesiredState": desired, "Status": status});
        task["Status"]["State"] = state.into();
        fixture(task)
    }

    fn progress(node_state: &str, tasks: &[Task]) -> Progress {
        Progress::of(&fixture(json!({"Status": {"State": node_state}})), tasks, &Services::new())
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
    fn unschedulable_replacement_task_is_reported() {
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

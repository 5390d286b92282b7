//! Task lists for the `ps` commands.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use shoal_api_types::{Node, Service, Task};
use shoal_model::labels::{TASK_ROLE, TASK_TRAFFIC};
use time::OffsetDateTime;

use crate::args::PsArgs;
use crate::client::{Client, encode};
use crate::clock;
use crate::error::{CliError, Outcome};
use crate::objects::{WithJson, get_list, without_json};
use crate::output::{self, Format, short_age};

const ERROR_CHARS_MAX: usize = 60;
/// Maximum number of messages that are repeated in full below the table.
const HINTS_MAX: usize = 10;

/// Prints the tasks that match the filters.
pub(crate) async fn print(client: &Client, tasks: Vec<WithJson<Task>>, flags: &PsArgs) -> Outcome {
    let nodes: Vec<Node> = get_list(client, "/nodes").await?;
    let nodes: Names = nodes.iter().map(|node| (node.id().to_owned(), node.hostname().to_owned())).collect();
    let services = with_jobs(client, get_list(client, "/services").await?, &tasks).await;
    let services = services_by_id(&services);
    let mut kept = Vec::new();
    for task in tasks {
        if passes(&task, &flags.filter, &nodes, &services)? {
            kept.push(task);
        }
    }
    kept.sort_by(|a, b| order(a, b, &services));
    if flags.list.quiet {
        kept.iter().for_each(|task| output::print(task.id()));
    } else if flags.list.format == Format::Json {
        output::print(&output::json(&kept));
    } else {
        let kept = without_json(kept);
        output::print(&table(&kept, &nodes, &services, flags.no_trunc, clock::now()));
        if !flags.no_trunc {
            hints(&kept, &services).iter().for_each(|remedy| print_status!("{remedy}"));
        }
    }
    Ok(())
}

/// Adds the one-off jobs of `tasks`, which the API's list of services omits.
pub(crate) async fn with_jobs(
    client: &Client,
    mut services: Vec<Service>,
    tasks: &[WithJson<Task>],
) -> Vec<Service> {
    let kept = tasks.iter().filter(|task| task.desired_state() != "remove");
    let mut unlisted: BTreeSet<&str> = kept.map(|task| task.service_id()).collect();
    for service in &services {
        unlisted.remove(service.id());
    }

    for id in unlisted {
        // The job may have been removed since.
        services.extend(client.get_as::<Service>(&format!("/services/{}", encode(id))).await.ok());
    }
    services
}

type Names = BTreeMap<String, String>;

/// Services by ID.
pub(crate) type Services<'a> = BTreeMap<&'a str, &'a Service>;

pub(crate) fn services_by_id(services: &[Service]) -> Services<'_> {
    services.iter().map(|service| (service.id(), service)).collect()
}

/// Returns a task's error, or else the reason why it is waiting or was stopped.
fn message(task: &Task) -> &str {
    match task.error() {
        "" if matches!(task.state(), "new" | "pending") => task.message(),
        "" => task.stop_reason(),
        error => error,
    }
}

/// Returns the distinct messages of live tasks that suggest a command or explain why a task stays
/// on its node. They are printed in full because the table truncates them.
fn hints(tasks: &[Task], services: &Services<'_>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let waiting = tasks.iter().filter(|task| is_live(task) || task.desired_state() == "complete");
    let is_important = |task: &Task| message(task).contains("`shoal ") || !task.hold_reason().is_empty();
    let waiting = waiting.filter(|task| is_important(task) && seen.insert(message(task)));
    waiting.take(HINTS_MAX).map(|task| format!("{}: {}", task_name(task, services), message(task))).collect()
}

fn slot(task: &Task, services: &Services<'_>) -> Option<u64> {
    match services.get(task.service_id()) {
        Some(service) => task.slot_number(service.spec()),
        None => task.slot.filter(|slot| *slot > 0),
    }
}

/// Returns a task's name: `web.1`, or `web.<node id>` for a global service.
pub(crate) fn task_name(task: &Task, services: &Services<'_>) -> String {
    let id = task.service_id();
    let service = services.get(id).map_or(id, |service| service.name());
    match slot(task, services) {
        Some(slot) => format!("{service}.{slot}"),
        None => format!("{service}.{}", task.node_id()),
    }
}

fn passes(
    task: &Task,
    filters: &[(String, String)],
    nodes: &Names,
    services: &Services<'_>,
) -> Outcome<bool> {
    for (key, value) in filters {
        let node = task.node_id();
        let fits = match key.as_str() {
            "desired-state" => shown_desired_state(task) == value,
            "node" => node == value || nodes.get(node) == Some(value),
            "name" => task_name(task, services).starts_with(value.as_str()),
            "id" => task.id().starts_with(value.as_str()),
            _ => {
                let message = format!("invalid filter {key:?}: expected desired-state, node, name or id");
                return Err(CliError::Usage(message));
            }
        };
        if !fits {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The API marks a job's task that is stopped without a replacement with the desired state `failed`.
fn shown_desired_state(task: &Task) -> &str {
    match task.desired_state() {
        "failed" => "shutdown",
        other => other,
    }
}

/// Returns whether the task's desired state is `running` or `ready`.
fn is_live(task: &Task) -> bool {
    matches!(task.desired_state(), "running" | "ready")
}

/// Orders by service and slot, then live tasks first, then newest first. After a rollback the live
/// task may not be the newest.
fn order(a: &Task, b: &Task, services: &Services<'_>) -> Ordering {
    let key = |task: &Task| {
        let service = services.get(task.service_id()).map(|service| service.name());
        let slot = slot(task, services);
        (service, slot, slot.is_none().then(|| task.node_id().to_owned()))
    };
    key(a).cmp(&key(b)).then_with(|| (is_live(b), b.created_at()).cmp(&(is_live(a), a.created_at())))
}

/// Returns the task's revision label, such as `canary`. It is empty unless a rollout is running two
/// revisions.
pub(crate) fn rollout_role(task: &Task) -> &str {
    task.labels().get(TASK_ROLE.key).map_or("", String::as_str)
}

fn revision_and_traffic(task: &Task) -> String {
    let has_none = task.labels().get(TASK_TRAFFIC.key).is_some_and(|traffic| traffic == "none");
    format!("{}{}", rollout_role(task), if has_none { ", no traffic" } else { "" })
}

/// The cluster does not keep the name of a removed node.
fn node_text(id: &str, nodes: &Names, whole: bool) -> String {
    match nodes.get(id) {
        Some(name) => name.clone(),
        None if id.is_empty() => String::new(),
        None if whole => format!("{id} (removed)"),
        None => "(removed)".to_owned(),
    }
}

fn table(tasks: &[Task], nodes: &Names, services: &Services<'_>, whole: bool, now: OffsetDateTime) -> String {
    let has_revisions = tasks.iter().any(|task| !rollout_role(task).is_empty());
    let mut last = String::new();
    let mut rows = Vec::with_capacity(tasks.len());
    for task in tasks {
        let name = task_name(task, services);
        // Older tasks are indented below the first task of their slot.
        let shown = if name == last { format!(" \\_ {name}") } else { name.clone() };
        last = name;
        let cut = |text: &str, most: usize| {
            if whole || text.chars().count() <= most {
                text.to_owned()
            } else {
                format!("{}…", text.chars().take(most - 1).collect::<String>())
            }
        };
        let mut row = vec![
            if whole { task.id().to_owned() } else { task.id().chars().take(12).collect() },
            shown,
            task.image().split('@').next().unwrap_or_default().to_owned(),
            node_text(task.node_id(), nodes, whole),
            shown_desired_state(task).to_owned(),
            format!("{} {}", task.state(), short_age(task.timestamp(), now)),
            cut(message(task), ERROR_CHARS_MAX),
        ];
        if has_revisions {
            row.insert(2, revision_and_traffic(task));
        }
        rows.push(row);
    }
    let mut headings = vec!["ID", "NAME", "IMAGE", "NODE", "DESIRED", "STATE", "MESSAGE"];
    if has_revisions {
        headings.insert(2, "REVISION");
    }
    if whole { output::untruncated_table(&headings, &rows) } else { output::table(&headings, &rows) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::objects::fixture;

    fn task(id: &str, slot: u64, at: &str, error: &str) -> Task {
        fixture(
            json!({"ID": id, "ServiceID": "s", "Slot": slot, "NodeID": "n", "DesiredState": "running", "CreatedAt": at,
               "Status": {"State": "failed", "Err": error, "Timestamp": at}, "Spec": {"ContainerSpec": {"Image": "bb:1@sha256:0"}}}),
        )
    }

    #[test]
    fn canceled_job_is_shown_as_shut_down() {
        let task = fixture(json!({"ID": "a", "DesiredState": "failed", "Status": {"State": "running"}}));

        let out = table(&[task], &Names::new(), &Services::new(), true, OffsetDateTime::UNIX_EPOCH);
        assert!(out.contains("shutdown") && !out.contains("failed"), "{out}");
    }

    #[test]
    fn older_tasks_are_listed_below_newest_of_slot() {
        let web = fixture(json!({"Spec": {"Name": "web", "Mode": {"Replicated": {}}}}));
        let services = Services::from([("s", &web)]);
        let nodes = Names::from([("n".into(), "h1".into())]);
        let mut tasks = [
            task("b", 2, "2026-01-01T00:00:00Z", ""),
            task("old", 1, "2026-01-01T00:00:00Z", "exit 1"),
            task("new", 1, "2026-01-01T00:00:05Z", ""),
        ];
        tasks.sort_by(|a, b| order(a, b, &services));
        let now = OffsetDateTime::UNIX_EPOCH;
        let out = table(&tasks, &nodes, &services, true, now);
        let names: Vec<&str> = out.lines().map(|line| line.split("   ").next().unwrap_or_default()).collect();
        assert_eq!(names, ["ID", "new", "old", "b"]);
        assert!(out.contains(" \\_ web.1") && out.contains("bb:1 ") && !out.contains("sha256"), "{out}");
    }

    #[test]
    fn stop_reason_is_shown_and_truncated_hints_are_repeated_in_full() {
        let mut updated = task("a", 1, "2026-01-01T00:00:00Z", "");
        updated.status.as_mut().unwrap().stop_reason = Some("its service was updated".into());
        let held = format!("{}: run `shoal volume pin data NODE`", "x".repeat(ERROR_CHARS_MAX));
        let tasks = [updated, task("b", 2, "", &held), task("c", 3, "", &held)];
        let out = table(&tasks, &Names::new(), &Services::new(), false, OffsetDateTime::UNIX_EPOCH);
        assert!(out.contains("its service was updated") && !out.contains("volume pin"), "{out}");
        assert_eq!(hints(&tasks, &Services::new()), [format!("s.2: {held}")]);
    }

    #[test]
    fn job_slots_are_numbered_from_one() {
        let job = fixture(json!({"Spec": {"Name": "job", "Mode": {"ReplicatedJob": {}}}}));
        let services = Services::from([("s", &job)]);
        let mut first = task("a", 0, "2026-01-01T00:00:00Z", "");
        assert_eq!(task_name(&first, &services), "job.1");
        first.slot = None;
        assert_eq!(task_name(&first, &services), "job.1");
        assert_eq!(task_name(&task("b", 1, "2026-01-01T00:00:00Z", ""), &services), "job.2");
    }

    #[test]
    fn table_shows_revision_column_during_rollout() {
        let mut canary = task("a", 1, "2026-01-01T00:00:05Z", "");
        canary.labels = fixture(json!({"shoal.release": "canary"}));
        let mut green = task("c", 2, "2026-01-01T00:00:05Z", "");
        green.labels = fixture(json!({"shoal.release": "green", "shoal.traffic": "none"}));
        let tasks = [canary, task("b", 1, "2026-01-01T00:00:00Z", ""), green];
        let out = table(&tasks, &Names::new(), &Services::new(), true, OffsetDateTime::UNIX_EPOCH);
        let lines: Vec<&str> = out.lines().collect();
        assert!(
            lines[0].contains("REVISION") && lines[1].contains("canary") && !lines[2].contains("canary"),
            "{out}"
        );
        assert!(lines[3].contains("green, no traffic"), "{out}");
    }

    #[test]
    fn unknown_filter_is_rejected() {
        let error =
            passes(&Task::default(), &[("colour".into(), "red".into())], &Names::new(), &Services::new());
        assert!(error.expect_err("the unknown filter should be rejected").to_string().contains("colour"));
    }

    #[test]
    fn removed_node_is_marked_but_an_unassigned_task_is_not() {
        for (node, is_marked) in [("gone", true), ("", false)] {
            let task = fixture(json!({"ID": "a", "NodeID": node}));

            let out = table(&[task], &Names::new(), &Services::new(), false, OffsetDateTime::UNIX_EPOCH);
            assert_eq!(out.contains("(removed)"), is_marked, "{out}");
        }
    }
}

//! Lists of tasks, as `service ps` and `node ps` print them.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use time::OffsetDateTime;

use super::args::PsArgs;
use super::client::Client;
use super::clock;
use super::error::{CliError, Outcome};
use super::output::{self, Format, items, short_age, slot_of, text};

const ERROR_CHARS_MAX: usize = 60;
/// Maximum number of messages that are repeated in full below the table.
const REMEDIES_MAX: usize = 10;

/// Print the tasks that pass the filters.
pub(crate) async fn print(client: &Client, tasks: Vec<Value>, flags: &PsArgs) -> Outcome {
    let nodes = names(&client.get("/nodes").await?, "/Description/Hostname");
    let services = client.get("/services").await?;
    let services = services_by_id(&services);
    let mut kept = Vec::new();
    for task in tasks {
        if passes(&task, &flags.filter, &nodes, &services)? {
            kept.push(task);
        }
    }
    sort(&mut kept, &services);
    if flags.list.quiet {
        kept.iter().for_each(|task| output::print(text(task, "/ID")));
    } else if flags.list.format == Format::Json {
        output::print(&output::json(&Value::Array(kept)));
    } else {
        output::print(&table(&kept, &nodes, &services, flags.no_trunc, clock::now()));
        if !flags.no_trunc {
            remedies(&kept, &services).iter().for_each(|remedy| say!("{remedy}"));
        }
    }
    Ok(())
}

type Names = BTreeMap<String, String>;

fn names(list: &Value, pointer: &str) -> Names {
    items(list).iter().map(|item| (text(item, "/ID").to_owned(), text(item, pointer).to_owned())).collect()
}

/// By id.
pub(super) type Services<'a> = BTreeMap<&'a str, &'a Value>;

pub(super) fn services_by_id(services: &Value) -> Services<'_> {
    items(services).iter().map(|service| (text(service, "/ID"), service)).collect()
}

/// The error of a task, or else the reason why it waits or was stopped.
fn message(task: &Value) -> &str {
    match text(task, "/Status/Err") {
        "" if matches!(text(task, "/Status/State"), "new" | "pending") => text(task, "/Status/Message"),
        "" => text(task, "/Status/StopReason"),
        error => error,
    }
}

/// The distinct messages of live tasks that name a command or a delay, which the table cuts off.
fn remedies(tasks: &[Value], services: &Services<'_>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let waiting = tasks.iter().filter(|task| is_live(task) || text(task, "/DesiredState") == "complete");
    let is_important =
        |task: &Value| message(task).contains("`shoal ") || !text(task, "/Status/HoldReason").is_empty();
    let waiting = waiting.filter(|task| is_important(task) && seen.insert(message(task)));
    waiting
        .take(REMEDIES_MAX)
        .map(|task| format!("{}: {}", task_name(task, services), message(task)))
        .collect()
}

fn slot(task: &Value, services: &Services<'_>) -> Option<u64> {
    slot_of(task, services.get(text(task, "/ServiceID")).map_or(&Value::Null, |service| &service["Spec"]))
}

/// `web.1`, or `web.<node id>` for a global service.
pub(super) fn task_name(task: &Value, services: &Services<'_>) -> String {
    let id = text(task, "/ServiceID");
    let service = services.get(id).map_or(id, |service| text(service, "/Spec/Name"));
    match slot(task, services) {
        Some(slot) => format!("{service}.{slot}"),
        None => format!("{service}.{}", text(task, "/NodeID")),
    }
}

fn passes(
    task: &Value,
    filters: &[(String, String)],
    nodes: &Names,
    services: &Services<'_>,
) -> Outcome<bool> {
    for (key, value) in filters {
        let node = text(task, "/NodeID");
        let fits = match key.as_str() {
            "desired-state" => text(task, "/DesiredState") == value,
            "node" => node == value || nodes.get(node) == Some(value),
            "name" => task_name(task, services).starts_with(value.as_str()),
            "id" => text(task, "/ID").starts_with(value.as_str()),
            _ => {
                let message = format!("no filter {key:?}: desired-state, node, name and id are there");
                return Err(CliError::Usage(message));
            }
        };
        if !fits {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether it runs, or is to.
fn is_live(task: &Value) -> bool {
    matches!(text(task, "/DesiredState"), "running" | "ready")
}

/// By service and slot; of a slot the task that lives first, then the newest: after a rollback that is not the same.
fn sort(tasks: &mut [Value], services: &Services<'_>) {
    tasks.sort_by(|a, b| {
        let service =
            |task: &Value| services.get(text(task, "/ServiceID")).map(|service| text(service, "/Spec/Name"));
        let key = |task: &Value| {
            let slot = slot(task, services);
            (service(task), slot, slot.is_none().then(|| text(task, "/NodeID").to_owned()))
        };
        let newest = |task: &Value| (is_live(task), text(task, "/CreatedAt").to_owned());
        key(a).cmp(&key(b)).then_with(|| newest(b).cmp(&newest(a)))
    });
}

/// Which release a task is of, while two of its service run.
pub(super) fn release(task: &Value) -> &str {
    text(task, "/Labels/shoal.release")
}

fn release_and_traffic(task: &Value) -> String {
    let has_none = text(task, "/Labels/shoal.traffic") == "none";
    format!("{}{}", release(task), if has_none { ", no traffic" } else { "" })
}

fn table(
    tasks: &[Value],
    nodes: &Names,
    services: &Services<'_>,
    whole: bool,
    now: OffsetDateTime,
) -> String {
    let has_releases = tasks.iter().any(|task| !release(task).is_empty());
    let mut last = String::new();
    let mut rows = Vec::with_capacity(tasks.len());
    for task in tasks {
        let name = task_name(task, services);
        // Older attempts stand below the newest of their slot.
        let shown = if name == last { format!(" \\_ {name}") } else { name.clone() };
        last = name;
        let cut = |text: &str, most: usize| {
            if whole || text.chars().count() <= most {
                text.to_owned()
            } else {
                format!("{}…", text.chars().take(most - 1).collect::<String>())
            }
        };
        let node = text(task, "/NodeID");
        let mut row = vec![
            if whole { text(task, "/ID").to_owned() } else { text(task, "/ID").chars().take(12).collect() },
            shown,
            text(task, "/Spec/ContainerSpec/Image").split('@').next().unwrap_or_default().to_owned(),
            nodes.get(node).cloned().unwrap_or_else(|| node.to_owned()),
            text(task, "/DesiredState").to_owned(),
            format!("{} {}", text(task, "/Status/State"), short_age(text(task, "/Status/Timestamp"), now)),
            cut(message(task), ERROR_CHARS_MAX),
        ];
        if has_releases {
            row.insert(2, release_and_traffic(task));
        }
        rows.push(row);
    }
    let mut headings = vec!["ID", "NAME", "IMAGE", "NODE", "DESIRED", "STATE", "MESSAGE"];
    if has_releases {
        headings.insert(2, "RELEASE");
    }
    if whole { output::whole_table(&headings, &rows) } else { output::table(&headings, &rows) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn task(id: &str, slot: u64, at: &str, error: &str) -> Value {
        json!({"ID": id, "ServiceID": "s", "Slot": slot, "NodeID": "n", "DesiredState": "running", "CreatedAt": at,
               "Status": {"State": "failed", "Err": error, "Timestamp": at}, "Spec": {"ContainerSpec": {"Image": "bb:1@sha256:0"}}})
    }

    #[test]
    fn older_attempts_stand_below_the_newest_of_their_slot() {
        let web = json!({"Spec": {"Name": "web", "Mode": {"Replicated": {}}}});
        let services = Services::from([("s", &web)]);
        let nodes = Names::from([("n".into(), "h1".into())]);
        let mut tasks = vec![
            task("b", 2, "2026-01-01T00:00:00Z", ""),
            task("old", 1, "2026-01-01T00:00:00Z", "exit 1"),
            task("new", 1, "2026-01-01T00:00:05Z", ""),
        ];
        sort(&mut tasks, &services);
        let now = OffsetDateTime::UNIX_EPOCH;
        let out = table(&tasks, &nodes, &services, true, now);
        let names: Vec<&str> = out.lines().map(|line| line.split("   ").next().unwrap_or_default()).collect();
        assert_eq!(names, ["ID", "new", "old", "b"]);
        assert!(out.contains(" \\_ web.1") && out.contains("bb:1 ") && !out.contains("sha256"), "{out}");
    }

    #[test]
    fn stop_reason_is_shown_and_remedies_are_repeated_in_full() {
        let mut updated = task("a", 1, "2026-01-01T00:00:00Z", "");
        updated["Status"]["StopReason"] = json!("its service was updated");
        let held = format!("{}: run `shoal volume pin data NODE`", "x".repeat(ERROR_CHARS_MAX));
        let tasks = [updated, task("b", 2, "", &held), task("c", 3, "", &held)];
        let out = table(&tasks, &Names::new(), &Services::new(), false, OffsetDateTime::UNIX_EPOCH);
        assert!(out.contains("its service was updated") && !out.contains("volume pin"), "{out}");
        assert_eq!(remedies(&tasks, &Services::new()), [format!("s.2: {held}")]);
    }

    #[test]
    fn slots_of_jobs_are_counted_from_one_like_others() {
        let job = json!({"Spec": {"Name": "job", "Mode": {"ReplicatedJob": {}}}});
        let services = Services::from([("s", &job)]);
        let mut first = task("a", 0, "2026-01-01T00:00:00Z", "");
        assert_eq!(task_name(&first, &services), "job.1");
        first["Slot"] = Value::Null;
        assert_eq!(task_name(&first, &services), "job.1");
        assert_eq!(task_name(&task("b", 1, "2026-01-01T00:00:00Z", ""), &services), "job.2");
    }

    #[test]
    fn tasks_say_of_which_release_they_are_while_two_run() {
        let mut canary = task("a", 1, "2026-01-01T00:00:05Z", "");
        canary["Labels"] = json!({"shoal.release": "canary"});
        let mut green = task("c", 2, "2026-01-01T00:00:05Z", "");
        green["Labels"] = json!({"shoal.release": "green", "shoal.traffic": "none"});
        let tasks = [canary, task("b", 1, "2026-01-01T00:00:00Z", ""), green];
        let out = table(&tasks, &Names::new(), &Services::new(), true, OffsetDateTime::UNIX_EPOCH);
        let lines: Vec<&str> = out.lines().collect();
        assert!(
            lines[0].contains("RELEASE") && lines[1].contains("canary") && !lines[2].contains("canary"),
            "{out}"
        );
        assert!(lines[3].contains("green, no traffic"), "{out}");
    }

    #[test]
    fn an_unknown_filter_is_refused_by_name() {
        let error = passes(&json!({}), &[("colour".into(), "red".into())], &Names::new(), &Services::new());
        assert!(error.expect_err("refused").to_string().contains("colour"));
    }
}

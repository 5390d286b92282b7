//! Renders a dry-run result as text: one line per change, prefixed with a sign, and a summary.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::IsTerminal as _;

use shoal_api_types::v1::{Forecast, ObjectChange, QuorumLoss, RunningCounts, ServiceForecast, TaskChange};

/// Maximum number of tasks listed individually per service. Beyond that, only counts are shown.
const TASKS_MAX: usize = 12;
const FIELDS_MAX: usize = 12;

/// Returns whether to use color: stdout is a terminal and `NO_COLOR` is unset or empty.
pub(crate) fn is_colored() -> bool {
    std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Returns the sign and ANSI color code for an action.
fn sign(does: &str) -> (char, u8) {
    match does {
        "create" | "start" => ('+', 32),
        "remove" | "stop" => ('-', 31),
        "move" => ('>', 36),
        "wait" => ('!', 35),
        "stay" => ('=', 35),
        "keep" => (' ', 0),
        _ => ('~', 33),
    }
}

struct Page {
    text: String,
    colored: bool,
}

impl Page {
    fn line(&mut self, depth: usize, does: &str, line: &str) {
        let (sign, color) = sign(does);
        let (indent, line) = ("    ".repeat(depth), crate::output::strip_controls(line));
        let line = if self.colored && color != 0 {
            format!("{indent}\x1b[{color}m{sign}\x1b[0m {line}")
        } else {
            format!("{indent}{sign} {line}")
        };
        self.text += line.trim_end();
        self.text.push('\n');
    }
}

pub(crate) fn render(prediction: &Forecast, all: bool, colored: bool) -> String {
    if !prediction.has_changes && prediction.lost_volumes.is_empty() {
        let nothing = if is_scaled(prediction) { "" } else { "Nothing would change.\n" };
        return format!("{nothing}{}", loads(prediction));
    }
    let mut page = Page { text: String::new(), colored };
    let objects = &prediction.objects;
    for object in objects.iter().filter(|object| object.kind != "service") {
        show_object(&mut page, object);
    }
    for service in &prediction.services {
        let is_match = |object: &&ObjectChange| object.kind == "service" && object.name == service.name;
        match objects.iter().find(is_match) {
            Some(object) => show_object(&mut page, object),
            None => page.line(0, "keep", &format!("service {}", service.name)),
        }
        show_tasks(&mut page, service, all);
    }
    for container in &prediction.containers {
        page.line(0, &container.action, &format!("container {}  {}", container.name, way(container)));
    }
    for loss in &prediction.lost_volumes {
        page.line(0, "remove", &format!("volume {}  {}", loss.volume, loss.message));
    }
    let summary = format!("\n{}\n{}", sum(prediction, objects.len()), loads(prediction));
    page.text + &crate::output::strip_controls(&summary)
}

/// Returns whether the current load would change the replica count of any service.
pub(super) fn is_scaled(prediction: &Forecast) -> bool {
    prediction.autoscaling.iter().any(|decision| decision.replicas.is_some())
}

/// Formats the effect of the current load on each autoscaled service.
fn loads(prediction: &Forecast) -> String {
    let decisions = prediction.autoscaling.iter();
    decisions.map(|decision| format!("Autoscaling {}: {}\n", decision.service, decision.message)).collect()
}

fn show_object(page: &mut Page, object: &ObjectChange) {
    let mut line = format!("{} {}", object.kind, object.name);
    if !object.allocations.is_empty() {
        let _ = write!(line, "  {}", object.allocations.join(", "));
    }
    page.line(0, &object.action, &line);
    let fields = &object.fields;
    for field in fields.iter().take(FIELDS_MAX) {
        page.line(1, "keep", &crate::output::field_change(field));
    }
    if fields.len() > FIELDS_MAX {
        page.line(1, "keep", &format!("{} more fields", fields.len() - FIELDS_MAX));
    }
}

/// Formats the nodes that a task or container leaves and moves to, or the reason why it cannot.
fn way(task: &TaskChange) -> String {
    match (task.action.as_str(), task.from.as_str(), task.to.as_str()) {
        ("move", from, to) => format!("{from} -> {to}{}", volumes(task)),
        ("stay", on, _) => format!("stays on {on}: {}", task.reason),
        ("wait", "", _) => format!("waiting: {}", task.reason),
        ("wait", from, _) => format!("{from} -> waiting: {}", task.reason),
        ("stop", from, _) => from.to_owned(),
        (_, _, to) => format!("{to}{}", volumes(task)),
    }
}

fn show_tasks(page: &mut Page, service: &ServiceForecast, all: bool) {
    let tasks = &service.tasks;
    if all || tasks.len() <= TASKS_MAX {
        let name_of = |task: &TaskChange| {
            let name = task.name.as_str();
            // A global task's name ends in a node ID. Omit it, since the node's name is shown.
            let slot = name.rsplit('.').next().unwrap_or_default();
            if slot.len() == 25 { service.name.clone() } else { name.to_owned() }
        };
        let width = tasks.iter().map(|task| name_of(task).len()).max().unwrap_or_default();
        for task in tasks {
            page.line(1, &task.action, &format!("{:<width$}  {}", name_of(task), way(task)));
        }
    } else {
        let mut ways: BTreeMap<(&str, String), usize> = BTreeMap::new();
        for task in tasks {
            let way = if matches!(task.action.as_str(), "wait" | "stay") { way(task) } else { String::new() };
            *ways.entry((task.action.as_str(), way)).or_default() += 1;
        }
        for ((does, way), count) in ways {
            let what = match does {
                "start" => "start".to_owned(),
                "stop" => "stop".to_owned(),
                "replace" => "are replaced in place".to_owned(),
                "move" => "move".to_owned(),
                "stay" => way.replacen("stays", "stay", 1),
                _ => way,
            };
            page.line(1, does, &format!("{count} tasks {what}"));
        }
    }
    let notes = notes(service);
    if !notes.is_empty() {
        page.line(1, "keep", &notes.join("; "));
    }
    if !service.update_state.is_empty() {
        page.line(1, "wait", &service.update_state);
    }
}

/// Formats the volumes that pin a task to its node.
fn volumes(task: &TaskChange) -> String {
    if task.volumes.is_empty() { String::new() } else { format!(" (volume {})", task.volumes.join(", ")) }
}

/// Returns notes on the rollout: batch sizes, the lowest number of running tasks, and the number of
/// tasks that were not simulated.
fn notes(service: &ServiceForecast) -> Vec<String> {
    let mut notes = Vec::new();
    let batches = &service.batches;
    if let (2.., Some(largest)) = (batches.len(), batches.iter().map(|batch| batch.tasks.len()).max()) {
        notes.push(format!("in {} batches of at most {largest}", batches.len()));
    }
    let RunningCounts { before, minimum, after } = service.running;
    if minimum < before.min(after) {
        notes.push(format!("{minimum} of {before} running at the lowest point"));
    }
    if let left @ 1.. = service.remaining_tasks {
        notes.push(format!("{left} more tasks were not simulated individually"));
    }
    notes
}

fn sum(prediction: &Forecast, objects: usize) -> String {
    let tasks = &prediction.tasks;
    let counts = [
        (tasks.started, "start"),
        (tasks.stopped, "stop"),
        (tasks.replaced, "replaced"),
        (tasks.moved, "move"),
        (tasks.waiting, "wait"),
        (tasks.staying, "stay"),
    ];
    let output: Vec<String> = counts
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, word)| format!("{count} {word}"))
        .collect();
    let tasks = if output.is_empty() {
        "no task changes".to_owned()
    } else {
        format!("tasks: {}", output.join(", "))
    };
    let containers = match prediction.containers.len() {
        0 => String::new(),
        1 => "; 1 container is affected".to_owned(),
        more => format!("; {more} containers are affected"),
    };
    let objects = match objects {
        0 => String::new(),
        1 => "1 object changes; ".to_owned(),
        more => format!("{more} objects change; "),
    };
    let seconds = prediction.seconds;
    let time = if seconds >= 1.0 {
        let owner = if prediction.containers.is_empty() { "services'" } else { "current" };
        format!("; takes at least {seconds:.0} s with the {owner} settings")
    } else {
        String::new()
    };
    let minority = match prediction.quorum_loss {
        Some(QuorumLoss { up, managers: all }) => {
            format!(
                " Quorum would be lost with {up} of {all} managers left: running tasks continue, \
                 but nothing is replaced or changed until a majority is available again."
            )
        }
        None => String::new(),
    };
    format!("Plan: {objects}{tasks}{containers}{time}.{minority}")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    fn render(prediction: &Value, all: bool, colored: bool) -> String {
        super::render(&serde_json::from_value(prediction.clone()).unwrap(), all, colored)
    }

    fn task(name: &str, does: &str, from: &str, to: &str, why: &str) -> Value {
        json!({"Name": name, "Does": does, "From": from, "To": to, "Why": why})
    }

    fn prediction(tasks: &[Value]) -> Value {
        let counts = |does: &str| tasks.iter().filter(|task| task["Does"] == does).count();
        let image = json!({"Field": "image", "From": "a:1", "To": "a:2"});
        json!({
            "Changes": true, "Seconds": 10.0, "IsWhole": true,
            "Objects": [
                {"Kind": "network", "Name": "back", "Does": "create", "Fields": [], "Gets": ["10.128.0.0/20"]},
                {"Kind": "service", "Name": "web", "Does": "change", "Fields": [image], "Gets": []},
            ],
            "Services": [{"Name": "web", "Does": "change", "Tasks": tasks, "Trouble": "", "ToFollow": 0,
                "Waves": [{"Tasks": ["web.1", "web.2"]}, {"Tasks": ["web.3"]}],
                "Running": {"Before": 3, "Least": 1, "After": 3}}],
            "Tasks": {"start": 0, "stop": counts("stop"), "replace": counts("replace"), "move": counts("move"), "wait": counts("wait")},
        })
    }

    #[test]
    fn plan_lists_changes_and_ends_with_summary() {
        let tasks = [
            task("web.1", "replace", "h1", "h1", ""),
            task("web.2", "move", "h1", "h2", ""),
            task("web.3", "wait", "h3", "", "no suitable node"),
        ];
        let expected = "+ network back  10.128.0.0/20\n~ service web\n      image: a:1 -> a:2\n    ~ web.1  \
             h1\n    > web.2  h1 -> h2\n    ! web.3  h3 -> waiting: no suitable node\n      in 2 \
             batches of at most 2; 1 of 3 running at the lowest point\n\nPlan: 2 objects change; \
             tasks: 1 replaced, 1 move, 1 wait; takes at least 10 s with the services' settings.\n";
        assert_eq!(render(&prediction(&tasks), false, false), expected);
        let colored = render(&prediction(&tasks), false, true);
        assert!(colored.contains("\x1b[36m>\x1b[0m web.2"), "{colored}");
        assert_eq!(render(&json!({"Changes": false}), false, false), "Nothing would change.\n");
        let scaled = json!({"Changes": false, "Autoscaling": [{"Service": "web", "Message": "3 -> 4", "Replicas": 4}]});
        assert_eq!(render(&scaled, false, false), "Autoscaling web: 3 -> 4\n");
    }

    #[test]
    fn plan_shows_volumes_and_tasks_that_stay() {
        let mut replaced = task("web.1", "replace", "h1", "h1", "");
        replaced["Volumes"] = json!(["data"]);
        let mut prediction = prediction(&[replaced, task("web.2", "stay", "h2", "h2", "node h2 is drained")]);
        prediction["Tasks"]["stay"] = json!(1);
        let text = render(&prediction, false, false);
        let tasks = "    ~ web.1  h1 (volume data)\n    = web.2  stays on h2: node h2 is drained\n";
        assert!(text.contains(tasks) && text.contains("tasks: 1 replaced, 1 stay;"), "{text}");
    }

    #[test]
    fn plan_lists_affected_containers() {
        let containers =
            [task("db", "stay", "h1", "h1", "node h1 is down"), task("web", "move", "h1", "h2", "")];
        let expected = "= container db  stays on h1: node h1 is down\n> container web  h1 -> h2\n\n\
             Plan: no task changes; 2 containers are affected.\n";
        assert_eq!(render(&json!({"Changes": true, "Containers": containers}), false, false), expected);
    }

    #[test]
    fn large_service_shows_task_counts_without_all_flag() {
        let tasks: Vec<Value> =
            (1..=100).map(|slot| task(&format!("web.{slot}"), "move", "h1", "h2", "")).collect();
        let output = render(&prediction(&tasks), false, false);
        assert!(output.contains("    > 100 tasks move\n") && !output.contains("web.7"), "{output}");
        assert!(render(&prediction(&tasks), true, false).contains("web.77"));
    }
}

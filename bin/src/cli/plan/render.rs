//! A forecast for people: a line for each thing that changes, with a sign before it, and a sum at the end.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::IsTerminal as _;

use serde_json::Value;

use crate::cli::output::{items, number, text};

/// Tasks of a service that are listed one by one; of more, only how many go which way.
const TASKS_MAX: usize = 12;
const FIELDS_MAX: usize = 12;

/// Whether the output goes to somebody who sees colours, and wants to.
pub(super) fn is_coloured() -> bool {
    std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// The sign of what happens, and its colour on a terminal.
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
    coloured: bool,
}

impl Page {
    fn line(&mut self, depth: usize, does: &str, line: &str) {
        let (sign, colour) = sign(does);
        let indent = "    ".repeat(depth);
        let line = if self.coloured && colour != 0 {
            format!("{indent}\x1b[{colour}m{sign}\x1b[0m {line}")
        } else {
            format!("{indent}{sign} {line}")
        };
        self.text += line.trim_end();
        self.text.push('\n');
    }
}

pub(super) fn render(forecast: &Value, all: bool, coloured: bool) -> String {
    if forecast["Changes"] != true {
        let nothing = if is_scaled(forecast) { "" } else { "Nothing would change.\n" };
        return format!("{nothing}{}", loads(forecast));
    }
    let mut page = Page { text: String::new(), coloured };
    let objects = forecast.get("Objects").map(items).unwrap_or_default();
    let services = forecast.get("Services").map(items).unwrap_or_default();
    for object in objects.iter().filter(|object| text(object, "/Kind") != "service") {
        show_object(&mut page, object);
    }
    for service in services {
        let is_it = |object: &&Value| text(object, "/Kind") == "service" && object["Name"] == service["Name"];
        match objects.iter().find(is_it) {
            Some(object) => show_object(&mut page, object),
            None => page.line(0, "keep", &format!("service {}", text(service, "/Name"))),
        }
        show_tasks(&mut page, service, all);
    }
    let _ = write!(page.text, "\n{}\n{}", sum(forecast, objects.len()), loads(forecast));
    page.text
}

/// Whether the present load asks for another number of tasks of some service.
pub(super) fn is_scaled(forecast: &Value) -> bool {
    items(&forecast["Loads"]).iter().any(|load| load["To"].is_u64())
}

/// What the present load makes of services that are scaled by it.
fn loads(forecast: &Value) -> String {
    let loads = forecast.get("Loads").map(items).unwrap_or_default();
    let line = |load: &Value| format!("By its load {}: {}\n", text(load, "/Service"), text(load, "/Would"));
    loads.iter().map(line).collect()
}

fn show_object(page: &mut Page, object: &Value) {
    let gets = object.get("Gets").map(items).unwrap_or_default();
    let gets: Vec<&str> = gets.iter().filter_map(Value::as_str).collect();
    let mut line = format!("{} {}", text(object, "/Kind"), text(object, "/Name"));
    if !gets.is_empty() {
        let _ = write!(line, "  {}", gets.join(", "));
    }
    page.line(0, text(object, "/Does"), &line);
    let fields = object.get("Fields").map(items).unwrap_or_default();
    for field in fields.iter().take(FIELDS_MAX) {
        let name =
            text(field, "/Field").trim_start_matches("TaskTemplate.").trim_start_matches("ContainerSpec.");
        let (from, to) = (text(field, "/From"), text(field, "/To"));
        let change =
            if from == to { "changed".to_owned() } else { format!("{} -> {}", said(from), said(to)) };
        page.line(1, "keep", &format!("{name}: {change}"));
    }
    if fields.len() > FIELDS_MAX {
        page.line(1, "keep", &format!("{} more fields", fields.len() - FIELDS_MAX));
    }
}

fn said(value: &str) -> &str {
    if value.is_empty() { "none" } else { value }
}

fn show_tasks(page: &mut Page, service: &Value, all: bool) {
    let tasks = service.get("Tasks").map(items).unwrap_or_default();
    let way = |task: &Value| match (text(task, "/Does"), text(task, "/From"), text(task, "/To")) {
        ("move", from, to) => format!("{from} -> {to}{}", volumes(task)),
        ("stay", on, _) => format!("stays on {on}: {}", text(task, "/Why")),
        ("wait", "", _) => format!("waits: {}", text(task, "/Why")),
        ("wait", from, _) => format!("{from} -> waits: {}", text(task, "/Why")),
        ("stop", from, _) => from.to_owned(),
        (_, _, to) => format!("{to}{}", volumes(task)),
    };
    if all || tasks.len() <= TASKS_MAX {
        let name_of = |task: &Value| {
            let name = text(task, "/Name");
            // That of a global service's task ends with its node's id, which says less than the node's name.
            let slot = name.rsplit('.').next().unwrap_or_default();
            if slot.len() == 25 { text(service, "/Name").to_owned() } else { name.to_owned() }
        };
        let width = tasks.iter().map(|task| name_of(task).len()).max().unwrap_or_default();
        for task in tasks {
            page.line(1, text(task, "/Does"), &format!("{:<width$}  {}", name_of(task), way(task)));
        }
    } else {
        let mut ways: BTreeMap<(&str, String), usize> = BTreeMap::new();
        for task in tasks {
            let way = if matches!(text(task, "/Does"), "wait" | "stay") { way(task) } else { String::new() };
            *ways.entry((text(task, "/Does"), way)).or_default() += 1;
        }
        for ((does, way), count) in ways {
            let what = match does {
                "start" => "start".to_owned(),
                "stop" => "stop".to_owned(),
                "replace" => "are replaced where they are".to_owned(),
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
    if !text(service, "/Trouble").is_empty() {
        page.line(1, "wait", text(service, "/Trouble"));
    }
}

/// The volumes that pin a task to its node.
fn volumes(task: &Value) -> String {
    let names: Vec<&str> = items(&task["Volumes"]).iter().filter_map(Value::as_str).collect();
    if names.is_empty() { String::new() } else { format!(" (volume {})", names.join(", ")) }
}

/// What else is worth knowing of the way there.
fn notes(service: &Value) -> Vec<String> {
    let mut notes = Vec::new();
    let waves = service.get("Waves").map(items).unwrap_or_default();
    let most = waves.iter().map(|wave| wave.get("Tasks").map(items).unwrap_or_default().len()).max();
    if let (2.., Some(most)) = (waves.len(), most) {
        notes.push(format!("in {} waves of {most} at most", waves.len()));
    }
    let count = |name: &str| number(service, &format!("/Running/{name}")).unwrap_or_default();
    let (before, least, after) = (count("Before"), count("Least"), count("After"));
    if least < before.min(after) {
        notes.push(format!("{least} of {before} run at the lowest point"));
    }
    if let Some(left @ 1..) = number(service, "/ToFollow") {
        notes.push(format!("{left} more tasks follow, which are not foretold one by one"));
    }
    notes
}

fn sum(forecast: &Value, objects: usize) -> String {
    let count = |name: &str| number(forecast, &format!("/Tasks/{name}")).unwrap_or_default();
    let words = [
        ("start", "start"),
        ("stop", "stop"),
        ("replace", "replaced"),
        ("move", "move"),
        ("wait", "wait"),
        ("stay", "stay"),
    ];
    let told: Vec<String> = words
        .iter()
        .filter(|(name, _)| count(name) > 0)
        .map(|(name, word)| format!("{} {word}", count(name)))
        .collect();
    let tasks =
        if told.is_empty() { "no task changes".to_owned() } else { format!("tasks: {}", told.join(", ")) };
    let objects = match objects {
        0 => String::new(),
        1 => "1 object changes; ".to_owned(),
        more => format!("{more} objects change; "),
    };
    let seconds = forecast["Seconds"].as_f64().unwrap_or_default();
    let time = if seconds >= 1.0 {
        format!("; takes {seconds:.0} s at least by the rules of the services")
    } else {
        String::new()
    };
    let minority = match forecast.pointer("/Minority/Up").and_then(Value::as_u64) {
        Some(up) => {
            let all = number(forecast, "/Minority/Managers").unwrap_or_default();
            format!(
                " {up} of {all} managers would be left, which is no majority: what runs goes on, and nothing is replaced or changed until more are back."
            )
        }
        None => String::new(),
    };
    format!("Plan: {objects}{tasks}{time}.{minority}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn task(name: &str, does: &str, from: &str, to: &str, why: &str) -> Value {
        json!({"Name": name, "Does": does, "From": from, "To": to, "Why": why})
    }

    fn forecast(tasks: &[Value]) -> Value {
        let counts = |does: &str| tasks.iter().filter(|task| task["Does"] == does).count();
        let image = json!({"Field": "TaskTemplate.ContainerSpec.Image", "From": "a:1", "To": "a:2"});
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
    fn a_plan_reads_line_by_line_with_a_sum_at_the_end() {
        let tasks = [
            task("web.1", "replace", "h1", "h1", ""),
            task("web.2", "move", "h1", "h2", ""),
            task("web.3", "wait", "h3", "", "no suitable node"),
        ];
        let expected = "\
+ network back  10.128.0.0/20
~ service web
      Image: a:1 -> a:2
    ~ web.1  h1
    > web.2  h1 -> h2
    ! web.3  h3 -> waits: no suitable node
      in 2 waves of 2 at most; 1 of 3 run at the lowest point

Plan: 2 objects change; tasks: 1 replaced, 1 move, 1 wait; takes 10 s at least by the rules of the services.
";
        assert_eq!(render(&forecast(&tasks), false, false), expected);
        let coloured = render(&forecast(&tasks), false, true);
        assert!(coloured.contains("\x1b[36m>\x1b[0m web.2"), "{coloured}");
        assert_eq!(render(&json!({"Changes": false}), false, false), "Nothing would change.\n");
        let scaled = json!({"Changes": false, "Loads": [{"Service": "web", "Would": "3 -> 4", "To": 4}]});
        assert_eq!(render(&scaled, false, false), "By its load web: 3 -> 4\n");
    }

    #[test]
    fn plan_shows_volumes_and_tasks_that_stay() {
        let mut replaced = task("web.1", "replace", "h1", "h1", "");
        replaced["Volumes"] = json!(["data"]);
        let mut forecast = forecast(&[replaced, task("web.2", "stay", "h2", "h2", "node h2 is drained")]);
        forecast["Tasks"]["stay"] = json!(1);
        let text = render(&forecast, false, false);
        let tasks = "    ~ web.1  h1 (volume data)\n    = web.2  stays on h2: node h2 is drained\n";
        assert!(text.contains(tasks) && text.contains("tasks: 1 replaced, 1 stay;"), "{text}");
    }

    #[test]
    fn tasks_of_large_services_are_counted_unless_all_are_asked_for() {
        let tasks: Vec<Value> =
            (1..=100).map(|slot| task(&format!("web.{slot}"), "move", "h1", "h2", "")).collect();
        let told = render(&forecast(&tasks), false, false);
        assert!(told.contains("    > 100 tasks move\n") && !told.contains("web.7"), "{told}");
        assert!(render(&forecast(&tasks), true, false).contains("web.77"));
    }
}

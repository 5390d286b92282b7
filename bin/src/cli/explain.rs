//! `shoal service explain`.

use serde_json::Value;

use super::client::{Client, encode};
use super::error::Outcome;
use super::output::{self, Format, items, number, text};

/// So many nodes are listed unless all are asked for.
const LISTED_MAX: usize = 20;

pub(super) async fn run(client: &Client, service: &str, all: bool, format: Format) -> Outcome {
    let found = client.get(&format!("/shoal/v1/explain?service={}", encode(service))).await?;
    match format {
        Format::Json => output::print(&output::json(&found)),
        Format::Table => output::print(&explained(&found, all)),
    }
    Ok(())
}

fn explained(found: &Value, all: bool) -> String {
    let name = text(found, "/Name");
    let explained = found.get("Explained").map(items).unwrap_or_default();
    let bound = Some(bound_tasks(items(&found["Bound"]), all)).filter(|text| !text.is_empty());
    let sections = bound.into_iter().chain(explained.iter().map(|one| explanation(name, one, all)));
    sections.collect::<Vec<_>>().join("\n")
}

/// A line for each task that cannot leave its node.
fn bound_tasks(tasks: &[Value], all: bool) -> String {
    let line = |task: &Value| {
        let (name, node) = (text(task, "/Name"), text(task, "/Node"));
        let volumes: Vec<&str> = items(&task["Volumes"]).iter().filter_map(Value::as_str).collect();
        match text(task, "/HoldReason") {
            "" => format!("{name} is pinned to {node} by volume {}\n", volumes.join(", ")),
            reason => format!("{name} stays on {node}: {reason}\n"),
        }
    };
    let listed = if all { tasks.len() } else { tasks.len().min(LISTED_MAX) };
    let mut out: String = tasks[..listed].iter().map(line).collect();
    if listed < tasks.len() {
        out += &format!("{} more tasks: --all lists them\n", tasks.len() - listed);
    }
    out
}

fn explanation(service: &str, one: &Value, all: bool) -> String {
    let waiting = one.get("Waiting").map(items).unwrap_or_default();
    let names: Vec<&str> = waiting.iter().take(5).map(|task| text(task, "/Name")).collect();
    let more = if waiting.len() > names.len() { " …" } else { "" };
    let mut out = match waiting {
        [] => format!("No task of {service} waits for a node. For another one:\n"),
        [one] => format!("{} waits for a node: {}\n", text(one, "/Name"), text(one, "/Message")),
        [first, ..] => {
            let (count, names) = (waiting.len(), names.join(" "));
            format!("{count} tasks wait for a node ({names}{more}): {}\n", text(first, "/Message"))
        }
    };
    let mut nodes: Vec<&Value> = one.get("Nodes").map(items).unwrap_or_default().iter().collect();
    // The first choice first; then those that the least speaks against.
    let order = |node: &&Value| {
        let reasons = node.get("Reasons").map(items).unwrap_or_default().len();
        (number(node, "/Score/Rank").unwrap_or(u64::MAX), reasons, text(node, "/Name").to_owned())
    };
    nodes.sort_by_cached_key(order);
    let mut sums =
        vec![format!("{} of {} nodes fit", number(one, "/Fitting").unwrap_or_default(), nodes.len())];
    let refused = one.get("Refused").map(items).unwrap_or_default();
    sums.extend(refused.iter().filter_map(Value::as_str).map(str::to_owned));
    out += &format!("{}\n\n", sums.join("; "));
    let listed = if all { nodes.len() } else { nodes.len().min(LISTED_MAX) };
    let row = |node: &&Value| {
        let rank = number(node, "/Score/Rank").map_or_else(|| "-".to_owned(), |rank| rank.to_string());
        vec![rank, text(node, "/Name").to_owned(), why(service, node)]
    };
    let rows: Vec<Vec<String>> = nodes[..listed].iter().map(row).collect();
    out += &output::table(&["CHOICE", "NODE", "WHY"], &rows);
    if listed < nodes.len() {
        out += &format!("{} more nodes: --all lists them\n", nodes.len() - listed);
    }
    out
}

/// The numbers by which a node is chosen, in the order in which they count, or all that speaks against it.
fn why(service: &str, node: &Value) -> String {
    let reasons = node.get("Reasons").map(items).unwrap_or_default();
    if !reasons.is_empty() {
        let mut why = reasons.iter().filter_map(Value::as_str).collect::<Vec<_>>().join("; ");
        let others: Vec<&str> =
            node.get("MakesRoom").map(items).unwrap_or_default().iter().filter_map(Value::as_str).collect();
        if !others.is_empty() {
            why += &format!("; {} would make room for it, as it matters more", others.join(", "));
        }
        return why;
    }
    let count = |value: &Value, pointer: &str| number(value, pointer).unwrap_or_default();
    let mut parts = Vec::new();
    for branch in node.pointer("/Score/Spread").map(items).unwrap_or_default() {
        let (attribute, tasks) = (text(branch, "/Attribute"), count(branch, "/ServiceTasks"));
        let value = branch["Value"].as_str().unwrap_or("none");
        parts.push(format!("{attribute} {value} has {tasks} of {service}"));
    }
    if node.pointer("/Score/KeepsFailing") == Some(&Value::Bool(true)) {
        parts.push(format!("{service} kept failing on it of late"));
    }
    parts.push(format!("it has {} of {service}", count(node, "/ServiceTasks")));
    parts.push(format!("{} tasks in all", count(node, "/Tasks")));
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn fitting(name: &str, rank: u64, zone: u64, fails: bool) -> Value {
        let spread = json!([{"Attribute": "node.labels.zone", "Value": "b", "ServiceTasks": zone}]);
        json!({"Name": name, "Reasons": [], "ServiceTasks": 1, "Tasks": 3,
            "Score": {"Rank": rank, "Spread": spread, "KeepsFailing": fails, "ServiceTasks": 1, "Tasks": 3}})
    }

    #[test]
    fn the_first_choice_comes_first_and_others_say_why_not() {
        let refused = json!({"Name": "h1", "Reasons": ["is drained", "needs 2 CPUs, 1 free"], "Score": null, "MakesRoom": ["low.4"]});
        let nodes = json!([refused, fitting("h3", 2, 0, true), fitting("h2", 1, 0, false)]);
        let waiting =
            json!([{"Name": "web.3", "Message": "no suitable node"}, {"Name": "web.4", "Message": ""}]);
        let one = json!({"Waiting": waiting, "Fitting": 2, "Refused": ["1 node not available for new tasks"], "Nodes": nodes});
        let told = explained(&json!({"Name": "web", "Explained": [one]}), false);
        let lines: Vec<&str> = told.lines().collect();
        assert_eq!(lines[0], "2 tasks wait for a node (web.3 web.4): no suitable node");
        assert_eq!(lines[1], "2 of 3 nodes fit; 1 node not available for new tasks");
        assert!(
            lines[4].starts_with("1        h2     node.labels.zone b has 0 of web, it has 1 of web, 3 tasks"),
            "{told}"
        );
        assert!(lines[5].starts_with("2        h3") && lines[5].contains("web kept failing on it"), "{told}");
        assert_eq!(
            lines[6],
            "-        h1     is drained; needs 2 CPUs, 1 free; low.4 would make room for it, as it matters more"
        );
    }

    #[test]
    fn pinned_and_held_tasks_are_listed_with_their_volumes() {
        let task = |name: &str, reason: &str| json!({"Name": name, "Node": "h1", "Volumes": ["data"], "HoldReason": reason});
        let found = json!({"Name": "db", "Bound": [task("db.1", ""), task("db.2", "node h1 is down")]});
        let expected = "db.1 is pinned to h1 by volume data\ndb.2 stays on h1: node h1 is down\n";
        assert_eq!(explained(&found, false), expected);
    }

    #[test]
    fn of_many_nodes_the_best_are_listed_unless_all_are_asked_for() {
        let nodes: Vec<Value> =
            (1..=1_000).map(|rank| fitting(&format!("h{rank}"), rank, 0, false)).collect();
        let found = json!({"Name": "web", "Explained": [{"Waiting": [], "Fitting": 1_000, "Refused": [], "Nodes": nodes}]});
        let told = explained(&found, false);
        assert!(told.lines().count() < 30 && told.ends_with("980 more nodes: --all lists them\n"), "{told}");
        assert!(explained(&found, true).lines().count() > 1_000);
    }
}

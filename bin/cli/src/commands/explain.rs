//! `shoal service explain`: shows how the scheduler ranks nodes for a service.

use shoal_api_types::v1::operations::ExplainScheduling;
use shoal_api_types::v1::{BoundTask, Explanation, NodeEvaluation, Placement, Score};

use crate::client::Client;
use crate::error::Outcome;
use crate::objects::decode;
use crate::output::{self, Format};

/// Maximum number of nodes or tasks listed without `--all`.
const LISTED_MAX: usize = 20;

pub(crate) async fn run(client: &Client, service: &str, all: bool, format: Format) -> Outcome {
    let response =
        client.call_json(ExplainScheduling { service: Some(service.to_owned()), container: None }).await?;
    match format {
        Format::Json => output::print(&output::json(&response)),
        Format::Table => output::print(&explained(&decode(&response)?, all)),
    }
    Ok(())
}

fn explained(found: &Explanation, all: bool) -> String {
    let bound = Some(bound_tasks(&found.bound_tasks, all)).filter(|text| !text.is_empty());
    let placements = found.placements.iter().map(|placement| explanation(&found.name, placement, all));
    bound.into_iter().chain(placements).collect::<Vec<_>>().join("\n")
}

/// Formats one line for each task that cannot leave its node.
fn bound_tasks(tasks: &[BoundTask], all: bool) -> String {
    let line = |BoundTask { name, node, volumes, hold_reason, .. }: &BoundTask| match hold_reason.as_str() {
        "" => format!("{name} is pinned to {node} by volume {}\n", volumes.join(", ")),
        reason => format!("{name} stays on {node}: {reason}\n"),
    };
    let listed = if all { tasks.len() } else { tasks.len().min(LISTED_MAX) };
    let mut out: String = tasks[..listed].iter().map(line).collect();
    if listed < tasks.len() {
        out += &format!("{} more tasks: use --all to list them\n", tasks.len() - listed);
    }
    out
}

fn explanation(service: &str, placement: &Placement, all: bool) -> String {
    let waiting = placement.pending_tasks.as_slice();
    let names: Vec<&str> = waiting.iter().take(5).map(|task| task.name.as_str()).collect();
    let more = if waiting.len() > names.len() { " …" } else { "" };
    let headline = match waiting {
        [] => format!("No task of {service} is waiting for a node. Placement of an additional task:\n"),
        [one] => format!("{} is waiting for a node: {}\n", one.name, one.message),
        [first, ..] => {
            let (count, names) = (waiting.len(), names.join(" "));
            format!("{count} tasks are waiting for a node ({names}{more}): {}\n", first.message)
        }
    };
    headline + &nodes(Some(service), placement, all)
}

/// Formats the evaluation of all nodes for a task of `service`, or else for a container.
pub(super) fn nodes(service: Option<&str>, placement: &Placement, all: bool) -> String {
    let rank = |node: &NodeEvaluation| node.score.as_ref().map(|score| score.rank);
    let mut nodes: Vec<&NodeEvaluation> = placement.nodes.iter().collect();
    // Sort eligible nodes by rank, then the others by their number of exclusion reasons.
    nodes.sort_by_key(|node| (rank(node).unwrap_or(u32::MAX), node.reasons.len(), &node.name));
    let mut sums = vec![format!("{} of {} nodes fit", placement.eligible_nodes, nodes.len())];
    sums.extend_from_slice(&placement.rejections);
    let mut out = format!("{}\n\n", sums.join("; "));
    let listed = if all { nodes.len() } else { nodes.len().min(LISTED_MAX) };
    let row = |node: &&NodeEvaluation| {
        let rank = rank(node).map_or_else(|| "-".to_owned(), |rank| rank.to_string());
        vec![rank, node.name.clone(), why(service, node)]
    };
    let rows: Vec<Vec<String>> = nodes[..listed].iter().map(row).collect();
    out += &output::table(&["CHOICE", "NODE", "WHY"], &rows);
    if listed < nodes.len() {
        out += &format!("{} more nodes: use --all to list them\n", nodes.len() - listed);
    }
    out
}

/// Formats a node's scoring criteria in priority order, or the reasons why the node is excluded.
fn why(service: Option<&str>, node: &NodeEvaluation) -> String {
    if !node.reasons.is_empty() {
        let mut why = node.reasons.join("; ");
        if !node.preempted_tasks.is_empty() {
            why += &format!("; would preempt lower-priority {}", node.preempted_tasks.join(", "));
        }
        return why;
    }
    let strategy = node.score.as_ref().and_then(strategy);
    let Some(service) = service else {
        let count = format!("tasks and containers: {}", node.tasks);
        return strategy.into_iter().chain([count]).collect::<Vec<_>>().join(", ");
    };
    let mut parts = Vec::new();
    if let Some(score) = &node.score {
        for group in &score.spread {
            let value = group.value.as_deref().unwrap_or("none");
            parts.push(format!("{service} tasks with {}={value}: {}", group.attribute, group.service_tasks));
        }
        parts.extend(score.avoided_as.as_ref().map(|role| format!("previews avoid a {role}")));
        if score.keeps_failing {
            parts.push(format!("{service} recently kept failing on this node"));
        }
    }
    parts.extend(strategy);
    parts.push(format!("{service} tasks on this node: {}", node.service_tasks));
    parts.push(format!("total tasks: {}", node.tasks));
    parts.join(", ")
}

/// Formats the strategy, and the reserved shares of the requested resources after the placement.
fn strategy(score: &Score) -> Option<String> {
    let shares = [("CPU", score.reserved_cpu_percent), ("memory", score.reserved_memory_percent)];
    let shares = shares.iter().filter_map(|(name, share)| Some(format!(", {name} reserved: {}%", (*share)?)));
    Some(format!("strategy: {}{}", score.strategy.as_ref()?, shares.collect::<String>()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    fn explained(response: &Value, all: bool) -> String {
        super::explained(&serde_json::from_value(response.clone()).unwrap(), all)
    }

    fn fitting(name: &str, rank: u64, zone: u64, fails: bool) -> Value {
        let spread = json!([{"Attribute": "node.labels.zone", "Value": "b", "ServiceTasks": zone}]);
        json!({"Name": name, "Reasons": [], "ServiceTasks": 1, "Tasks": 3,
            "Score": {"Rank": rank, "Spread": spread, "KeepsFailing": fails, "ServiceTasks": 1, "Tasks": 3}})
    }

    #[test]
    fn nodes_are_sorted_by_rank_with_exclusion_reasons() {
        let rejected = json!({"Name": "h1", "Reasons": ["is drained", "needs 2 CPUs, 1 free"], "Score": null, "MakesRoom": ["low.4"]});
        let nodes = json!([rejected, fitting("h3", 2, 0, true), fitting("h2", 1, 0, false)]);
        let waiting =
            json!([{"Name": "web.3", "Message": "no suitable node"}, {"Name": "web.4", "Message": ""}]);
        let one = json!({"Waiting": waiting, "Fitting": 2, "Refused": ["1 node not available for new tasks"], "Nodes": nodes});
        let output = explained(&json!({"Name": "web", "Explained": [one]}), false);
        let lines: Vec<&str> = output.lines().collect();
        assert_eq!(lines[0], "2 tasks are waiting for a node (web.3 web.4): no suitable node");
        assert_eq!(lines[1], "2 of 3 nodes fit; 1 node not available for new tasks");
        assert!(
            lines[4].starts_with(
                "1        h2     web tasks with node.labels.zone=b: 0, web tasks on this node: 1, \
                 total tasks: 3"
            ),
            "{output}"
        );
        assert!(
            lines[5].starts_with("2        h3")
                && lines[5].contains("web recently kept failing on this node"),
            "{output}"
        );
        assert_eq!(
            lines[6],
            "-        h1     is drained; needs 2 CPUs, 1 free; would preempt lower-priority low.4"
        );
    }

    #[test]
    fn container_ranking_shows_the_strategy_and_reserved_share() {
        let score = json!({"Rank": 1, "Strategy": "binpack", "ReservedMemoryPercent": 0.49});
        let node = serde_json::from_value(json!({"Tasks": 3, "Score": score})).unwrap();
        let expected = "strategy: binpack, memory reserved: 0.49%, tasks and containers: 3";
        assert_eq!(super::why(None, &node), expected);
    }

    #[test]
    fn pinned_and_held_tasks_are_listed_with_their_volumes() {
        let task = |name: &str, reason: &str| json!({"Name": name, "Node": "h1", "Volumes": ["data"], "HoldReason": reason});
        let found = json!({"Name": "db", "BoundTasks": [task("db.1", ""), task("db.2", "node h1 is down")]});
        let expected = "db.1 is pinned to h1 by volume data\ndb.2 stays on h1: node h1 is down\n";
        assert_eq!(explained(&found, false), expected);
    }

    #[test]
    fn node_list_is_truncated_without_all_flag() {
        let nodes: Vec<Value> =
            (1..=1_000).map(|rank| fitting(&format!("h{rank}"), rank, 0, false)).collect();
        let found = json!({"Name": "web", "Explained": [{"Waiting": [], "Fitting": 1_000, "Refused": [], "Nodes": nodes}]});
        let output = explained(&found, false);
        assert!(
            output.lines().count() < 30 && output.ends_with("980 more nodes: use --all to list them\n"),
            "{output}"
        );
        assert!(explained(&found, true).lines().count() > 1_000);
    }
}

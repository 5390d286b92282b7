//! `shoal history`.

use std::collections::BTreeMap;

use serde_json::Value;

use super::args::HistoryArgs;
use super::client::{Client, encode};
use super::error::Outcome;
use super::output::{self, Format, items, text};
use crate::measured;

/// Figures with their headings, in the order of their columns.
const COLUMNS: [(&str, &str); 12] = [
    ("cpu", "PROCESSORS"),
    ("memory", "MEMORY"),
    ("disk", "DISK"),
    ("connections", "OPEN"),
    ("requests", "REQUESTS/S"),
    ("latency", "FIRST BYTE"),
    ("answers", "ANSWERS/S"),
    ("errors", "ERRORS/S"),
    ("refused", "REFUSED/S"),
    ("received", "RECEIVED/S"),
    ("sent", "SENT/S"),
    ("restarts", "ENDED"),
];

pub(super) async fn run(client: &Client, args: &HistoryArgs) -> Outcome {
    let named = [("service", &args.service), ("node", &args.node), ("task", &args.task)];
    let mut named =
        named.into_iter().filter_map(|(kind, name)| Some(format!("{kind}={}&", encode(name.as_ref()?))));
    let named = named.next().unwrap_or_default();
    let path = format!("/shoal/v1/history?{named}since={}&points={}", encode(&args.since), args.points);
    let found = client.get(&path).await?;
    match args.format {
        Format::Json => output::print(&output::json(&found)),
        Format::Table if named.is_empty() && items(&found["Changes"]).is_empty() => {
            output::print("nothing was changed in this time\n");
        }
        Format::Table if named.is_empty() => output::print(changes(&found).trim_start()),
        Format::Table => output::print(&format!("{}{}", table(&found), changes(&found))),
    }
    Ok(())
}

/// A row for each time, and a column for each figure that was measured.
fn table(found: &Value) -> String {
    let mut rows: BTreeMap<&str, BTreeMap<&str, String>> = BTreeMap::new();
    let points = |figure: &str| found["Figures"].get(figure).map(items).unwrap_or_default();
    let columns: Vec<_> = COLUMNS.iter().filter(|(figure, _)| !points(figure).is_empty()).collect();
    for (figure, _) in &columns {
        for point in points(figure) {
            let value = measured::text(figure, point["Mean"].as_f64().unwrap_or_default());
            rows.entry(text(point, "/At")).or_default().insert(figure, value);
        }
    }
    if let Some(problem) = found["Problem"].as_str() {
        return format!("no figures of {}: {problem}\n", text(found, "/Name"));
    }
    if rows.is_empty() {
        return format!(
            "nothing was measured of {} in this time; figures come every 15 s\n",
            text(found, "/Name")
        );
    }
    let headings: Vec<&str> =
        ["TIME"].into_iter().chain(columns.iter().map(|(_, heading)| *heading)).collect();
    let row = |(at, values): (&&str, &BTreeMap<&str, String>)| {
        let value = |(figure, _): &&(&str, &str)| values.get(figure).cloned().unwrap_or_default();
        [(*at).to_owned()].into_iter().chain(columns.iter().map(value)).collect()
    };
    output::table(&headings, &rows.iter().map(row).collect::<Vec<_>>())
}

/// What was done in the same time, below the figures.
fn changes(found: &Value) -> String {
    let row = |change: &Value| {
        let release = change["Release"].as_u64().map(|release| release.to_string()).unwrap_or_default();
        let said = |pointer| text(change, pointer).to_owned();
        let of = change.get("Of").map(|_| said("/Of"));
        [said("/At")].into_iter().chain(of).chain([release, said("/By"), said("/What")]).collect()
    };
    let rows: Vec<Vec<String>> = items(&found["Changes"]).iter().map(row).collect();
    if rows.is_empty() {
        return String::new();
    }
    let is_of_all = rows.first().is_some_and(|row| row.len() > 4);
    let headings = ["TIME", "OF", "RELEASE", "BY", "CHANGE"];
    let headings: Vec<&str> = headings.into_iter().filter(|heading| is_of_all || *heading != "OF").collect();
    format!("\n{}", output::table(&headings, &rows))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_time_has_a_row_and_each_figure_that_is_known_a_column() {
        let point = |at: &str, mean: f64| json!({"At": at, "Low": 0, "Mean": mean, "High": 9});
        let found = json!({"Name": "web", "Figures": {
            "memory": [point("2026-01-01T00:00:00Z", 1e9), point("2026-01-01T00:01:00Z", 2e9)],
            "cpu": [point("2026-01-01T00:01:00Z", 0.5)],
        }});
        let text = table(&found);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 3, "{text}");
        assert!(lines[0].starts_with("TIME") && lines[0].ends_with("PROCESSORS   MEMORY"), "{text}");
        assert!(lines[2].ends_with("0.50         1.9 GB"), "{text}");
        let change =
            json!({"At": "2026-01-01T00:00:30Z", "By": "eva on h1", "What": "Image a -> b", "Release": 2});
        let told = changes(&json!({ "Changes": [change] }));
        assert!(told.ends_with("2026-01-01T00:00:30Z   2         eva on h1   Image a -> b\n"), "{told}");
        assert_eq!(changes(&found), "");
        assert!(table(&json!({"Name": "web", "Figures": {}})).contains("nothing was measured of web"));
    }
}

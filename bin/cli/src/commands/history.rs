//! `shoal history`: shows past metrics and changes.

use std::collections::BTreeMap;

use shoal_api_types::v1::operations::GetHistory;
use shoal_api_types::v1::{Change, History, MetricPoint};
use shoal_model::units::format_metric;
use time::format_description::well_known::Rfc3339;
use time::{Date, OffsetDateTime};

use crate::args::HistoryArgs;
use crate::client::Client;
use crate::clock;
use crate::error::Outcome;
use crate::output::{self, Format};

/// Metric names and their column headings, most important first.
const COLUMNS: [(&str, &str); 12] = [
    ("cpu", "CPU"),
    ("memory", "MEMORY"),
    ("disk", "DISK"),
    ("requests", "REQUESTS/S"),
    ("errors", "ERRORS/S"),
    ("latency", "LATENCY"),
    ("restarts", "RESTARTS"),
    ("refused", "REFUSED/S"),
    ("connections", "CONNECTIONS"),
    ("received", "RECEIVED/S"),
    ("sent", "SENT/S"),
    ("responses", "RESPONSES/S"),
];
const TIME_HEADING: &str = "TIME (UTC)";
/// Minimum width to which the description of a change is wrapped.
const DESCRIPTION_WIDTH_MIN: usize = 20;

pub(crate) async fn run(client: &Client, args: &HistoryArgs) -> Outcome {
    let query = GetHistory {
        service: args.service.clone(),
        node: args.node.clone(),
        task: args.task.clone(),
        since: Some(args.since.clone()),
        until: None,
        points: Some(args.points.into()),
    };

    let width = output::terminal_size(std::io::stdout()).map_or(usize::MAX, |(columns, _)| columns.into());
    output::print(&match args.format {
        Format::Json => output::json(&client.call_json(query).await?),
        Format::Table => render(&client.call(query).await?, clock::now().date(), width),
    });
    Ok(())
}

/// Formats the metrics and changes for a terminal that is `width` columns wide.
fn render(history: &History, today: Date, width: usize) -> String {
    let point_times = history.metrics.values().flatten().map(|point| &point.time);
    let mut times = point_times.chain(history.changes.iter().map(|change| &change.time));
    let with_date = times.any(|time| parse_time(time).is_some_and(|time| time.date() != today));
    let layout = Layout { width, with_date };
    match (&history.name, history.changes.as_slice()) {
        (None, []) => "no changes in this period\n".to_owned(),
        (None, changes) => layout.changes(changes),
        (Some(name), []) => layout.metrics(name, history),
        (Some(name), changes) => format!("{}\n{}", layout.metrics(name, history), layout.changes(changes)),
    }
}

fn parse_time(text: &str) -> Option<OffsetDateTime> {
    OffsetDateTime::parse(text, &Rfc3339).ok()
}

/// A metric that has data.
struct Column<'a> {
    metric: &'a str,
    heading: &'a str,
    points: &'a [MetricPoint],
}

struct Layout {
    width: usize,
    /// Whether timestamps include the date. It is omitted if all of them are from today.
    with_date: bool,
}

impl Layout {
    fn time(&self, text: &str) -> String {
        let Some(time) = parse_time(text) else { return text.to_owned() };
        let clock = format!("{:02}:{:02}:{:02}", time.hour(), time.minute(), time.second());
        if self.with_date { format!("{} {clock}", time.date()) } else { clock }
    }

    /// Formats the metrics. Columns that do not fit are left out, starting with those that are all
    /// zero, then the least important.
    fn metrics(&self, name: &str, history: &History) -> String {
        if let Some(error) = &history.metrics_error {
            return format!("no metrics for {name}: {error}\n");
        }
        let column =
            |(metric, heading)| Some(Column { metric, heading, points: history.metrics.get(metric)? });
        let mut columns: Vec<Column<'_>> = COLUMNS.into_iter().filter_map(column).collect();
        if columns.is_empty() {
            return format!("no metrics for {name} in this period; metrics are collected every 15 s\n");
        }
        let mut hidden = Vec::new();
        let mut table = self.metrics_table(&columns);
        while columns.len() > 1 && widest_line(&table) > self.width {
            let is_zero = |column: &Column<'_>| column.points.iter().all(|point| point.mean == 0.0);
            let index = columns.iter().rposition(is_zero).unwrap_or(columns.len() - 1);
            hidden.push(columns.remove(index).metric);
            table = self.metrics_table(&columns);
        }
        if !hidden.is_empty() {
            hidden.sort_unstable();
            let note = format!("Not shown: {}. Use a wider terminal or --format json.", hidden.join(", "));
            table += &(wrap(&note, self.width).join("\n") + "\n");
        }
        table
    }

    /// Formats a table with one row per timestamp.
    fn metrics_table(&self, columns: &[Column<'_>]) -> String {
        let mut rows: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for (index, column) in columns.iter().enumerate() {
            for point in column.points {
                let row = rows.entry(&point.time).or_insert_with(|| vec![self.time(&point.time)]);
                row.resize(columns.len() + 1, String::new());
                row[index + 1] = format_metric(column.metric, point.mean);
            }
        }
        let headings: Vec<&str> =
            [TIME_HEADING].into_iter().chain(columns.iter().map(|column| column.heading)).collect();
        output::untruncated_table(&headings, &rows.into_values().collect::<Vec<_>>())
    }

    /// Formats the changes. A long description continues on the following lines.
    fn changes(&self, changes: &[Change]) -> String {
        let has_objects = changes.iter().any(|change| change.object.is_some());
        let mut headings = vec![TIME_HEADING, "OBJECT", "REVISION", "BY", "CHANGE"];
        headings.retain(|heading| has_objects || *heading != "OBJECT");
        let cells = |change: &Change| {
            let mut cells = vec![self.time(&change.time)];
            cells.extend(has_objects.then(|| change.object.clone().unwrap_or_default()));
            cells.push(change.revision.map(|revision| revision.to_string()).unwrap_or_default());
            cells.push(change.author.clone());
            cells
        };
        let without_descriptions =
            output::untruncated_table(&headings, &changes.iter().map(cells).collect::<Vec<_>>());
        let indent = widest_line(&without_descriptions) - "CHANGE".len();
        let width = self.width.saturating_sub(indent).max(DESCRIPTION_WIDTH_MIN);
        let mut rows = Vec::new();
        for change in changes {
            let mut row = cells(change);
            for line in wrap(&change.description, width) {
                row.push(line);
                rows.push(std::mem::replace(&mut row, vec![String::new(); headings.len() - 1]));
            }
        }
        output::untruncated_table(&headings, &rows)
    }
}

fn widest_line(text: &str) -> usize {
    text.lines().map(|line| line.chars().count()).max().unwrap_or_default()
}

/// Splits `text` at spaces into at least one line. Only a single word can exceed `width`.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn today() -> Date {
        parse_time("2026-01-01T12:00:00Z").unwrap().date()
    }

    fn point(time: &str, mean: f64) -> MetricPoint {
        MetricPoint { time: time.into(), min: 0.0, mean, max: 9.0 }
    }

    fn change(description: &str) -> Change {
        Change {
            time: "2026-01-01T00:00:30.571Z".into(),
            author: "eva on h1".into(),
            description: description.into(),
            revision: Some(2),
            ..Change::default()
        }
    }

    fn web() -> History {
        History { name: Some("web".into()), ..History::default() }
    }

    #[test]
    fn table_has_row_per_timestamp_and_column_per_metric() {
        let mut history = web();
        assert!(render(&history, today(), 100).contains("no metrics for web in this period"));
        let (first, second) = ("2026-01-01T00:00:00Z", "2026-01-01T00:01:00Z");
        history.metrics.insert("memory".into(), vec![point(first, 1e9), point(second, 2e9)]);
        history.metrics.insert("cpu".into(), vec![point(second, 0.5)]);
        let metrics = "TIME (UTC)   CPU    MEMORY\n00:00:00            954 MB\n00:01:00     0.50   1.9 GB\n";
        assert_eq!(render(&history, today(), 100), metrics);
        history.changes.push(change("Image a -> b"));
        let changes =
            "TIME (UTC)   REVISION   BY          CHANGE\n00:00:30     2          eva on h1   Image a -> b\n";
        assert_eq!(render(&history, today(), 100), format!("{metrics}\n{changes}"));
    }

    #[test]
    fn times_include_date_unless_all_are_from_today() {
        let history = History { changes: vec![change("created service web")], ..History::default() };
        let text = render(&history, today().next_day().unwrap(), 100);
        assert!(text.contains("\n2026-01-01 00:00:30   2 "), "{text}");
    }

    #[test]
    fn narrow_terminal_hides_zero_and_minor_metrics() {
        let mut history = web();
        for (metric, _) in COLUMNS {
            let mean = if metric == "errors" { 0.0 } else { 1.0 };
            history.metrics.insert(metric.into(), vec![point("2026-01-01T00:00:00Z", mean)]);
        }
        let text = render(&history, today(), 100);
        assert!(widest_line(&text) <= 100 && !text.contains('…'), "{text}");
        assert!(text.contains("Not shown: errors, received, responses, sent."), "{text}");
        let piped = render(&history, today(), usize::MAX);
        assert!(COLUMNS.iter().all(|(_, heading)| piped.contains(heading)), "{piped}");
    }

    #[test]
    fn every_metric_has_a_column() {
        for metric in shoal_model::Metric::ALL {
            assert!(COLUMNS.iter().any(|(name, _)| *name == metric.name()), "{}", metric.name());
        }
    }

    #[test]
    fn long_description_is_wrapped_instead_of_truncated() {
        let reason = "rolled back: 40 % of responses were errors, compared to 0 % before the update";
        let entry = Change { object: Some("service web".into()), ..change(reason) };
        let history = History { changes: vec![entry], ..History::default() };
        let text = render(&history, today(), 80);
        let lines: Vec<&str> = text.lines().collect();
        let indent = lines[0].find("CHANGE").unwrap();
        let parts: Vec<&str> = lines[1..].iter().map(|line| &line[indent..]).collect();
        assert!(widest_line(&text) <= 80 && parts.len() > 1, "{text}");
        assert_eq!(parts.join(" "), reason);
        assert!(render(&history, today(), usize::MAX).contains(reason));
    }
}

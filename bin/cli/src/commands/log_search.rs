//! `shoal logs`: searches the retained logs of all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::time::Duration;

use shoal_api_types::Service;
use shoal_api_types::v1::LogRecord;
use shoal_api_types::v1::operations::SearchLogs;
use shoal_stack::objects::list_in_stack;

use super::logs::{is_source, of_source, run_all, until_interrupted};
use crate::args::{LogOptions, LogSearchArgs};
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::names::{self, Kind};
use crate::output::{Format, sanitize, strip_controls};
use crate::retained_logs::{last, search};

const FOLLOW_TAIL: u32 = 10;
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
/// Time by which two searches overlap while following, which covers lines that are stored late.
const FOLLOW_OVERLAP: Duration = Duration::from_secs(3);

pub(crate) async fn run(client: &Client, args: &LogSearchArgs) -> Outcome {
    if let Err(error) = check_names(client, args).await {
        return match &args.services[..] {
            [name] if is_source(client, name).await => Box::pin(print_source(client, name, args)).await,
            _ => Err(error),
        };
    }

    if is_plain(args) && last(client, query(args, None), 1).await?.is_empty() {
        return Box::pin(print_from_tasks(client, args)).await;
    }
    until_interrupted(print(client, args)).await
}

/// Returns whether the flags select either services or a stack, and need no search.
fn is_plain(args: &LogSearchArgs) -> bool {
    args.services.is_empty() == args.stack.is_some()
        && [&args.task, &args.since, &args.until, &args.grep, &args.regex].iter().all(|it| it.is_none())
        && args.stream.is_empty()
        && args.format == Format::Table
}

/// Covers the process runtime and nodes with `task-log-retention = "off"`, which retain nothing.
async fn print_from_tasks(client: &Client, args: &LogSearchArgs) -> Outcome {
    let mut services = match &args.stack {
        Some(stack) => list_in_stack::<Service>(client, "/services?", stack).await?,
        None => Vec::new(),
    };
    for name in args.services.iter().flat_map(|names| names.split(',')) {
        services.push(names::service(client, name).await?);
    }

    print_status!("No log lines are retained. Reading the output of the current tasks.");
    run_all(client, &services, &options(args)).await
}

/// A deployer can read the log of its Git source, but cannot search it.
async fn print_source(client: &Client, service: &str, args: &LogSearchArgs) -> Outcome {
    if !is_plain(args) {
        return Err(CliError::Usage(format!(
            "only --follow, --tail and --raw apply to your access to {service}"
        )));
    }
    of_source(client, service, &options(args)).await
}

fn options(args: &LogSearchArgs) -> LogOptions {
    LogOptions {
        follow: args.follow,
        tail: args.tail.map_or_else(|| "all".to_owned(), |count| count.to_string()),
        since: None,
        timestamps: !args.raw,
        raw: args.raw,
    }
}

/// Rejects a service or stack that neither exists nor has left any logs.
async fn check_names(client: &Client, args: &LogSearchArgs) -> Outcome {
    let has_logs = async |query: SearchLogs| -> Outcome<bool> {
        let records = last(client, query, 1).await?;
        let has_line = records.iter().any(|record| record.error.is_empty());
        if !has_line {
            records.iter().for_each(warn_incomplete);
        }
        Ok(has_line)
    };

    for name in args.services.iter().flat_map(|names| names.split(',')) {
        if let Err(error) = names::service(client, name).await
            && !has_logs(SearchLogs { service: Some(name.to_owned()), ..SearchLogs::default() }).await?
        {
            return Err(error);
        }
    }

    if let Some(stack) = &args.stack
        && list_in_stack::<Service>(client, "/services?", stack).await?.is_empty()
        && !has_logs(SearchLogs { stack: Some(stack.clone()), ..SearchLogs::default() }).await?
    {
        return Err(Kind::Stack.not_found(stack));
    }
    Ok(())
}

async fn print(client: &Client, args: &LogSearchArgs) -> Outcome {
    let mut printer = Printer { args, marks: BTreeMap::new(), missing: BTreeSet::new(), is_closed: false };
    let (first, mut started) = (query(args, args.since.as_deref()), tokio::time::Instant::now());
    let recent = |age: Duration| query(args, Some(&format!("{}s", (age + FOLLOW_OVERLAP).as_secs())));
    let tail = args.tail.or_else(|| (args.follow && args.since.is_none()).then_some(FOLLOW_TAIL));
    if args.follow && tail.is_some() {
        // Lines that `tail` omits must not follow the printed ones. One cutoff time would not do,
        // because the nodes' clocks differ.
        search(client, recent(FOLLOW_INTERVAL), |records| printer.print(records, Show::Nothing)).await?;
        printer.start_search();
    }
    match tail {
        Some(count) => _ = printer.print(last(client, first, count).await?, Show::All),
        None => search(client, first, |records| printer.print(records, Show::All)).await?,
    }
    while args.follow && !printer.is_closed {
        tokio::time::sleep(FOLLOW_INTERVAL).await;
        printer.start_search();
        let age = std::mem::replace(&mut started, tokio::time::Instant::now()).elapsed();
        search(client, recent(age), |records| printer.print(records, Show::New)).await?;
    }
    if printer.marks.is_empty() && tail != Some(0) {
        print_status!("No log lines match.");
    }
    if printer.missing.is_empty() || printer.is_closed { Ok(()) } else { Err(CliError::Exited(1)) }
}

fn warn_incomplete(LogRecord { node, error, .. }: &LogRecord) {
    let whose = if node.is_empty() { String::new() } else { format!(" of node {node}") };
    print_status!("warning: the logs{whose} are incomplete: {error}");
}

fn query(args: &LogSearchArgs, since: Option<&str>) -> SearchLogs {
    let joined = |names: &[String]| (!names.is_empty()).then(|| names.join(","));

    SearchLogs {
        service: joined(&args.services),
        stack: args.stack.clone(),
        task: args.task.clone(),
        stream: joined(&args.stream),
        since: since.map(str::to_owned),
        until: args.until.clone(),
        text: args.grep.clone(),
        regex: args.regex.clone(),
        ..SearchLogs::default()
    }
}

/// The last printed line of a task.
#[derive(Default)]
struct Mark {
    /// Has a fixed length, so it sorts as text.
    time: String,
    /// Number of lines with that time that were printed, and that the current search has returned.
    printed: usize,
    seen: usize,
}

impl Mark {
    /// Returns whether a line with this time is new, and if so, counts it.
    fn advance(&mut self, time: &str) -> bool {
        if time > self.time.as_str() {
            *self = Self { time: time.to_owned(), printed: 0, seen: 0 };
        }
        self.seen += usize::from(time == self.time);
        let is_new = time == self.time && self.seen > self.printed;
        self.printed += usize::from(is_new);
        is_new
    }
}

/// Which lines of a search are printed. All of them count as seen.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Show {
    All,
    New,
    Nothing,
}

struct Printer<'a> {
    args: &'a LogSearchArgs,
    /// By task ID and stream.
    marks: BTreeMap<(String, String), Mark>,
    missing: BTreeSet<String>,
    is_closed: bool,
}

impl Printer<'_> {
    fn start_search(&mut self) {
        self.marks.values_mut().for_each(|mark| mark.seen = 0);
    }

    /// Prints records, and returns whether the output is still open.
    fn print(&mut self, records: Vec<LogRecord>, show: Show) -> bool {
        let mut text = String::new();
        for record in records {
            if !record.error.is_empty() {
                if self.missing.insert(record.node.clone()) {
                    warn_incomplete(&record);
                }
                continue;
            }
            let mark = self.marks.entry((record.task_id.clone(), record.stream.clone())).or_default();
            if (mark.advance(&record.time) && show == Show::New) || show == Show::All {
                text += &self.format(&record);
                text.push('\n');
            }
        }
        self.is_closed = std::io::stdout().lock().write_all(text.as_bytes()).is_err();
        !self.is_closed
    }

    fn format(&self, record: &LogRecord) -> String {
        let LogRecord { time, node, task, task_id, stream, text, .. } = record;
        match self.args.format {
            Format::Json => serde_json::json!(record).to_string(),
            Format::Table if self.args.raw => strip_controls(&without_colors(text)),
            Format::Table => {
                let kind = if stream.starts_with("std") { String::new() } else { format!(" ({stream})") };
                let prefix = sanitize(&format!("{time:.23}Z {task}.{task_id:.6}@{node}{kind}"));
                format!("{prefix} | {}", strip_controls(&without_colors(text)).replace('\n', " "))
            }
        }
    }
}

/// Removes the escape sequences that set colors, whose parameters would otherwise be left as text.
fn without_colors(text: &str) -> String {
    let mut parts = text.split("\u{1b}[");
    let first = parts.next().unwrap_or_default();
    let rest = parts.map(|part| {
        part.trim_start_matches(|it: char| it.is_ascii_digit() || it == ';').strip_prefix('m').unwrap_or(part)
    });
    [first].into_iter().chain(rest).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_searches_print_each_line_once() {
        let mut mark = Mark::default();
        let mut new = |times: &[&'static str]| {
            mark.seen = 0;
            times.iter().copied().filter(|time| mark.advance(time)).collect::<String>()
        };
        assert_eq!([new(&["1", "2"]), new(&["1", "2", "2", "3"]), new(&["2", "2", "3"])], ["12", "23", ""]);
    }

    #[test]
    fn colors_are_removed() {
        assert_eq!(without_colors("a \u{1b}[1;31mb\u{1b}[0m"), "a b");
    }
}

//! Searches the retained logs of all nodes, and shows the last lines of a failed task.

use std::time::Duration;

use futures_util::StreamExt as _;
use shoal_api::extension::{HttpError, last_lines, search_logs};
use shoal_api_types::v1::LogRecord;
use shoal_api_types::v1::operations::SearchLogs;
use shoal_model::TaskId;

use crate::logs::plain;
use crate::ui::{Html, Page, Tone, alert, empty_state, link, markup, pre};
use crate::visit::Visit;

const LINES_MAX: usize = 1_000;
const TIMEOUT: Duration = Duration::from_secs(20);
/// The fields of the form, which are parameters of the API, with their labels.
const FIELDS: [(&str, &str); 6] = [
    ("text", "Text"),
    ("stack", "Stack"),
    ("service", "Service"),
    ("task", "Task"),
    ("since", "Since, such as 2d"),
    ("until", "Until"),
];

pub(crate) async fn show(visit: &Visit) -> Result<Page, HttpError> {
    let mut page = Page::new("Log search");
    page.without_updates()
        .subtitle("The output of all tasks, including those that were replaced or removed.");
    let field = |(name, label): (&str, &str)| {
        markup!(
            r#"<input name="{0}" value="{1}" placeholder="{2}" aria-label="{2}">"#,
            name,
            visit.parameter(name),
            label
        )
    };
    let fields: Html = FIELDS.into_iter().map(field).collect();
    page.block(
        "filters",
        markup!(r#"<form class="actions" role="search">{}<button>Search</button></form>"#, fields),
    );
    let filter = |name| visit.query.get(name).map(str::to_owned);
    let query = SearchLogs {
        text: filter("text"),
        stack: filter("stack"),
        service: filter("service"),
        task: filter("task"),
        since: filter("since"),
        until: filter("until"),
        reverse: true,
        ..SearchLogs::default()
    };
    let mut results = match search_logs(&visit.context, &query) {
        Ok(results) => results,
        Err(error) => {
            page.block("error", alert(Tone::Bad, error.message));
            return Ok(page);
        }
    };
    let (mut lines, mut warnings, mut oldest) = (Vec::new(), Vec::new(), String::new());
    let read = async {
        while lines.len() < 2 * LINES_MAX
            && let Some(record) = results.next().await
        {
            // The next page begins before a whole millisecond.
            if lines.len() >= LINES_MAX && record.time.get(..23) != oldest.get(..23) {
                break;
            }
            if record.error.is_empty() {
                lines.push(line(visit, &record));
                oldest = record.time;
            } else {
                warnings.push(format!("The logs of node {} are missing: {}.", record.node, record.error));
            }
        }
    };
    if tokio::time::timeout(TIMEOUT, read).await.is_err() {
        warnings.push("The search timed out. Use a shorter time range.".to_owned());
    }
    if !warnings.is_empty() {
        page.block("missing", alert(Tone::Warning, warnings.join(" ")));
    }
    let older =
        (lines.len() >= LINES_MAX).then(|| link("Show older lines", &visit.url_with(&[("until", &oldest)])));
    let content = match lines.is_empty() {
        true => empty_state(
            "No log lines match",
            "Each node keeps the logs of its tasks for seven days by default.",
        ),
        false => markup!(
            r#"<pre id="log" role="log" tabindex="0" aria-label="Log lines">{}{}</pre>"#,
            lines.into_iter().collect::<Html>(),
            older.unwrap_or_default()
        ),
    };
    page.panel("results", "Newest first", content);
    Ok(page)
}

fn line(visit: &Visit, LogRecord { time, node, task, task_id, stream, text, .. }: &LogRecord) -> Html {
    let kind =
        if stream.starts_with("std") { Html::default() } else { markup!("<em>{}</em> ", stream.as_str()) };
    let task = link(format!("{task}.{task_id:.6}"), &visit.url_with(&[("task", task_id)]));
    markup!(
        "<div><span>{}Z</span> {} <span>{}</span> {}{}</div>",
        format!("{time:.23}"),
        task,
        node.as_str(),
        kind,
        plain(text)
    )
}

/// Adds the last output of a failed task and of its health check, if there is any.
pub(crate) async fn add_last_lines(page: &mut Page, visit: &Visit, task: TaskId) {
    let known = visit.last_lines.lock().clone().filter(|(id, lines)| *id == task && !lines.is_empty());
    let lines = match known {
        Some((_, lines)) => lines,
        None => last_lines(&visit.context, task).await,
    };
    *visit.last_lines.lock() = Some((task, lines.clone()));
    let text = lines.iter().map(|line| match line.stream.as_str() {
        "stdout" | "stderr" => plain(&line.text),
        stream => format!("[{stream}] {}", plain(&line.text)),
    });
    if !lines.is_empty() {
        let all = link("All output of this task", &format!("/ui/log-search?task={task}"));
        let content = markup!("{}<p>{}</p>", pre(&text.collect::<Vec<_>>().join("\n")), all);
        page.panel(
            "last-lines",
            "Last output of the failed task",
            markup!(r#"<div class="form">{}</div>"#, content),
        );
    }
}

//! Explains a failed deployment with the image, the cause and the last output of a failed task.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use shoal_api_types::v1::ReleaseFailure;
use shoal_api_types::v1::operations::SearchLogs;

use crate::client::{Client, encode};
use crate::objects::get_tasks;
use crate::output::{sanitize, text};
use crate::retained_logs::last;

const LINES: u32 = 20;
const LINE_CHARS_MAX: usize = 500;
const TIMEOUT: Duration = Duration::from_secs(5);
/// The output of a task can reach the retained logs after its status reaches the managers.
const LATE_OUTPUT_DELAYS: [Duration; 3] =
    [Duration::from_millis(300), Duration::from_millis(700), Duration::from_secs(2)];

/// Describes the task that `error` names, or else the last one that has failed and is not in `earlier`.
/// Returns lines to append to `error`, which are empty if there is no such task.
pub(super) async fn explain(
    client: &Client,
    service: &str,
    error: &str,
    earlier: &BTreeSet<String>,
) -> String {
    let tasks = get_tasks(client, &[("service", &[service])]).await.unwrap_or_default();
    let tasks: Vec<Value> = tasks.iter().map(|task| serde_json::json!(task)).collect();
    let failed = tasks.iter().filter(|task| {
        matches!(text(task, "/Status/State"), "failed" | "rejected") && !earlier.contains(text(task, "/ID"))
    });
    let named = tasks.iter().find(|task| error.contains(text(task, "/ID")));
    let Some(task) = named.or_else(|| failed.max_by_key(|task| task["Version"]["Index"].as_u64())) else {
        return String::new();
    };
    describe_task(client, text(task, "/ID"), task).await
}

/// Returns the cause of a release's failure, followed by the output of the task that failed.
pub(crate) async fn describe_failure(client: &Client, failure: &ReleaseFailure) -> String {
    let (message, id) = (sanitize(&failure.message), &failure.task_id);
    if id.is_empty() {
        return message;
    }

    // The task of a `pre_start` step is removed with its job, but its logs are retained.
    let task = client.get(&format!("/tasks/{}", encode(id))).await.unwrap_or_default();
    message + &describe_task(client, id, &task).await
}

/// `task` is null if it no longer exists.
async fn describe_task(client: &Client, id: &str, task: &Value) -> String {
    let mut lines = vec![String::new(), String::new(), format!("Task:   {id}")];
    for (title, path) in [("Image:", "/Spec/ContainerSpec/Image"), ("Cause:", "/Status/Err")] {
        let value = sanitize(text(task, path));
        lines.extend((!value.is_empty()).then(|| format!("{title}  {value}")));
    }

    let has_started = text(task, "/Status/State") != "rejected";
    let output =
        last_lines(client, id, "stdout,stderr", if has_started { &LATE_OUTPUT_DELAYS } else { &[] }).await;
    for (title, found) in
        [("Health check:", last_lines(client, id, "health", &[]).await), ("Last log lines:", output)]
    {
        if !found.is_empty() {
            lines.push(title.to_owned());
            lines.extend(found);
        }
    }
    lines.join("\n")
}

/// Returns a task's last lines, indented. While there are none, it searches again after each delay.
async fn last_lines(client: &Client, task: &str, streams: &str, delays: &[Duration]) -> Vec<String> {
    let query =
        SearchLogs { task: Some(task.to_owned()), stream: Some(streams.to_owned()), ..SearchLogs::default() };
    let mut delays = delays.iter();
    loop {
        let Ok(Ok(records)) = tokio::time::timeout(TIMEOUT, last(client, query.clone(), LINES)).await else {
            return Vec::new();
        };
        let found = records.iter().filter(|record| record.error.is_empty());
        let found: Vec<_> = found.map(|it| format!("  {:.LINE_CHARS_MAX$}", sanitize(&it.text))).collect();
        match delays.next() {
            Some(delay) if found.is_empty() => tokio::time::sleep(*delay).await,
            _ => return found,
        }
    }
}

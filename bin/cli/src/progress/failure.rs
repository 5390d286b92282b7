//! Explains a failed deployment with the image, the cause and the last output of a failed task.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use shoal_api_types::v1::operations::SearchLogs;

use crate::client::Client;
use crate::objects::get_tasks;
use crate::output::sanitize;
use crate::retained_logs::last;

const LINES: u32 = 20;
const LINE_CHARS_MAX: usize = 500;
const TIMEOUT: Duration = Duration::from_secs(5);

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
    let text =
        |task: &Value, path: &str| task.pointer(path).and_then(Value::as_str).unwrap_or_default().to_owned();
    let failed = tasks.iter().filter(|task| {
        matches!(&*text(task, "/Status/State"), "failed" | "rejected")
            && !earlier.contains(&text(task, "/ID"))
    });
    let named = tasks.iter().find(|task| error.contains(&text(task, "/ID")));
    let Some(task) = named.or_else(|| failed.max_by_key(|task| task["Version"]["Index"].as_u64())) else {
        return String::new();
    };
    let (id, cause) = (text(task, "/ID"), text(task, "/Status/Err"));
    let mut lines = vec![String::new(), String::new(), format!("Task:   {id}")];
    lines.push(format!("Image:  {}", sanitize(&text(task, "/Spec/ContainerSpec/Image"))));
    lines.extend((!cause.is_empty()).then(|| format!("Cause:  {}", sanitize(&cause))));
    for (title, streams) in [("Health check:", "health"), ("Last log lines:", "stdout,stderr")] {
        let query =
            SearchLogs { task: Some(id.clone()), stream: Some(streams.to_owned()), ..SearchLogs::default() };
        let records =
            tokio::time::timeout(TIMEOUT, last(client, query, LINES)).await.ok().and_then(Result::ok);
        let found = records.into_iter().flatten().filter(|record| record.error.is_empty());
        let found: Vec<_> = found.map(|it| format!("  {:.LINE_CHARS_MAX$}", sanitize(&it.text))).collect();
        if !found.is_empty() {
            lines.push(title.to_owned());
            lines.extend(found);
        }
    }
    lines.join("\n")
}

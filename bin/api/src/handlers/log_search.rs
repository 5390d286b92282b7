//! `/shoal/v1/logs`: searches the logs that the nodes have retained.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use hyper::Response;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use shoal_actors::logs::{LogEvent, LogResults, compile_regex};
use shoal_agent::logs::{FoundLine, LogLine, LogQuery, LogStream};
use shoal_api_types::v1::operations::SearchLogs;
use shoal_api_types::v1::{Lines, LogRecord};
use shoal_model::{NodeId, Quoted, ServiceId, TaskId};
use shoal_state::store::State;
use tokio::sync::mpsc;

use super::services;
use crate::access::redact;
use crate::clock;
use crate::context::Context;
use crate::http::body;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};
use crate::status::node_name;

const PATTERN_BYTES_MAX: usize = 1 << 10;
/// Maximum number of records that are encoded and sent at once.
const RECORDS_PER_PART: usize = 64;
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

/// Runs a search for the client. Viewers get no output of health checks, which can repeat a command
/// with its credentials.
pub(super) fn run(context: &Context, mut query: LogQuery) -> LogResults {
    query.excluded_streams.extend(redact::is_needed(context).then_some(LogStream::Health));
    // A node with a wrong clock must not fill every list of the newest lines.
    query.until = query.until.or_else(|| Some(clock::now().plus(CLOCK_SKEW_MAX).0.saturating_mul(1_000_000)));
    let Some(user) = context.user() else { return context.api.search_logs(query) };
    let Some(permit) = context.server.log_searches.start(user) else {
        let problem = "you have too many unfinished searches".to_owned();
        return stream::iter([LogEvent::Missing(context.api.local().node_id.unwrap_or_default(), problem)])
            .boxed();
    };
    context
        .api
        .search_logs(query)
        .inspect(move |_| {
            let _held = &permit;
        })
        .boxed()
}

/// Returns a task's last lines, followed by the output of its failed health check.
pub async fn last_lines(context: &Context, task: TaskId) -> Vec<LogLine> {
    shoal_actors::logs::last_lines(task, |query| run(context, query)).await
}

/// Starts the search that the parameters describe, without their `limit`.
///
/// # Errors
/// 400 if a parameter is invalid, 503 if this node is not a manager.
pub fn search(
    context: &Context,
    parameters: &SearchLogs,
) -> Result<BoxStream<'static, LogRecord>, HttpError> {
    let state = context.api.state()?;
    let results = run(context, parse(&state, parameters)?);
    let name = move |id: NodeId| state.node(id).map_or_else(|| id.to_string(), |node| node_name(node));
    let name = Arc::new(name);
    let records = results.flat_map(move |event| match event {
        LogEvent::Missing(node, error) => {
            stream::iter([LogRecord { node: name(node), error, ..LogRecord::default() }]).left_stream()
        }
        LogEvent::Lines(lines) => {
            let name = Arc::clone(&name);
            stream::iter(lines).map(move |found| record(name(found.node), found)).right_stream()
        }
    });
    Ok(records.boxed())
}

fn record(node: String, FoundLine { source, line, .. }: FoundLine) -> LogRecord {
    LogRecord {
        time: clock::nanos_text(line.at),
        node,
        service: source.service_name.clone(),
        task: source.name.clone(),
        task_id: source.task.to_string(),
        stream: line.stream.as_str().to_owned(),
        text: line.text,
        error: String::new(),
    }
}

fn parse(state: &State, parameters: &SearchLogs) -> Result<LogQuery, HttpError> {
    let time = |name, text: Option<&str>| {
        text.map(|it| clock::parse_nanos(name, it)).transpose().map_err(HttpError::invalid)
    };
    let pattern = |name, text: Option<&str>| match text.unwrap_or_default() {
        text if text.len() <= PATTERN_BYTES_MAX => Ok(text.to_owned()),
        _ => Err(HttpError::field(name, format!("expected at most {PATTERN_BYTES_MAX} bytes"))),
    };
    let streams: Vec<&str> = parameters.stream.iter().flat_map(|names| names.split(',')).collect();
    if let Some(name) = streams.iter().find(|name| LogStream::ALL.iter().all(|it| it.as_str() != **name)) {
        let problem = format!("invalid stream {}: expected stdout, stderr, health or notice", Quoted(name));
        return Err(HttpError::field("stream", problem));
    }
    // Names are not resolved, because a removed service is known only by its name.
    let service_name = |text: &str| {
        let service = text.parse::<ServiceId>().ok().and_then(|_| services::resolve(state, text).ok());
        service.map_or_else(|| text.to_owned(), |service| service.spec.name.clone())
    };
    let query = LogQuery {
        stack: parameters.stack.clone(),
        services: parameters.service.iter().flat_map(|names| names.split(',')).map(service_name).collect(),
        task: parameters.task.clone(),
        excluded_streams: LogStream::ALL
            .into_iter()
            .filter(|it| !streams.is_empty() && !streams.contains(&it.as_str()))
            .collect(),
        since: time("since", parameters.since.as_deref())?.unwrap_or_default(),
        until: time("until", parameters.until.as_deref())?,
        text: pattern("text", parameters.text.as_deref())?,
        regex: pattern("regex", parameters.regex.as_deref())?,
        newest_first: parameters.reverse,
        ..LogQuery::default()
    };
    compile_regex(&query.regex)
        .map_err(|error| HttpError::field("regex", format!("invalid expression: {error}")))?;
    if query.until.is_some_and(|until| until <= query.since) {
        return Err(HttpError::field("until", "expected a time after `since`"));
    }
    Ok(query)
}

pub(crate) async fn list(context: &Context, parameters: SearchLogs) -> Handled<Lines<LogRecord>> {
    let invalid = |_| HttpError::field("limit", "expected a number of lines");
    let mut left: u64 =
        parameters.limit.as_ref().map_or(Ok(u64::MAX), |it| it.as_str().parse()).map_err(invalid)?;
    let mut chunks = search(context, &parameters)?.ready_chunks(RECORDS_PER_PART);
    let (context, (parts, queue)) = (context.clone(), mpsc::channel(2));
    let encode = |record: &LogRecord, out: &mut Vec<u8>| {
        let _ = serde_json::to_writer(&mut *out, record);
        out.push(b'\n');
    };
    context.clone().spawn(async move {
        while left > 0 {
            let records = tokio::select! {
                biased;
                () = parts.closed() => return,
                () = context.stopped() => {
                    left = 0;
                    vec![LogRecord { error: "the manager is stopping".to_owned(), ..LogRecord::default() }]
                }
                records = chunks.next() => records.unwrap_or_default(),
            };
            let mut part = Vec::new();
            for record in &records {
                if !record.error.is_empty() || left.checked_sub(1).map(|rest| left = rest).is_some() {
                    encode(record, &mut part);
                }
            }
            if records.is_empty() || parts.send(Bytes::from(part)).await.is_err() {
                return;
            }
        }
    });
    let mut response = Response::new(body::queued(queue));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/x-ndjson"));
    Ok(Reply::stream(response))
}

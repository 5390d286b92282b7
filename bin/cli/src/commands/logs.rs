//! `shoal service logs` and `shoal stack logs`: stream the logs of tasks from all nodes.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use http_body_util::BodyExt as _;
use hyper::Method;
use shoal_api_types::v1::operations::ListSources;
use shoal_api_types::{Node, Service, Task};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::args::{LogOptions, LogsArgs};
use crate::client::{Client, encode};
use crate::error::{CliError, Outcome};
use crate::frames::{self, Stream};
use crate::objects::get_list;
use crate::parse;

const TASK_DETAIL: &str = "com.docker.swarm.task.id";
/// Length at which a line from a TTY is printed even though it has not ended.
const LINE_BYTES_MAX: usize = 64 << 10;

/// How a log stream is divided into lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Framing {
    /// Each line is a frame.
    Frames,
    /// TTY output that is split at newlines, so that it can be merged with other streams.
    Lines,
    /// TTY output that is copied unchanged.
    Unframed,
}

/// Prints the logs of a service or task.
pub(crate) async fn run(client: &Client, LogsArgs { service: name, options }: &LogsArgs) -> Outcome {
    let (query, name) = (query(options)?, encode(name));
    let (kind, service, has_tty) = match client.get_as::<Service>(&format!("/services/{name}")).await {
        Err(CliError::Client(error)) if error.is_not_found() => {
            let Ok(task) = client.get_as::<Task>(&format!("/tasks/{name}")).await else {
                return if is_source(client, &name).await {
                    of_source(client, &name, options).await
                } else {
                    Err(error.into())
                };
            };
            // The service is only needed for its name, and may have been removed.
            let service = client.get_as(&format!("/services/{}", encode(task.service_id()))).await;
            let unknown = || Service { id: task.service_id.clone(), ..Service::default() };
            ("tasks", service.unwrap_or_else(|_| unknown()), task.has_tty())
        }
        found => {
            let found = found?;
            let has_tty = found.spec().has_tty();
            ("services", found, has_tty)
        }
    };
    let framing = if has_tty { Framing::Unframed } else { Framing::Frames };
    let names = Names::new(client, &service, service.spec().is_job());
    until_interrupted(copy(&format!("/{kind}/{name}/logs?{query}"), framing, names, options)).await
}

pub(super) async fn is_source(client: &Client, service: &str) -> bool {
    client.call(ListSources {}).await.is_ok_and(|all| all.iter().any(|source| source.service == service))
}

/// Prints the logs of a Git source for a deployer, who cannot see its service or its tasks.
pub(super) async fn of_source(client: &Client, service: &str, options: &LogOptions) -> Outcome {
    let path = format!("/services/{service}/logs?{}", query(options)?);
    let (unknown, options) = (Service::default(), LogOptions { raw: true, ..options.clone() });

    until_interrupted(copy(&path, Framing::Frames, Names::new(client, &unknown, false), &options)).await
}

/// Prints the logs of several services as they arrive. A failed stream does not end the others.
pub(crate) async fn run_all(client: &Client, services: &[Service], options: &LogOptions) -> Outcome {
    let query = &query(options)?;
    let copies = services.iter().map(|service| async move {
        let path = format!("/services/{}/logs?{query}", encode(service.id()));
        let framing = if service.spec().has_tty() { Framing::Lines } else { Framing::Frames };
        copy(&path, framing, Names::new(client, service, true), options).await.map_err(|error| {
            print_status!("shoal: {}: {error}", service.name());
            CliError::Exited(error.code())
        })
    });
    until_interrupted(async { join_all(copies).await.into_iter().collect() }).await
}

pub(super) async fn until_interrupted(work: impl Future<Output = Outcome>) -> Outcome {
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => Ok(()),
        done = work => done,
    }
}

fn query(options: &LogOptions) -> Outcome<String> {
    let since =
        options.since.as_deref().map(|since| parse_time(since, OffsetDateTime::now_utc())).transpose()?;
    Ok(format!(
        "stdout=1&stderr=1&details=1&follow={}&timestamps={}&tail={}&since={}",
        options.follow,
        options.timestamps,
        encode(&options.tail),
        since.unwrap_or_default()
    ))
}

/// Converts a duration before `now` (`10m`), a Unix timestamp or an RFC 3339 time into a Unix
/// timestamp.
pub(super) fn parse_time(text: &str, now: OffsetDateTime) -> Outcome<String> {
    if let Ok(nanos) = parse::duration(text) {
        let then = now - time::Duration::nanoseconds(nanos);
        return Ok(format!("{}.{:09}", then.unix_timestamp(), then.nanosecond()));
    }
    if text.parse::<f64>().is_ok_and(f64::is_finite) {
        return Ok(text.to_owned());
    }
    let then = OffsetDateTime::parse(text, &Rfc3339).map_err(|_| {
        CliError::Usage(format!(
            "invalid --since {text:?}: expected a duration such as 10m or a timestamp such as \
             2026-01-31T12:00:00Z"
        ))
    })?;
    Ok(then.unix_timestamp().to_string())
}

/// Prints the log stream at `path`.
async fn copy(path: &str, framing: Framing, mut names: Names<'_>, options: &LogOptions) -> Outcome {
    let mut body = names.client.open(Method::GET, path, &[], Bytes::new()).await?.into_body();
    let (mut buffer, mut has_ended) = (BytesMut::new(), false);
    while !has_ended {
        match body.frame().await {
            Some(Ok(frame)) => buffer.extend_from_slice(&frame.into_data().unwrap_or_default()),
            Some(Err(_)) => return Err(names.client.interrupted("log stream").await),
            None => has_ended = true,
        }
        while let Some((stream, line)) = next(&mut buffer, framing, has_ended)? {
            let line = match framing {
                _ if stream == Stream::System => {
                    return Err(CliError::Failed(String::from_utf8_lossy(&line).trim_end().to_owned()));
                }
                Framing::Unframed => line.to_vec(),
                _ if options.raw => bare(&line, options.timestamps),
                _ => names.named(&line, options.timestamps).await,
            };
            if frames::write(stream, &line).is_err() {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Removes and returns the next printable part of `buffer`, if there is one.
fn next(buffer: &mut BytesMut, framing: Framing, has_ended: bool) -> Outcome<Option<(Stream, BytesMut)>> {
    let length = match framing {
        Framing::Frames => return frames::next(buffer).map_err(CliError::failed),
        Framing::Lines => match buffer.iter().position(|byte| *byte == b'\n') {
            Some(newline) => newline + 1,
            None if has_ended || buffer.len() >= LINE_BYTES_MAX => buffer.len(),
            None => 0,
        },
        Framing::Unframed => buffer.len(),
    };
    Ok((length > 0).then(|| (Stream::Out, buffer.split_to(length))))
}

/// Splits a log line of the form `[time ]details text` into those three parts.
fn parts(line: &[u8], has_time: bool) -> (&[u8], &[u8], &[u8]) {
    let word = |line: &[u8]| line.iter().position(|byte| *byte == b' ').map_or(0, |at| at + 1);
    let (time, rest) = line.split_at(if has_time { word(line) } else { 0 });
    let (details, text) = rest.split_at(word(rest));
    (time, details, text)
}

fn bare(line: &[u8], has_time: bool) -> Vec<u8> {
    let (time, _, text) = parts(line, has_time);
    [time, text].concat()
}

/// Cache of task display names.
struct Names<'a> {
    client: &'a Client,
    service: &'a Service,
    /// Whether the names start with the service's name.
    has_service_name: bool,
    tasks: BTreeMap<String, String>,
    nodes: Vec<Node>,
}

impl<'a> Names<'a> {
    fn new(client: &'a Client, service: &'a Service, has_service_name: bool) -> Self {
        Self { client, service, has_service_name, tasks: BTreeMap::new(), nodes: Vec::new() }
    }

    async fn named(&mut self, line: &[u8], has_time: bool) -> Vec<u8> {
        let (time, details, text) = parts(line, has_time);
        let details = String::from_utf8_lossy(details);
        let mut pairs = details.trim_end().split(',').filter_map(|pair| pair.split_once('='));
        let task =
            pairs.find(|(key, _)| *key == TASK_DETAIL).map(|(_, id)| id.to_owned()).unwrap_or_default();
        if !self.tasks.contains_key(&task) {
            let name = self.fetch(&task).await.unwrap_or_else(|| task.clone());
            self.tasks.insert(task.clone(), crate::output::sanitize(&name));
        }
        [self.tasks[&task].as_bytes(), b" | ", time, text].concat()
    }

    async fn fetch(&mut self, id: &str) -> Option<String> {
        let task: Task = self.client.get_as(&format!("/tasks/{}", encode(id))).await.ok()?;
        if self.nodes.iter().all(|node| node.id() != task.node_id()) {
            self.nodes = get_list(self.client, "/nodes").await.unwrap_or_default();
        }
        let node = self.nodes.iter().find(|node| node.id() == task.node_id()).map_or("", Node::hostname);
        Some(display_name(self.service, &task, node, self.has_service_name))
    }
}

/// Formats the prefix of a task's log lines, such as `web.1@node1` or `1@node1`.
fn display_name(service: &Service, task: &Task, node: &str, has_service_name: bool) -> String {
    match (has_service_name, task.slot_number(service.spec())) {
        (true, Some(slot)) => format!("{}.{slot}@{node}", service.name()),
        (true, None) => format!("{}@{node}", service.name()),
        (false, Some(slot)) => format!("{slot}@{node}"),
        (false, None) => node.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::objects::fixture;

    #[test]
    fn since_is_converted_to_unix_timestamp() {
        let now = OffsetDateTime::from_unix_timestamp(1_000).unwrap();
        assert_eq!(parse_time("10s", now).unwrap(), "990.000000000");
        assert_eq!(parse_time("17.5", now).unwrap(), "17.5");
        assert_eq!(parse_time("1970-01-01T00:01:00Z", now).unwrap(), "60");
        assert!(parse_time("yesterday", now).is_err());
    }

    #[test]
    fn raw_line_omits_details() {
        assert_eq!(bare(b"2026 a=b,c=d some text\n", true), b"2026 some text\n");
        assert_eq!(bare(b"a=b some text\n", false), b"some text\n");
        assert_eq!(bare(b"", true), b"");
    }

    #[test]
    fn prefix_has_service_name_and_one_based_job_slot() {
        let name = |mode: &str, slot: Option<u64>, has_service_name| {
            let service = fixture(json!({"Spec": {"Name": "app", "Mode": {mode: {}}}}));
            display_name(&service, &Task { slot, ..Task::default() }, "h1", has_service_name)
        };
        assert_eq!(name("ReplicatedJob", None, true), "app.1@h1");
        assert_eq!(name("ReplicatedJob", Some(1), true), "app.2@h1");
        assert_eq!(name("GlobalJob", None, true), "app@h1");
        assert_eq!(name("Replicated", Some(1), false), "1@h1");
    }

    #[test]
    fn merged_tty_output_is_printed_in_whole_lines() {
        let mut buffer = BytesMut::from("one\r\ntw");
        let mut line =
            |has_ended| next(&mut buffer, Framing::Lines, has_ended).unwrap().map(|(_, line)| line);
        assert_eq!([line(false), line(false)], [Some("one\r\n".into()), None]);
        assert_eq!([line(true), line(true)], [Some("tw".into()), None]);
    }
}

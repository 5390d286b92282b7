//! Copies the output of tasks' containers to a [`LogSink`].
//!
//! The engine's own log is the buffer, so a slow or stopped daemon never blocks a container.

mod parser;

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bollard::models::ContainerInspectResponse;
use parking_lot::Mutex;
use serde::Deserialize;
use shoal_agent::logs::{LogLine, LogPosition, LogSink, LogSource, LogStream};
use shoal_model::labels::STACK_LABEL;
use shoal_model::{Backoff, TaskId, Timestamp};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use self::parser::{Parser, parse_time};
use crate::labels;
use crate::raw::Request;

const RETRY: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(4));
/// Time that the removal of a container waits for the rest of its log.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);
const READ_BYTES: usize = 4 << 10;
const HEAD_BYTES_MAX: u64 = 16 << 10;
/// Pause after all available output has been read. The engine sends each line separately.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// Replaces [`BATCH_DELAY`] for [`BUSY_TIME`] after [`BUSY_LINES`] have arrived during one pause.
const BUSY_DELAY: Duration = Duration::from_millis(2);
const BUSY_TIME: Duration = Duration::from_secs(1);
const BUSY_LINES: usize = 100;

/// Follows the containers of one node, on a runtime whose thread may block on the disk.
pub(crate) struct Collector {
    socket: PathBuf,
    sink: Arc<dyn LogSink>,
    runtime: Handle,
    /// A follower stays here after it has finished, so that its log is not read again.
    followers: Mutex<BTreeMap<TaskId, Following>>,
}

struct Following {
    task: AbortHandle,
    /// Closed when the follower ends.
    ended: watch::Receiver<()>,
}

impl Collector {
    pub(crate) fn new(socket: PathBuf, sink: Arc<dyn LogSink>, runtime: Handle) -> Self {
        Self { socket, sink, runtime, followers: Mutex::default() }
    }

    /// Starts to follow a container that has been started, unless that has already happened.
    pub(crate) fn watch(&self, task: TaskId, container: &str) {
        self.followers.lock().entry(task).or_insert_with(|| {
            let (socket, sink) = (self.socket.clone(), Arc::clone(&self.sink));
            let (_running, ended) = watch::channel(());
            let follower = Follower { socket, sink, container: container.to_owned(), _running };
            Following { task: self.runtime.spawn(follower.run()).abort_handle(), ended }
        });
    }

    /// Waits for the end of the log of a container that is about to be removed.
    pub(crate) async fn finish(&self, task: TaskId) {
        let Some(mut ended) = self.followers.lock().get(&task).map(|it| it.ended.clone()) else { return };
        if tokio::time::timeout(FINISH_TIMEOUT, ended.changed()).await.is_err() {
            tracing::warn!(%task, "removing a container whose log has not been read to its end");
        }
    }

    /// Forgets a container that has been removed. Its follower ends by itself.
    pub(crate) fn forget(&self, task: TaskId) {
        self.followers.lock().remove(&task);
    }

    /// Stores the output of the last health check of an unhealthy container.
    pub(crate) fn record_health(&self, container: &ContainerInspectResponse) {
        let find = || {
            let source = source(container.config.as_ref()?.labels.as_ref()?)?;
            let check = container.state.as_ref()?.health.as_ref()?.log.as_ref()?.last()?;
            let at = parse_time(check.end.as_ref()?)?;
            let summary = format!("the health check exited with code {}", check.exit_code?);
            let texts = [summary.as_str()].into_iter().chain(check.output.as_ref()?.lines());
            let line = |text: &str| LogLine { at, stream: LogStream::Health, text: text.to_owned() };
            Some((source, texts.map(line).collect::<Vec<_>>()))
        };
        let (Some((source, lines)), sink) = (find(), Arc::clone(&self.sink)) else { return };
        self.runtime.spawn(async move { sink.append(&source, &lines, None) });
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.followers.get_mut().values().for_each(|it| it.task.abort());
    }
}

/// Describes the task of a container with these labels.
fn source(labels: &HashMap<String, String>) -> Option<LogSource> {
    let service_name = labels::workload_name(labels)?.to_owned();
    // A service chooses its own labels, but not the prefix of another owner's stack.
    let stack = labels.get(STACK_LABEL).filter(|stack| service_name.starts_with(&format!("{stack}_")));
    let created_at = labels.get(labels::TENANT_CREATED).and_then(|it| it.parse().ok());
    Some(LogSource {
        task: labels.get(labels::TASK_ID)?.parse().ok()?,
        service: labels.get(labels::SERVICE_ID)?.parse().ok()?,
        name: labels.get(labels::TASK_NAME)?.rsplit_once('.')?.0.to_owned(),
        stack: stack.cloned().unwrap_or_default(),
        tenant: labels.get(labels::TENANT).cloned().unwrap_or_default(),
        tenant_created_at: Timestamp(created_at.unwrap_or_default()),
        service_name,
    })
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Container {
    created: String,
    config: Config,
    state: State,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Config {
    tty: bool,
    labels: HashMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct State {
    running: bool,
}

struct Follower {
    socket: PathBuf,
    sink: Arc<dyn LogSink>,
    container: String,
    _running: watch::Sender<()>,
}

impl Follower {
    /// Copies the log until the container has exited or is gone.
    async fn run(self) {
        let (mut backoff, mut position) = (RETRY, None);
        loop {
            let before = position;
            match self.copy(&mut position).await {
                Ok(true) => return,
                Ok(false) if position != before => backoff.reset(),
                Ok(false) => {}
                Err(error) => tracing::debug!(container = self.container, %error, "failed to read a log"),
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Returns `None` if the container is gone.
    async fn inspect(&self) -> io::Result<Option<Container>> {
        let target = format!("/containers/{}/json", self.container);
        let response = Request::get(&target).send(&self.socket).await.map_err(io::Error::other)?;
        match response.status {
            404 => Ok(None),
            _ => response.json().map(Some).ok_or_else(|| io::ErrorKind::InvalidData.into()),
        }
    }

    /// Reads one response, and returns whether the log is complete.
    ///
    /// Old engines can end a followed stream before its last lines, so only a read that begins after
    /// the container's exit is known to be complete.
    async fn copy(&self, position: &mut Option<LogPosition>) -> io::Result<bool> {
        let Some(Container { created, config, state }) = self.inspect().await? else { return Ok(true) };
        let Some(source) = source(&config.labels) else { return Ok(true) };
        let stored = || self.sink.position(&source, parse_time(&created).unwrap_or_default());
        let mut parser = Parser::new(config.tty, *position.get_or_insert_with(stored));
        drop(config);
        let (container, since, follow) = (&self.container, parser.since(), state.running);
        let target = format!(
            "/containers/{container}/logs?stdout=1&stderr=1&timestamps=1&follow={follow}&since={since}"
        );
        // The container is being removed, or its log driver cannot be read.
        let Some(mut stream) = open(&self.socket, &target).await? else { return Ok(true) };
        let (mut burst, mut busy_until) = (0, Instant::now());
        loop {
            let (bytes, mut lines) = (stream.fill_buf().await?, Vec::new());
            let length = bytes.len();
            // This includes the lines that are skipped after a reconnection.
            burst += bytes.split(|byte| *byte == b'\n').skip(1).count();
            let parsed = parser.push(bytes, &mut lines);
            stream.consume(length);
            if length == 0 && !follow {
                parser.finish(&mut lines);
            }
            if !lines.is_empty() {
                *position = Some(parser.position);
                self.sink.append(&source, &lines, *position);
            }
            if (length == 0 || parsed.is_err()) && !follow {
                self.sink.flush(source.task);
                return Ok(true);
            }
            parsed.map_err(|_| io::ErrorKind::InvalidData)?;
            match length {
                0 => return Ok(false),
                // The socket holds only a few hundred lines, so a long pause would throttle a busy log.
                1..READ_BYTES if follow => {
                    if std::mem::take(&mut burst) >= BUSY_LINES {
                        busy_until = Instant::now() + BUSY_TIME;
                    }
                    tokio::time::sleep(if Instant::now() < busy_until { BUSY_DELAY } else { BATCH_DELAY })
                        .await;
                }
                _ => tokio::task::yield_now().await,
            }
        }
    }
}

/// Sends the request and reads the headers. Returns `None` if the engine has no such log.
async fn open(socket: &Path, target: &str) -> io::Result<Option<BufReader<tokio::net::UnixStream>>> {
    let stream = Request::get(target).open(socket).await.map_err(io::Error::other)?;
    let (mut stream, mut head) = (BufReader::with_capacity(READ_BYTES, stream), String::new());
    while !head.ends_with("\r\n\r\n") {
        let left = HEAD_BYTES_MAX.saturating_sub(head.len() as u64);
        if (&mut stream).take(left).read_line(&mut head).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    match head.split(' ').nth(1) {
        Some("200") => Ok(Some(stream)),
        Some("404" | "409" | "501") => Ok(None),
        status => Err(io::Error::other(format!("the engine returned {}", status.unwrap_or_default()))),
    }
}

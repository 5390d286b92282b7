//! `/services/{id}/logs` and `/tasks/{id}/logs`: container logs, read from each task's node.
//!
//! An unreachable node produces a warning at the end of the stream instead of blocking it. In
//! follow mode, tasks that start later are included. Retained logs replace those of removed tasks
//! and containers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt as _;
use http_body_util::BodyExt as _;
use hyper::header::{CONTENT_TYPE, HOST, HeaderValue};
use hyper::{Request, Response, StatusCode, Uri};
use shoal_actors::logs::LogEvent;
use shoal_agent::logs::{FoundLine, LogQuery, LogStream};
use shoal_model::{NodeId, ServiceId, Task, TaskId, TaskState};
use shoal_state::auth::Permission;
use shoal_state::sources::Source;
use shoal_state::store::State;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::forward::container_id;
use super::{log_search, services, tasks};
use crate::access::redact;
use crate::clock;
use crate::context::Context;
use crate::engine::log_frames::{LogFormat, LogLines, notice};
use crate::engine::proxy::{EngineOf, send_to};
use crate::engine::remote;
use crate::http::body::{self, HttpResponse};
use crate::http::error::HttpError;
use crate::http::path::{ApiVersion, version_of};
use crate::http::query::{Query, escape};
use crate::http::shutdown::stopped;

/// Timeout for an engine's response headers.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle timeout between two chunks of a log when not following.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// Maximum number of task logs prefetched concurrently.
const PREFETCH_MAX: usize = 16;
/// Maximum number of chunks buffered per prefetched log.
const PREFETCH_CHUNKS: usize = 2;
/// Maximum number of chunks buffered for a slow client.
const QUEUE: usize = 16;
const PART_BYTES: usize = 16 << 10;
/// Number of input bytes converted per step. Kept small because the attribute prefix (`details=1`)
/// can make an empty line over 100 times longer.
const STEP_BYTES: usize = 256;
/// Interval for checking for new tasks to follow and retrying unreachable ones.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum size of the retained lines that are held in memory for `tail`.
const TAIL_BYTES_MAX: usize = 1 << 20;
/// Time without retained lines after which the live ones follow, so that no node can withhold them.
const RETAINED_TIMEOUT: Duration = Duration::from_secs(10);
/// Log driver options that make the engine prefix each line with details.
const DRIVER_DETAILS: [&str; 5] = ["labels", "labels-regex", "env", "env-regex", "tag"];
/// First API version whose `Content-Type` distinguishes multiplexed from raw streams.
const MULTIPLEXED_TYPE_SINCE: ApiVersion = ApiVersion::of(1, 42);

/// The service or task whose logs are requested.
#[derive(Debug, Clone, Copy)]
enum Of {
    Service(ServiceId),
    Task(TaskId),
}

impl Of {
    /// Returns the selected tasks, oldest first.
    fn tasks(self, state: &State) -> Vec<Arc<Task>> {
        let mut tasks: Vec<Arc<Task>> = match self {
            Self::Service(id) => state.tasks_of_service(id).cloned().collect(),
            Self::Task(id) => state.task(id).cloned().into_iter().collect(),
        };
        tasks.sort_by_key(|task| (task.meta.created_at, task.id));
        tasks
    }
}

/// Query parameters of a logs request.
#[derive(Debug, Clone)]
struct LogOptions {
    follow: bool,
    timestamps: bool,
    details: bool,
    stdout: bool,
    stderr: bool,
    /// Start time in nanoseconds since the Unix epoch.
    since: Option<u64>,
    until: Option<u64>,
    /// Number of lines to return from the end of each log.
    tail: Option<usize>,
}

impl LogOptions {
    fn read(query: &Query) -> Result<Self, HttpError> {
        let time = |name: &str| {
            let text = query.get(name).filter(|text| *text != "0");
            text.map(|text| clock::parse_nanos(name, text)).transpose().map_err(HttpError::invalid)
        };
        let tail = query.get("tail").filter(|tail| *tail != "all");
        if let Some(tail) = tail.filter(|tail| tail.parse::<u32>().is_err()) {
            return Err(HttpError::field(
                "tail",
                format!("invalid value {tail:?}: expected a number of lines or `all`"),
            ));
        }
        let wanted = Self {
            follow: query.flag("follow"),
            timestamps: query.flag("timestamps"),
            details: query.flag("details"),
            stdout: query.flag("stdout"),
            stderr: query.flag("stderr"),
            since: time("since")?,
            until: time("until")?,
            tail: tail.and_then(|tail| tail.parse().ok()),
        };
        if !wanted.stdout && !wanted.stderr {
            return Err(HttpError::invalid(
                "Bad parameters: you must choose at least one stream: stdout=1 or stderr=1",
            ));
        }
        Ok(wanted)
    }

    /// Builds the engine's request path for a container's logs. `is_new` marks a task that appeared
    /// while following, for which `tail` is ignored.
    fn path(&self, container: &str, has_details: bool, is_new: bool) -> String {
        let flag = |is: bool| u8::from(is);
        let mut path = format!(
            "/containers/{}/logs?stdout={}&stderr={}&follow={}&timestamps={}&details={}",
            escape(container),
            flag(self.stdout),
            flag(self.stderr),
            flag(self.follow),
            flag(self.timestamps),
            flag(has_details)
        );
        let time = |nanos: u64| format!("{}.{:03}", nanos / 1_000_000_000, nanos / 1_000_000 % 1000);
        let tail = self.tail.filter(|_| !is_new).map(|tail| tail.to_string());
        for (name, value) in
            [("since", self.since.map(time)), ("until", self.until.map(time)), ("tail", tail)]
        {
            if let Some(value) = value {
                path += &format!("&{name}={value}");
            }
        }
        path
    }
}

/// `GET /services/{id}/logs`
pub(crate) async fn of_service(
    context: &Arc<Context>,
    id: &str,
    uri: &Uri,
) -> Result<HttpResponse, HttpError> {
    let wanted = LogOptions::read(&Query::parse(uri.query())?)?;
    let snapshot = context.read().await?;
    if context.is_deployer()
        && let Some(source) = snapshot.state.sources().iter().find(|it| it.service_name() == id)
    {
        return of_source(context, source, uri, wanted);
    }

    let service = services::resolve(&snapshot.state, id)?;
    let is_terminal = service.spec.task.container.tty;
    response(context, uri, Of::Service(service.id), wanted, (snapshot.state, is_terminal))
}

/// Serves the build logs of a Git source to a deployer of its stack. The source's service stays
/// invisible, because it has the repository's credentials.
fn of_source(
    context: &Context,
    source: &Source,
    uri: &Uri,
    wanted: LogOptions,
) -> Result<HttpResponse, HttpError> {
    if source.is_administrator {
        return Err(context.deny(Permission::Administer, "reading the logs of an administrator's source"));
    }

    let context = Arc::new(context.with_whole_cluster());
    let state = context.api.state()?;
    let service = services::resolve(&state, &source.service_name())?.id;

    response(&context, uri, Of::Service(service), wanted, (state, false))
}

/// `GET /tasks/{id}/logs`
pub(crate) async fn of_task(context: &Arc<Context>, id: &str, uri: &Uri) -> Result<HttpResponse, HttpError> {
    let wanted = LogOptions::read(&Query::parse(uri.query())?)?;
    let snapshot = context.read().await?;
    let state = snapshot.state;
    let task = tasks::resolve(&state, id)?;
    response(context, uri, Of::Task(task.id), wanted, (state, task.spec.container.tty))
}

fn response(
    context: &Arc<Context>,
    uri: &Uri,
    of: Of,
    wanted: LogOptions,
    (state, is_terminal): (State, bool),
) -> Result<HttpResponse, HttpError> {
    let is_typed = version_of(uri.path()).is_some_and(|version| version >= MULTIPLEXED_TYPE_SINCE);
    let (parts, queue) = mpsc::channel(QUEUE);
    let collector =
        LogCollector { context: Arc::clone(context), wanted: Arc::new(wanted), of, is_terminal, parts };
    context.spawn(collector.run(state));
    let mut response = Response::new(body::queued(queue));
    let kind = if is_typed && !is_terminal { "multiplexed" } else { "raw" };
    let kind = HeaderValue::from_str(&format!("application/vnd.docker.{kind}-stream"));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, kind.map_err(|error| HttpError::internal(error.to_string()))?);
    Ok(response)
}

/// The reason a task's log could not be read.
enum Missing {
    /// The container is gone or its output is malformed. Not worth retrying.
    Nothing,
    /// The task's node or its engine is unavailable.
    Unavailable(String),
    /// The client disconnected.
    ClientGone,
}

struct LogCollector {
    context: Arc<Context>,
    wanted: Arc<LogOptions>,
    of: Of,
    /// Whether the client expects a raw TTY stream instead of multiplexed frames.
    is_terminal: bool,
    parts: mpsc::Sender<Bytes>,
}

impl LogCollector {
    async fn run(self, state: State) {
        let (mut stop, parts) = (self.context.stop.clone(), self.parts.clone());
        let collected = async {
            if let (Of::Service(id), None) = (self.of, self.wanted.tail) {
                let excluded_tasks = state.tasks_of_service(id).map(|task| task.id).collect();
                let services =
                    state.service(id).map(|service| service.spec.name.clone()).into_iter().collect();
                let query =
                    LogQuery { services, service_id: Some(id), excluded_tasks, ..LogQuery::default() };
                send_retained(&self.context, &self.wanted, query, self.is_terminal, &self.parts).await;
            }
            if self.wanted.follow { self.follow(state).await } else { self.once(&state).await }
        };
        tokio::select! {
            biased;
            () = stopped(&mut stop) => {}
            () = parts.closed() => {}
            () = collected => {}
        }
    }

    /// Sends the tasks' logs in order while prefetching the next ones, then a warning about any
    /// missing logs.
    async fn once(&self, state: &State) {
        let (mut reading, mut missing) = (std::collections::VecDeque::new(), BTreeSet::new());
        let mut tasks = self.of.tasks(state).into_iter();
        loop {
            while reading.len() < PREFETCH_MAX
                && let Some(task) = tasks.next()
            {
                if !has_container(&task) {
                    if task.node_id.is_none() && task.is_live() {
                        missing.insert(format!("task {} has not been scheduled", task.name()));
                    }
                    continue;
                }
                let (lines, queue) = mpsc::channel(PREFETCH_CHUNKS);
                let read = self.read(task, false, lines);
                reading.push_back((queue, AbortOnDrop(tokio::spawn(read))));
            }
            let Some((mut queue, mut work)) = reading.pop_front() else { break };
            while let Some(part) = queue.recv().await {
                if self.parts.send(part).await.is_err() {
                    return;
                }
            }
            if let Ok(Err(Missing::Unavailable(why))) = (&mut work.0).await {
                missing.insert(why);
            }
        }
        if !missing.is_empty() {
            let reasons: Vec<String> = missing.into_iter().collect();
            let text = format!(
                "warning: incomplete log stream. some logs could not be retrieved for the following reasons: {}",
                reasons.join(", ")
            );
            let _ = self.parts.send(notice(self.is_terminal, &text).freeze()).await;
        }
    }

    /// Follows all tasks concurrently, including those that start later.
    async fn follow(&self, state: State) {
        let mut events = self.context.api.events().ok();
        let (mut known, mut reading) = (BTreeSet::new(), JoinSet::new());
        let mut now = Some(state);
        let mut is_new = false;
        let mut ticker = tokio::time::interval(POLL_INTERVAL);
        loop {
            for task in now.iter().flat_map(|state| self.of.tasks(state)).filter(|task| has_container(task)) {
                if known.insert(task.id) {
                    let (id, read) = (task.id, self.read(task, is_new, self.parts.clone()));
                    reading.spawn(async move { (id, read.await) });
                }
            }
            is_new = true;
            tokio::select! {
                Some(ended) = reading.join_next() => {
                    // Retry this task on the next scan.
                    if let Ok((id, Err(Missing::Unavailable(_)))) = ended {
                        known.remove(&id);
                    }
                    now = None;
                    continue;
                }
                Some(_) = next(&mut events) => {}
                _ = ticker.tick() => {}
            }
            now = self.context.api.state().ok();
        }
    }

    /// Reads one container's log to the end and sends it to `parts`.
    fn read(
        &self,
        task: Arc<Task>,
        is_new: bool,
        parts: mpsc::Sender<Bytes>,
    ) -> impl Future<Output = Result<(), Missing>> + Send + 'static {
        let (context, wanted, to_terminal) =
            (Arc::clone(&self.context), Arc::clone(&self.wanted), self.is_terminal);
        async move {
            let node = task.node_id.ok_or(Missing::Nothing)?;
            let options = task.spec.log_driver.iter().flat_map(|driver| driver.options.keys());
            // The driver's details can contain environment values.
            let has_details = wanted.details
                && !redact::is_needed(&context)
                && options.into_iter().any(|key| DRIVER_DETAILS.contains(&key.as_str()));
            let name = context.api.state().ok().and_then(|state| Some(state.node(node)?.name().to_owned()));
            let name = name.unwrap_or_else(|| node.to_string());
            let away = |why: &str| Missing::Unavailable(format!("node {name} is not available: {why:.300}"));
            let request = Request::builder()
                .uri(wanted.path(container_id(&task), has_details, is_new))
                .header(HOST, "docker");
            let request = request.body(body::full(Bytes::new())).map_err(|_| Missing::Nothing)?;
            // Use `LogsOf` for local tasks too, because they have logs even if this node has no
            // engine.
            let engine = EngineOf::LogsOf(node);
            let started = timeout(HEADERS_TIMEOUT, send_to(&context, engine, request)).await;
            let response =
                started.map_err(|_| away("request timed out"))?.map_err(|error| away(&error.message))?;
            match response.status() {
                StatusCode::OK => {}
                StatusCode::BAD_REQUEST => {
                    let message = remote::read_field(response.into_body(), "message").await;
                    return Err(away(&message.unwrap_or_else(|error| error.message)));
                }
                StatusCode::NOT_FOUND => {
                    let query = LogQuery { task: Some(task.id.to_string()), ..LogQuery::default() };
                    send_retained(&context, &wanted, query, to_terminal, &parts).await;
                    return Ok(());
                }
                _ => return Err(Missing::Nothing),
            }
            let mut lines = LogLines::new(LogFormat {
                from_terminal: task.spec.container.tty,
                to_terminal,
                has_time: wanted.timestamps,
                has_details,
                details: wanted.details.then(|| details(node, task.service_id, task.id)),
            });
            let (mut body, mut out) = (response.into_body(), BytesMut::with_capacity(PART_BYTES));
            let mut is_silent = true;
            loop {
                let frame = if wanted.follow {
                    body.frame().await
                } else {
                    timeout(IDLE_MAX, body.frame()).await.map_err(|_| away("log stream timed out"))?
                };
                let Some(frame) = frame else { break };
                let frame = frame.map_err(|error| away(&error.to_string()))?;
                let bytes = frame.data_ref().map(Bytes::as_ref).unwrap_or_default();
                is_silent &= bytes.is_empty();
                let mut steps = bytes.chunks(STEP_BYTES);
                while let Some(step) = steps.next() {
                    lines.push(step, &mut out).map_err(|_| Missing::Nothing)?;
                    if out.len() >= PART_BYTES || wanted.follow && steps.len() == 0 && !out.is_empty() {
                        parts.send(out.split().freeze()).await.map_err(|_| Missing::ClientGone)?;
                        out.reserve(PART_BYTES);
                    }
                }
            }
            lines.end(&mut out);
            if !out.is_empty() {
                parts.send(out.freeze()).await.map_err(|_| Missing::ClientGone)?;
            }
            // The engine does not follow a container that has not started yet, so retry later.
            if wanted.follow && is_silent && task.status.state < TaskState::Running {
                return Err(away("the task has not started"));
            }
            Ok(())
        }
    }
}

/// Sends the retained lines that match `query` and the request. Nodes that do not respond are
/// skipped, because most of them never had such lines.
async fn send_retained(
    context: &Context,
    wanted: &LogOptions,
    query: LogQuery,
    to_terminal: bool,
    parts: &mpsc::Sender<Bytes>,
) -> Option<()> {
    let is_excluded = |stream: &LogStream| match stream {
        LogStream::Stdout => !wanted.stdout,
        LogStream::Stderr => !wanted.stderr,
        LogStream::Health | LogStream::Notice => true,
    };
    let query = LogQuery {
        excluded_streams: LogStream::ALL.into_iter().filter(is_excluded).collect(),
        since: wanted.since.unwrap_or_default(),
        until: wanted.until,
        newest_first: wanted.tail.is_some(),
        ..query
    };
    let (mut events, mut known) = (log_search::run(context, query), BTreeSet::new());
    let (mut out, mut last, mut last_bytes) = (BytesMut::new(), Vec::new(), 0);
    'search: while let Ok(Some(event)) = timeout(RETAINED_TIMEOUT, events.next()).await {
        let LogEvent::Lines(lines) = event else { continue };
        for found in lines {
            if wanted.details && known.insert(found.source.task) {
                context.server.logged_tasks.add(&found);
            }
            encode_retained(&found, wanted, to_terminal, &mut out);
            match wanted.tail {
                Some(tail) if last.len() >= tail || last_bytes >= TAIL_BYTES_MAX => break 'search,
                Some(_) => {
                    last_bytes += out.len();
                    last.push(out.split());
                }
                None if out.len() >= PART_BYTES => parts.send(out.split().freeze()).await.ok()?,
                None => {}
            }
        }
    }
    for part in if wanted.tail.is_some() { last } else { vec![out] }.into_iter().rev() {
        if !part.is_empty() {
            parts.send(part.freeze()).await.ok()?;
        }
    }
    Some(())
}

fn encode_retained(found: &FoundLine, wanted: &LogOptions, to_terminal: bool, out: &mut BytesMut) {
    let FoundLine { node, source, line } = found;
    let time = if wanted.timestamps { clock::nanos_text(line.at) + " " } else { String::new() };
    let stream = 1 + u8::from(line.stream == LogStream::Stderr);
    let details = wanted.details.then(|| details(*node, source.service, source.task));
    let format = LogFormat { to_terminal, has_time: wanted.timestamps, details, ..LogFormat::default() };
    LogLines::new(format).line(stream, format!("{time}{}\n", line.text).as_bytes(), out);
}

/// Aborts a log reader task when dropped.
struct AbortOnDrop(tokio::task::JoinHandle<Result<(), Missing>>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Returns whether the task's container is starting, running or has run.
fn has_container(task: &Task) -> bool {
    !container_id(task).is_empty() && task.status.state >= TaskState::Starting
}

/// Returns the log attributes that clients use to identify a line's task.
fn details(node: NodeId, service: ServiceId, task: TaskId) -> BTreeMap<String, String> {
    [
        ("com.docker.swarm.node.id", node.to_string()),
        ("com.docker.swarm.service.id", service.to_string()),
        ("com.docker.swarm.task.id", task.to_string()),
    ]
    .map(|(key, value)| (key.to_owned(), value))
    .into()
}

/// Waits for the next event. Returns `None` immediately if there is no stream, which disables the
/// caller's `select!` branch.
async fn next(events: &mut Option<shoal_actors::api::EventStream>) -> Option<()> {
    let stream = events.as_mut()?;
    if let Err(tokio::sync::broadcast::error::RecvError::Closed) = stream.recv().await {
        *events = None;
    }
    Some(())
}

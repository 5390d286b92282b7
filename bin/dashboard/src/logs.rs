//! Logs of a service or task: the viewer, its event stream and the download.
//!
//! Logs are read through the Docker API as the requesting user. The API sends each task's lines
//! separately, so they are merged by their timestamps: in the browser while following, and here for
//! a download.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use hyper::header::{CONTENT_DISPOSITION, HeaderValue};
use hyper::{Request, StatusCode};
use serde::Serialize;
use shoal_api::extension::{Context, HttpError, Query, escape, resolve_service, resolve_task};
use shoal_api_types::frames;
use shoal_model::{ServiceId, Task};
use shoal_state::store::State;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::sse::{event, produce};
use crate::ui::{Html, link_button, markup};
use crate::visit::Visit;
use crate::{revisions, secure_response};

/// Maximum frame size, large enough for any log line.
const FRAME_BYTES_MAX: usize = 1 << 20;
/// Length at which a displayed line is truncated.
const LINE_BYTES_MAX: usize = 2_000;
/// Number of past lines that the viewer loads, divided among the tasks.
const VIEWER_LINES: usize = 2_000;
/// Number of past lines that a search or a download reads, divided among the tasks.
const SEARCH_LINES: usize = 100_000;
/// Minimum number of past lines that are read per task.
const TASK_LINES_MIN: usize = 10;
/// A download is merged in memory. Beyond this size, its oldest lines are dropped.
const DOWNLOAD_BYTES_MAX: usize = 16 << 20;
/// Number of characters of a task's ID in the label of a line.
const SHORT_ID_CHARS: usize = 6;
/// Maximum number of tasks that the viewer offers for selection.
const SELECTOR_TASKS_MAX: usize = 100;
/// The stream number of standard error in a frame.
const STDERR: u8 = 2;
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// Renders the log viewer. `kind` is `service` or `task`.
pub(crate) fn viewer(visit: &Visit, kind: &str, id: &str) -> Html {
    let selected = match visit.parameter("task") {
        "" => format!("{kind}={id}"),
        task => format!("task={}", escape(task)),
    };

    // The search covers only the services that the user can see.
    let older = if kind == "service" && resolve_service(&visit.state, id).is_err() {
        Html::default()
    } else {
        link_button("Older logs", &format!("/ui/log-search?{selected}"), false)
    };
    markup!(
        r#"<section class="panel" aria-label="Logs">
          <header>
            <form role="search" class="actions">
              <input type="hidden" name="tab" value="{6}">
              <input type="search" name="q" value="{0}" placeholder="Search" aria-label="Search">{5}
            </form>
            {7}
            <a class="button" href="/ui/logs/download?{4}&amp;q={3}" download>Download</a>
          </header>
          <pre id="log" role="log" tabindex="0" aria-label="Log lines" data-log="/ui/logs?{1}={2}" data-static></pre>
        </section>"#,
        visit.parameter("q"),
        kind,
        id,
        escape(visit.parameter("q")),
        selected,
        id.parse().ok().filter(|_| kind == "service").map(|id| task_selector(visit, id)).unwrap_or_default(),
        visit.parameter("tab"),
        older,
    )
}

/// Returns a list of the service's newest tasks.
fn task_selector(visit: &Visit, service: ServiceId) -> Html {
    let mut tasks: Vec<_> = visit.state.tasks_of_service(service).collect();
    tasks.sort_by_key(|task| (!task.is_live(), task.slot, std::cmp::Reverse(task.meta.created_at)));
    let option = |task: &&Arc<Task>| {
        let id = task.id.to_string();
        let label = format!("{} {id:.SHORT_ID_CHARS$}, {}", task.slot_name(), task.status.state.as_str());
        let selected = if id == visit.parameter("task") { " selected" } else { "" };
        markup!(r#"<option value="{}"{}>{}</option>"#, id, selected, label)
    };
    markup!(
        r#"<select name="task" aria-label="Task"><option value="">All tasks</option>{}</select>"#,
        tasks.iter().take(SELECTOR_TASKS_MAX).map(option).collect::<Html>()
    )
}

/// `GET /ui/logs?service|task&q`: follows the log lines that contain `q`.
pub(crate) async fn open(context: Arc<Context>, query: &Query) -> Result<mpsc::Receiver<Bytes>, HttpError> {
    let mut reader = LogReader::open(&context, query, true).await?;
    Ok(produce(context, async move |messages| {
        while let Ok(Some(lines)) = reader.next().await {
            if !lines.is_empty() && messages.send(event("log", &lines)).await.is_err() {
                return;
            }
        }
    }))
}

/// `GET /ui/logs/download?service|task&q`: returns the log lines that contain `q`, in time order.
pub(crate) async fn download(
    Extension(context): Extension<Arc<Context>>,
    query: Query,
) -> Result<Response, HttpError> {
    let mut reader = LogReader::open(&context, &query, false).await?;
    let mut merged = Merged::default();
    let read = async {
        while let Some(lines) = reader.next().await? {
            lines.into_iter().for_each(|line| merged.insert(line));
        }
        Ok::<_, HttpError>(())
    };
    let timed_out =
        |_| HttpError::unavailable("failed to read the logs in time: download one task's log instead");
    timeout(DOWNLOAD_TIMEOUT, read).await.map_err(timed_out)??;
    let mut response = secure_response(StatusCode::OK, "text/plain; charset=utf-8", merged.into_text());
    if let Ok(value) = HeaderValue::try_from(format!("attachment; filename=\"{}.log\"", escape(&reader.name)))
    {
        response.headers_mut().insert(CONTENT_DISPOSITION, value);
    }
    Ok(response)
}

/// The newest log lines in time order.
#[derive(Default)]
struct Merged {
    /// Lines by time and order of arrival.
    lines: BTreeMap<(String, usize), String>,
    bytes: usize,
    dropped: usize,
}

impl Merged {
    fn insert(&mut self, line: LogLine) {
        let text = format!("{} {} | {}\n", line.time, line.label(), line.text);
        self.bytes += text.len();
        self.lines.insert((line.time, self.lines.len() + self.dropped), text);
        while self.bytes > DOWNLOAD_BYTES_MAX
            && let Some((_, oldest)) = self.lines.pop_first()
        {
            self.bytes -= oldest.len();
            self.dropped += 1;
        }
    }

    fn into_text(self) -> String {
        let notice = (self.dropped > 0).then(|| format!("{} older lines were omitted\n", self.dropped));
        notice.into_iter().chain(self.lines.into_values()).collect()
    }
}

#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct LogLine {
    /// RFC 3339 in UTC with nine decimals, which sorts as text. Empty for a notice from the API,
    /// and for the line of a plain process.
    time: String,
    /// Name of the task that wrote the line, such as `web.1`.
    task: String,
    /// ID of that task.
    id: String,
    /// Distinguishes the tasks of one slot by short ID and revision, such as `k3x9ab canary r5`.
    origin: String,
    is_stderr: bool,
    text: String,
}

impl LogLine {
    /// Parses a line of the form `[TIME] com.docker.swarm.task.id=ID,… TEXT`.
    fn parse(line: &str) -> Self {
        let parse = || {
            let timed = line.split_once(' ').and_then(|(time, rest)| Some((time.strip_suffix('Z')?, rest)));
            let time = timed.map(|(time, _)| time.split_once('.').unwrap_or((time, "")));
            let time = time.map(|(seconds, fraction)| format!("{seconds:.19}.{fraction:0<9.9}Z"));
            let rest = timed.map_or(line, |(_, rest)| rest);
            let (details, text) = rest.split_once(' ')?;
            let id = details.split(',').find_map(|pair| pair.strip_prefix("com.docker.swarm.task.id="))?;
            Some((time.unwrap_or_default(), id.to_owned(), text))
        };
        let (time, id, text) = parse().unwrap_or((String::new(), String::new(), line));
        Self { time, id, text: text.trim_end_matches(['\r', '\n']).to_owned(), ..Self::default() }
    }

    /// Describes the line's task. One that no longer exists is named by its short ID.
    fn identify(&mut self, state: &State) {
        let short_id: String = self.id.chars().take(SHORT_ID_CHARS).collect();
        let Some(task) = self.id.parse().ok().and_then(|id| state.task(id)) else {
            self.task = short_id;
            return;
        };
        self.task = task.slot_name();
        self.origin = format!("{short_id} {}", revisions::release(state, task).1).trim_end().to_owned();
    }

    fn label(&self) -> String {
        let parts = [self.task.as_str(), &self.origin, if self.is_stderr { "stderr" } else { "" }];
        parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ")
    }
}

/// Extracts lines from a log response of the Docker API.
struct LogReader {
    context: Arc<Context>,
    /// Name of the service or task.
    name: String,
    body: Body,
    buffer: BytesMut,
    /// Whether the containers have a TTY, so that the response is plain text instead of frames.
    is_raw: bool,
    /// Whether lines are for the viewer, which shows them without escape sequences.
    is_following: bool,
    /// The text that lines must contain, in lowercase.
    search: String,
}

impl LogReader {
    async fn open(context: &Arc<Context>, query: &Query, is_following: bool) -> Result<Self, HttpError> {
        let (state, service) = (context.api.state()?, query.get("service").unwrap_or_default());
        let (path, name, is_raw, task_count) = match query.get("task") {
            Some(id) => {
                let task = resolve_task(&state, id)?;
                (format!("/tasks/{}", task.id), task.slot_name(), task.spec.container.tty, 1)
            }
            // The deployers of a stack may read its build logs, although they cannot see that service.
            None if state.sources().iter().any(|it| it.service_name() == service) => {
                (format!("/services/{service}"), service.to_owned(), false, 1)
            }
            None => {
                let service = resolve_service(&state, service)?;
                let (spec, count) = (&service.spec, state.count_tasks_of_service(service.id));
                (format!("/services/{}", service.id), spec.name.clone(), spec.task.container.tty, count)
            }
        };
        let search = query.get("q").unwrap_or_default().to_lowercase();
        let lines = if is_following && search.is_empty() { VIEWER_LINES } else { SEARCH_LINES };
        let tail = (lines / task_count.max(1)).max(TASK_LINES_MIN);
        // The logs of plain processes have no timestamps.
        let has_times = !state.nodes().all(|node| node.runs_processes());
        let options = format!("timestamps={has_times}&follow={is_following}&tail={tail}");
        let url = format!("{path}/logs?stdout=1&stderr=1&details=1&{options}");
        let request =
            Request::get(url).body(Body::empty()).map_err(|error| HttpError::internal(error.to_string()))?;
        let mut response = context.send(request).await;
        if !response.status().is_success() {
            let error = response.extensions_mut().remove::<HttpError>();
            return Err(error.unwrap_or_else(|| HttpError {
                status: response.status(),
                message: "failed to read the logs".to_owned(),
            }));
        }
        let (context, body) = (Arc::clone(context), response.into_body());
        Ok(Self { context, name, body, buffer: BytesMut::new(), is_raw, is_following, search })
    }

    /// Returns the matching lines of the next chunk, or `None` at the end of the log.
    async fn next(&mut self) -> Result<Option<Vec<LogLine>>, HttpError> {
        let failed = |error: &dyn std::error::Error| {
            HttpError::unavailable(format!("failed to read the logs: {error}"))
        };
        let Some(frame) = self.body.frame().await else { return Ok(None) };
        self.buffer
            .extend_from_slice(&frame.map_err(|error| failed(&error))?.into_data().unwrap_or_default());
        let state = self.context.api.state()?;
        let mut lines = Vec::new();
        while let Some((stream, bytes)) = self.split_line().map_err(|error| failed(&error))? {
            let mut line = LogLine::parse(&String::from_utf8_lossy(&bytes));
            line.is_stderr = stream == STDERR;
            line.identify(&state);
            if [&line.text, &line.label()].iter().any(|text| text.to_lowercase().contains(&self.search)) {
                lines.push(if self.is_following {
                    LogLine { text: plain(&line.text), ..line }
                } else {
                    line
                });
            }
        }
        Ok(Some(lines))
    }

    /// Returns the next line with its stream number, which is 0 for the output of a TTY.
    fn split_line(&mut self) -> Result<Option<(u8, BytesMut)>, frames::Malformed> {
        if !self.is_raw {
            return frames::next(&mut self.buffer, FRAME_BYTES_MAX);
        }
        let end = self.buffer.iter().position(|byte| *byte == b'\n').map(|at| at + 1);
        let end = end.or_else(|| (self.buffer.len() > FRAME_BYTES_MAX).then_some(self.buffer.len()));
        Ok(end.map(|end| (0, self.buffer.split_to(end))))
    }
}

/// Strips escape sequences and control characters, and truncates long lines.
pub(crate) fn plain(text: &str) -> String {
    let mut plain = String::new();
    let mut chars = text.trim_end_matches(['\r', '\n']).chars().peekable();
    while let Some(ch) = chars.next() {
        if ch == '\u{1b}' {
            match chars.next() {
                // CSI sequence (colors, cursor movement), which ends with a letter.
                Some('[') => {
                    while chars.next_if(|ch| !ch.is_ascii_alphabetic()).is_some() {}
                    chars.next();
                }
                // OSC sequence (titles, links), which ends with BEL or a two-character escape
                // sequence.
                Some(']') => while chars.next_if(|ch| !matches!(ch, '\u{7}' | '\u{1b}')).is_some() {},
                _ => {}
            }
        } else if !ch.is_control() || ch == '\t' {
            plain.push(ch);
        }
        if plain.len() >= LINE_BYTES_MAX {
            return plain + "…";
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn line_without_a_timestamp_keeps_its_task() {
        let line = LogLine::parse("com.docker.swarm.task.id=t1 started\n");
        assert_eq!(line, LogLine { id: "t1".into(), text: "started".into(), ..LogLine::default() });
    }

    #[test]
    fn lines_of_different_tasks_are_merged_by_time() {
        let mut merged = Merged::default();
        for (time, text) in [("02Z", "d"), ("01.5Z", "b"), ("01.5Z", "c"), ("01.25Z", "a")] {
            merged.insert(LogLine::parse(&format!(
                "2026-01-01T00:00:{time} com.docker.swarm.task.id=1 {text}\n"
            )));
        }
        let text = merged.into_text();
        assert_eq!(text.lines().filter_map(|line| line.chars().last()).collect::<String>(), "abcd");
        assert!(text.starts_with("2026-01-01T00:00:01.250000000Z "), "{text}");
    }

    #[test]
    fn label_has_short_id_of_removed_task_and_marks_stderr() {
        let line = LogLine::parse("2026-01-01T00:00:01Z com.docker.swarm.task.id=abcdefghij oops");
        let mut line = LogLine { is_stderr: true, ..line };
        line.identify(&State::default());
        assert_eq!(line.label(), "abcdef stderr");
    }

    #[test]
    fn escape_sequences_are_stripped() {
        assert_eq!(plain("\u{1b}[1;31merror\u{1b}[0m: no\tfile\r\n"), "error: no\tfile");
        assert_eq!(plain("\u{1b}]0;title\u{7}a\u{1b}]8;;http://x\u{1b}\\b"), "ab");
        assert_eq!(plain("\u{1b}"), "");
    }

    proptest! {
        #[test]
        fn plain_text_is_bounded_and_has_no_control_characters(text: String) {
            let plain = plain(&text);
            prop_assert!(plain.chars().all(|ch| !ch.is_control() || ch == '\t'));
            prop_assert!(plain.len() <= LINE_BYTES_MAX + 8);
        }
    }
}

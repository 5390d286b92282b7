//! Interactive shell in a task's container.
//!
//! The terminal is emulated on the server: the browser receives rows of text and sends keystrokes.
//! A shell ends when its event stream closes.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use bytes::{Buf as _, Bytes};
use hyper::body::Incoming;
use hyper::header::{CONNECTION, CONTENT_TYPE, HOST, UPGRADE};
use hyper::upgrade::Upgraded;
use hyper::{Method, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use shoal_api::extension::{
    Context, EngineOf, HttpError, Query, escape, read_body, read_field, resolve_task, send_to,
};
use shoal_model::{AuditKind, ObjectId, Task};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::emulator::Emulator;
use super::sse::event;
use super::terminal::Size;
use super::{owner, random_id};

/// Maximum number of concurrent shells.
const SHELLS_MAX: usize = 32;
/// Maximum number of shells per user, so that one user cannot take all of them.
const SHELLS_PER_USER: usize = 8;
/// Maximum size of one input request, large enough for pasted text.
const KEYS_BYTES_MAX: usize = 64 << 10;
/// Maximum number of input requests queued for a slow container.
const QUEUE: usize = 64;
/// A shell is closed after this long without input.
const IDLE_MAX: Duration = Duration::from_secs(1_800);
/// Delay for batching output into one screen update.
const BATCH_DELAY: Duration = Duration::from_millis(15);
/// Timeout for requests to the container engine.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout between the GET of a shell's event stream and the POST that starts the shell.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Size of the read buffer for container output.
const OUTPUT_BYTES: usize = 4 << 10;
/// If emulating one chunk of output takes longer than this, the output is treated as malicious and
/// the shell is throttled.
const THROTTLE_THRESHOLD: Duration = Duration::from_millis(20);
/// Timeout for sending the first and the final messages to the browser.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Prefix of the OSC escape sequence in which a shell reports its Unix session ID. Terminals do not
/// display it.
const SESSION_PREFIX: &str = "\x1b]7777;";
/// Part of the engine's error message for a missing executable.
const NOT_FOUND: &str = "executable file not found";
/// Script that reports the session ID, then executes `bash` if available and `sh` otherwise.
const START_SCRIPT: &str =
    r"printf '\033]7777;%s\007' $$; if command -v bash >/dev/null 2>&1; then exec bash; fi; exec sh";
/// Script that kills all processes in the session given as `$0`. The container engine does not stop
/// them when the exec connection closes.
const KILL_SCRIPT: &str = r#"for signal in HUP KILL; do
  for process in /proc/[0-9]*; do
    read -r line < "$process/stat" || continue
    set -- ${line##*) }
    if [ "$4" = "$0" ]; then kill -s $signal "${process#/proc/}"; fi
  done 2>/dev/null
  sleep 1
done"#;

/// The open shells, by shell ID.
#[derive(Debug, Clone, Default)]
pub(crate) struct Shells(Arc<Mutex<BTreeMap<String, Input>>>);

#[derive(Debug, Clone)]
struct Input {
    /// Only the user who opened a shell can type into it.
    owner: Option<String>,
    keys: mpsc::Sender<Bytes>,
}

/// Guard that unregisters a shell when dropped.
struct Registration {
    context: Arc<Context>,
    shells: Shells,
    id: String,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.shells.0.lock().remove(&self.id);
    }
}

/// `POST /ui/shell?id`: sends raw terminal input. The first request, which may be empty, starts the
/// shell.
pub(super) async fn keys(
    Extension(context): Extension<Arc<Context>>,
    State(shells): State<Shells>,
    query: Query,
    body: Body,
) -> Result<StatusCode, HttpError> {
    let keys = read_body(body, KEYS_BYTES_MAX).await?;
    let shell = shells.0.lock().get(query.get("id").unwrap_or_default()).cloned();
    let shell = shell.filter(|shell| shell.owner == owner(&context));
    let shell = shell.ok_or_else(|| HttpError::not_found("the shell session has ended"))?;
    let busy = |_| HttpError::unavailable("the container is not accepting input");
    shell.keys.try_send(keys).map_err(busy)?;
    Ok(StatusCode::NO_CONTENT)
}

/// `GET /ui/shell?task&rows&columns`: streams a shell ID, followed by screen updates once a POST to
/// that ID starts the shell. The GET alone runs nothing in the container.
pub(super) async fn open(
    context: Arc<Context>,
    shells: &Shells,
    query: &Query,
) -> Result<mpsc::Receiver<Bytes>, HttpError> {
    let state = context.api.state()?;
    let task = resolve_task(&state, query.get("task").unwrap_or_default())?;
    context.require_exec(&state, &task)?;
    let location = ContainerLocation::of(&context, &task)?;
    let size = |name, default: u16, (min, max): (u16, u16)| {
        query.get(name).and_then(|text| text.parse().ok()).unwrap_or(default).clamp(min, max)
    };
    let size = Size {
        rows: size("rows", 24, (Size::MIN.rows, Size::MAX.rows)),
        columns: size("columns", 80, (Size::MIN.columns, Size::MAX.columns)),
    };
    let (typed, keys) = mpsc::channel(QUEUE);
    let id = random_id(&context);
    let registration = {
        let mut open = shells.0.lock();
        let owner = owner(&context);
        let own = open.values().filter(|shell| shell.owner.is_some() && shell.owner == owner).count();
        if open.len() >= SHELLS_MAX || own >= SHELLS_PER_USER {
            return Err(HttpError::unavailable(format!(
                "too many open shells (maximum {SHELLS_MAX}, and {SHELLS_PER_USER} per user): close one first"
            )));
        }
        open.insert(id.clone(), Input { owner, keys: typed });
        Registration { context, shells: shells.clone(), id }
    };
    // Buffer only one message, since a screen update can exceed a megabyte.
    let (messages, queue) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut shell = Shell { keys, messages, session: None };
        tokio::select! {
            biased;
            () = registration.context.stopped() => return,
            () = shell.serve(&registration, &task, &location, size) => {}
        }
        let session = shell.session;
        // Ends the event stream without waiting for the cleanup.
        drop(shell);
        if let Some(session) = session
            && let Err(error) = location.kill_session(&registration.context, session).await
        {
            tracing::info!(
                error = error.message,
                "failed to stop shell processes, which may still be running in the container"
            );
        }
    });
    Ok(queue)
}

/// A container's ID and the engine that runs it.
struct ContainerLocation {
    engine: EngineOf,
    container: String,
}

impl ContainerLocation {
    fn of(context: &Context, task: &Task) -> Result<Self, HttpError> {
        let container = task.status.container.as_ref().map(|container| escape(&container.container_id));
        let found = task.node_id.zip(container.filter(|container| !container.is_empty()));
        let (node, container) =
            found.ok_or_else(|| HttpError::conflict(format!("{} has no container yet", task.slot_name())))?;
        let is_local = context.api.local().node_id == Some(node);
        Ok(Self { engine: if is_local { EngineOf::ThisNode } else { EngineOf::Node(node) }, container })
    }

    /// Creates an exec instance and returns its ID.
    async fn create_exec(&self, context: &Context, exec_config: &Value) -> Result<String, HttpError> {
        let path = format!("/containers/{}/exec", self.container);
        let created = call_engine(context, self.engine, &path, exec_config, false).await?;
        Ok(escape(&read_field(created.into_body(), "Id").await?))
    }

    /// Starts a shell and returns the upgraded HTTP connection that carries its input and output.
    async fn start_shell(&self, context: &Context, size: Size) -> Result<Upgraded, HttpError> {
        context.confirm_user().await?;
        let exec_config = json!({
            "AttachStdin": true, "AttachStdout": true, "AttachStderr": true, "Tty": true,
            "Env": ["TERM=xterm"],
            "Cmd": ["sh", "-c", START_SCRIPT],
        });
        let id = self.create_exec(context, &exec_config).await?;
        let start = json!({ "Detach": false, "Tty": true });
        let started = call_engine(context, self.engine, &format!("/exec/{id}/start"), &start, true).await?;
        let failed = |error| HttpError::unavailable(format!("failed to start shell: {error}"));
        let stream = hyper::upgrade::on(started).await.map_err(failed)?;
        // Engines before version 23 do not accept a size at start. Ignore errors: if the image has
        // no shell, the exec has already ended and the stream contains the reason.
        let path = format!("/exec/{id}/resize?h={}&w={}", size.rows, size.columns);
        let _ = call_engine(context, self.engine, &path, &Value::Null, false).await;
        Ok(stream)
    }

    /// Kills all processes in the shell's session.
    async fn kill_session(&self, context: &Context, session: u32) -> Result<(), HttpError> {
        let exec_config = json!({ "Cmd": ["sh", "-c", KILL_SCRIPT, session.to_string()] });
        let id = self.create_exec(context, &exec_config).await?;
        let start = json!({ "Detach": true });
        call_engine(context, self.engine, &format!("/exec/{id}/start"), &start, false).await.map(drop)
    }
}

async fn call_engine(
    context: &Context,
    engine: EngineOf,
    path: &str,
    content: &Value,
    upgrades: bool,
) -> Result<Response<Incoming>, HttpError> {
    let mut request = Request::builder().method(Method::POST).uri(path).header(HOST, "docker");
    if upgrades {
        request = request.header(CONNECTION, "Upgrade").header(UPGRADE, "tcp");
    }
    let text = if content.is_null() { String::new() } else { content.to_string() };
    let request = request.header(CONTENT_TYPE, "application/json").body(Body::from(text));
    let request = request.map_err(|error| HttpError::internal(error.to_string()))?;
    let result = timeout(ENGINE_TIMEOUT, send_to(context, engine, request)).await;
    let response =
        result.map_err(|_| HttpError::unavailable("request to the container engine timed out"))??;
    if response.status().is_success() || response.status() == StatusCode::SWITCHING_PROTOCOLS {
        return Ok(response);
    }
    let status = response.status();
    let message = read_field(response.into_body(), "message").await;
    let message = message.unwrap_or_else(|_| "the container engine rejected the request".to_owned());
    Err(HttpError { status, message })
}

/// A shell connected to a browser.
struct Shell {
    keys: mpsc::Receiver<Bytes>,
    messages: mpsc::Sender<Bytes>,
    /// The shell's session ID in the container, while it is running.
    session: Option<u32>,
}

impl Shell {
    /// Waits for the request that starts the shell, runs it, and reports why it ended.
    async fn serve(
        &mut self,
        Registration { context, id, .. }: &Registration,
        task: &Task,
        location: &ContainerLocation,
        size: Size,
    ) {
        self.send(event("shell", id), SEND_TIMEOUT).await;
        let Ok(Some(typed)) = timeout(START_TIMEOUT, self.keys.recv()).await else { return };
        let run = async {
            let failed = |error: io::Error| format!("the terminal emulator failed: {error}");
            let emulator = Emulator::start(size).map_err(failed)?;
            let stream = location.start_shell(context, size).await.map_err(|error| error.message)?;
            context
                .record_audit_entry(
                    AuditKind::Exec,
                    ObjectId::Service(task.service_id),
                    format!("opened a shell in {}", task.slot_name()),
                )
                .await;
            self.run(TokioIo::new(stream), emulator, typed).await.map_err(failed)
        };
        let reason = run.await.map_or_else(|error| error, str::to_owned);
        self.send(event("gone", &reason), SEND_TIMEOUT).await;
    }

    /// Returns whether the browser accepted the message in time.
    async fn send(&self, message: Bytes, within: Duration) -> bool {
        self.messages.send_timeout(message, within).await.is_ok()
    }

    async fn send_screen(&self, emulator: &mut Emulator, within: Duration) -> io::Result<bool> {
        let message = [b"event: screen\ndata: ", &emulator.changes().await?[..], b"\n\n"].concat();
        Ok(self.send(message.into(), within).await)
    }

    /// Runs until the shell ends, is idle for too long, or the browser disconnects. Returns the
    /// reason.
    async fn run(
        &mut self,
        stream: TokioIo<Upgraded>,
        mut emulator: Emulator,
        mut typed: Bytes,
    ) -> io::Result<&'static str> {
        let (mut output, mut input) = tokio::io::split(stream);
        let (mut buffer, mut first_output) = (vec![0; OUTPUT_BYTES], Vec::new());
        let mut idle_at = Instant::now() + IDLE_MAX;
        // Time of the next screen update, if one is pending.
        let mut show_at = None;
        loop {
            tokio::select! {
                () = self.messages.closed() => break,
                () = sleep_until(idle_at) => break,
                read = output.read(&mut buffer) => {
                    let Ok(count @ 1..) = read else {
                        self.session = None;
                        break;
                    };
                    if self.session.is_none() && first_output.len() < OUTPUT_BYTES {
                        first_output.extend_from_slice(&buffer[..count]);
                        self.session = session_of(&first_output);
                    }
                    let started = Instant::now();
                    let response = emulator.process(&buffer[..count]).await?;
                    if typed.is_empty() {
                        typed = response.into();
                    }
                    show_at.get_or_insert_with(|| Instant::now() + BATCH_DELAY);
                    if started.elapsed() > THROTTLE_THRESHOLD {
                        sleep(started.elapsed() * 4).await;
                    }
                }
                Some(next) = self.keys.recv(), if typed.is_empty() => {
                    idle_at = Instant::now() + IDLE_MAX;
                    typed = next;
                }
                written = input.write(&typed), if !typed.is_empty() => match written {
                    Ok(count @ 1..) => typed.advance(count),
                    _ => break,
                },
                () = sleep_until(show_at.unwrap_or(idle_at)), if show_at.is_some() => {
                    show_at = None;
                    if !self.send_screen(&mut emulator, IDLE_MAX).await? {
                        break;
                    }
                }
            }
        }
        self.send_screen(&mut emulator, SEND_TIMEOUT).await?;
        let has_no_shell =
            self.session.is_none() && String::from_utf8_lossy(&first_output).contains(NOT_FOUND);
        Ok(if has_no_shell { "the image has no shell" } else { "the shell session has ended" })
    }
}

/// Parses the session ID that a shell reports at the start of its output.
fn session_of(output: &[u8]) -> Option<u32> {
    let text = String::from_utf8_lossy(output);
    let (_, rest) = text.split_once(SESSION_PREFIX)?;
    rest.split_once('\u{7}')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_id_is_parsed_from_shell_output() {
        assert_eq!(session_of(b"\x1b]7777;4"), None);
        assert_eq!(session_of(b"\x1b]7777;42\x07/ # "), Some(42));
        assert_eq!(session_of(b"OCI runtime exec failed"), None);
    }
}

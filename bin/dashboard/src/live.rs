//! Live dashboard updates: server-sent events that carry the changed elements of an open page.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE};
use parking_lot::Mutex;
use shoal_actors::api::EventStream;
use shoal_api::extension::{Context, HttpError, Query, RequestPath, follow_logs, streaming_body};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc;
use tokio::time::{Instant, interval_at, sleep};

use super::log_lines::LogReader;
use super::parts::Shown;
use super::view::{View, is_not_found};

/// Maximum number of messages buffered for a slow browser.
const QUEUE: usize = 4;
/// Delay for batching a burst of commits into one update.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// Rate limit for rendering. A render that takes time `t` adds `t * COOLDOWN_FACTOR` to a cooldown
/// that all open pages share, which leaves CPU time for other requests.
const COOLDOWN_FACTOR: u32 = 8;
/// Maximum cooldown that a single render can add.
const COOLDOWN_MAX: Duration = Duration::from_secs(1);
/// Renders are delayed only once the remaining cooldown exceeds this value, so that occasional
/// changes appear immediately on all pages.
const COOLDOWN_BURST: Duration = Duration::from_millis(500);
/// End of the shared render cooldown.
static COOLDOWN_END: Mutex<Option<Instant>> = Mutex::new(None);
/// Number of past log lines that a page shows initially.
const LOG_LINES: &str = "100";

/// Streams updates for an open page. The `of` query parameter is the page's path, and `index` is
/// the Raft index of the state that the browser already shows.
///
/// # Errors
/// 404 if there is no such page.
pub(super) async fn stream(
    Extension(context): Extension<Arc<Context>>,
    query: Query,
) -> Result<Response, HttpError> {
    let of = query.get("of").unwrap_or("/ui/");
    let (path, parameters) = of.split_once('?').unwrap_or((of, ""));
    let view = View::at(&RequestPath::parse(path)?, &Query::parse(Some(parameters))?)
        .ok_or_else(HttpError::no_route)?;
    let index = query.get("index").and_then(|index| index.parse().ok());
    let (messages, queue) = mpsc::channel(QUEUE);
    let page = LivePage { context, view, messages, shown: Shown::default() };
    tokio::spawn(page.run(index));
    Ok(event_stream(queue))
}

/// Returns a response that streams the server-sent events from `queue`.
pub(super) fn event_stream(queue: mpsc::Receiver<Bytes>) -> Response {
    ([(CONTENT_TYPE, "text/event-stream"), (CACHE_CONTROL, "no-store")], streaming_body(queue))
        .into_response()
}

struct LivePage {
    context: Arc<Context>,
    view: View,
    messages: mpsc::Sender<Bytes>,
    shown: Shown,
}

impl LivePage {
    /// Sends updates until the browser disconnects or the node stops.
    async fn run(mut self, index: Option<u64>) {
        let context = Arc::clone(&self.context);
        let messages = self.messages.clone();
        tokio::select! {
            biased;
            () = context.stopped() => {}
            () = messages.closed() => {}
            () = self.follow(index) => {}
        }
    }

    async fn follow(&mut self, index: Option<u64>) {
        let Ok(mut events) = self.context.api.events() else { return };
        let mut log = match &self.view {
            View::Service(name) => follow_logs(&self.context, name, LOG_LINES)
                .ok()
                .map(|parts| LogReader::new(parts, Arc::clone(&self.context.api))),
            _ => None,
        };
        // If the browser already shows the current state, skip the initial patch.
        let is_up_to_date = self.context.api.state().is_ok_and(|state| Some(state.applied()) == index);
        let Some((mut message, mut should_continue)) = self.next_update().await else { return };
        if is_up_to_date && should_continue {
            message = Bytes::from_static(b":\n\n");
        }
        let period = self.view.refresh_interval();
        let mut ticker = interval_at(Instant::now() + period, period);
        loop {
            if self.messages.send(message).await.is_err() || !should_continue {
                return;
            }
            tokio::select! {
                changed = changed(&mut events) => match changed {
                    false => return,
                    true => sleep(BATCH_DELAY).await,
                },
                _ = ticker.tick() => {}
                lines = LogReader::next(&mut log) => {
                    message = event("log", &lines);
                    continue;
                }
            }
            while events.try_recv().is_ok() {}
            let Some(next_update) = self.next_update().await else { return };
            (message, should_continue) = next_update;
        }
    }

    /// Waits for the cooldown, then renders the page. Returns the message for the browser and
    /// whether the stream continues, or `None` if this node can no longer render the page.
    async fn next_update(&mut self) -> Option<(Bytes, bool)> {
        // Other pages may extend the cooldown during the sleep.
        while let Some(remaining_cooldown) = remaining_cooldown()
            .checked_sub(COOLDOWN_BURST)
            .filter(|remaining_cooldown| !remaining_cooldown.is_zero())
        {
            sleep(remaining_cooldown).await;
        }
        let started = Instant::now();
        let next_update = self.render();
        let mut cooldown_end = COOLDOWN_END.lock();
        let from = cooldown_end.map_or(started, |until| until.max(started));
        *cooldown_end = Some(from + (started.elapsed() * COOLDOWN_FACTOR).min(COOLDOWN_MAX));
        next_update
    }

    fn render(&mut self) -> Option<(Bytes, bool)> {
        let state = self.context.api.state().ok()?;
        match self.view.render(&self.context, &state) {
            Ok(page) => {
                let patch = self.shown.diff(&page.lists);
                // An empty SSE comment serves as a keep-alive.
                let is_unchanged = patch.is_empty();
                Some((if is_unchanged { Bytes::from_static(b":\n\n") } else { event("patch", &patch) }, true))
            }
            // The browser closes the stream and reports that the object was removed.
            Err(error) if is_not_found(&error) => Some((event("gone", &error.message), false)),
            Err(_) => None,
        }
    }
}

/// Returns the remaining shared cooldown.
fn remaining_cooldown() -> Duration {
    COOLDOWN_END.lock().map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()))
}

/// Waits for the next commit. Returns `false` if the event stream has closed.
async fn changed(events: &mut EventStream) -> bool {
    !matches!(events.recv().await, Err(RecvError::Closed))
}

/// Encodes a server-sent event. Compact JSON has no line breaks, so one `data:` line suffices.
pub(super) fn event(name: &str, data: &(impl serde::Serialize + ?Sized)) -> Bytes {
    let data = serde_json::to_string(data).unwrap_or_default();
    format!("event: {name}\ndata: {data}\n\n").into()
}

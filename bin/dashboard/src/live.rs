//! Live dashboard updates: server-sent events that carry the changed elements of an open page.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use parking_lot::Mutex;
use shoal_actors::api::EventStream;
use shoal_api::extension::{Context, HttpError, Query};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::sse::{KEEP_ALIVE, event, produce};
use crate::ui::Shown;
use crate::visit::{LastLines, Visit};
use crate::{owner, routes};

/// Delay for batching a burst of commits into one update.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// Rate limit for rendering. A render that takes time `t` adds `t * COOLDOWN_FACTOR` to a cooldown
/// that all open pages of a user share, which leaves CPU time for other requests.
const COOLDOWN_FACTOR: u32 = 8;
/// Maximum cooldown that a single render can add.
const COOLDOWN_MAX: Duration = Duration::from_secs(1);
/// Renders are delayed only once the remaining cooldown exceeds this value, so that occasional
/// changes appear immediately on all pages.
const COOLDOWN_BURST: Duration = Duration::from_millis(500);
/// The end of each [`owner`]'s render cooldown.
static COOLDOWN_ENDS: Mutex<BTreeMap<Option<String>, Instant>> = Mutex::new(BTreeMap::new());

/// `GET /ui/live?of&index`: streams updates for an open page. `of` is the page's URL, and `index` is
/// the Raft index of the state that the browser already shows.
///
/// # Errors
/// 503 if this node is not a manager.
pub(crate) fn open(context: Arc<Context>, query: &Query) -> Result<mpsc::Receiver<Bytes>, HttpError> {
    let events = context.api.events()?;
    let url = query.get("of").unwrap_or("/ui/").to_owned();
    let index = query.get("index").and_then(|index| index.parse().ok());
    let page = LivePage {
        context: Arc::clone(&context),
        url,
        shown: Shown::default(),
        last_lines: LastLines::default(),
        index,
    };
    Ok(produce(context, |messages| page.follow(events, messages)))
}

struct LivePage {
    context: Arc<Context>,
    url: String,
    shown: Shown,
    last_lines: LastLines,
    /// Raft index of the state that the browser loaded, until the first render.
    index: Option<u64>,
}

impl LivePage {
    async fn follow(mut self, mut events: EventStream, messages: mpsc::Sender<Bytes>) {
        loop {
            await_cooldown(&self.context).await;
            events.skip_waiting();
            let started = Instant::now();
            let rendered = self.render().await;
            extend_cooldown(&self.context, started);
            let (message, refresh_interval) = match rendered {
                Ok(update) => update,
                // The browser closes the stream and reports that the object was removed.
                Err(error) if error.status == StatusCode::NOT_FOUND => (event("gone", &error.message), None),
                // The browser reconnects.
                Err(_) => return,
            };
            let (Ok(()), Some(refresh_interval)) = (messages.send(message).await, refresh_interval) else {
                return;
            };
            tokio::select! {
                changed = changed(&mut events) => match changed {
                    false => return,
                    true => sleep(BATCH_DELAY).await,
                },
                () = sleep(refresh_interval) => {}
            }
        }
    }

    /// Returns the message for the browser, and the time until the page must be rendered again.
    async fn render(&mut self) -> Result<(Bytes, Option<Duration>), HttpError> {
        let mut visit = Visit::new(Arc::clone(&self.context), self.context.api.state()?, &self.url)?;
        visit.last_lines = Arc::clone(&self.last_lines);
        let page = routes::show(&visit).await?;
        let refresh_interval = page.refresh_interval;
        let lists = page.into_lists();
        let patch = self.shown.diff(&lists);
        let is_up_to_date = self.index.take() == Some(visit.state.applied()) || patch.is_empty();
        Ok((if is_up_to_date { KEEP_ALIVE } else { event("patch", &patch) }, refresh_interval))
    }
}

async fn await_cooldown(context: &Context) {
    // Other pages may extend the cooldown during the sleep.
    while let Some(excess) =
        remaining_cooldown(context).checked_sub(COOLDOWN_BURST).filter(|excess| !excess.is_zero())
    {
        sleep(excess).await;
    }
}

/// Adds the cost of a render that began at `started` to the user's cooldown.
fn extend_cooldown(context: &Context, started: Instant) {
    let mut ends = COOLDOWN_ENDS.lock();
    ends.retain(|_, end| *end > started);

    let end = ends.entry(owner(context)).or_insert(started);
    *end += (started.elapsed() * COOLDOWN_FACTOR).min(COOLDOWN_MAX);
}

fn remaining_cooldown(context: &Context) -> Duration {
    let end = COOLDOWN_ENDS.lock().get(&owner(context)).copied();
    end.map_or(Duration::ZERO, |end| end.saturating_duration_since(Instant::now()))
}

/// Waits for the next commit. Returns `false` if the event stream has closed.
async fn changed(events: &mut EventStream) -> bool {
    !matches!(events.recv().await, Err(RecvError::Closed))
}

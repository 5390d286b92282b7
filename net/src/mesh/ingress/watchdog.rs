//! Applies the time limits of a connection with one timer, instead of several for each request.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::task::Context;
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, SizeHint};

use super::body::{PolledFrame, ResponseBody};

/// The interval between checks, and therefore the limit for the head of the first request.
pub(super) const TICK: Duration = Duration::from_secs(10);
/// How long a connection may be without a request. Load balancers usually close theirs after 60 s,
/// and must be the first to do so.
const IDLE_TIMEOUT: Duration = Duration::from_secs(80);
/// How long a client may read none of its responses.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a retired proxy serves an HTTP/2 connection before it asks the client to open another.
const RETIREMENT_DELAY: Duration = Duration::from_secs(600);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Continue,
    /// Starts a graceful shutdown.
    Finish,
    Close,
}

#[derive(Debug, Default)]
pub(super) struct Watchdog {
    progress: u64,
    unchanged_for: Duration,
    retired_for: Duration,
}

impl Watchdog {
    /// Must be called every [`TICK`].
    pub(super) fn tick(&mut self, activity: &Activity, is_retired: bool) -> Verdict {
        let progress = activity.progress.load(Relaxed);
        if progress == self.progress {
            self.unchanged_for += TICK;
        } else {
            self.progress = progress;
            self.unchanged_for = Duration::ZERO;
        }
        if is_retired {
            self.retired_for += TICK;
        }

        let is_idle = activity.requests.load(Relaxed) == 0;
        let is_stalled = activity.blocked.load(Relaxed) > 0 && self.unchanged_for >= STALL_TIMEOUT;
        if progress == 0 || is_stalled || is_idle && self.unchanged_for > IDLE_TIMEOUT {
            Verdict::Close
        } else if is_idle && self.unchanged_for == IDLE_TIMEOUT || self.retired_for == RETIREMENT_DELAY {
            Verdict::Finish
        } else {
            Verdict::Continue
        }
    }
}

/// The state of the requests of one connection.
#[derive(Debug, Default)]
pub(super) struct Activity {
    /// The number of requests in progress.
    requests: AtomicUsize,
    /// The number of responses that wait for the client to read.
    blocked: AtomicUsize,
    /// Increases when a request starts or ends, and with each part of a response.
    progress: AtomicU64,
}

/// Counts a request as in progress until its response has been sent, and is the body of that
/// response.
pub(super) struct Tracked {
    activity: Arc<Activity>,
    body: ResponseBody,
    is_blocked: bool,
}

impl Tracked {
    pub(super) fn start(activity: &Arc<Activity>) -> Self {
        activity.requests.fetch_add(1, Relaxed);
        activity.progress.fetch_add(1, Relaxed);
        Self { activity: Arc::clone(activity), body: ResponseBody::default(), is_blocked: false }
    }

    pub(super) fn with(mut self, body: ResponseBody) -> Self {
        self.body = body;
        self.set_blocked(true);
        self
    }

    fn set_blocked(&mut self, is_blocked: bool) {
        if is_blocked && !self.is_blocked {
            self.activity.blocked.fetch_add(1, Relaxed);
        } else if !is_blocked && self.is_blocked {
            self.activity.blocked.fetch_sub(1, Relaxed);
        }
        self.is_blocked = is_blocked;

        if is_blocked {
            self.activity.progress.fetch_add(1, Relaxed);
        }
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        self.set_blocked(false);
        self.activity.requests.fetch_sub(1, Relaxed);
        self.activity.progress.fetch_add(1, Relaxed);
    }
}

impl Body for Tracked {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        // The server asks for the next frame once the client has made room for it.
        self.set_blocked(frame.is_ready());
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds after which the connection is closed, within an hour.
    fn lifetime(activity: &Activity) -> Option<u64> {
        let mut watchdog = Watchdog::default();
        (1..360).find(|_| watchdog.tick(activity, false) == Verdict::Close).map(|ticks| ticks * 10)
    }

    #[test]
    fn connection_is_closed_unless_it_waits_for_a_task() {
        let activity = Arc::default();
        assert_eq!(lifetime(&activity), Some(10), "without a request");
        let request = Tracked::start(&activity);
        assert_eq!(lifetime(&activity), None, "while the task works");
        let response = request.with(ResponseBody::default());
        assert_eq!(lifetime(&activity), Some(130), "while the client does not read");
        drop(response);
        assert_eq!(lifetime(&activity), Some(100), "between requests");
    }
}

//! The event trace of a run. Always keeps a running hash, and optionally the events themselves for
//! comparing two runs or rendering one.

use parking_lot::Mutex;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::IpAddr;
use std::sync::Arc;

use tokio::time::Instant;

use crate::address::number;
use crate::report::event::{Event, EventKind};

/// Maximum number of stored events. The oldest are dropped first.
const EVENTS_MAX: usize = 2_000_000;

struct TraceState {
    /// `SipHash` with fixed keys, which is deterministic and fast. Attack resistance is not needed
    /// here.
    hash: DefaultHasher,
    count: u64,
    started_at: Instant,
    kept: Option<Vec<Event>>,
}

/// The trace of one simulation. Cheap to clone.
#[derive(Clone)]
pub struct Trace(Arc<Mutex<TraceState>>);

fn micros(inner: &TraceState, at: Instant) -> u64 {
    u64::try_from(at.saturating_duration_since(inner.started_at).as_micros()).unwrap_or(u64::MAX)
}

impl Trace {
    /// Creates an empty trace that also stores its events if `keep` is set. Must be called inside
    /// the runtime.
    #[must_use]
    pub fn new(keep: bool) -> Self {
        let inner = TraceState {
            hash: DefaultHasher::new(),
            count: 0,
            started_at: Instant::now(),
            kept: keep.then(Vec::new),
        };
        Self(Arc::new(Mutex::new(inner)))
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, TraceState> {
        self.0.lock()
    }

    pub fn event(&self, kind: EventKind) {
        let mut inner = self.lock();
        let at_us = micros(&inner, Instant::now());
        inner.count += 1;
        at_us.hash(&mut inner.hash);
        format!("{kind:?}").hash(&mut inner.hash);
        inner.keep(Event { at_us, what: kind });
    }

    /// Records a free-form note.
    pub fn note(&self, host: Option<usize>, text: impl Into<String>) {
        self.event(EventKind::Note { host, text: text.into() });
    }

    /// Records that a message or packet has just arrived or was lost.
    pub fn message(&self, label: &str, from: IpAddr, to: IpAddr, bytes: &[u8], sent: Instant, lost: bool) {
        let mut inner = self.lock();
        let (sent_us, now_us) = (micros(&inner, sent), micros(&inner, Instant::now()));
        let (from, to) = (number(from), number(to));
        inner.count += 1;
        (now_us, from, to, label, lost).hash(&mut inner.hash);
        inner.hash.write(bytes);
        if inner.kept.is_some() {
            let arrived_us = (!lost).then_some(now_us);
            let mut digest = DefaultHasher::new();
            digest.write(bytes);
            let (label, bytes, digest) = (label.to_owned(), bytes.len(), digest.finish());
            let kind = EventKind::Message { from, to, label, bytes, digest, arrived_us };
            inner.keep(Event { at_us: sent_us, what: kind });
        }
    }

    /// Returns the current hash and the number of events that it covers.
    #[must_use]
    pub fn digest(&self) -> (String, u64) {
        let inner = self.lock();
        (format!("{:016x}", inner.hash.finish()), inner.count)
    }

    /// Takes the stored events, sorted by start time. Empty unless `keep` was set.
    #[must_use]
    pub fn events(&self) -> Vec<Event> {
        let mut events = self.lock().kept.as_mut().map(std::mem::take).unwrap_or_default();
        events.sort_by_key(|event| event.at_us);
        events
    }
}

impl TraceState {
    fn keep(&mut self, event: Event) {
        let Some(kept) = &mut self.kept else { return };
        if kept.len() >= EVENTS_MAX {
            kept.drain(..EVENTS_MAX / 10);
        }
        kept.push(event);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::address::ip;

    #[tokio::test(start_paused = true)]
    async fn hash_depends_on_events_but_not_on_whether_they_are_stored() {
        let run = |keep: bool, last: &str| {
            let trace = Trace::new(keep);
            trace.event(EventKind::Up { host: 1 });
            trace.message("RaftVote", ip(1), ip(2), b"yes", Instant::now(), false);
            trace.note(None, last);
            (trace.digest(), trace.events().len())
        };
        let ((hash, count), none) = run(false, "a");
        assert_eq!((run(true, "a").0, none, run(true, "a").1), ((hash.clone(), count), 0, 3));
        assert_ne!(run(false, "b").0.0, hash);
    }

    #[tokio::test(start_paused = true)]
    async fn different_messages_of_equal_length_have_different_digests() {
        let kept = |bytes: &[u8]| {
            let trace = Trace::new(true);
            trace.message("RaftVote", ip(1), ip(2), bytes, Instant::now(), false);
            serde_json::to_string(&trace.events()).unwrap()
        };
        assert_eq!(kept(b"yes"), kept(b"yes"));
        assert_ne!(kept(b"yes"), kept(b"no!"));
    }
}

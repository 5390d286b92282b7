//! Selects the part of a run that is shown.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::report::event::{Event, EventKind};

/// An inclusive range of virtual time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Window {
    pub from_us: u64,
    pub to_us: u64,
}

/// Identifies the state that an event changes. A later event with the same key supersedes an
/// earlier event.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Key<'a> {
    Life(usize),
    Held(usize),
    Lead(usize),
    Fault(u64),
    Task(usize, &'a str),
}

impl Window {
    /// Returns a window around `violation_at`, if it is given. Otherwise the window is around the
    /// first violation, or around the last event if there is no violation. The window does not
    /// extend past the end of the run.
    #[must_use]
    pub fn around(events: &[Event], violation_at: Option<u64>, before: Duration, after: Duration) -> Self {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let end = events.iter().map(last_moment).max().unwrap_or_default();
        let first_violation = || {
            let violations = events.iter().filter(|event| matches!(event.what, EventKind::Broken { .. }));
            violations.map(|event| event.at_us).min()
        };
        let at = violation_at.or_else(first_violation).unwrap_or(end);
        let to_us = at.saturating_add(micros(after)).min(end.max(at));
        Self { from_us: at.saturating_sub(micros(before)), to_us }
    }

    /// Returns the events inside the window and the earlier events that are still in effect, in
    /// time order.
    pub(super) fn shown(self, events: &[Event]) -> Vec<&Event> {
        let mut events: Vec<&Event> = events.iter().filter(|event| event.at_us <= self.to_us).collect();
        events.sort_by_key(|event| event.at_us);
        let (earlier, inside) = events.split_at(events.partition_point(|event| event.at_us < self.from_us));
        let mut shown = holding(earlier);
        shown.extend(earlier.iter().filter(|event| {
            matches!(event.what, EventKind::Message { arrived_us: Some(arrived), .. } if arrived >= self.from_us)
        }));
        shown.sort_by_key(|event| event.at_us);
        shown.extend(inside);
        shown
    }
}

fn last_moment(event: &Event) -> u64 {
    match event.what {
        EventKind::Message { arrived_us: Some(arrived), .. } => arrived.max(event.at_us),
        _ => event.at_us,
    }
}

/// Returns the events whose effect still lasts at the end of `events`, such as an ongoing fault.
/// `events` must be in time order.
fn holding<'a>(events: &[&'a Event]) -> Vec<&'a Event> {
    let mut last: BTreeMap<Key<'_>, &Event> = BTreeMap::new();
    for event in events {
        if let EventKind::Up { host } | EventKind::Down { host, .. } = event.what {
            last.remove(&Key::Held(host));
            last.remove(&Key::Lead(host));
        }
        match effect(&event.what) {
            Some((key, true)) => last.insert(key, event),
            Some((key, false)) => last.remove(&key),
            None => None,
        };
    }
    last.into_values().collect()
}

/// Returns the state that an event affects, and a flag. The flag is `true` if the event begins that
/// state and `false` if the event ends it.
fn effect(kind: &EventKind) -> Option<(Key<'_>, bool)> {
    Some(match kind {
        EventKind::Up { host } | EventKind::Down { host, .. } => (Key::Life(*host), true),
        EventKind::Held { host, held } => (Key::Held(*host), *held),
        EventKind::Leads { host, .. } => (Key::Lead(*host), true),
        EventKind::Follows { host } => (Key::Lead(*host), false),
        EventKind::Fault { id, .. } => (Key::Fault(*id), true),
        EventKind::Healed { id } => (Key::Fault(*id), false),
        EventKind::Task { host, task, step } => (Key::Task(*host, task), step != "removed"),
        EventKind::Message { .. }
        | EventKind::Operation { .. }
        | EventKind::Broken { .. }
        | EventKind::Note { .. } => return None,
    })
}

//! Decides when the next message to a target is sent.

use std::collections::VecDeque;
use std::time::Duration;

use shoal_model::{Backoff, Timestamp};
use shoal_state::notifications::{Channel, Level, Notice, Outbox, Target};

use super::owner::is_infrastructure;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(120));
/// Number of messages per hour after which a target gets fewer and larger ones.
const MESSAGES_PER_HOUR: usize = 20;
const BUSY_PAUSE: Duration = Duration::from_secs(180);
const BUSY_PAUSE_FOR_CRITICAL: Duration = Duration::from_secs(30);

/// The result of sending a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attempt {
    /// Both the target and the cluster have the result.
    Delivered {
        /// See [`Batch::has_infrastructure`](super::Batch::has_infrastructure).
        has_infrastructure: bool,
    },
    Failed,
}

fn has_passed(since: Timestamp, time: Duration, now: Timestamp) -> bool {
    since.pending_until(time, now).is_none()
}

/// The times of the latest messages.
#[derive(Debug, Default)]
struct History(VecDeque<Timestamp>);

impl History {
    fn push(&mut self, now: Timestamp) {
        self.0.push_back(now);
        if self.0.len() > MESSAGES_PER_HOUR {
            self.0.pop_front();
        }
    }

    fn has_paused(&self, pause: Duration, now: Timestamp) -> bool {
        self.0.back().is_none_or(|at| has_passed(*at, pause, now))
    }

    /// Returns whether there are `events`, and a message with them may be sent.
    fn allows<'a>(&self, events: impl Iterator<Item = &'a Notice>, now: Timestamp) -> bool {
        let pauses =
            events.map(|it| if it.level == Level::Critical { BUSY_PAUSE_FOR_CRITICAL } else { BUSY_PAUSE });
        let Some(pause) = pauses.min() else { return false };

        let is_busy =
            self.0.len() == MESSAGES_PER_HOUR && !has_passed(self.0[0], Duration::from_hours(1), now);
        !is_busy || self.has_paused(pause, now)
    }
}

#[derive(Debug, Clone, Copy)]
struct Failure {
    at: Timestamp,
    /// The number of earlier attempts that have failed in a row.
    earlier: u32,
}

/// Decides when the next message to one target is sent.
#[derive(Debug, Default)]
pub struct Pace {
    all: History,
    /// The messages with events of the cluster or its nodes, which other messages do not delay.
    infrastructure: History,
    /// Set if the last attempt has failed.
    failure: Option<Failure>,
}

impl Pace {
    #[must_use]
    pub fn is_due(&self, target: &Target, outbox: &Outbox, now: Timestamp) -> bool {
        if self.failure.is_some_and(|it| !has_passed(it.at, RETRY.delay_after(it.earlier), now)) {
            return false;
        }
        if target.channel == Channel::Heartbeat {
            return self.all.has_paused(HEARTBEAT_INTERVAL, now);
        }

        let events = || outbox.queue.values().map(AsRef::<Notice>::as_ref);
        self.all.allows(events(), now)
            || self.infrastructure.allows(events().filter(|it| is_infrastructure(&it.subject)), now)
    }

    pub fn record(&mut self, attempt: Attempt, now: Timestamp) {
        let previous = self.failure.take();

        match attempt {
            Attempt::Failed => {
                let earlier = previous.map_or(0, |failure| failure.earlier.saturating_add(1));
                self.failure = Some(Failure { at: now, earlier });
            }
            Attempt::Delivered { has_infrastructure } => {
                self.all.push(now);
                if has_infrastructure {
                    self.infrastructure.push(now);
                }
            }
        }
    }
}

//! Decides which events are sent to each notification target.
//!
//! The leader compares the cluster's [problems](crate::problems) with those that each target knows,
//! and commits the differences to the target's outbox. An event leaves the outbox only after its
//! delivery, so a change of the leader can repeat a message, but never loses one.
//!
//! The services of one owner can cause any number of events. Three rules keep such a flood from
//! hiding the events of the cluster and its nodes: it gets only a share of the outbox (`shares`),
//! it is summarized ([`Batch`]), and it does not count toward their limit of messages ([`Pace`]).

mod actions;
mod batch;
mod message;
mod notifier;
mod owner;
mod pace;
mod releases;
mod shares;
#[cfg(test)]
mod tests;
mod wording;

use std::sync::Arc;

use shoal_model::labels::{HEAL_WEBHOOK, stack_of};
use shoal_model::{Secret, Timestamp, sanitize_text};
use shoal_state::notifications::{Channel, Level, Notice, Subject, Target, label_target_name};
use shoal_state::store::State;

pub use self::batch::Batch;
pub use self::message::{Item, Message};
pub use self::notifier::{Notifier, Observation};
pub use self::pace::{Attempt, Pace};

const TEXT_CHARS_MAX: usize = 400;

/// Returns the stored targets, followed by those that the webhook labels of services define.
#[must_use]
pub fn targets(state: &State) -> Vec<Arc<Target>> {
    let mut targets: Vec<_> = state.notifications().targets.values().cloned().collect();

    for service in state.services().filter(|service| HEAL_WEBHOOK.is_set(&service.spec.labels)) {
        let settings = service.spec.settings();
        let Some(url) = settings.webhook() else { continue };
        targets.push(Arc::new(Target {
            name: label_target_name(&service.spec.name),
            url: Secret(url.into()),
            gets_all: true,
            services: vec![service.spec.name.clone()],
            ..Target::default()
        }));
    }

    targets
}

/// Returns whether `target` gets events of this level about `subject`.
#[must_use]
pub fn is_wanted(target: &Target, level: Level, subject: &Subject) -> bool {
    let is_in_scope = match subject {
        _ if target.stacks.is_empty() && target.services.is_empty() => true,
        Subject::Service(name, stack) => target.services.contains(name) || target.stacks.contains(stack),
        Subject::Cluster | Subject::Node(_) | Subject::Container(_) => false,
    };

    is_in_scope && target.channel != Channel::Heartbeat && (target.gets_all || level == Level::Critical)
}

/// Creates an event without a task. `text` may come from a worker.
#[must_use]
pub fn notice(key: String, level: Level, subject: Subject, text: &str, at: Timestamp) -> Notice {
    let text = format!("{:.TEXT_CHARS_MAX$}", sanitize_text(text));
    Notice { key, occurrence: String::new(), level, subject, text, at, task: None }
}

/// Returns the event that ends `problem`. It omits the advice, which could now do harm.
#[must_use]
pub fn resolution(problem: &Notice, at: Timestamp) -> Notice {
    let text = wording::without_advice(&problem.text).to_owned();
    Notice { level: Level::Resolved, text, at, task: None, ..problem.clone() }
}

fn service_subject(state: &State, name: &str) -> Subject {
    let stack = state.service_named(name).and_then(|service| stack_of(&service.spec.labels));
    Subject::Service(name.to_owned(), stack.unwrap_or_default().to_owned())
}

/// Returns a number that is lower for a more urgent level.
const fn urgency(level: Level) -> u8 {
    match level {
        Level::Critical => 0,
        Level::Warning => 1,
        Level::Resolved => 2,
        Level::Info => 3,
    }
}

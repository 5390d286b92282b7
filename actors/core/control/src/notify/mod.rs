//! Decides which events are sent to each notification target.
//!
//! The leader compares the cluster's [problems](crate::problems) with those that each target knows,
//! and commits the differences to the target's outbox. An event leaves the outbox only after its
//! delivery, so a change of the leader can repeat a message, but never loses one.

mod message;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::labels::{HEAL_WEBHOOK, stack_of};
use shoal_model::{Author, ObjectId, Secret, Service, TaskState, Timestamp};
use shoal_state::notifications::{
    Channel, Level, Notice, NotificationWrite, Outbox, OutboxChange, SERVICE_TARGET, Subject, Target,
};
use shoal_state::store::State;

pub use self::message::{Item, Message, Pace};
use crate::problems::{About, Problem, Severity, has_failed, task_failure, update_failure};

/// Time for which a problem must last. It covers an election, or the restart of one task.
pub const ANNOUNCE_AFTER: Duration = Duration::from_secs(8);
/// Replaces [`ANNOUNCE_AFTER`] while a service's tasks are starting, which includes image pulls.
const STARTING_TIME: Duration = Duration::from_secs(300);
/// Time for which a problem must be absent.
const RESOLVE_AFTER: Duration = Duration::from_secs(15);
/// Replaces [`RESOLVE_AFTER`] for a problem that has returned within this time after its resolution.
const FLAPPING_TIME: Duration = Duration::from_secs(300);
/// Maximum number of unresolved warnings per target, and of the actions in one write. Critical problems
/// have twice the room, and those of the cluster and its nodes three times, so that no flood hides them.
const OPEN_MAX: usize = 200;
const TEXT_CHARS_MAX: usize = 400;

/// Returns the stored targets, followed by those that the webhook labels of services define.
#[must_use]
pub fn targets(state: &State) -> Vec<Arc<Target>> {
    let labeled = state.services().filter(|service| HEAL_WEBHOOK.is_set(&service.spec.labels));
    let labeled = labeled.filter_map(|service| {
        Some(Arc::new(Target {
            name: format!("{SERVICE_TARGET}{}", service.spec.name),
            url: Secret(service.spec.settings().webhook()?.into()),
            gets_all: true,
            services: vec![service.spec.name.clone()],
            ..Target::default()
        }))
    });
    state.notifications().targets.values().cloned().chain(labeled).collect()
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
    let text = format!("{:.TEXT_CHARS_MAX$}", shoal_model::sanitize_text(text));
    Notice { key, occurrence: String::new(), level, subject, text, at, task: None }
}

/// Returns the event that ends `problem`.
#[must_use]
pub fn resolution(problem: &Notice, at: Timestamp) -> Notice {
    Notice { level: Level::Resolved, at, task: None, ..problem.clone() }
}

/// A current problem.
struct Condition {
    notice: Notice,
    /// Time for which it must last.
    delay: Duration,
    /// When a rollback was completed. It is not sent to targets that were added later.
    ended_at: Option<Timestamp>,
}

/// When a problem was observed during this term.
#[derive(Debug, Clone, Copy)]
struct Sighting {
    first: Timestamp,
    last: Timestamp,
    is_flapping: bool,
}

impl Sighting {
    fn is_over(self, now: Timestamp) -> bool {
        now.since(self.last) >= if self.is_flapping { FLAPPING_TIME } else { RESOLVE_AFTER }
    }
}

/// Turns problems into events. Created for each leader term.
#[derive(Debug, Default)]
pub struct Notifier {
    sightings: BTreeMap<String, Sighting>,
}

impl Notifier {
    /// Returns the writes that bring the outboxes up to date. It should be called every second.
    /// `problems` is only called if there is a target.
    pub fn decide(
        &mut self,
        state: &State,
        problems: impl FnOnce() -> Vec<Problem>,
        now: Timestamp,
    ) -> Vec<NotificationWrite> {
        let (targets, outboxes) = (targets(state), &state.notifications().outboxes);
        let names: std::collections::BTreeSet<_> = targets.iter().map(|target| &target.name).collect();
        let unused = outboxes.iter().filter(|(name, _)| !names.contains(name));
        let mut writes: Vec<_> = unused
            .map(|(name, it)| NotificationWrite::Outbox(name.clone(), it.id, OutboxChange::Remove))
            .collect();
        let conditions =
            if targets.is_empty() { BTreeMap::new() } else { conditions(state, problems(), now) };
        self.observe(state, &conditions, now);
        for target in &targets {
            let Some(outbox) = outboxes.get(&target.name) else {
                writes.push(NotificationWrite::AddOutbox(target.name.clone()));
                continue;
            };
            let mut notices = self.changes(target, outbox, &conditions, now);
            notices.extend(actions(state, target, outbox).take(OPEN_MAX));
            if !notices.is_empty() {
                let change = OutboxChange::Enqueue { after: outbox.last, scanned: state.applied(), notices };
                writes.push(NotificationWrite::Outbox(target.name.clone(), outbox.id, change));
            }
        }
        writes
    }

    fn observe(&mut self, state: &State, conditions: &BTreeMap<String, Condition>, now: Timestamp) {
        let new = Sighting { first: now, last: now, is_flapping: false };
        self.sightings.retain(|_, it| it.last <= now && now.since(it.last) < RESOLVE_AFTER + FLAPPING_TIME);
        for (key, notice) in state.notifications().outboxes.values().flat_map(|outbox| &outbox.open) {
            // The previous leader may have seen it a moment ago.
            let sighting = self.sightings.entry(key.clone()).or_insert(new);
            if is_being_updated(state, notice) {
                sighting.last = now;
            }
        }
        for (key, condition) in conditions {
            let sighting = self.sightings.entry(key.clone()).or_insert(new);
            if sighting.is_over(now) {
                let was_announced = sighting.last.since(sighting.first) >= condition.delay;
                *sighting = Sighting { is_flapping: was_announced && !condition.delay.is_zero(), ..new };
            }
            sighting.last = now;
        }
    }

    /// Returns the problems that are new to a target, and the resolutions of those that have ended.
    fn changes(
        &self,
        target: &Target,
        outbox: &Outbox,
        conditions: &BTreeMap<String, Condition>,
        now: Timestamp,
    ) -> Vec<Notice> {
        let begun = conditions.values().filter_map(|Condition { notice, delay, ended_at }| {
            let first = self.sightings.get(&notice.key)?.first;
            let is_new =
                outbox.open.get(&notice.key).is_none_or(|known| known.occurrence != notice.occurrence)
                    && ended_at.is_none_or(|at| at >= outbox.created_at);
            let is_due =
                is_new && now.since(first) >= *delay && is_wanted(target, notice.level, &notice.subject);
            is_due.then(|| Notice { at: if delay.is_zero() { now } else { first }, ..notice.clone() })
        });
        let has_worsened = |problem: &Notice| {
            let key = problem.key.strip_suffix(Level::Warning.as_str());
            key.is_some_and(|key| conditions.contains_key(&format!("{key}{}", Level::Critical.as_str())))
        };
        let ended = outbox.open.values().filter(|problem| !has_worsened(problem)).filter_map(|problem| {
            let sighting = self.sightings.get(&problem.key).filter(|it| it.is_over(now))?;
            Some(resolution(problem, sighting.last))
        });
        let mut begun: Vec<_> = begun.collect();
        begun.sort_by_key(|notice| notice.level != Level::Critical);
        let mut open = outbox.open.len();
        begun.retain(|notice| {
            let shares = match (notice.level, &notice.subject) {
                (Level::Critical, Subject::Cluster | Subject::Node(_)) => 3,
                (Level::Critical, _) => 2,
                _ => 1,
            };
            let is_open = outbox.open.contains_key(&notice.key);
            let has_room = open < shares * OPEN_MAX;
            open += usize::from(has_room && !is_open);
            has_room || is_open
        });
        begun.into_iter().chain(ended).collect()
    }
}

/// Returns whether `notice` is a failed update that another one may still resolve.
fn is_being_updated(state: &State, notice: &Notice) -> bool {
    let Subject::Service(name, _) = &notice.subject else { return false };
    let update = state.service_named(name).and_then(|service| service.update.as_ref());
    !notice.occurrence.is_empty() && update.is_some_and(|update| !update.state.is_completed())
}

fn subject_of(service: &Service) -> Subject {
    Subject::Service(service.spec.name.clone(), stack_of(&service.spec.labels).unwrap_or_default().to_owned())
}

fn conditions(state: &State, problems: Vec<Problem>, now: Timestamp) -> BTreeMap<String, Condition> {
    let updates = state.services().filter_map(|service| {
        let (update, cause) = (service.update.as_ref()?, update_failure(state, service)?);
        let text = format!("the deployment of service {} failed: {cause}", service.spec.name);
        let notice = Notice {
            occurrence: format!("{:.TEXT_CHARS_MAX$}", update.state.failure()?.to_string()),
            task: update.state.failed_task(),
            ..notice(format!("{}-update", service.id), Level::Critical, subject_of(service), &text, now)
        };
        let ended_at = update.completed_at.filter(|_| update.state.is_completed());
        Some(Condition { notice, delay: Duration::ZERO, ended_at })
    });
    let problems = problems.into_iter().filter_map(|problem| condition(state, problem, now));
    problems.chain(updates).map(|condition| (condition.notice.key.clone(), condition)).collect()
}

fn condition(
    state: &State,
    Problem { severity, about, text, key }: Problem,
    now: Timestamp,
) -> Option<Condition> {
    let mut level = match severity {
        Severity::Critical => Level::Critical,
        Severity::Warning => Level::Warning,
        Severity::Notice => return None,
    };
    let (mut delay, mut failed) = (ANNOUNCE_AFTER, None);
    let (subject, name) = match about {
        About::Cluster => (Subject::Cluster, "the cluster".to_owned()),
        About::Container(name) => (Subject::Container(name.clone()), format!("container {name}")),
        About::Node(name, id) => {
            // The cluster tolerates the loss of a worker, but somebody has to repair it.
            if key == id.to_string() && state.node(id)?.is_down() {
                level = Level::Critical;
            }
            (Subject::Node(name.clone()), format!("node {name}"))
        }
        About::Service(name) => {
            let service = state.service_named(&name)?;
            if key == service.id.to_string() {
                let tasks = || state.tasks_of_service(service.id);
                let recent =
                    tasks().filter(|it| has_failed(it) && now.since(it.meta.updated_at) < STARTING_TIME);
                failed = recent.max_by_key(|task| task.meta.updated_at);
                let is_starting =
                    tasks().filter(|task| task.is_live() && !state.is_running(task)).all(|task| {
                        let node = task.node_id.and_then(|id| state.node(id));
                        task.status.state < TaskState::Running
                            && task.status.error.is_empty()
                            && node.is_none_or(|node| node.status.is_connected())
                    });
                if is_starting && failed.is_none() && tasks().any(|task| task.is_live()) {
                    delay = STARTING_TIME;
                }
                // The failed update is announced instead. An outage that was announced earlier lasts.
                if service.update.as_ref().is_some_and(|update| update.state.is_paused()) {
                    delay = Duration::MAX;
                }
            }
            (subject_of(service), format!("service {name}"))
        }
    };
    let separator = if text.starts_with(|it: char| it.is_ascii_digit()) { ": " } else { " " };
    let cause = failed.map(|task| format!("; {}", task_failure(state, task))).unwrap_or_default();
    let text = format!("{name}{separator}{text}{cause}");
    let notice = notice(format!("{key}-{}", level.as_str()), level, subject, &text, now);
    Some(Condition { notice: Notice { task: failed.map(|task| task.id), ..notice }, delay, ended_at: None })
}

/// Returns the automatic actions that have not been queued for a target.
fn actions<'a>(
    state: &'a State,
    target: &'a Target,
    outbox: &'a Outbox,
) -> impl Iterator<Item = Notice> + 'a {
    let services: Vec<_> = match (&target.stacks[..], &target.services[..]) {
        _ if !target.gets_all => Vec::new(),
        ([], names @ [_, ..]) => names.iter().filter_map(|name| state.service_named(name)).collect(),
        _ => state.services().collect(),
    };
    let services = services.into_iter().map(|it| (ObjectId::Service(it.id), it.spec.name.as_str(), Some(it)));
    let nodes = state.nodes().filter(|_| target.gets_all && target.services.is_empty());
    let objects = services.chain(nodes.map(|node| (ObjectId::Node(node.id), node.name(), None)));
    objects.flat_map(move |(object, name, service)| {
        let new = state.changes(object).iter().filter(|change| change.version > outbox.scanned);
        new.filter(|change| !matches!(change.by, Author::Client { .. })).filter_map(move |change| {
            let (kind, subject) = match service {
                Some(service) => ("service", subject_of(service)),
                None => ("node", Subject::Node(name.to_owned())),
            };
            let text = format!("{kind} {name}: {}", change.description);
            is_wanted(target, Level::Info, &subject)
                .then(|| notice(String::new(), Level::Info, subject, &text, change.at))
        })
    })
}

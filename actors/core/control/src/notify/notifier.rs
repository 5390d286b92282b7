//! Turns problems into events, once they have lasted long enough or have ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_model::Timestamp;
use shoal_model::problems::{self, Object, Problem, ProblemKind, Severity};
use shoal_state::notifications::{Level, Notice, NotificationWrite, Outbox, OutboxChange, Subject, Target};
use shoal_state::store::State;

use super::actions::new_actions;
use super::releases::{is_part_of_release, new_results};
use super::shares::admit;
use super::{TEXT_CHARS_MAX, is_wanted, notice, resolution, service_subject, targets};

/// Time for which a problem must be absent.
const RESOLVE_AFTER: Duration = Duration::from_secs(15);
/// Replaces [`RESOLVE_AFTER`] for a problem that has returned within this time after its
/// resolution.
const FLAPPING_TIME: Duration = Duration::from_secs(300);
/// Time after a node's maintenance in which the [`LAGGING`] problems still count as planned.
const RECOVERY_TIME: Duration = Duration::from_secs(120);
/// The problems that outlast their cause, until the next copy or enough successful requests.
const LAGGING: [ProblemKind; 4] = [
    ProblemKind::RouteFailing,
    ProblemKind::ReplicaFailing,
    ProblemKind::ReplicasMissing,
    ProblemKind::VolumeBackupFailing,
];

/// The leader's view of the problems at one moment.
#[derive(Debug, Default)]
pub struct Observation {
    pub problems: Vec<Problem>,
    /// The result of [`undecided_keys`](crate::problems::undecided_keys). These problems are not
    /// resolved.
    pub undecided_keys: BTreeSet<String>,
}

/// Returns the key of the notice about a problem. A warning that becomes critical is a new notice.
fn notice_key(problem_key: &str, level: Level) -> String {
    format!("{problem_key}-{}", level.as_str())
}

/// A current problem, as a notice.
struct Condition {
    kind: ProblemKind,
    remedy: String,
    notice: Notice,
    /// When an event was over. It is not sent to targets that were added later.
    ended_at: Option<Timestamp>,
}

impl Condition {
    /// Returns `None` for a problem that is only shown.
    fn of(state: &State, problem: &Problem, now: Timestamp) -> Option<Self> {
        if is_part_of_release(state, problem) {
            return None;
        }

        let is_event = problem.kind.declaration().is_event;
        let level = match problem.severity {
            _ if is_event => Level::Critical,
            Severity::Critical => Level::Critical,
            Severity::Warning => Level::Warning,
            Severity::Notice => return None,
        };
        let key = if is_event { problem.key() } else { notice_key(&problem.key(), level) };

        let subject = match problem.subject.object() {
            Object::Cluster => Subject::Cluster,
            Object::Node { name, .. } => Subject::Node(name.to_owned()),
            Object::Service(name) => match &problem.subject {
                problems::Subject::Stack { name: stack, .. } => {
                    Subject::Service(name.to_owned(), stack.clone())
                }
                _ => service_subject(state, name),
            },
            Object::Container(name) => Subject::Container(name.to_owned()),
        };

        let occurrence = problem.occurrence.as_ref();
        let notice = Notice {
            occurrence: occurrence.map(|it| format!("{:.TEXT_CHARS_MAX$}", it.id)).unwrap_or_default(),
            task: problem.task,
            ..notice(key, level, subject, &problem.sentence(), now)
        };
        Some(Self {
            kind: problem.kind,
            remedy: problem.remedy(),
            notice,
            ended_at: occurrence.and_then(|it| it.ended_at),
        })
    }

    fn delay(&self) -> Duration {
        self.kind.declaration().delay
    }
}

/// An observation by the keys of notices.
#[derive(Default)]
struct Conditions {
    current: BTreeMap<String, Condition>,
    /// The warnings whose problem is critical now. Their resolution would be misleading.
    worsened: BTreeSet<String>,
    undecided: BTreeSet<String>,
}

impl Conditions {
    fn of(state: &State, observation: &Observation, now: Timestamp) -> Self {
        let mut conditions = Self::default();

        for problem in &observation.problems {
            if problem.severity == Severity::Critical {
                conditions.worsened.insert(notice_key(&problem.key(), Level::Warning));
            }
            if let Some(condition) = Condition::of(state, problem, now) {
                conditions.current.insert(condition.notice.key.clone(), condition);
            }
        }

        // Maintenance does not resolve a problem that was sent before it.
        let planned = observation.problems.iter().filter(|problem| problem.is_planned).map(Problem::key);
        for key in observation.undecided_keys.iter().cloned().chain(planned) {
            conditions
                .undecided
                .extend([Level::Critical, Level::Warning].map(|level| notice_key(&key, level)));
        }

        conditions
    }
}

/// When a problem was observed during this term.
#[derive(Debug, Clone, Copy)]
struct Sighting {
    /// `None` if only an earlier leader has seen the problem.
    kind: Option<ProblemKind>,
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
    /// The latest remedy of each sighting.
    remedies: BTreeMap<String, String>,
    /// When each subject last had a planned problem.
    planned_at: BTreeMap<problems::Subject, Timestamp>,
}

impl Notifier {
    /// Returns the writes that bring the outboxes up to date. It should be called every second.
    /// `observe` is only called if there is a target.
    pub fn decide(
        &mut self,
        state: &State,
        observe: impl FnOnce() -> Observation,
        now: Timestamp,
    ) -> Vec<NotificationWrite> {
        let targets = targets(state);
        let outboxes = &state.notifications().outboxes;

        let names: BTreeSet<_> = targets.iter().map(|target| &target.name).collect();
        let unused = outboxes.iter().filter(|(name, _)| !names.contains(name));
        let mut writes: Vec<_> =
            unused.map(|(name, outbox)| outbox.write(name, OutboxChange::Remove)).collect();

        let mut observation = if targets.is_empty() { Observation::default() } else { observe() };
        self.allow_recovery(&mut observation.problems, now);
        let conditions = Conditions::of(state, &observation, now);
        self.record(state, &conditions, now);

        for target in &targets {
            let Some(outbox) = outboxes.get(&target.name) else {
                writes.push(NotificationWrite::AddOutbox(target.name.clone()));
                continue;
            };

            let mut candidates = self.begun(target, outbox, &conditions, now);
            candidates.extend(self.ended(outbox, now));
            candidates.extend(new_actions(state, target, outbox));
            candidates.extend(new_results(state, target, outbox));
            let has_actions = candidates.iter().any(|notice| notice.level == Level::Info);

            // Actions without room are dropped, so the scan advances even if nothing is queued.
            let notices = admit(state, outbox, candidates);
            if has_actions || !notices.is_empty() {
                let change = OutboxChange::Enqueue { after: outbox.last, scanned: state.applied(), notices };
                writes.push(outbox.write(&target.name, change));
            }
        }

        writes
    }

    /// Returns the kind of problem that `notice` reports, if this leader has seen it recently.
    pub(super) fn kind_of(&self, notice: &Notice) -> Option<ProblemKind> {
        self.sightings.get(&notice.key)?.kind
    }

    /// Returns the remedy of that problem, under the same condition.
    pub(super) fn remedy_of(&self, notice: &Notice) -> Option<String> {
        self.remedies.get(&notice.key).cloned()
    }

    fn allow_recovery(&mut self, found: &mut [Problem], now: Timestamp) {
        self.planned_at.retain(|_, at| *at <= now && now.since(*at) < RECOVERY_TIME);

        for problem in found {
            if problem.is_planned {
                self.planned_at.insert(problem.subject.clone(), now);
            } else if LAGGING.contains(&problem.kind) && self.planned_at.contains_key(&problem.subject) {
                *problem = problem.clone().planned();
            }
        }
    }

    fn record(&mut self, state: &State, conditions: &Conditions, now: Timestamp) {
        let new = Sighting { kind: None, first: now, last: now, is_flapping: false };
        self.sightings.retain(|_, it| it.last <= now && now.since(it.last) < RESOLVE_AFTER + FLAPPING_TIME);
        self.remedies.retain(|key, _| self.sightings.contains_key(key));

        for (key, notice) in state.notifications().outboxes.values().flat_map(|outbox| &outbox.open) {
            // The previous leader may have seen it a moment ago.
            let sighting = self.sightings.entry(key.clone()).or_insert(new);
            let may_last = conditions.worsened.contains(key) || conditions.undecided.contains(key);
            if may_last || is_being_updated(state, notice) {
                sighting.last = now;
            }
        }

        for (key, condition) in &conditions.current {
            let sighting = self.sightings.entry(key.clone()).or_insert(new);
            if sighting.is_over(now) {
                let delay = condition.delay();
                let was_announced = sighting.last.since(sighting.first) >= delay;
                *sighting = Sighting { is_flapping: was_announced && !delay.is_zero(), ..new };
            }

            self.remedies.insert(key.clone(), condition.remedy.clone());
            sighting.kind = Some(condition.kind);
            sighting.last = now;
        }
    }

    /// Returns the problems that are new to a target, and have lasted long enough.
    fn begun(
        &self,
        target: &Target,
        outbox: &Outbox,
        conditions: &Conditions,
        now: Timestamp,
    ) -> Vec<Notice> {
        let mut begun = Vec::new();

        for (key, condition) in &conditions.current {
            let notice = &condition.notice;
            let Some(sighting) = self.sightings.get(key) else { continue };

            let is_known = outbox.open.get(key).is_some_and(|known| known.occurrence == notice.occurrence);
            let precedes_target = condition.ended_at.is_some_and(|at| at < outbox.created_at);
            let is_due = now.since(sighting.first) >= condition.delay();

            if is_due && !is_known && !precedes_target && is_wanted(target, notice.level, &notice.subject) {
                let at = if condition.delay().is_zero() { now } else { sighting.first };
                begun.push(Notice { at, ..notice.clone() });
            }
        }

        begun
    }

    /// Returns the resolutions of the problems that a target knows, and that have ended.
    fn ended(&self, outbox: &Outbox, now: Timestamp) -> Vec<Notice> {
        let resolutions = outbox.open.values().filter_map(|problem| {
            let sighting = self.sightings.get(&problem.key).filter(|it| it.is_over(now))?;
            Some(resolution(problem, sighting.last))
        });
        resolutions.collect()
    }
}

/// Returns whether `notice` is a failed update or release that another one may still resolve.
fn is_being_updated(state: &State, notice: &Notice) -> bool {
    let Subject::Service(name, stack) = &notice.subject else { return false };
    let update = state.service_named(name).and_then(|service| service.update.as_ref());
    let is_released = state.releases().active(stack).is_some();
    !notice.occurrence.is_empty()
        && (is_released || update.is_some_and(|update| !update.state.is_completed()))
}

//! Tasks whose memory grows until they die get a successor before that.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngCore;

use super::HealOptions;
use crate::failure_policy::{overlap_conflict, starts_first};
use crate::figures::{Board, Figure};
use crate::model::{Author, Change, Note, Rule, Service, ServiceId, Task, TaskId, TaskState, Timestamp};
use crate::orchestrator::reason::StopReason;
use crate::plan::{Action, Step};
use crate::storage::{Storage, has_one_writer};
use crate::store::{Expect, NewTask, ObjectId, State, Write};
use crate::trends::readable;

/// A task is replaced once its memory has been as full for so long, or sooner if it would not last so long.
const FULL_FOR: Duration = Duration::from_mins(5);
/// What grows for less is no leak, but a peak.
const GROWS_FOR: Duration = Duration::from_secs(10);
/// Of its limit: a task that was found full leaks if it grows by so much.
const GROWTH_MIN: f64 = 0.005;
/// Between two replacements of a service, unless a task would die meanwhile.
const REST: Duration = Duration::from_mins(5);
/// A successor that is full sooner after its start has hardly helped.
const AGE_MIN: Duration = Duration::from_mins(30);
/// Such young tasks are replaced until there were so many replacements since a person changed the service.
const TRIES_MAX: usize = 3;

/// A task that is above its share of the limit.
#[derive(Debug, Clone, Copy)]
struct Full {
    since: Timestamp,
    /// Whether it was seen with less just before. If not, as by a new leader, it may always have been full.
    had_room: bool,
    /// Parts of its limit: then, and now.
    first: f64,
    used: f64,
    /// When it last had more than ever before, and how much.
    peak: (Timestamp, f64),
}

impl Full {
    fn has_grown(&self) -> bool {
        self.had_room || self.used - self.first >= GROWTH_MIN
    }

    /// Whether it still grows, so fast that it is about to be killed.
    fn is_dying(&self, now: Timestamp) -> bool {
        let grew_for = self.peak.0.since(self.since);
        let grows = grew_for >= GROWS_FOR && now.since(self.peak.0) < GROWS_FOR;
        grows && self.used + (self.used - self.first) * FULL_FOR.div_duration_f64(grew_for) > 1.0
    }
}

/// Tasks that were measured last time, and how those are that are full.
#[derive(Debug, Default)]
pub(super) struct FullTasks(BTreeMap<TaskId, Option<Full>>);

impl FullTasks {
    pub(super) fn decide(
        &mut self,
        state: &State,
        board: &Board,
        now: Timestamp,
        rng: &mut dyn RngCore,
    ) -> Vec<Action> {
        let healed = state.services().filter_map(|service| {
            let memory = HealOptions::of(&service.spec).ok()?.memory?;
            Some((service.id, (&**service, memory)))
        });
        let healed: BTreeMap<ServiceId, (&Service, f64)> = healed.collect();
        if healed.is_empty() {
            self.0.clear();
            return Vec::new();
        }
        let before = std::mem::take(&mut self.0);
        let mut due: BTreeMap<ServiceId, Vec<(Full, &Task)>> = BTreeMap::new();
        for (task, _, sample) in board.tasks(state) {
            let Some((_, share)) = healed.get(&task.service_id) else { continue };
            let limit = task.spec.resources.limits.memory_bytes as f64;
            let Some(used) = sample.get(Figure::Memory).map(|bytes| f64::from(bytes) / limit) else {
                continue;
            };
            if limit == 0.0 || !task.is_live() || !task.runs_well() {
                continue;
            }
            if used < *share {
                self.0.insert(task.id, None);
                continue;
            }
            let known = before.get(&task.id);
            // A clock that was set back begins anew.
            let full = match known.and_then(Option::as_ref).filter(|full| full.peak.0 <= now) {
                Some(full) if used > full.peak.1 => Full { used, peak: (now, used), ..*full },
                Some(full) => Full { used, ..*full },
                None => Full {
                    since: now,
                    had_room: matches!(known, Some(None)),
                    first: used,
                    used,
                    peak: (now, used),
                },
            };
            self.0.insert(task.id, Some(full));
            if full.is_dying(now) || full.has_grown() && now.since(full.since) >= FULL_FOR {
                due.entry(task.service_id).or_default().push((full, task));
            }
        }
        let fullest = |(id, mut tasks): (ServiceId, Vec<(Full, &Task)>)| {
            let service =
                healed.get(&id).map(|(service, _)| *service).filter(|one| is_settled(state, one))?;
            tasks.sort_by(|a, b| b.0.used.total_cmp(&a.0.used));
            tasks.iter().find_map(|(full, task)| replace(state, service, task, full, now, rng))
        };
        due.into_iter().filter_map(fullest).collect()
    }
}

/// Whether no update and no other replacement is under way.
fn is_settled(state: &State, service: &Service) -> bool {
    let mut live = state.tasks_of_service(service.id).filter(|task| task.is_live());
    service.update.as_ref().is_none_or(|update| update.state.is_completed())
        && live.all(|task| task.runs_well() && state.successor(task.id).is_none())
}

fn replace(
    state: &State,
    service: &Service,
    task: &Task,
    full: &Full,
    now: Timestamp,
    rng: &mut dyn RngCore,
) -> Option<Action> {
    let object = ObjectId::Service(service.id);
    let changes = || state.changes(object).iter().rev();
    let is_own = |change: &&Change| change.note.by == Author::Rule(Rule::Memory);
    let rest = if full.is_dying(now) { GROWS_FOR } else { REST };
    if changes().find(is_own).is_some_and(|change| change.at.waits(rest, now).is_some()) {
        return None;
    }
    let age = full.since.since(task.meta.created_at);
    let mut what = format!(
        "{} gets a successor: its memory is nearly full, {} after its start",
        task.slot_name(),
        readable::time(age)
    );
    if age < AGE_MIN {
        let unattended = changes().take_while(|change| !matches!(change.note.by, Author::Client { .. }));
        let tries = unattended.filter(is_own).count();
        // One that is full from its start and stays so does not leak: it needs as much.
        if !full.is_dying(now) || tries >= TRIES_MAX {
            return None;
        }
        if tries + 1 == TRIES_MAX {
            what += ". That hardly helps, and is done no more until the service is changed: mend the leak, or raise the limit";
        }
    }
    let is_only_writer =
        has_one_writer(&service.spec.mode) && Storage::of(task, &service.spec.labels).is_writable;
    let stops_first =
        overlap_conflict(&service.spec).is_some() || is_only_writer && !starts_first(&service.spec);
    if stops_first && !task.node_id.and_then(|id| state.node(id)).is_some_and(|node| node.is_schedulable()) {
        // The successor may be unable to start anywhere else.
        return None;
    }
    let new = NewTask {
        id: TaskId::random(rng),
        service: service.id,
        slot: task.slot,
        desired: if stops_first { TaskState::Ready } else { TaskState::Running },
        start_after: None,
        restarts: 0,
        attempts: 0,
        message: "pending task scheduling".into(),
    };
    let note = Note { by: Author::Rule(Rule::Memory), what: what.clone() };
    let expects = vec![
        Expect::SpecVersion(object, service.meta.spec_version),
        Expect::Revision(ObjectId::Task(task.id), task.meta.revision),
    ];
    let mut writes = vec![Write::Succeed(task.id, new), Write::Note(object, Box::new(note))];
    if stops_first {
        writes.extend(StopReason::MemoryFull.stop(state, task.id, now));
    }
    Some(Action { step: Step { expects, writes }, told: what })
}

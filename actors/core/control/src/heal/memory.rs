//! Replaces tasks that leak memory before they are OOM-killed.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::Rng;
use shoal_agent::metrics_cache::MetricsCache;
use shoal_model::labels::{Storage, has_one_writer, overlap_conflict, starts_first};
use shoal_model::{
    AuditRecord, Author, Metric, ObjectId, Rule, Service, ServiceId, Task, TaskId, TaskState, Timestamp,
    units,
};
use shoal_state::plan::{Action, Step};
use shoal_state::store::{Expect, NewTask, State, Write};

use crate::orchestrator::reason::StopReason;

/// Time above the memory threshold after which a task is replaced. It is replaced sooner if it
/// would reach its limit within this time.
const ABOVE_THRESHOLD_MIN: Duration = Duration::from_mins(5);
/// Minimum duration of growth that counts as a leak rather than a spike.
const GROWTH_DURATION_MIN: Duration = Duration::from_secs(10);
/// Minimum growth, as a fraction of the limit, that counts as a leak in a task first seen above the
/// threshold.
const GROWTH_MIN: f64 = 0.005;
/// Cooldown between replacements in a service. A shorter one applies if a task is about to be
/// OOM-killed.
const COOLDOWN: Duration = Duration::from_mins(5);
/// A task that crosses the memory threshold before this age is replaced only if it is about to be
/// OOM-killed, because its replacement would soon cross the threshold too.
const AGE_MIN: Duration = Duration::from_mins(30);
/// Number of replacements after which tasks younger than `AGE_MIN` are no longer replaced. The
/// count resets when a user changes the service.
const TRIES_MAX: usize = 3;

/// State of a task whose memory usage is above the threshold.
#[derive(Debug, Clone, Copy)]
struct HighUsage {
    since: Timestamp,
    /// Whether the previous sample was below the threshold. If not, as after a leader change, the
    /// task may always have been above it.
    was_below_threshold: bool,
    /// Usage when first seen above the threshold. This and `used` are fractions of the limit.
    first: f64,
    used: f64,
    /// Time and value of the highest usage.
    peak: (Timestamp, f64),
}

impl HighUsage {
    fn has_grown(&self) -> bool {
        self.was_below_threshold || self.used - self.first >= GROWTH_MIN
    }

    /// Returns whether usage is still growing, and fast enough to reach the limit within
    /// `ABOVE_THRESHOLD_MIN`.
    fn is_near_oom(&self, now: Timestamp) -> bool {
        let grew_for = self.peak.0.since(self.since);
        let grows = grew_for >= GROWTH_DURATION_MIN && now.since(self.peak.0) < GROWTH_DURATION_MIN;
        grows && self.used + (self.used - self.first) * ABOVE_THRESHOLD_MIN.div_duration_f64(grew_for) > 1.0
    }
}

/// Tasks measured in the previous evaluation. The value is `Some` for those above the memory
/// threshold.
#[derive(Debug, Default)]
pub(super) struct HighUsageTasks(BTreeMap<TaskId, Option<HighUsage>>);

impl HighUsageTasks {
    pub(super) fn decide(
        &mut self,
        state: &State,
        cache: &MetricsCache,
        now: Timestamp,
        rng: &mut dyn Rng,
    ) -> Vec<Action> {
        let healed = state.services().filter_map(|service| {
            let memory = service.spec.settings().heal_memory()?;
            Some((service.id, (&**service, memory)))
        });
        let healed: BTreeMap<ServiceId, (&Service, f64)> = healed.collect();
        if healed.is_empty() {
            self.0.clear();
            return Vec::new();
        }
        let before = std::mem::take(&mut self.0);
        let mut due: BTreeMap<ServiceId, Vec<(HighUsage, &Task)>> = BTreeMap::new();
        for (task, _, sample) in cache.tasks(state) {
            let Some((_, share)) = healed.get(&task.service_id) else { continue };
            let limit = task.spec.resources.limits.memory_bytes as f64;
            let Some(used) = sample.get(Metric::Memory).map(|bytes| f64::from(bytes) / limit) else {
                continue;
            };
            if limit == 0.0 || !task.is_live() || !task.is_running_healthy() {
                continue;
            }
            if used < *share {
                self.0.insert(task.id, None);
                continue;
            }
            let known = before.get(&task.id);
            // Start over if the clock went backwards.
            let full = match known.and_then(Option::as_ref).filter(|full| full.peak.0 <= now) {
                Some(full) if used > full.peak.1 => HighUsage { used, peak: (now, used), ..*full },
                Some(full) => HighUsage { used, ..*full },
                None => HighUsage {
                    since: now,
                    was_below_threshold: matches!(known, Some(None)),
                    first: used,
                    used,
                    peak: (now, used),
                },
            };
            self.0.insert(task.id, Some(full));
            if full.is_near_oom(now) || full.has_grown() && now.since(full.since) >= ABOVE_THRESHOLD_MIN {
                due.entry(task.service_id).or_default().push((full, task));
            }
        }
        let fullest = |(id, mut tasks): (ServiceId, Vec<(HighUsage, &Task)>)| {
            let service =
                healed.get(&id).map(|(service, _)| *service).filter(|one| is_settled(state, one))?;
            tasks.sort_by(|a, b| b.0.used.total_cmp(&a.0.used));
            tasks.iter().find_map(|(full, task)| replace(state, service, task, full, now, rng))
        };
        due.into_iter().filter_map(fullest).collect()
    }
}

/// Returns whether the service has no update or replacement in progress.
fn is_settled(state: &State, service: &Service) -> bool {
    let mut live = state.tasks_of_service(service.id).filter(|task| task.is_live());
    service.update.as_ref().is_none_or(|update| update.state.is_completed())
        && live.all(|task| task.is_running_healthy() && state.replacement_task(task.id).is_none())
}

fn replace(
    state: &State,
    service: &Service,
    task: &Task,
    full: &HighUsage,
    now: Timestamp,
    rng: &mut dyn Rng,
) -> Option<Action> {
    let object = ObjectId::Service(service.id);
    let changes = || state.changes(object).iter().rev();
    let is_own = |change: &&AuditRecord| change.by == Author::Rule(Rule::Memory);
    let rest = if full.is_near_oom(now) { GROWTH_DURATION_MIN } else { COOLDOWN };
    if changes().find(is_own).is_some_and(|change| change.at.pending_until(rest, now).is_some()) {
        return None;
    }
    let age = full.since.since(task.meta.created_at);
    let mut description = format!(
        "{} is being replaced: its memory is nearly full {} after it started",
        task.slot_name(),
        units::format_duration(age)
    );
    if age < AGE_MIN {
        let unattended = changes().take_while(|change| !matches!(change.by, Author::Client { .. }));
        let tries = unattended.filter(is_own).count();
        // A young task may simply need this much memory, so replace it only to prevent an OOM kill,
        // and only a limited number of times.
        if !full.is_near_oom(now) || tries >= TRIES_MAX {
            return None;
        }
        if tries + 1 == TRIES_MAX {
            description += ". Replacing the task did not help, so replacements stop until the service is updated: fix \
                 the leak, or raise the limit";
        }
    }
    let is_only_writer = has_one_writer(&service.spec.mode)
        && (Storage::of(task, &service.spec.labels).is_writable || !task.implicit_volumes.is_empty());
    let stops_first =
        overlap_conflict(&service.spec).is_some() || is_only_writer && !starts_first(&service.spec);
    if stops_first && !task.node_id.and_then(|id| state.node(id)).is_some_and(|node| node.is_schedulable()) {
        // Do not stop the task if its node accepts no new tasks: the replacement may be unable to
        // start on any other node.
        return None;
    }
    let new = NewTask {
        replaces: Some(task.id),
        desired: if stops_first { TaskState::Ready } else { TaskState::Running },
        ..NewTask::new(TaskId::random(rng), service.id, task.slot)
    };
    let audit_entry = AuditRecord::new(Author::Rule(Rule::Memory), description.clone());
    let expects = vec![
        Expect::SpecVersion(object, service.meta.spec_version),
        Expect::Revision(ObjectId::Task(task.id), task.meta.revision),
    ];
    let mut writes = vec![Write::TaskCreate(new), Write::audit(object, audit_entry)];
    if stops_first {
        writes.extend(StopReason::MemoryFull.stop(state, task.id, now));
    }
    Some(Action { step: Step { expects, writes }, log_message: description })
}

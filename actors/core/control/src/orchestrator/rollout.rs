//! Canary and blue-green rollouts, in which a new revision runs alongside the old one.
//!
//! Each slot's tasks are split by revision, and the old and new tasks are reconciled as if they
//! were separate slots. The stage is stored in the state ([`Rollout`]), and everything else is
//! derived from the tasks:
//!
//! ```text
//! start ─> Canary (step by step) ─> Promoted ─> rolling update of the remaining tasks
//!       └> BlueLive (new tasks idle) ─> GreenLive (traffic switched) ─> old tasks stopped
//! ```
//!
//! The old revision keeps its full replica count until `Promoted` or `GreenLive`. While its tasks
//! exist, a single write can switch traffic back to it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::labels::{RolloutSettings, Strategy};
use shoal_model::{
    FailureAction, Promotion, Rollout, RolloutStage, Service, Slot, Task, Timestamp, UpdateState,
    UpdateStatus, has_latest_spec,
};
use shoal_state::store::{SpecSource, Write};

use super::node_impact::{NodeImpact, node_impact};
use super::outdated::{is_other_revision, outdated};
use super::pass::ReconcilePass;
use super::reason::StopReason;
use super::rolling_update::{
    Progress, Run, cause, complete, exceeds_failure_ratio, fail, failure, is_status_current, late, report,
    write,
};
use super::slot::{DesiredSlot, SlotTasks};
use super::slot_actions::{retain_slot, settle};

/// A slot's tasks, split into those of the old and the new revision.
struct SlotRevisions<'a> {
    old: SlotTasks<'a>,
    new: SlotTasks<'a>,
}

impl<'a> SlotRevisions<'a> {
    fn of(slot: Slot, tasks: Option<&SlotTasks<'a>>, rollout: &Rollout) -> Self {
        let tasks = tasks.map(|slot| slot.tasks.as_slice()).unwrap_or_default();
        let (old, new) = tasks.iter().copied().partition(|task| rollout.is_old(task));
        Self { old: SlotTasks { slot, tasks: old }, new: SlotTasks { slot, tasks: new } }
    }
}

/// Returns all tasks that are meant to run and have not terminated.
fn live<'a>(slots: &BTreeMap<Slot, SlotTasks<'a>>) -> impl Iterator<Item = &'a Arc<Task>> {
    slots.values().flat_map(|slot| &slot.tasks).copied().filter(|task| task.is_live())
}

/// Starts or advances a canary or blue-green rollout. Returns `true` if it handled the service's
/// slots, and `false` if normal reconciliation should run.
pub(super) fn advance(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
    desired: &BTreeMap<Slot, DesiredSlot>,
    fill: &[Slot],
) -> bool {
    // The API rejects invalid labels, so falling back to the defaults is safe.
    let settings = service.spec.settings().rollout();
    let Some(rollout) = pass.state.rollout(service.id) else {
        return begin(pass, service, slots, &settings);
    };
    pass.awaits_running = true;
    if rollout.revision != service.task_spec_version {
        handle_spec_change(pass, service, slots, rollout);
        return true;
    }
    if rollout.stage == RolloutStage::Promoted {
        let is_left = |task: &Arc<Task>| rollout.is_old(task) && is_other_revision(service, task);
        if !live(slots).any(is_left) {
            pass.write_service(vec![Write::Rollout(service.id, None)]);
        }
        return false;
    }
    let mut wanted = fill.to_vec();
    for (key, slot_state) in desired {
        let Some(slot) = slots.get(key) else { continue };
        if retain_slot(pass, slot, slot_state) && slot.is_held() {
            wanted.push(*key);
        }
    }
    wanted.sort_unstable();
    let sides: Vec<SlotRevisions<'_>> =
        wanted.into_iter().map(|slot| SlotRevisions::of(slot, slots.get(&slot), rollout)).collect();
    if !stop_abandoned(pass, service, &sides) {
        work(pass, service, &settings, rollout, &sides);
    }
    true
}

/// Writes the rollout and the update status atomically, so that readers never see one without the
/// other.
fn put(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    rollout: Option<Rollout>,
    status: Option<UpdateStatus>,
) {
    pass.log_reason(|| match &rollout {
        Some(rollout) => format!("{}: two revisions are running: {:?}", service.spec.name, rollout.stage),
        None => format!("{}: one revision remains", service.spec.name),
    });
    pass.write_service(vec![Write::Rollout(service.id, rollout), Write::ServiceUpdate(service.id, status)]);
}

/// Starts a rollout if all live tasks are outdated and the strategy calls for one. Returns whether
/// it did.
///
/// No task is created until the rollout is committed, so that none receives traffic by mistake.
fn begin(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
    settings: &RolloutSettings,
) -> bool {
    if settings.strategy == Strategy::Rolling {
        return false;
    }
    let status = service.update.as_ref().filter(|_| is_status_current(service));
    let back = status.filter(|status| status.state.is_under_way() && status.state.is_rollback());
    // If some tasks are already new, a rolling update is in progress and finishes as such.
    let is_due = live(slots).next().is_some() && live(slots).all(|task| is_other_revision(service, task));
    if !is_due || status.is_some_and(|status| status.state.is_paused()) {
        return false;
    }
    let stage = match settings.strategy {
        Strategy::BlueGreen => RolloutStage::BlueLive { promoted: back.is_some() },
        // A rollback needs no canaries, because the old revision is known to work.
        Strategy::Canary(_) if back.is_none() => RolloutStage::Canary { promoted: 0 },
        Strategy::Canary(_) | Strategy::Rolling => return false,
    };
    let revision = service.task_spec_version;
    let rollout = Rollout { old_from: 0, old_until: revision, revision, stage };
    let status = match back {
        Some(status) => UpdateStatus::new(Run::of(service, status).in_progress(), status.started_at),
        None => UpdateStatus::new(UpdateState::Updating, pass.now),
    };
    put(pass, service, Some(rollout), Some(status));
    true
}

/// Handles a spec change during a rollout, either back to the old revision or on to a third one.
fn handle_spec_change(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
    rollout: &Rollout,
) {
    let revision = service.task_spec_version;
    let (old, new): (Vec<&Arc<Task>>, Vec<_>) = live(slots).partition(|task| rollout.is_old(task));
    let rolls_back_update = !old.is_empty() && old.iter().all(|task| !is_other_revision(service, task));
    let again = |stage| Some(Rollout { revision, stage, ..rollout.clone() });
    let (next, without_traffic) = match (rollout.stage, rolls_back_update) {
        (RolloutStage::Promoted, _) | (RolloutStage::Canary { .. }, true) => (None, Vec::new()),
        (RolloutStage::Canary { .. }, false) => (again(RolloutStage::Canary { promoted: 0 }), Vec::new()),
        (RolloutStage::BlueLive { .. }, false) => {
            (again(RolloutStage::BlueLive { promoted: false }), Vec::new())
        }
        (RolloutStage::BlueLive { .. }, true) => (None, new),
        (RolloutStage::GreenLive { .. }, true) if rollout.old_from == 0 => {
            let stage = if is_complete(pass, service, slots, rollout) {
                RolloutStage::GreenLive { since: pass.now }
            } else {
                RolloutStage::BlueLive { promoted: true }
            };
            // Swap roles: the new revision becomes the old one.
            let turned = Rollout { old_from: rollout.old_until, old_until: revision, revision, stage };
            (Some(turned), Vec::new())
        }
        (RolloutStage::GreenLive { .. }, _) => (None, old),
    };
    if !without_traffic.is_empty() {
        // Stop the tasks without traffic first, because they would receive traffic once the rollout
        // ends.
        return without_traffic
            .into_iter()
            .for_each(|task| pass.shut_down(task, &StopReason::ServiceUpdated));
    }
    let status = service.update.clone().filter(|_| is_status_current(service));
    put(pass, service, next, status);
}

/// Returns whether every slot with a live task has a healthy task of the old revision that can stay
/// on its node.
fn is_complete(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
    rollout: &Rollout,
) -> bool {
    let mut is_serving = |task: &&Arc<Task>| {
        let retain_slot = node_impact(pass, service, task) == NodeImpact::Keep;
        task.is_live() && rollout.is_old(task) && task.is_running_healthy() && retain_slot
    };
    let mut held = slots.values().filter(|slot| slot.tasks.iter().any(|task| task.is_live()));
    held.all(|slot| slot.tasks.iter().copied().any(|task| is_serving(&task)))
}

/// Stops the tasks of a new revision that another spec change replaced before it was promoted.
/// Returns whether there were any.
fn stop_abandoned(pass: &mut ReconcilePass<'_>, service: &Service, sides: &[SlotRevisions<'_>]) -> bool {
    let holders = sides.iter().flat_map(|sides| sides.new.holders());
    // This includes tasks that violate changed placement constraints, because no rolling update
    // runs at this stage to replace them.
    let is_stale = |task: &Task| !has_latest_spec(service, task) && outdated(pass.state, service, task);
    let abandoned: Vec<_> = holders.filter(|task| is_stale(task)).collect();
    abandoned.iter().for_each(|task| pass.shut_down(task, &StopReason::ServiceUpdated));
    !abandoned.is_empty()
}

/// Maintains both revisions and advances the rollout.
fn work(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    settings: &RolloutSettings,
    rollout: &Rollout,
    sides: &[SlotRevisions<'_>],
) {
    let current_status = || service.update.clone().filter(|_| is_status_current(service));
    if rollout.keeps_old() && !keep_old(pass, service, sides) {
        return put(pass, service, None, current_status());
    }
    let progress: Vec<Progress<'_>> =
        sides.iter().filter_map(|sides| settle(pass, service, &sides.new)).collect();
    let steps = settings.steps(sides.len());
    let (wanted, since) = match rollout.stage {
        RolloutStage::Canary { promoted } => match steps.get(promoted as usize) {
            Some(wanted) => (*wanted, None),
            None => {
                let promoted = Rollout { stage: RolloutStage::Promoted, ..rollout.clone() };
                return put(pass, service, Some(promoted), current_status());
            }
        },
        RolloutStage::GreenLive { since } => (sides.len(), Some(since)),
        RolloutStage::BlueLive { .. } | RolloutStage::Promoted => (sides.len(), None),
    };
    let status = service.update.as_ref().filter(|_| is_status_current(service));
    let is_paused = status.is_some_and(|status| status.state.is_paused());
    if !is_paused || since.is_some() {
        create_new_tasks(pass, service, sides, wanted);
    }
    if is_paused {
        return;
    }
    if let Some(since) = since {
        let is_rolling_back = status.is_some_and(|status| status.state.is_rollback());
        let is_over = status.is_none_or(|status| status.state.is_completed());
        if is_rolling_back || is_over {
            retire(pass, service, sides, since, if is_rolling_back { Duration::ZERO } else { settings.keep });
        }
        if is_over {
            return;
        }
    }
    let Some(status) = status.filter(|status| !status.state.is_completed()) else {
        // An unrelated spec change invalidated the status, so write a new one.
        return write(pass, service, UpdateStatus::new(UpdateState::Updating, pass.now));
    };
    let run = Run::of(service, status);
    let update = Update { run, settings, rollout, wanted, steps: steps.len() };
    update.advance(pass, service, &progress);
}

/// Keeps the old revision at its full replica count by replacing its failed or lost tasks with
/// copies. Returns `false` if the old revision's spec is no longer known.
fn keep_old(pass: &mut ReconcilePass<'_>, service: &Service, sides: &[SlotRevisions<'_>]) -> bool {
    let any = sides.iter().find_map(|sides| sides.old.holders().next());
    let known = match (any, &service.previous_spec) {
        (Some(any), _) => (SpecSource::SameAs(any.id), &any.spec),
        (None, Some(former)) => (SpecSource::Previous, &former.task),
        (None, None) => return false,
    };
    // Reconcile against a copy of the service with `task_spec_version` 0, so that no old task
    // counts as outdated.
    let mut before = Service { task_spec_version: 0, ..service.clone() };
    for SlotRevisions { old, .. } in sides {
        let holder = old.holders().last();
        let (revision, spec) =
            holder.map_or_else(|| known.clone(), |task| (SpecSource::SameAs(task.id), &task.spec));
        before.spec.task = Arc::clone(spec);
        pass.create(revision);
        if holder.is_some() {
            settle(pass, &before, old);
        } else if pass.may_create() {
            pass.fill(&before, old.slot, &old.tasks);
        }
    }
    pass.create(SpecSource::Service);
    true
}

/// Creates new tasks until there are `wanted`, preferring slots where an old task is running.
fn create_new_tasks(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    sides: &[SlotRevisions<'_>],
    wanted: usize,
) {
    let mut without: Vec<&SlotRevisions<'_>> = sides.iter().filter(|sides| !sides.new.is_held()).collect();
    let missing = wanted.saturating_sub(sides.len() - without.len());
    without.sort_by_key(|sides| !sides.old.is_running());
    for SlotRevisions { new, .. } in without.into_iter().take(missing) {
        if !pass.may_create() {
            break;
        }
        pass.fill(service, new.slot, &new.tasks);
    }
}

/// Stops the old tasks once `keep` has elapsed, and then clears the rollout.
fn retire(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    sides: &[SlotRevisions<'_>],
    since: Timestamp,
    keep: Duration,
) {
    let kept_until = since.pending_until(keep, pass.now);
    let mut has_remaining = false;
    for task in sides.iter().flat_map(|sides| sides.old.holders()) {
        let is_gone = task.status.state.is_terminal()
            || !matches!(node_impact(pass, service, task), NodeImpact::Keep | NodeImpact::Wait(_));
        if kept_until.is_none() || is_gone {
            pass.shut_down(task, &StopReason::ServiceUpdated);
        }
        has_remaining = true;
    }
    match kept_until {
        _ if !has_remaining => pass.write_service(vec![Write::Rollout(service.id, None)]),
        Some(end) => pass.wake(end),
        None => {}
    }
}

/// Decides when a canary or blue-green rollout advances, waits for promotion or fails.
struct Update<'a> {
    run: Run,
    settings: &'a RolloutSettings,
    rollout: &'a Rollout,
    /// Number of new tasks required at this stage.
    wanted: usize,
    /// Total number of canary steps.
    steps: usize,
}

impl Update<'_> {
    /// Checks the new tasks for failures and moves to the next stage when they are ready.
    fn advance(self, pass: &mut ReconcilePass<'_>, service: &Service, progress: &[Progress<'_>]) {
        let run = &self.run;
        let late: Vec<&Task> = progress.iter().filter_map(|slot| late(pass, service, run, slot)).collect();
        let failures = progress.iter().filter_map(|slot| failure(service, run, slot));
        let failed: Vec<&Task> = failures.chain(late.iter().copied()).collect();
        // Never continue past failures before a blue-green switch, because traffic to dead tasks
        // would be lost.
        let may_continue = run.config.failure_action == FailureAction::Continue
            && !matches!(self.rollout.stage, RolloutStage::BlueLive { .. });
        if exceeds_failure_ratio(failed.len(), self.wanted, run) && !may_continue {
            let cause = cause(failed[0], late.first().is_some_and(|first| first.id == failed[0].id));
            return fail(pass, service, run, cause);
        }
        if !self.is_ready(pass, service, progress) {
            let all: Vec<&Progress<'_>> = progress.iter().collect();
            return report(pass, service, run, &all);
        }
        let is_automatic = self.settings.is_automatic || run.rollback.is_some();
        let (stage, promotion) = match self.rollout.stage {
            RolloutStage::Canary { promoted } => {
                let steps = u32::try_from(self.steps).unwrap_or(u32::MAX);
                let step = promoted.saturating_add(1);
                (RolloutStage::Canary { promoted: step }, Promotion::Step { step, steps })
            }
            RolloutStage::BlueLive { promoted: true } => {
                return self.proceed(pass, service, RolloutStage::GreenLive { since: pass.now });
            }
            RolloutStage::BlueLive { promoted: false } => {
                (RolloutStage::GreenLive { since: pass.now }, Promotion::Switch)
            }
            RolloutStage::GreenLive { .. } | RolloutStage::Promoted => {
                return complete(pass, service, run, failed.len());
            }
        };
        if is_automatic {
            return self.proceed(pass, service, stage);
        }
        let status = UpdateStatus::new(UpdateState::AwaitsPromotion(promotion), run.started_at);
        if service.update.as_ref() != Some(&status) {
            pass.log_reason(|| format!("{}: {status}", service.spec.name));
            write(pass, service, status);
        }
    }

    fn proceed(&self, pass: &mut ReconcilePass<'_>, service: &Service, stage: RolloutStage) {
        let status = UpdateStatus::new(self.run.in_progress(), self.run.started_at);
        put(pass, service, Some(Rollout { stage, ..self.rollout.clone() }), Some(status));
    }

    /// Returns whether all required new tasks have run for the monitoring period, apart from
    /// tolerated failures.
    fn is_ready(&self, pass: &mut ReconcilePass<'_>, service: &Service, progress: &[Progress<'_>]) -> bool {
        let monitor = self.run.config.monitor;
        let (watch, changed) = match self.rollout.stage {
            // Tasks were monitored before the switch, and are monitored again under traffic.
            RolloutStage::GreenLive { since } => (monitor, since),
            _ => (self.settings.watch.unwrap_or(monitor), Timestamp::default()),
        };
        let (mut running, mut monitored_until) = (0, changed.pending_until(watch, pass.now));
        for slot in progress {
            let runs = slot.current.filter(|task| task.is_running_healthy());
            if let Some(task) = runs {
                monitored_until = monitored_until.max(task.meta.updated_at.pending_until(watch, pass.now));
            }
            running += usize::from(runs.is_some() || failure(service, &self.run, slot).is_some());
        }
        if running < self.wanted || running < progress.len() {
            return false;
        }
        monitored_until.into_iter().for_each(|end| pass.wake(end));
        monitored_until.is_none()
    }
}

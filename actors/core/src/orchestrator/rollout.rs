//! Releases that come beside the one before: canaries, and blue-green.
//!
//! Each slot has two sides then, an old and a new one, and each side is kept as a slot of its own. How far it is stands in the state
//! ([`Rollout`]), and the rest is read from the tasks:
//!
//! ```text
//! begin ─> Canary, step by step ──────────────> Promoted ─> what is left is replaced as in any update
//!      └─> BlueLive: all new tasks, no traffic ─> GreenLive: the traffic is theirs ─> the old ones go
//! ```
//!
//! Until `Promoted` and `GreenLive` the old release is whole, and until its tasks go it can have the traffic back with one write.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::node_impact::{NodeImpact, node_impact};
use super::outdated::{has_newest_spec, is_other_release, outdated};
use super::pass::{NewTasks, ReconcilePass};
use super::reason::StopReason;
use super::reconcile::{DesiredSlot, settle, stays};
use super::release_settings::{ReleaseSettings, Strategy};
use super::rolling_update::{
    Progress, Run, are_too_many, cause, complete, fail, failure, is_status_current, late, report, write,
};
use super::slot::SlotTasks;
use crate::model::{
    FailureAction, Promotion, Rollout, RolloutStage, Service, Slot, Task, Timestamp, UpdateState,
    UpdateStatus,
};
use crate::store::Write;

/// The two sides of a slot.
struct Sides<'a> {
    old: SlotTasks<'a>,
    new: SlotTasks<'a>,
}

impl<'a> Sides<'a> {
    fn of(slot: Slot, tasks: Option<&SlotTasks<'a>>, rollout: &Rollout) -> Self {
        let tasks = tasks.map(|slot| slot.tasks.as_slice()).unwrap_or_default();
        let (old, new) = tasks.iter().copied().partition(|task| rollout.is_old(task));
        Self { old: SlotTasks { slot, tasks: old }, new: SlotTasks { slot, tasks: new } }
    }
}

/// All tasks that run or are on their way.
fn live<'a>(slots: &BTreeMap<Slot, SlotTasks<'a>>) -> impl Iterator<Item = &'a Arc<Task>> {
    slots.values().flat_map(|slot| &slot.tasks).copied().filter(|task| task.is_live())
}

/// Begin such a release if one is due, or bring it on. Returns whether that is all there is to do for the service's slots.
pub(super) fn advance(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
    desired: &BTreeMap<Slot, DesiredSlot>,
    fill: &[Slot],
) -> bool {
    // What does not read was refused when it came.
    let settings = ReleaseSettings::of(&service.spec).unwrap_or_default();
    let Some(rollout) = pass.state.rollout(service.id) else {
        return begin(pass, service, slots, &settings);
    };
    pass.awaits_running = true;
    if rollout.release != service.task_spec_version {
        follow_release(pass, service, slots, rollout);
        return true;
    }
    if rollout.stage == RolloutStage::Promoted {
        let is_left = |task: &Arc<Task>| rollout.is_old(task) && is_other_release(service, task);
        if !live(slots).any(is_left) {
            pass.on_service(vec![Write::Rollout(service.id, None)]);
        }
        return false;
    }
    let mut wanted = fill.to_vec();
    for (key, slot_state) in desired {
        let Some(slot) = slots.get(key) else { continue };
        if stays(pass, slot, slot_state) && slot.is_held() {
            wanted.push(*key);
        }
    }
    wanted.sort_unstable();
    let sides: Vec<Sides<'_>> =
        wanted.into_iter().map(|slot| Sides::of(slot, slots.get(&slot), rollout)).collect();
    if !stop_abandoned(pass, service, &sides) {
        work(pass, service, &settings, rollout, &sides);
    }
    true
}

/// Write how far the service's releases are, with the update's status: who reads the one without the other would be misled.
fn put(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    rollout: Option<Rollout>,
    status: Option<UpdateStatus>,
) {
    pass.because(|| match &rollout {
        Some(rollout) => format!("{}: two releases run: {:?}", service.spec.name, rollout.stage),
        None => format!("{}: one release is left", service.spec.name),
    });
    pass.on_service(vec![Write::Rollout(service.id, rollout), Write::ServiceUpdate(service.id, status)]);
}

/// Begin if the tasks are of another release than the service asks for, and it wants them to meet. Nothing is created before this is written:
/// no new task may have traffic by mistake.
fn begin(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
    settings: &ReleaseSettings,
) -> bool {
    if settings.strategy == Strategy::Rolling {
        return false;
    }
    let status = service.update.as_ref().filter(|_| is_status_current(service));
    let back = status.filter(|status| status.state.is_under_way() && status.state.is_rollback());
    // Where some tasks are new already, another update is under way: it ends as it began.
    let is_due = live(slots).next().is_some() && live(slots).all(|task| is_other_release(service, task));
    if !is_due || status.is_some_and(|status| status.state.is_paused()) {
        return false;
    }
    let stage = match settings.strategy {
        Strategy::BlueGreen => RolloutStage::BlueLive { promoted: back.is_some() },
        // What canaries were for is known when one goes back.
        Strategy::Canary(_) if back.is_none() => RolloutStage::Canary { promoted: 0 },
        Strategy::Canary(_) | Strategy::Rolling => return false,
    };
    let release = service.task_spec_version;
    let rollout = Rollout { old_from: 0, old_until: release, release, stage };
    let status = match back {
        Some(status) => UpdateStatus::new(Run::of(service, status).under_way(), status.started_at),
        None => UpdateStatus::new(UpdateState::Updating, pass.now),
    };
    put(pass, service, Some(rollout), Some(status));
    true
}

/// The service asks for another release than the new one of these two: for the old one again, or for a third.
fn follow_release(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
    rollout: &Rollout,
) {
    let release = service.task_spec_version;
    let (old, new): (Vec<&Arc<Task>>, Vec<_>) = live(slots).partition(|task| rollout.is_old(task));
    let goes_back = !old.is_empty() && old.iter().all(|task| !is_other_release(service, task));
    let again = |stage| Some(Rollout { release, stage, ..rollout.clone() });
    let (next, without_traffic) = match (rollout.stage, goes_back) {
        (RolloutStage::Promoted, _) | (RolloutStage::Canary { .. }, true) => (None, Vec::new()),
        (RolloutStage::Canary { .. }, false) => (again(RolloutStage::Canary { promoted: 0 }), Vec::new()),
        (RolloutStage::BlueLive { .. }, false) => {
            (again(RolloutStage::BlueLive { promoted: false }), Vec::new())
        }
        (RolloutStage::BlueLive { .. }, true) => (None, new),
        (RolloutStage::GreenLive { .. }, true) if rollout.old_from == 0 => {
            let stage = if is_whole(pass, service, slots, rollout) {
                RolloutStage::GreenLive { since: pass.now }
            } else {
                RolloutStage::BlueLive { promoted: true }
            };
            // What was the new release is the old one from now on.
            let turned = Rollout { old_from: rollout.old_until, old_until: release, release, stage };
            (Some(turned), Vec::new())
        }
        (RolloutStage::GreenLive { .. }, _) => (None, old),
    };
    if !without_traffic.is_empty() {
        // They would get some once one release is left, so they go first.
        return without_traffic
            .into_iter()
            .for_each(|task| pass.shut_down(task, &StopReason::ServiceUpdated));
    }
    let status = service.update.clone().filter(|_| is_status_current(service));
    put(pass, service, next, status);
}

/// Whether an old task runs well wherever a new one is.
fn is_whole(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
    rollout: &Rollout,
) -> bool {
    let mut serves = |task: &&Arc<Task>| {
        let stays = node_impact(pass, service, task) == NodeImpact::Keep;
        task.is_live() && rollout.is_old(task) && task.runs_well() && stays
    };
    let mut held = slots.values().filter(|slot| slot.tasks.iter().any(|task| task.is_live()));
    held.all(|slot| slot.tasks.iter().copied().any(|task| serves(&task)))
}

/// Stop the tasks of a release that another one has followed before it was promoted. Returns whether there were any.
fn stop_abandoned(pass: &mut ReconcilePass<'_>, service: &Service, sides: &[Sides<'_>]) -> bool {
    let holders = sides.iter().flat_map(|sides| sides.new.holders());
    // This includes tasks that violate a changed placement, which no rolling update replaces here.
    let is_stale = |task: &Task| !has_newest_spec(service, task) && outdated(pass.state, service, task);
    let abandoned: Vec<_> = holders.filter(|task| is_stale(task)).collect();
    abandoned.iter().for_each(|task| pass.shut_down(task, &StopReason::ServiceUpdated));
    !abandoned.is_empty()
}

/// Keep both releases, and bring the new one on.
fn work(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    settings: &ReleaseSettings,
    rollout: &Rollout,
    sides: &[Sides<'_>],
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
        bring(pass, service, sides, wanted);
    }
    if is_paused {
        return;
    }
    if let Some(since) = since {
        let is_back = status.is_some_and(|status| status.state.is_rollback());
        let is_over = status.is_none_or(|status| status.state.is_completed());
        if is_back || is_over {
            retire(pass, service, sides, since, if is_back { Duration::ZERO } else { settings.keep });
        }
        if is_over {
            return;
        }
    }
    let Some(status) = status.filter(|status| !status.state.is_completed()) else {
        // Something else of the service was changed meanwhile.
        return write(pass, service, UpdateStatus::new(UpdateState::Updating, pass.now));
    };
    let run = Run::of(service, status);
    let update = Update { run, settings, rollout, wanted, steps: steps.len() };
    update.advance(pass, service, &progress);
}

/// Keep the old release whole: nobody has decided yet that its tasks may go. What ends, or loses its node, is followed by its like. Returns
/// whether it is known what that is.
fn keep_old(pass: &mut ReconcilePass<'_>, service: &Service, sides: &[Sides<'_>]) -> bool {
    let any = sides.iter().find_map(|sides| sides.old.holders().next());
    let known = match (any, &service.previous_spec) {
        (Some(any), _) => (NewTasks::Like(any.id), &any.spec),
        (None, Some(former)) => (NewTasks::Former, &former.task),
        (None, None) => return false,
    };
    // All of its tasks count as of the newest specification.
    let mut before = Service { task_spec_version: 0, ..service.clone() };
    for Sides { old, .. } in sides {
        let holder = old.holders().last();
        let (release, spec) = holder.map_or(known, |task| (NewTasks::Like(task.id), &task.spec));
        before.spec.task = Arc::clone(spec);
        pass.create(release);
        if holder.is_some() {
            settle(pass, &before, old);
        } else if pass.may_create() {
            pass.fill(&before, old.slot, &old.tasks);
        }
    }
    pass.create(NewTasks::Newest);
    true
}

/// Create new tasks until there are so many, first where an old one runs.
fn bring(pass: &mut ReconcilePass<'_>, service: &Service, sides: &[Sides<'_>], wanted: usize) {
    let mut without: Vec<&Sides<'_>> = sides.iter().filter(|sides| !sides.new.is_held()).collect();
    let missing = wanted.saturating_sub(sides.len() - without.len());
    without.sort_by_key(|sides| !sides.old.is_running());
    for Sides { new, .. } in without.into_iter().take(missing) {
        if !pass.may_create() {
            break;
        }
        pass.fill(service, new.slot, &new.tasks);
    }
}

/// Let the old tasks go once they have been kept for long enough, and then the memory of them.
fn retire(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    sides: &[Sides<'_>],
    since: Timestamp,
    keep: Duration,
) {
    let kept_to = since.waits(keep, pass.now);
    let mut is_any_left = false;
    for task in sides.iter().flat_map(|sides| sides.old.holders()) {
        let is_gone = task.status.state.is_terminal()
            || !matches!(node_impact(pass, service, task), NodeImpact::Keep | NodeImpact::Wait(_));
        if kept_to.is_none() || is_gone {
            pass.shut_down(task, &StopReason::ServiceUpdated);
        }
        is_any_left = true;
    }
    match kept_to {
        _ if !is_any_left => pass.on_service(vec![Write::Rollout(service.id, None)]),
        Some(end) => pass.wake(end),
        None => {}
    }
}

/// An update to a release that runs beside the one before.
struct Update<'a> {
    run: Run,
    settings: &'a ReleaseSettings,
    rollout: &'a Rollout,
    /// New tasks that there shall be now.
    wanted: usize,
    /// Of a canary.
    steps: usize,
}

impl Update<'_> {
    /// Judge the new tasks, and take the next step if it is time.
    fn advance(self, pass: &mut ReconcilePass<'_>, service: &Service, progress: &[Progress<'_>]) {
        let run = &self.run;
        let late: Vec<&Task> = progress.iter().filter_map(|slot| late(pass, service, run, slot)).collect();
        let failures = progress.iter().filter_map(|slot| failure(service, run, slot));
        let failed: Vec<&Task> = failures.chain(late.iter().copied()).collect();
        // Traffic that changes over to tasks that do not run would be lost: there is no going on from there.
        let may_go_on = run.config.failure_action == FailureAction::Continue
            && !matches!(self.rollout.stage, RolloutStage::BlueLive { .. });
        if are_too_many(failed.len(), self.wanted, run) && !may_go_on {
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
            pass.because(|| format!("{}: {status}", service.spec.name));
            write(pass, service, status);
        }
    }

    fn proceed(&self, pass: &mut ReconcilePass<'_>, service: &Service, stage: RolloutStage) {
        let status = UpdateStatus::new(self.run.under_way(), self.run.started_at);
        put(pass, service, Some(Rollout { stage, ..self.rollout.clone() }), Some(status));
    }

    /// Whether all new tasks that are wanted now have run for as long as they are watched, but for those that may fail.
    fn is_ready(&self, pass: &mut ReconcilePass<'_>, service: &Service, progress: &[Progress<'_>]) -> bool {
        let monitor = self.run.config.monitor;
        let (watch, changed) = match self.rollout.stage {
            // They were watched before they got the traffic, and are once more with it.
            RolloutStage::GreenLive { since } => (monitor, since),
            _ => (self.settings.watch.unwrap_or(monitor), Timestamp::default()),
        };
        let (mut running, mut watched_to) = (0, changed.waits(watch, pass.now));
        for slot in progress {
            let runs = slot.current.filter(|task| task.runs_well());
            if let Some(task) = runs {
                watched_to = watched_to.max(task.meta.updated_at.waits(watch, pass.now));
            }
            running += usize::from(runs.is_some() || failure(service, &self.run, slot).is_some());
        }
        if running < self.wanted || running < progress.len() {
            return false;
        }
        watched_to.into_iter().for_each(|end| pass.wake(end));
        watched_to.is_none()
    }
}

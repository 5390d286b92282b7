//! Removes orphaned containers, which carry this node's label but belong to no task. Orphans result
//! from a lost data directory or a cancelled step.
//!
//! Sweeps begin after the first complete set of assignments, so that a restart without managers
//! does not remove any container.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use actix::{AsyncContext, Context, Handler, Message};
use shoal_agent::task::{Controller, RunState};
use shoal_faults::{Bug, is_injected};
use shoal_model::TaskId;
use tokio::task::JoinHandle;

use super::actor::TaskRunnerActor;
use super::messages::{Listed, OrphanRemoved};

/// Interval between sweeps while a task cannot start because orphaned containers may be running.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// State of the sweep for orphaned containers.
#[derive(Default)]
pub(super) struct Sweep {
    allowed: bool,
    work: Option<JoinHandle<()>>,
    /// Orphaned containers that were running at the last listing. `None` before the first listing.
    running: Option<BTreeSet<TaskId>>,
    is_retry_armed: bool,
}

#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct SweepNow;

impl Sweep {
    pub(super) fn orphans_may_run(&self) -> bool {
        self.allowed && self.running.as_ref().is_none_or(|running| !running.is_empty())
    }

    pub(super) fn give_up(&mut self) {
        if let Some(work) = self.work.take() {
            work.abort();
        }
    }
}

impl Drop for Sweep {
    fn drop(&mut self) {
        self.give_up();
    }
}

/// Stops the at-most-one containers whose lease this node cannot renew.
pub(crate) async fn stop_leased(controller: Arc<dyn Controller>, tracked: BTreeSet<TaskId>) {
    if let Err(error) = controller.stop_leased(tracked).await {
        tracing::warn!(%error, "failed to stop at-most-one containers that have no lease");
    }
}

impl TaskRunnerActor {
    pub(super) fn arm_sweep(&self, ctx: &mut Context<Self>) {
        ctx.notify_later(SweepNow, self.limits.sweep_interval);
    }

    /// Enables sweeps and starts one. Called once the node's complete task list is known.
    pub(super) fn allow_sweep(&mut self, ctx: &mut Context<Self>) {
        self.sweep.allowed = !is_injected(Bug::OrphansKept);
        self.scan_for_orphans(ctx);
    }

    /// Schedules an early sweep, because a task cannot start while orphaned containers may be
    /// running.
    pub(super) fn schedule_early_sweep(&mut self, ctx: &mut Context<Self>) {
        if self.sweep.orphans_may_run() && !std::mem::replace(&mut self.sweep.is_retry_armed, true) {
            ctx.run_later(RETRY_DELAY, |runner, ctx| {
                runner.sweep.is_retry_armed = false;
                if runner.sweep.orphans_may_run() {
                    runner.scan_for_orphans(ctx);
                    runner.wake_waiting(ctx);
                }
            });
        }
    }

    fn scan_for_orphans(&mut self, ctx: &mut Context<Self>) {
        let in_progress = self.sweep.work.as_ref().is_some_and(|work| !work.is_finished());
        if !self.sweep.allowed || in_progress {
            return;
        }
        let (controller, runner) = (self.controller.clone(), ctx.address());
        self.sweep.work = Some(actix_rt::spawn(async move {
            if let Err(error) = controller.prune_networks(&BTreeSet::new()).await {
                tracing::debug!(%error, "failed to clean up networks");
            }
            runner.do_send(Listed(controller.list().await));
        }));
    }
}

impl Handler<SweepNow> for TaskRunnerActor {
    type Result = ();

    fn handle(&mut self, _: SweepNow, ctx: &mut Self::Context) {
        self.scan_for_orphans(ctx);
        self.arm_sweep(ctx);
    }
}

impl Handler<Listed> for TaskRunnerActor {
    type Result = ();

    fn handle(&mut self, Listed(result): Listed, ctx: &mut Self::Context) {
        let containers = match result {
            Ok(containers) => containers,
            // The next periodic sweep retries.
            Err(error) => return tracing::warn!(%error, "failed to list containers"),
        };
        // A task assigned during the listing is in `tasks` by now, so its container is not removed.
        let orphans = containers.iter().filter(|container| !self.tasks.contains_key(&container.task_id));
        let running = orphans.clone().filter(|container| matches!(container.state, RunState::Running { .. }));
        self.sweep.running = Some(running.map(|container| container.task_id).collect());
        let orphans: Vec<TaskId> = orphans.map(|container| container.task_id).collect();
        self.wake_waiting(ctx);
        if orphans.is_empty() {
            return;
        }
        let (controller, gate, runner) = (self.controller.clone(), self.gates.stops(), ctx.address());
        self.sweep.work = Some(actix_rt::spawn(async move {
            for id in orphans {
                let _permit = gate.acquire().await;
                tracing::warn!(task = %id, "removing orphaned container");
                match controller.remove(id).await {
                    Ok(()) => runner.do_send(OrphanRemoved(id)),
                    Err(error) => {
                        tracing::warn!(task = %id, %error, "failed to remove orphaned container; will retry")
                    }
                }
            }
        }));
    }
}

impl Handler<OrphanRemoved> for TaskRunnerActor {
    type Result = ();

    fn handle(&mut self, OrphanRemoved(id): OrphanRemoved, ctx: &mut Self::Context) {
        if self.sweep.running.as_mut().is_some_and(|running| running.remove(&id)) {
            self.wake_waiting(ctx);
        }
        self.shared.count(|stats| stats.orphans_removed_total += 1);
    }
}

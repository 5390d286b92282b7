//! Removes containers that carry this node's label and belong to no task: left by a lost folder, or made by a step that
//! was given up. Only from the first complete set of assignments on, so that a restart without managers kills nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use actix::{AsyncContext, Context, Handler, Message};
use shoal_core::model::TaskId;
use shoal_core::planted::{Bug, is_planted};
use shoal_core::task::{Controller, RunState};
use tokio::task::JoinHandle;

use super::actor::TaskRunner;
use super::messages::{Listed, OrphanRemoved};

/// Time between two sweeps while a task waits for one.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Where the search for such containers stands.
#[derive(Default)]
pub(super) struct Sweep {
    allowed: bool,
    work: Option<JoinHandle<()>>,
    /// The orphans that were running at the last listing. `None` before the first one.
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

impl TaskRunner {
    pub(super) fn arm_sweep(&self, ctx: &mut Context<Self>) {
        ctx.notify_later(SweepNow, self.limits.sweep_interval);
    }

    /// A manager has sent all tasks that belong here.
    pub(super) fn allow_sweep(&mut self, ctx: &mut Context<Self>) {
        self.sweep.allowed = !is_planted(Bug::OrphansKept);
        self.look_for_orphans(ctx);
    }

    /// Repeats a failed sweep soon, because a task waits for it.
    pub(super) fn hurry_sweep(&mut self, ctx: &mut Context<Self>) {
        if self.sweep.orphans_may_run() && !std::mem::replace(&mut self.sweep.is_retry_armed, true) {
            ctx.run_later(RETRY_DELAY, |runner, ctx| {
                runner.sweep.is_retry_armed = false;
                if runner.sweep.orphans_may_run() {
                    runner.look_for_orphans(ctx);
                    runner.wake_waiting(ctx);
                }
            });
        }
    }

    fn look_for_orphans(&mut self, ctx: &mut Context<Self>) {
        let under_way = self.sweep.work.as_ref().is_some_and(|work| !work.is_finished());
        if !self.sweep.allowed || under_way {
            return;
        }
        let (controller, runner) = (self.controller.clone(), ctx.address());
        self.sweep.work = Some(actix_rt::spawn(async move {
            if let Err(error) = controller.tidy_networks(&BTreeSet::new()).await {
                tracing::debug!(%error, "networks cannot be looked at");
            }
            runner.do_send(Listed(controller.list().await));
        }));
    }
}

impl Handler<SweepNow> for TaskRunner {
    type Result = ();

    fn handle(&mut self, _: SweepNow, ctx: &mut Self::Context) {
        self.look_for_orphans(ctx);
        self.arm_sweep(ctx);
    }
}

impl Handler<Listed> for TaskRunner {
    type Result = ();

    fn handle(&mut self, Listed(result): Listed, ctx: &mut Self::Context) {
        let containers = match result {
            Ok(containers) => containers,
            // The next round comes by itself.
            Err(error) => return tracing::warn!(%error, "cannot list containers"),
        };
        // A task assigned after the list was made is known here by now, so its container is safe.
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
                let _turn = gate.acquire().await;
                tracing::warn!(task = %id, "removing a container that belongs to no task");
                match controller.remove(id).await {
                    Ok(()) => runner.do_send(OrphanRemoved(id)),
                    Err(error) => tracing::warn!(task = %id, %error, "cannot remove it; trying again later"),
                }
            }
        }));
    }
}

impl Handler<OrphanRemoved> for TaskRunner {
    type Result = ();

    fn handle(&mut self, OrphanRemoved(id): OrphanRemoved, ctx: &mut Self::Context) {
        if self.sweep.running.as_mut().is_some_and(|running| running.remove(&id)) {
            self.wake_waiting(ctx);
        }
        self.shared.count(|stats| stats.orphans_removed_total += 1);
    }
}

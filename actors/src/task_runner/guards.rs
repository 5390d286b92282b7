//! Delays or stops tasks to enforce the at-most-one lease and the volume guard.

use std::collections::BTreeSet;
use std::time::Duration;

use actix::{AsyncContext as _, Context, Handler, Message};
use shoal_agent::task::{Lease, VolumeGuard, awaits_start};
use shoal_model::TaskId;

use super::actor::TaskRunnerActor;
use super::messages::Wake;

const AWAITING_LEASE: &str = "waiting for a lease from the leader";

#[derive(Default)]
pub(super) struct Guards {
    lease: Lease,
    /// The tasks for which the lease must be renewed.
    leased: BTreeSet<TaskId>,
    volumes: VolumeGuard,
    /// The tasks that the volume guard holds back.
    waiting: BTreeSet<TaskId>,
}

/// Lease grant from the leader. Contains the runner's uptime when the request was sent.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct LeaseGranted(pub(super) Duration);

impl TaskRunnerActor {
    /// Updates the guards for a task and decides whether it may start or keep running.
    pub(super) fn guard(&mut self, id: TaskId, ctx: &mut Context<Self>) {
        self.enforce_lease(id, ctx);
        self.track_writer(id, ctx);
        let orphans_may_run = self.sweep.orphans_may_run();
        let Some(entry) = self.tasks.get_mut(&id) else { return };
        entry.local.hold = None;
        if entry.step.is_some() || !awaits_start(&entry.task, &entry.local) {
            return;
        }
        entry.local.hold = self.guards.volumes.hold(&entry.task, orphans_may_run);
        if entry.local.hold.is_some() {
            self.guards.waiting.insert(id);
            self.schedule_early_sweep(ctx);
        } else if !self.guards.lease.allows_start(&entry.task, self.shared.uptime()) {
            entry.local.hold = Some(AWAITING_LEASE.to_owned());
        }
    }

    pub(super) fn track_writer(&mut self, id: TaskId, ctx: &mut Context<Self>) {
        let is_released = match self.tasks.get(&id) {
            Some(entry) => self.guards.volumes.update(&entry.task, &entry.local, entry.is_unconfirmed),
            None => self.guards.volumes.remove(id),
        };
        if is_released {
            self.wake_waiting(ctx);
        }
    }

    pub(super) fn wake_waiting(&mut self, ctx: &mut Context<Self>) {
        for id in std::mem::take(&mut self.guards.waiting) {
            ctx.notify(Wake(id));
        }
    }

    fn enforce_lease(&mut self, id: TaskId, ctx: &mut Context<Self>) {
        let mut is_needed = false;
        if let Some(entry) = self.tasks.get_mut(&id) {
            let now = self.shared.uptime();
            let deadline = self.guards.lease.deadline(&entry.task, &entry.local, entry.known_since);
            if let Some(timer) = entry.lease_timer.take() {
                ctx.cancel_future(timer);
            }
            match deadline {
                Some(at) if at > now => entry.lease_timer = Some(ctx.notify_later(Wake(id), at - now)),
                Some(_) => {
                    tracing::warn!(task = %entry.task.name(), "lease expired; stopping the task");
                    entry.local.expire_lease();
                    self.shared.count(|stats| stats.leases_expired_total += 1);
                }
                None => {}
            }
            is_needed = Lease::is_needed(&entry.task, &entry.local);
        }
        let leased = &mut self.guards.leased;
        let has_changed = if is_needed { leased.insert(id) } else { leased.remove(&id) };
        if has_changed {
            self.shared.needs_lease.send_replace(!leased.is_empty());
        }
    }
}

impl Handler<LeaseGranted> for TaskRunnerActor {
    type Result = ();

    fn handle(&mut self, LeaseGranted(requested_at): LeaseGranted, ctx: &mut Self::Context) {
        let leased = self.guards.leased.clone();
        // Enforce the old lease first: if the daemon was paused, this grant may be handled before
        // the old lease's expiry timer fires. The grant would then hide that the old lease had
        // expired.
        for id in &leased {
            self.enforce_lease(*id, ctx);
        }
        self.guards.lease.renew(requested_at, self.shared.uptime());
        for id in leased {
            self.drive(id, ctx);
        }
    }
}

//! Applies the writes of releases, and ends the releases of stacks that clients remove.

use std::sync::Arc;

use shoal_model::labels::stack_of;
use shoal_model::release::{
    FailureCause, Origin, RELEASES_MAX, Release, ReleaseFailure, ReleasePhase, ReleaseStatus, StepPhase,
    StepStatus,
};
use shoal_model::{Author, ObjectId, ReleaseId, Timestamp};

use super::release_facts::{self, replaced_by};
use super::{ApplyError, Applying};
use crate::releases::{self, Progress, ReleaseWrite, RestoredData};
use crate::store::{EventKind, State, Write};
use crate::uploads;

impl Applying<'_> {
    pub(super) fn release(&mut self, write: ReleaseWrite) -> Result<(), ApplyError> {
        match write {
            ReleaseWrite::Submit(release) => self.submit(release),
            ReleaseWrite::Progress(progress) => self.progress(progress),
            ReleaseWrite::Cancel { id, by } => self.cancel(id, by),
            ReleaseWrite::DataRestored(RestoredData { volume, at }) => {
                self.record_restore(&volume, at);
                Ok(())
            }
            ReleaseWrite::RemoveAll { stack } => self.remove_releases(&stack),
            ReleaseWrite::RemovePreview { stack, only_if_expired } => {
                self.remove_preview(&stack, only_if_expired)
            }
        }
    }

    fn submit(&mut self, release: Release) -> Result<(), ApplyError> {
        check_submission(self.state, &release)?;
        let (id, stack) = (release.id, release.stack.clone());

        // The next push would undo the rollback.
        if matches!(release.origin, Origin::Rollback { .. }) {
            self.state.sources.suspend(&stack);
        }

        if let Some(waiting) = self.state.releases.waiting(&stack).cloned() {
            self.change_status(&waiting, |status| status.phase = ReleasePhase::Superseded);
        }

        let number = self.state.releases.latest(&stack).map_or(1, |latest| latest.number.saturating_add(1));
        let release = Release { meta: self.fresh(), number, status: ReleaseStatus::default(), ..release };
        self.store_settings(&release);
        self.state.releases.insert(release);
        self.event(ObjectId::Release(id), EventKind::Created);

        let has_too_many = self.state.releases.of_stack(&stack).count() > RELEASES_MAX;
        let oldest = self.state.releases.evictable(&stack).next().cloned();
        if let Some(oldest) = oldest.filter(|_| has_too_many) {
            self.evict_release(&oldest);
        }
        Ok(())
    }

    fn progress(&mut self, progress: Progress) -> Result<(), ApplyError> {
        let Progress { id, since, phase, failure, steps } = progress;
        let release = self.unfinished_release(id)?;
        let phase = phase.unwrap_or(release.status.phase);

        let is_blocked = self.state.releases.active(&release.stack).is_some_and(|active| active.id != id);
        if release.meta.revision != since || phase.is_active() && is_blocked {
            return Err(ApplyError::OutOfSequence(ObjectId::Release(id)));
        }

        // The changes of these steps follow in the same command.
        let replaced = steps.iter().filter_map(|step| {
            Some((step.service.clone(), Arc::new(replaced_by(self.state, &release, step)?)))
        });
        let replaced = Vec::from_iter(replaced);

        let (index, at) = (self.index, self.at);
        self.change_status(&release, |status| {
            status.replaced.extend(replaced);
            status.phase = phase;
            status.failure = status.failure.take().or(failure);
            for step in steps {
                record_step(&mut status.steps, StepStatus { index, started_at: at, ended_at: None, ..step });
            }
        });
        Ok(())
    }

    fn cancel(&mut self, id: ReleaseId, by: Author) -> Result<(), ApplyError> {
        let release = self.unfinished_release(id)?;

        self.change_status(&release, |status| {
            status.canceled_by.get_or_insert(by);
            if status.phase == ReleasePhase::Waiting {
                status.phase = ReleasePhase::Canceled;
            }
        });
        Ok(())
    }

    fn unfinished_release(&self, id: ReleaseId) -> Result<Arc<Release>, ApplyError> {
        match self.state.releases.get(id) {
            Some(release) if !release.status.phase.is_finished() => Ok(Arc::clone(release)),
            Some(_) => Err(ApplyError::OutOfSequence(ObjectId::Release(id))),
            None => Err(ApplyError::NotFound(ObjectId::Release(id))),
        }
    }

    fn change_status(&mut self, release: &Release, change: impl FnOnce(&mut ReleaseStatus)) {
        let (mut release, was_stopped) = (release.clone(), release.status.is_stopped());
        change(&mut release.status);
        record_times(&mut release.status, self.at);

        // The new version rejects the orchestrator's plans from before a failure.
        let has_stopped = release.status.is_stopped() && !was_stopped;
        self.touch(&mut release.meta, has_stopped && self.state.needs() >= release_facts::SINCE);
        self.event(ObjectId::Release(release.id), EventKind::StatusChanged);

        if release.status.phase.is_finished() {
            release.status.unpinned_volumes.extend(self.undo_pins_of_commands(&release));
            release.status.replaced.clear();
        }

        let release = Arc::new(release);
        self.state.releases.put(Arc::clone(&release));
        if release.status.phase.is_finished() {
            self.settle_stack(&release);
        }
    }

    /// Adds a fact to a release. Unlike a change of its status, that does not invalidate the leader's
    /// next step.
    pub(super) fn note(&mut self, release: &Release, change: impl FnOnce(&mut ReleaseStatus)) {
        let mut release = release.clone();
        change(&mut release.status);

        self.event(ObjectId::Release(release.id), EventKind::StatusChanged);
        self.state.releases.put(Arc::new(release));
    }

    pub(super) fn remove_release(&mut self, release: &Release) {
        self.state.releases.remove(release);
        self.event(ObjectId::Release(release.id), EventKind::Removed);
    }

    /// Removes a release from the history, with the versions of secrets and configs that only it uses.
    pub(super) fn evict_release(&mut self, release: &Release) {
        self.remove_release(release);
        self.prune_versions(release.services.iter().map(|service| &service.spec.task));
    }

    /// Removes the releases of a stack, and the jobs of their `pre_start` steps.
    pub(super) fn remove_releases(&mut self, stack: &str) -> Result<(), ApplyError> {
        self.detach_stack(stack);
        while let Some(release) = self.state.releases.latest(stack).cloned() {
            self.remove_release(&release);
        }

        let jobs = self.state.pre_start_jobs(stack);
        jobs.into_iter().try_for_each(|job| self.write(Write::ServiceRemove(job)))
    }

    /// Updates the releases of a stack before a client removes one of its objects.
    ///
    /// `docker stack rm` removes the services one by one, and then the other objects. The first
    /// removal stops the releases, which would otherwise create the services again. Once no service
    /// is left, the stack is gone, unless a release has yet to create the first one.
    pub(super) fn before_removal(&mut self, write: &Write) -> Result<(), ApplyError> {
        let state = &*self.state;
        let (labels, service) = match write {
            Write::ServiceRemove(id) => {
                let service = state.service(*id).filter(|it| it.one_off.is_none());
                (service.map(|it| &it.spec.labels), service.map(|it| it.spec.name.clone()))
            }
            Write::NetworkRemove(id) => (state.network(*id).map(|it| &it.spec.labels), None),
            Write::ContentRemove(id) => (state.content(*id).map(|it| &it.spec.labels), None),
            _ => return Ok(()),
        };
        let stack = labels.and_then(stack_of).filter(|stack| state.releases.latest(stack).is_some());
        let Some(stack) = stack.map(str::to_owned) else { return Ok(()) };

        let has_other_services = state.regular_services().any(|other| {
            stack_of(&other.spec.labels) == Some(stack.as_str()) && Some(&other.spec.name) != service.as_ref()
        });
        let is_starting = service.is_none() && state.releases.unfinished().any(|it| it.stack == stack);
        if !has_other_services && !is_starting {
            return self.remove_releases(&stack);
        }

        if let Some(service) = service {
            self.fail_releases_with(&stack, &service);
        }
        Ok(())
    }

    /// Fails the unfinished releases that have a removed service. The leader ends the active one.
    fn fail_releases_with(&mut self, stack: &str, service: &str) {
        let releases = self.state.releases.clone();
        let unfinished = releases.of_stack(stack).filter(|it| !it.status.phase.is_finished());

        for release in unfinished.filter(|it| it.service_named(service).is_some()) {
            let failure =
                ReleaseFailure { service: service.to_owned(), cause: FailureCause::Removed, task: None };
            self.change_status(release, |status| {
                status.failure.get_or_insert(failure);
                if status.phase == ReleasePhase::Waiting {
                    status.phase = ReleasePhase::Failed;
                }
            });
        }
    }
}

/// Requires that a release is new, and that its uploads, secrets, configs and networks exist.
fn check_submission(state: &State, release: &Release) -> Result<(), ApplyError> {
    let repeated = release.request_id.and_then(|id| state.releases.requested(&release.stack, id));
    if let Some(first) = repeated.or_else(|| state.releases.get(release.id)) {
        return Err(ApplyError::Exists(ObjectId::Release(first.id)));
    }

    release.services.iter().try_for_each(|service| uploads::check_spec(state, &service.spec))?;

    let mut needed = release.services.iter().flat_map(|service| releases::references(&service.spec.task));
    needed.find(|it| state.meta(*it).is_none()).map_or(Ok(()), |gone| Err(ApplyError::NotFound(gone)))
}

/// Adds a step, or replaces it and keeps its beginning.
fn record_step(steps: &mut Vec<StepStatus>, step: StepStatus) {
    match steps.iter_mut().find(|old| old.kind == step.kind && old.service == step.service) {
        Some(old) => {
            let ended_at = old.ended_at.filter(|_| old.phase == step.phase);
            *old = StepStatus { index: old.index, started_at: old.started_at, ended_at, ..step };
        }
        None => steps.push(step),
    }
}

/// Sets the times of the phases that were just reached. Unfinished steps end with their release.
fn record_times(status: &mut ReleaseStatus, now: Timestamp) {
    if status.phase.is_active() || !status.steps.is_empty() {
        status.started_at.get_or_insert(now);
    }
    if status.phase.is_finished() {
        status.ended_at = Some(now);
    }

    for step in &mut status.steps {
        if status.phase.is_finished() && !step.phase.is_finished() {
            step.phase = StepPhase::Canceled;
        }
        if step.phase.is_finished() {
            step.ended_at.get_or_insert(now);
        }
    }
}

/// Returns the writes that fail the unfinished releases in a backup. The lost cluster may have
/// continued them, so a step that is pending here may already have run.
pub(super) fn fail_restored(state: &State) -> impl Iterator<Item = Write> {
    state.releases.unfinished().map(|release| {
        let failure = ReleaseFailure { service: String::new(), cause: FailureCause::Restored, task: None };
        let progress =
            Progress { phase: Some(ReleasePhase::Failed), failure: Some(failure), ..Progress::of(release) };
        ReleaseWrite::Progress(progress).into()
    })
}

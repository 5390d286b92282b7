//! Finds the jobs that must not run twice.

use shoal_model::labels::stack_of;
use shoal_model::release::Condition;
use shoal_model::{Purpose, Service, ServiceId, ServiceSpec, TaskSpec, needs_new_containers};

use super::State;

impl State {
    /// Returns the jobs of a stack's `pre_start` steps.
    #[must_use]
    pub fn pre_start_jobs(&self, stack: &str) -> Vec<ServiceId> {
        let jobs = self.services().filter(|service| service.has_purpose(Purpose::PreStart));
        jobs.filter(|job| stack_of(&job.spec.labels) == Some(stack)).map(|job| job.id).collect()
    }

    /// Returns whether a task of this job is never replaced while its result is unknown.
    #[must_use]
    pub fn runs_at_most_once(&self, service: &Service) -> bool {
        service.one_off.is_some() || self.is_migration(&service.spec) || self.may_have_lost_release(service)
    }

    /// Returns whether a stack's job began its run after the restored backup. Checkpoints bring back
    /// the job, but not the release that would show it to be a migration.
    fn may_have_lost_release(&self, job: &Service) -> bool {
        self.recovery().is_some_and(|it| (it.backup_index + 1..it.epoch).contains(&job.task_spec_version))
            && stack_of_job(&job.spec).is_some()
    }

    /// Returns whether an update only gives a migration other secrets or configs, and therefore does
    /// not run it again.
    #[must_use]
    pub fn is_rotation_of_migration(&self, old: &ServiceSpec, new: &ServiceSpec) -> bool {
        if !self.is_migration(old) {
            return false;
        }

        let mut unrotated = TaskSpec::clone(&new.task);
        unrotated.container.grants.clone_from(&old.task.container.grants);
        needs_new_containers(&old.task, &new.task) && !needs_new_containers(&old.task, &unrotated)
    }

    /// Returns whether the last release that had this job awaited its completion.
    fn is_migration(&self, spec: &ServiceSpec) -> bool {
        let Some(stack) = stack_of_job(spec) else { return false };

        let releases = self.releases().of_stack(stack).rev();
        let mut started = releases.filter(|release| release.status.started_at.is_some());
        let last = started.find_map(|release| Some((release, release.service_named(&spec.name)?)));
        last.is_some_and(|(release, job)| {
            release.services.iter().any(|other| other.needs.get(&job.key) == Some(&Condition::Completed))
        })
    }
}

/// Returns the stack of a job that has no schedule.
fn stack_of_job(spec: &ServiceSpec) -> Option<&str> {
    stack_of(&spec.labels).filter(|_| spec.mode.is_job() && !spec.is_scheduled())
}

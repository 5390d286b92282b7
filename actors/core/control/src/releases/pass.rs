//! Collects the decisions about one release into one atomic step.

use std::sync::Arc;

use shoal_agent::metrics_cache::MetricsCache;
use shoal_model::release::{
    FailureCause, Release, ReleaseFailure, ReleasePhase, ReleaseService, StepKind, StepPhase, StepStatus,
    UndoObstacle,
};
use shoal_model::{AuditRecord, ObjectId, Service, ServiceId, TaskId, Timestamp};
use shoal_state::plan::{Plan, Step};
use shoal_state::releases::{Progress, ReleaseWrite};
use shoal_state::store::{ApplyError, Command, Expect, State, Write};

use crate::traffic::RouteCache;

/// Maximum number of services that one pass writes. The next pass follows at once.
const CHANGES_MAX: usize = 8;

/// Returns the ID of the job that runs a `pre_start` command.
pub(super) fn job_id(release: &Release, wanted: &ReleaseService, position: u32) -> ServiceId {
    let offset = release.id.as_u128().wrapping_add(position.into()).rotate_left(64);
    ServiceId::from_u128(offset ^ wanted.id.as_u128())
}

/// Returns the service that a step has written, which is a job for a `pre_start` command.
#[must_use]
pub fn service_of<'a>(state: &'a State, release: &Release, step: &StepStatus) -> Option<&'a Service> {
    let StepKind::PreStart(position) = step.kind else {
        return state.service_named(&step.service).map(Arc::as_ref);
    };

    let job = state.service(job_id(release, release.service_named(&step.service)?, position))?;
    job.one_off.as_ref().filter(|it| it.parent == step.service).map(|_| job.as_ref())
}

pub(super) struct Pass<'a> {
    pub(super) state: &'a State,
    pub(super) release: &'a Release,
    pub(super) cache: Option<&'a MetricsCache>,
    pub(super) routes: &'a RouteCache,
    /// The start of the leader's term.
    pub(super) since: Timestamp,
    pub(super) now: Timestamp,
    progress: Progress,
    changes: Vec<Step>,
    plan: Plan,
}

impl<'a> Pass<'a> {
    pub(super) fn new(
        state: &'a State,
        release: &'a Release,
        cache: Option<&'a MetricsCache>,
        routes: &'a RouteCache,
        since: Timestamp,
        now: Timestamp,
    ) -> Self {
        let progress = Progress::of(release);
        Self {
            state,
            release,
            cache,
            routes,
            since,
            now,
            progress,
            changes: Vec::new(),
            plan: Plan::default(),
        }
    }

    pub(super) fn service(&self, step: &StepStatus) -> Option<&'a Service> {
        service_of(self.state, self.release, step)
    }

    pub(super) fn has_changes(&self) -> bool {
        !self.changes.is_empty() || self.progress != Progress::of(self.release)
    }

    /// Returns whether the release has failed or was canceled, even if only in this pass.
    pub(super) fn is_stopped(&self) -> bool {
        self.release.status.is_stopped() || self.progress.failure.is_some()
    }

    pub(super) fn may_write(&self) -> bool {
        self.changes.len() < CHANGES_MAX && self.progress.failure.is_none()
    }

    pub(super) fn wake(&mut self, at: Timestamp) {
        self.plan.wake(at);
    }

    pub(super) fn enter(&mut self, phase: ReleasePhase) {
        self.progress.phase = (phase != self.release.status.phase).then_some(phase);
    }

    /// Stores the status of a step, unless it is unchanged.
    pub(super) fn record(&mut self, step: StepStatus) {
        if self.release.status.step(&step.service, step.kind) != Some(&step) {
            self.progress.steps.push(step);
        }
    }

    pub(super) fn set_phase(&mut self, step: &StepStatus, phase: StepPhase) {
        self.record(StepStatus { phase, ..step.clone() });
    }

    /// Leaves the service of a step on the failed release.
    pub(super) fn keep(&mut self, step: &StepStatus, obstacle: UndoObstacle) {
        let obstacle = Some(obstacle);
        self.record(StepStatus { phase: StepPhase::Kept, obstacle, awaits_traffic: false, ..step.clone() });
    }

    pub(super) fn fail(&mut self, step: &StepStatus, cause: FailureCause, task: Option<TaskId>) {
        let task = task.or(step.task);
        self.record(StepStatus { phase: StepPhase::Failed, task, ..step.clone() });

        if self.release.status.canceled_by.is_none() && self.progress.failure.is_none() {
            self.progress.failure = Some(ReleaseFailure { service: step.service.clone(), cause, task });
        }
    }

    /// Ends a release that has begun no step.
    pub(super) fn refuse(&mut self, failure: ReleaseFailure) {
        self.progress.failure = Some(failure);
        self.enter(ReleasePhase::Failed);
    }

    /// Adds writes that `apply` does not reject.
    pub(super) fn write(&mut self, writes: Vec<Write>) {
        if !writes.is_empty() {
            self.changes.push(Step { expects: Vec::new(), writes });
        }
    }

    /// Adds a change and the step that records it, if `apply` accepts them on a copy of the state.
    /// The leader would otherwise propose a rejected command forever.
    pub(super) fn try_write(&mut self, change: Step, step: StepStatus) -> Result<(), ApplyError> {
        self.progress.steps.push(step);
        if change.writes.is_empty() {
            return Ok(());
        }
        self.changes.push(change);

        let Step { expects, writes } = self.combined();
        let command = Command { term: Some(0), at: self.now, expects, writes };
        let result = self.state.clone().apply(self.state.applied() + 1, 0, command);
        if result.is_err() {
            self.progress.steps.pop();
            self.changes.pop();
        }
        result.map(drop)
    }

    /// Returns the entry in a service's history, which also numbers its revision.
    pub(super) fn audit(&self, id: ServiceId, name: &str, action: &str) -> Write {
        let description = format!("{action} (release {})", self.release.number);
        let record = AuditRecord::new(self.release.author.clone(), description);
        Write::audit(ObjectId::Service(id), AuditRecord { object: format!("service {name}"), ..record })
    }

    pub(super) fn removal(&self, service: &Service) -> Step {
        let audit = self.audit(service.id, &service.spec.name, "removed");
        Step { expects: Vec::new(), writes: vec![audit, Write::ServiceRemove(service.id)] }
    }

    fn combined(&self) -> Step {
        // A step with a precondition gets its own command, so a rejection affects no other stack.
        let expects = vec![Expect::Exists(ObjectId::Release(self.release.id))];
        let mut step = Step { expects, writes: vec![ReleaseWrite::Progress(self.progress.clone()).into()] };

        for change in &self.changes {
            step.expects.extend_from_slice(&change.expects);
            step.writes.extend_from_slice(&change.writes);
        }
        step
    }

    pub(super) fn finish(mut self) -> Plan {
        if self.has_changes() {
            let step = self.combined();
            self.plan.steps.push(step);
        }

        let Release { stack, number, .. } = self.release;
        let steps =
            self.progress.steps.iter().map(|it| format!("{} {:?} is {:?}", it.service, it.kind, it.phase));
        let events = steps.chain(self.progress.phase.map(|phase| phase.as_str().to_owned()));
        self.plan.reasons.extend(events.map(|event| format!("release {number} of {stack}: {event}")));
        self.plan
    }
}

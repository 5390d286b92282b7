//! Reports the result of each release once. A failed release is reported as a problem.

use shoal_model::problems::{self, Object, Problem, ProblemKind};
use shoal_model::release::{Release, ReleasePhase};
use shoal_state::notifications::{Level, Notice, Outbox, Subject, Target};
use shoal_state::store::State;

use super::{is_wanted, notice};

/// Returns the results that are not problems, and that have not been queued for a target.
pub(super) fn new_results(state: &State, target: &Target, outbox: &Outbox) -> Vec<Notice> {
    let releases = state.releases();
    let results = releases.iter().filter(|it| it.meta.revision > outbox.scanned).filter_map(|release| {
        let (status, stack) = (&release.status, &release.stack);
        let ended_at = status.ended_at?;

        // The stack has no problem if the next release was already waiting.
        let is_followed = releases
            .of_stack(stack)
            .filter(|next| next.status.started_at.is_some() || next.status.phase == ReleasePhase::Waiting)
            .any(|next| next.number > release.number && next.meta.created_at <= ended_at);
        let (level, result) = match (&status.failure, status.phase) {
            (Some(failure), _) if is_followed => (Level::Critical, format!("failed: {failure}")),
            (None, ReleasePhase::Succeeded) => (Level::Info, "succeeded".to_owned()),
            (None, ReleasePhase::Canceled) => (Level::Info, "was canceled".to_owned()),
            _ => return None,
        };

        let mut subjects =
            release.services.iter().map(|it| Subject::Service(it.spec.name.clone(), stack.clone()));
        let subject = subjects.find(|subject| is_wanted(target, level, subject))?;
        let text = format!("release {} of stack {stack} by {} {result}", release.number, release.author);
        let result = notice(String::new(), level, subject, &text, ended_at);
        Some(with_problem_key(release, result))
    });
    results.collect()
}

/// Makes a failure an occurrence of the stack's problem, so that a later release resolves it.
fn with_problem_key(release: &Release, result: Notice) -> Notice {
    let Some(failure) = &release.status.failure else { return result };

    let subject = problems::Subject::Stack { name: release.stack.clone(), service: failure.service.clone() };
    let key = Problem::new(ProblemKind::ReleaseFailed, subject, "").key();
    Notice { key, occurrence: release.id.to_string(), ..result }
}

/// Returns whether the problem is a failed update or job that the result of its release reports.
pub(super) fn is_part_of_release(state: &State, problem: &Problem) -> bool {
    let Object::Service(name) = problem.subject.object() else { return false };
    let Some(service) = state.service_named(name).filter(|it| !it.spec.is_scheduled()) else { return false };
    if !matches!(
        problem.kind,
        ProblemKind::UpdateFailed | ProblemKind::UpdateRolledBack | ProblemKind::JobFailed
    ) {
        return false;
    }

    state.releases().iter().any(|release| {
        let (status, version) = (&release.status, service.task_spec_version);
        let has_failed_since = status.failure.is_some() && version <= release.meta.revision;

        (status.phase.is_active() || has_failed_since)
            && status.steps.iter().any(|step| step.service == name && step.index <= version)
    })
}

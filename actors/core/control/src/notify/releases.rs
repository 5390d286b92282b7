//! Reports the result of each release once. A failed release is reported as a problem.

use shoal_model::problems::{Object, Problem, ProblemKind};
use shoal_model::release::ReleasePhase;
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
            .any(|next| next.number > release.number && next.meta.created_at <= ended_at);
        let result = match (&status.failure, status.phase) {
            (Some(failure), _) if is_followed => format!("failed: {failure}"),
            (None, ReleasePhase::Succeeded) => "succeeded".to_owned(),
            (None, ReleasePhase::Canceled) => "was canceled".to_owned(),
            _ => return None,
        };

        let mut subjects =
            release.services.iter().map(|it| Subject::Service(it.spec.name.clone(), stack.clone()));
        let subject = subjects.find(|subject| is_wanted(target, Level::Info, subject))?;
        let text = format!("release {} of stack {stack} by {} {result}", release.number, release.author);
        Some(notice(String::new(), Level::Info, subject, &text, ended_at))
    });
    results.collect()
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

//! Problems of stacks whose last release has not succeeded, or no longer works.

use shoal_model::Timestamp;
use shoal_model::labels::stack_of;
use shoal_model::problems::{Occurrence, Problem, ProblemKind, Subject};
use shoal_model::release::{FailureCause, PROBATION, Release, ReleasePhase};
use shoal_state::releases::undone_migrations;
use shoal_state::store::State;

use crate::orchestrator::Convergence;
use crate::releases::{changed_services, is_settled, last_crash, replaces_tasks};
use crate::task_text::task_failure;

pub(super) fn problems(state: &State, now: Timestamp) -> Vec<Problem> {
    let of_stack =
        |stack| [problem(state, stack, now), crashing(state, stack, now), migrations_due(state, stack)];
    state.releases().stacks().flat_map(of_stack).flatten().collect()
}

/// Reports a successful release whose tasks have kept crashing, until they have stopped doing so.
fn crashing(state: &State, stack: &str, now: Timestamp) -> Option<Problem> {
    let services = state.regular_services().filter(|it| stack_of(&it.spec.labels) == Some(stack));
    let mut crashes = services.filter_map(|it| Some((it.spec.name.clone(), last_crash(state, it)?)));
    let (service, (release, task)) =
        crashes.find(|(_, (_, task))| now.since(task.meta.updated_at) < PROBATION)?;
    let number = release.number;

    let cause = format!(
        "the tasks of {service} keep crashing since release {number} of stack {stack}: {}",
        task_failure(state, task)
    );
    let subject = Subject::Stack { name: stack.to_owned(), service: service.clone() };
    let problem =
        Problem { task: Some(task.id), ..Problem::new(ProblemKind::ReleaseCrashing, subject, cause) };

    Some(problem.with_remedy(match state.releases().last_successful_before(stack, number) {
        Some(good) => {
            format!("Deploy a correction, or run `shoal stack rollback {stack} --to {}`", good.number)
        }
        None => format!("See `shoal logs {service}`, and deploy a correction"),
    }))
}

fn migrations_due(state: &State, stack: &str) -> Option<Problem> {
    let volume = undone_migrations(state, stack)?;
    let latest = state.releases().latest(stack).filter(|it| it.status.phase.is_finished())?;

    // A rollback is the other way to make the code match the data.
    let is_rolled_back = latest.origin.is_rollback() && latest.status.phase == ReleasePhase::Succeeded;
    if is_rolled_back && latest.status.restored_volume.is_none() {
        return None;
    }

    let cause = format!("volume {volume} has data from before the latest migration of stack {stack}");
    let subject = Subject::Stack { name: stack.to_owned(), service: shown_service(state, latest)?.clone() };
    let command =
        if latest.project.is_some() { "`shoal deploy` in the project" } else { "the stack's deployment" };
    let remedy = format!("Run {command} to repeat the migrations, or return to the release of that data");
    Some(Problem::new(ProblemKind::MigrationsDue, subject, cause).with_remedy(remedy))
}

fn problem(state: &State, stack: &str, now: Timestamp) -> Option<Problem> {
    let releases = state.releases();
    let last = releases.of_stack(stack).rfind(|it| it.status.started_at.is_some())?;
    let status = &last.status;
    if status.phase.is_active()
        || status.phase == ReleasePhase::Succeeded
        || releases.waiting(stack).is_some()
    {
        return None;
    }

    let changed = changed_services(state, stack);
    if changed.is_empty() && status.failure.is_none() {
        return None;
    }

    let (kind, effect) = match status.phase {
        ReleasePhase::RolledBack if changed.is_empty() => {
            (ProblemKind::ReleaseFailed, " and was rolled back".into())
        }
        _ if changed.is_empty() => (ProblemKind::ReleaseFailed, String::new()),
        _ if has_gone_live(state, last, now) => {
            (ProblemKind::ReleaseFailed, ", but has since gone live".into())
        }
        _ => (ProblemKind::StackBetweenReleases, format!(" and remains deployed to {}", changed.join(", "))),
    };
    let (result, why) = match explanation(state, last) {
        Some(why) => ("failed", format!(": {why}")),
        None => ("was stopped", String::new()),
    };
    let cause = format!("release {} of stack {stack} {result}{effect}{why}", last.number);

    let subject = Subject::Stack { name: stack.to_owned(), service: shown_service(state, last)?.clone() };
    let ended_at = status.ended_at.filter(|_| kind == ProblemKind::ReleaseFailed);
    let problem = Problem {
        occurrence: Some(Occurrence { id: last.id.to_string(), ended_at }),
        task: status.failure.as_ref().and_then(|failure| failure.task),
        ..Problem::new(kind, subject, cause)
    };

    Some(match releases.last_successful(stack).filter(|_| !changed.is_empty()) {
        Some(good) => problem.with_remedy(format!(
            "Deploy a working release, or run `shoal stack rollback {stack}` to return to release {}",
            good.number
        )),
        None => problem.with_remedy(ProblemKind::ReleaseFailed.declaration().remedy),
    })
}

fn explanation(state: &State, release: &Release) -> Option<String> {
    let failure = release.status.failure.as_ref()?;
    Some(match (&failure.cause, failure.task.and_then(|id| state.task(id))) {
        (FailureCause::Update(_), Some(task)) => task_failure(state, task),
        _ => failure.to_string(),
    })
}

/// Prefers the service that failed, and one that exists.
fn shown_service<'a>(state: &State, release: &'a Release) -> Option<&'a String> {
    let mut names = release.services.iter().map(|service| &service.spec.name);
    let failed = release.status.failure.iter().map(|failure| &failure.service);
    failed.chain(names.clone()).find(|name| state.service_named(name).is_some()).or_else(|| names.next())
}

/// Returns whether all services run a failed release after all, for example because a node has
/// become available.
fn has_gone_live(state: &State, release: &Release, now: Timestamp) -> bool {
    let cause = release.status.failure.as_ref().map(|failure| &failure.cause);
    if matches!(cause, Some(FailureCause::Traffic(_))) {
        return false;
    }

    release.services.iter().all(|wanted| {
        let service = state.service_named(&wanted.spec.name).filter(|_| !replaces_tasks(state, wanted));
        service.is_some_and(|service| {
            let tasks = Convergence::of(state, service);
            is_settled(state, service)
                || (tasks.is_reached() && tasks.running.iter().all(|it| it.is_stable(now)))
        })
    })
}

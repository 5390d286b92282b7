//! Problems of Git sources. A commit that has become a release fails as that release instead.

use shoal_model::Timestamp;
use shoal_model::problems::{Occurrence, Problem, ProblemKind, Subject};
use shoal_state::sources::{CommitResult, Source};
use shoal_state::store::State;

pub(super) fn problems(state: &State, now: Timestamp) -> Vec<Problem> {
    let mut found = Vec::new();

    for source in state.sources().iter() {
        if source.is_stalled(now) {
            found.push(stall(source));
        }
        found.extend(source.status.branches.iter().filter_map(|(branch, it)| failure(source, branch, it)));
    }
    found
}

fn stall(source: &Source) -> Problem {
    let why =
        source.status.error.as_deref().unwrap_or("it is not running, or cannot reach the managers' API");
    let cause = format!("source {} has had no successful poll for five minutes: {why}", source.name());

    Problem::new(ProblemKind::SourceStalled, subject(source), cause).with_instance(source.name())
}

fn failure(source: &Source, branch: &str, CommitResult { commit, error }: &CommitResult) -> Option<Problem> {
    let cause = format!("failed to deploy commit {commit:.12} of branch {branch}: {}", error.as_ref()?);

    Some(Problem {
        instance: format!("{}-{branch}", source.name()),
        occurrence: Some(Occurrence { id: commit.clone(), ended_at: None }),
        ..Problem::new(ProblemKind::SourceFailed, subject(source), cause).naming("SOURCE", &source.name())
    })
}

fn subject(source: &Source) -> Subject {
    Subject::Stack { name: source.stack.clone(), service: source.service_name() }
}

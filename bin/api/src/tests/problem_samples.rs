//! A sample of every kind of problem. The daemon's tests also include this file.

use shoal_agent::metrics_cache::MetricsCache;
use shoal_agent::problems::ProblemReport;
use shoal_model::problems::{Problem, ProblemKind, Source, Subject};
use shoal_model::{ContainerId, ServiceId, Timestamp};
use shoal_state::store::State;

use super::fake::OWN;

/// Returns a problem of this kind. If nodes report the kind, it has passed through a report and the
/// manager's detection. The other kinds take turns with all types of subject.
pub(super) fn sample(state: &State, kind: ProblemKind) -> Problem {
    let cause = format!("the cause of {}", kind.name());

    if matches!(kind.declaration().source, Source::Node | Source::AllManagers) {
        let mut cache = MetricsCache::default();
        cache.take_problems(OWN, ProblemReport::new(vec![Problem::local(kind, cause)]), Timestamp(0));

        let found = shoal_control::problems::problems(state, Some(OWN), &cache, Some(OWN), Timestamp(0));
        let problem = found.into_iter().find(|problem| problem.kind == kind);
        return problem.unwrap_or_else(|| panic!("a report of {kind:?} does not reach the managers"));
    }

    let subjects = [
        Subject::Cluster,
        Subject::Node { name: "host1".into(), id: OWN },
        Subject::Service { name: "web".into(), id: ServiceId::from_u128(1) },
        Subject::Container { name: "box".into(), id: ContainerId::from_u128(1) },
        Subject::Volumes { names: ["data".into()].into(), service: Some("db".into()) },
        Subject::Certificate { name: "example.org".into(), service: None },
    ];
    Problem::new(kind, subjects[kind as usize % subjects.len()].clone(), cause)
}

/// Requires that the `text` of an `output` has the cause and the remedy of `problem`, and `further`
/// parts.
#[track_caller]
pub(super) fn assert_shown(problem: &Problem, output: &str, text: &str, further: &[&str]) {
    // The dashboard capitalizes the first letter.
    for part in [&problem.cause[1..], &problem.remedy()].iter().chain(further) {
        assert!(text.contains(part), "{output} lacks {part:?} of {:?}:\n{text}", problem.kind);
    }
}

//! The faults that the operator finds and that are not fixed yet. A search counts them, and goes on.
//!
//! Each entry must be as narrow as its cause, and goes with the fix. No release may have any.

use super::plan::{Edit, Mistake, Operation, Step};
use super::project::{Mount, Project};
use super::violation::Rule;

/// A violation, and the run that led to it.
struct Case<'a> {
    project: &'a Project,
    /// The last step is the one that has failed, unless the final checks have.
    steps: &'a [Step],
    rule: Rule,
    message: &'a str,
}

type Matches = fn(&Case<'_>) -> bool;

const KNOWN_FAILURES: &[(&str, Matches)] = &[
    ("writes to a mounted project are lost", |case| {
        case.project.mount == Mount::Project && case.rule == Rule::Data
    }),
    ("the writes to a mounted project cannot leave their host", |case| {
        case.project.mount == Mount::Project
            && case.rule == Rule::NoDeadEnd
            && case.message.contains("project files that the service has changed")
    }),
    ("a renamed mount starts empty without a warning", |case| {
        case.last() == Some(Operation::Mistake(Mistake::RenamedVolume))
            && case.message.contains("without a warning")
    }),
    ("a restore does not run the migrations again", |case| {
        case.has(|operation| operation == Operation::Deploy(Edit::Schema))
            && matches!(case.last(), Some(Operation::Restore(_) | Operation::LoseHost(_)))
            && case.message.contains("UndefinedTable")
    }),
];

impl Case<'_> {
    fn last(&self) -> Option<Operation> {
        self.steps.last().map(|step| step.operation)
    }

    fn has(&self, condition: impl Fn(Operation) -> bool) -> bool {
        self.steps.iter().any(|step| condition(step.operation))
    }
}

/// Returns the name of the known failure that a violation is.
pub(super) fn name(project: &Project, steps: &[Step], rule: Rule, message: &str) -> Option<&'static str> {
    let case = Case { project, steps, rule, message };
    KNOWN_FAILURES.iter().find(|(_, matches)| matches(&case)).map(|&(name, _)| name)
}

//! The faults that the operator finds and that are not fixed yet. A search counts them, and goes on.
//!
//! Each entry must be as narrow as its cause, and goes with the fix. No release may have any.

use super::plan::{Edit, Mistake, Operation, Step};

/// A violation, and the run that led to it.
struct Case<'a> {
    /// The last step is the one that has failed, unless the final checks have.
    steps: &'a [Step],
    message: &'a str,
}

type Matches = fn(&Case<'_>) -> bool;

const KNOWN_FAILURES: &[(&str, Matches)] = &[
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
pub(super) fn name(steps: &[Step], message: &str) -> Option<&'static str> {
    let case = Case { steps, message };
    KNOWN_FAILURES.iter().find(|(_, matches)| matches(&case)).map(|&(name, _)| name)
}

//! The cluster's problems, indexed by the service and the stack that they concern.

use std::collections::BTreeMap;

use shoal_model::labels::stack_of;
use shoal_model::problems::{Object, Problem, Severity, Subject};
use shoal_state::store::State;

/// Each list has the most severe problem first. Those of services and stacks have no notices.
#[derive(Default)]
pub(crate) struct Problems {
    pub(crate) all: Vec<Problem>,
    by_service: BTreeMap<String, Vec<Problem>>,
    by_stack: BTreeMap<String, Vec<Problem>>,
}

impl Problems {
    pub(crate) fn new(state: &State, all: Vec<Problem>) -> Self {
        let mut index = Self::default();

        for problem in all.iter().filter(|problem| problem.severity != Severity::Notice) {
            let stack = match (&problem.subject, problem.subject.object()) {
                (Subject::Stack { name, .. }, _) => Some(name.as_str()),
                (_, Object::Service(name)) => {
                    index.by_service.entry(name.to_owned()).or_default().push(problem.clone());
                    state.service_named(name).and_then(|service| stack_of(&service.spec.labels))
                }
                _ => None,
            };
            if let Some(stack) = stack {
                index.by_stack.entry(stack.to_owned()).or_default().push(problem.clone());
            }
        }

        Self { all, ..index }
    }

    pub(crate) fn of_service(&self, name: &str) -> &[Problem] {
        self.by_service.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns the problems of a stack and of its services.
    pub(crate) fn of_stack(&self, name: &str) -> &[Problem] {
        self.by_stack.get(name).map_or(&[], Vec::as_slice)
    }
}

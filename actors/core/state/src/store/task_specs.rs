//! The distinct specs that tasks use, so that each is stored and counted once.

use std::sync::Arc;

use imbl::OrdMap;
use shoal_model::{ServiceId, Task, TaskSpec};

/// The specs of all tasks, by service and spec version.
pub(crate) type TaskSpecs = OrdMap<(ServiceId, u64), SpecGroup>;

/// The specs of one spec version, each with its number of tasks. There are several only if updates
/// have shared a log entry, or have changed only the notation.
#[derive(Debug, Clone, Default, Eq)]
pub(crate) struct SpecGroup(Vec<(Arc<TaskSpec>, usize)>);

/// Ignores the order, which differs after a snapshot is loaded.
impl PartialEq for SpecGroup {
    fn eq(&self, other: &Self) -> bool {
        let is_in_other = |(spec, tasks): &(Arc<TaskSpec>, usize)| {
            other.position(spec).is_some_and(|at| other.0[at].1 == *tasks)
        };
        self.0.len() == other.0.len() && self.0.iter().all(is_in_other)
    }
}

/// Returns whether one spec can be stored in place of the other. `==` ignores the notation, which
/// counts toward the size of the state.
pub(crate) fn is_identical(a: &Arc<TaskSpec>, b: &Arc<TaskSpec>) -> bool {
    Arc::ptr_eq(a, b) || (a == b && a.notation.overrides == b.notation.overrides)
}

pub(crate) fn key(task: &Task) -> (ServiceId, u64) {
    (task.service_id, task.spec_version)
}

impl SpecGroup {
    pub(crate) fn specs(&self) -> impl Iterator<Item = &Arc<TaskSpec>> + Send {
        self.0.iter().map(|(spec, _)| spec)
    }

    pub(crate) fn position(&self, spec: &Arc<TaskSpec>) -> Option<usize> {
        self.specs().position(|known| is_identical(known, spec))
    }
}

pub(crate) fn add(specs: &mut TaskSpecs, task: &Task) {
    let group = specs.entry(key(task)).or_default();
    match group.position(&task.spec) {
        Some(at) => group.0[at].1 += 1,
        None => group.0.push((Arc::clone(&task.spec), 1)),
    }
}

pub(crate) fn remove(specs: &mut TaskSpecs, task: &Task) {
    let Some(group) = specs.get_mut(&key(task)) else { return };
    if let Some(at) = group.position(&task.spec) {
        group.0[at].1 -= 1;
        group.0.retain(|(_, tasks)| *tasks > 0);
    }
    if group.0.is_empty() {
        specs.remove(&key(task));
    }
}

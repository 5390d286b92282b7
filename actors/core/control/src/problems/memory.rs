//! Processes that the OOM killer has killed.

use std::collections::BTreeMap;

use shoal_agent::metrics_cache::{MetricsCache, OOM_KILL_RELEVANCE};
use shoal_model::problems::{Problem, ProblemKind, Subject};
use shoal_model::units::format_size;
use shoal_model::{ContainerFault, ServiceId, Task, Timestamp, has_latest_spec};
use shoal_state::store::State;

use crate::task_text::{has_failed, node_name};

/// Returns one problem for each service with a recent kill. The state has the kills that ended a
/// task, and the metrics have those that a task survived.
pub(super) fn problems(state: &State, cache: &MetricsCache, now: Timestamp) -> Vec<Problem> {
    let ended = state.tasks().filter(|task| was_killed(state, task, now)).map(|task| (&**task, 1));

    let mut services: BTreeMap<ServiceId, (&Task, u64)> = BTreeMap::new();
    for (task, kills) in cache.oom_kills(state).chain(ended) {
        let (_, total) = services.entry(task.service_id).or_insert((task, 0));
        *total = total.saturating_add(kills);
    }

    services.into_values().filter_map(|(task, kills)| problem(state, task, kills)).collect()
}

fn was_killed(state: &State, task: &Task, now: Timestamp) -> bool {
    has_failed(task)
        && task.status.container.as_ref().is_some_and(|it| it.fault == ContainerFault::OutOfMemory)
        && now.since(task.meta.updated_at) < OOM_KILL_RELEVANCE
        && state.service(task.service_id).is_some_and(|service| has_latest_spec(service, task))
}

fn problem(state: &State, task: &Task, kills: u64) -> Option<Problem> {
    let service = state.service(task.service_id).filter(|service| service.one_off.is_none())?;
    let node = node_name(state.node(task.node_id?)?);

    let processes =
        if kills == 1 { "a process".to_owned() } else { format!("{kills} processes, such as one") };
    let limit = match task.spec.resources.limits.memory_bytes {
        0 => "no memory limit".to_owned(),
        bytes => format!("a limit of {}", format_size(bytes as f64)),
    };
    let cause = format!(
        "out of memory: the OOM killer killed {processes} of {} on {node}, which has {limit}",
        task.slot_name()
    );

    Some(Problem {
        task: Some(task.id),
        ..Problem::new(ProblemKind::OutOfMemory, Subject::service(service), cause)
    })
}

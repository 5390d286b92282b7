//! Problems of services, their updates, and cluster containers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::metrics_cache::MetricsCache;
use shoal_model::problems::{Occurrence, Problem, ProblemKind, Severity, Subject};
use shoal_model::units::format_duration;
use shoal_model::{Service, Task, TaskState, Timestamp};
use shoal_state::storage::{DataFault, data_fault, is_pinned_by};
use shoal_state::store::State;

use super::jobs::failed_job;
use crate::admission::all_ambiguous_names;
use crate::orchestrator::{TaskCounts, task_counts};
use crate::task_text::{has_failed, task_failure, task_message, update_failure};

/// Time for which a failed task explains the problem of its service.
const FAILURE_RELEVANCE: Duration = Duration::from_secs(300);
/// Time for which a task may wait for a node.
const PENDING_TIME_MAX: Duration = Duration::from_secs(900);

/// Returns a notice for each such name, because `docker stack deploy` discards the warnings of the services
/// that it creates.
pub(super) fn ambiguous_names(state: &State) -> impl Iterator<Item = Problem> {
    all_ambiguous_names(state).into_iter().map(|(name, [one, other])| {
        let cause =
            format!("the name {name:?} is ambiguous, because services {one} and {other} both have it");
        Problem::new(ProblemKind::ServiceNameAmbiguous, Subject::Cluster, cause)
    })
}

pub(super) fn problems(state: &State, cache: &MetricsCache, now: Timestamp) -> Vec<Problem> {
    let mut found = Vec::new();

    let faults = volume_faults(state);
    for service in state.regular_services() {
        let shortage = if let Some((volume, fault)) = faults.get(service.spec.name.as_str()) {
            let cause = format!("cannot start tasks: {fault}");
            Some(
                Problem::new(ProblemKind::VolumeUnavailable, Subject::service(service), cause)
                    .naming("VOLUME", volume),
            )
        } else if service.spec.mode.is_job() {
            failed_job(state, service)
        } else {
            missing_tasks(state, service, now)
        };

        if shortage.as_ref().is_none_or(|problem| problem.severity == Severity::Notice) {
            found.extend(pending_task(state, service, now));
        }

        found.extend(shortage);
        found.extend(never_healthy_task(state, service, now));
        found.extend(failed_update(state, service).or_else(|| waiting_update(service)));
    }

    for (id, ports) in cache.port_problems(state) {
        let Some(service) = state.service(id) else { continue };
        let problem =
            Problem::new(ProblemKind::PortUnavailable, Subject::service(service), ports.to_string());
        found.push(problem.critical_if(ports.is_everywhere(state)));
    }

    for container in state.containers().filter(|container| !container.message.is_empty()) {
        let subject = Subject::Container { name: container.name.clone(), id: container.id };
        let cause = format!("is waiting: {}", container.message);
        found.push(Problem::new(ProblemKind::ContainerWaiting, subject, cause));
    }

    found
}

/// Returns the faults of pinned volumes, by the name of a service that mounts them.
fn volume_faults(state: &State) -> BTreeMap<&str, (&str, DataFault)> {
    let mut faults = BTreeMap::new();
    for (name, volume) in state.volumes() {
        for (service, pin) in &volume.pins {
            let is_mounted = |it: &Arc<Service>| {
                state.tasks_of_service(it.id).any(|task| task.is_live() && is_pinned_by(state, task, name))
            };
            let fault = data_fault(state, name, pin.node)
                .filter(|_| state.service_named(service).is_some_and(is_mounted));
            faults.extend(fault.map(|fault| (service.as_str(), (name, fault))));
        }
    }
    faults
}

/// Reports a server that has exited with 0, as after a restart of the engine, and is not restarted.
fn stopped_server(service: &Service, running: u64, desired: u64) -> Problem {
    let (kind, severity) = match running {
        0 => (ProblemKind::ServiceDown, Severity::Critical),
        _ => (ProblemKind::ServiceDegraded, Severity::Warning),
    };
    let cause = format!(
        "{running} of {desired} tasks running: a task has exited, and its restart policy leaves it stopped"
    );
    let remedy = format!(
        "Deploy again, or run `shoal service update --force {}`. To restart it automatically, set `restart: \
         unless-stopped`",
        service.spec.name
    );

    Problem::new(kind, Subject::service(service), cause).with_severity(severity).with_remedy(remedy)
}

fn missing_tasks(state: &State, service: &Service, now: Timestamp) -> Option<Problem> {
    let TaskCounts { running, desired, completed } = task_counts(state, service);
    let has_stopped = completed > 0 && service.spec.is_server();
    let desired = if has_stopped { desired } else { desired.saturating_sub(completed) };
    if running >= desired {
        return None;
    }
    if has_stopped {
        return Some(stopped_server(service, running, desired));
    }

    let failed = recent_failure(state, service, now);
    let kind = match running {
        _ if failed.is_none() && is_starting(state, service) => ProblemKind::ServiceStarting,
        0 => ProblemKind::ServiceDown,
        _ => ProblemKind::ServiceDegraded,
    };

    // Missing tasks are normal during an update, but a notice makes a stuck update visible.
    let is_updated = service.update.as_ref().is_some_and(|update| update.state.is_under_way());
    let severity = match running {
        0 => Severity::Critical,
        _ if is_updated => Severity::Notice,
        _ => Severity::Warning,
    };

    let during = if is_updated { " during update" } else { "" };
    let reason = state
        .tasks_of_service(service.id)
        .filter(|task| task.desired <= TaskState::Running && !state.is_running(task))
        .map(|task| task_message(state, task))
        .find(|why| !why.is_empty());
    let reason = reason.map(|why| format!(": {why}")).unwrap_or_default();
    let cause = format!("{running} of {desired} tasks running{during}{reason}");

    let problem = Problem::new(kind, Subject::service(service), cause).with_severity(severity);
    Some(explained_by(state, problem, failed))
}

/// Reports a job or an update that is stuck, although no task has failed.
fn pending_task(state: &State, service: &Service, now: Timestamp) -> Option<Problem> {
    let task = state.tasks_of_service(service.id).find(|task| {
        let is_pending = task.is_live() && task.status.state < TaskState::Assigned;
        is_pending && now.since(task.meta.created_at) >= PENDING_TIME_MAX
    })?;

    let time = format_duration(now.since(task.meta.created_at));
    let reason = task_message(state, task);
    let separator = if reason.is_empty() { "" } else { ": " };
    let cause = format!("task {} has waited {time} for a node{separator}{reason}", task.slot_name());
    Some(Problem::new(ProblemKind::TaskPending, Subject::service(service), cause))
}

/// Reports a task that nothing will stop or replace. An update fails at the same deadline instead.
fn never_healthy_task(state: &State, service: &Service, now: Timestamp) -> Option<Problem> {
    if service.spec.mode.is_job() || service.update.as_ref().is_some_and(|it| it.state.is_under_way()) {
        return None;
    }

    let waiting = state.tasks_of_service(service.id).filter(|task| task.is_live() && task.awaits_readiness());
    let task = waiting.filter(|task| !state.is_on_down_node(task)).min_by_key(|task| task.meta.updated_at)?;
    let time = now.since(task.meta.updated_at);
    if time < service.spec.settings().progress_deadline() {
        return None;
    }

    let cause = format!("task {} has not become healthy in {}", task.slot_name(), format_duration(time));
    let problem = Problem::new(ProblemKind::TaskNeverHealthy, Subject::service(service), cause);
    Some(Problem { task: Some(task.id), ..problem })
}

/// Returns whether the tasks that do not run yet are on their way, which includes image pulls.
fn is_starting(state: &State, service: &Service) -> bool {
    let live = || state.tasks_of_service(service.id).filter(|task| task.is_live());
    let is_on_its_way = |task: &Arc<Task>| {
        let node = task.node_id.and_then(|id| state.node(id));
        task.status.state < TaskState::Running
            && task.status.error.is_empty()
            && node.is_none_or(|node| node.status.is_connected())
    };

    live().next().is_some() && live().filter(|task| !state.is_running(task)).all(is_on_its_way)
}

fn recent_failure<'a>(state: &'a State, service: &Service, now: Timestamp) -> Option<&'a Arc<Task>> {
    state
        .tasks_of_service(service.id)
        .filter(|task| has_failed(task) && now.since(task.meta.updated_at) < FAILURE_RELEVANCE)
        .max_by_key(|task| task.meta.updated_at)
}

fn explained_by(state: &State, problem: Problem, failed: Option<&Arc<Task>>) -> Problem {
    let Some(task) = failed else { return problem };

    let cause = format!("{}; {}", problem.cause, task_failure(state, task));
    Problem { cause, task: Some(task.id), ..problem }
}

/// Reports a failed update even if all tasks run, because they do not have the requested spec.
fn failed_update(state: &State, service: &Service) -> Option<Problem> {
    let update = service.update.as_ref()?;
    let is_over = update.state.is_completed();
    let occurrence = Occurrence {
        id: update.state.failure()?.to_string(),
        ended_at: update.completed_at.filter(|_| is_over),
    };

    let kind = if is_over { ProblemKind::UpdateRolledBack } else { ProblemKind::UpdateFailed };
    let cause = format!("the deployment failed: {}", update_failure(state, service)?);
    let problem = Problem {
        occurrence: Some(occurrence),
        task: update.state.failed_task(),
        ..Problem::new(kind, Subject::service(service), cause)
    };

    // A second rollback would return to the revision that has failed.
    if update.state.is_rollback() && !is_over {
        return Some(problem.with_remedy(
            "Follow the rollback with `shoal service ps SERVICE`, then deploy a working revision",
        ));
    }
    Some(problem)
}

fn waiting_update(service: &Service) -> Option<Problem> {
    let update = service.update.as_ref()?;
    let kind = match &update.state {
        state if state.awaits_promotion() => ProblemKind::UpdateAwaitsPromotion,
        state if state.is_under_way() && update.unplaced.is_some() => ProblemKind::UpdateUnplaced,
        _ => return None,
    };

    Some(Problem::new(kind, Subject::service(service), update.to_string()))
}

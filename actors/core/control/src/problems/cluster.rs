//! Problems of the cluster as a whole.

use shoal_agent::metrics_cache::MetricsCache;
use shoal_model::labels::{ProtectionPolicy, stack_of};
use shoal_model::problems::{Problem, ProblemKind, Source, Subject};
use shoal_model::units::format_size_floor;
use shoal_model::{Availability, NodeId, Role, Service, Timestamp};
use shoal_state::notifications::labeled_service;
use shoal_state::protection::{unknown_mounts_warning, unprotected_mounts, unprotected_volumes};
use shoal_state::stacks::{self, is_preview};
use shoal_state::storage::described;
use shoal_state::store::{State, StateUsage};
use shoal_state::tenancy::owner_constraints;

use crate::lists::listed;

/// Maximum number of unprotected volumes that a problem names.
const NAMES_MAX: usize = 20;

pub(super) fn problems(state: &State, leader: Option<NodeId>, now: Timestamp) -> Vec<Problem> {
    let mut found = Vec::new();
    let mut add = |kind, cause: &str| found.push(Problem::new(kind, Subject::Cluster, cause));

    if leader.is_none() {
        let cause =
            "has no leader: tasks keep running, but changes are not possible and this data may be stale";
        add(ProblemKind::NoLeader, cause);
    }

    if state.cluster().is_some() && state.backup_key().is_none() {
        add(ProblemKind::NoBackupKey, "the cluster state is not backed up, because there is no backup key");
    }

    if let Some(warning) = unknown_mounts_warning(state)
        && state.services().any(|service| ProtectionPolicy::of(&service.spec.labels).is_some())
    {
        add(ProblemKind::MountUnprotected, warning);
    }

    // Every role can see the problems, but only administrators can list the users.
    if state.tokens().expiring_users(now).next().is_some() {
        add(ProblemKind::UserExpiring, "has users whose credentials expire within 14 days");
    }

    found.extend(of_two_managers(state));
    found.extend(of_budget(state.usage()));
    found.extend(of_unprotected_volumes(state));
    found.extend(of_notification_targets(state));
    found
}

fn of_budget(usage: StateUsage) -> Option<Problem> {
    if !usage.is_nearly_full() {
        return None;
    }

    let percent = usage.percent();
    let cause = format!("uses {percent}% of its state budget of {}", format_size_floor(usage.budget));
    Some(Problem::new(ProblemKind::StateBudget, Subject::Cluster, cause).critical_if(percent >= 100))
}

fn of_two_managers(state: &State) -> Option<Problem> {
    let cause = "has two managers, so the failure of either one stops all changes";
    let problem = Problem::new(ProblemKind::TwoManagers, Subject::Cluster, cause);

    (state.nodes().filter(|node| node.manager.is_some()).count() == 2).then(|| naming_worker(state, problem))
}

/// Completes a remedy that gives a worker more duties. Workers choose their own names, and could get a
/// manager's secrets in this way, so the user picks one of several.
pub(super) fn naming_worker(state: &State, problem: Problem) -> Problem {
    let undedicated = owner_constraints(state, None);
    let workers = state.nodes().filter(|node| node.manager.is_none() && !node.is_down());
    let workers = workers.filter(|node| {
        node.spec.availability == Availability::Active && undedicated.iter().all(|it| it.matches(node))
    });

    match &Vec::from_iter(workers.map(|node| node.name()))[..] {
        [] => problem.with_remedy("Add a host with `shoal node add HOST`, and make it a manager"),
        [only] => problem.naming("NODE", only),
        several => {
            let problem = problem.naming("NODE", "WORKER");
            let remedy = format!("{}. WORKER is one of {}", problem.remedy(), listed(several, NAMES_MAX));
            problem.with_remedy(remedy)
        }
    }
}

/// Returns whether a service belongs to a preview, whose data is meant to be lost.
pub(super) fn is_disposable(state: &State, service: &Service) -> bool {
    stack_of(&service.spec.labels).is_some_and(|stack| is_preview(state, stack))
}

/// Completes a remedy that turns on backups for the first of `services`. Without its stack, the command would
/// deploy whichever project is in the current directory.
pub(super) fn naming_protection<'a>(
    state: &State,
    problem: Problem,
    services: impl IntoIterator<Item = &'a Service>,
) -> Problem {
    let Some(service) = services.into_iter().next() else { return problem };

    match stack_of(&service.spec.labels).filter(|stack| stacks::record(state, stack).settings.is_some()) {
        Some(stack) => problem.naming("STACK", stack),
        None => problem.with_remedy(format!(
            "Run `shoal service update --label-add shoal.volume.backup=daily {}`, or list the volume in the \
             label shoal.volume.disposable",
            service.spec.name
        )),
    }
}

/// Returns the services that a volume pins.
pub(super) fn users_of<'a>(state: &'a State, volume: &str) -> Vec<&'a Service> {
    let names = state.volume(volume).into_iter().flat_map(|it| it.pins.keys());
    names.filter_map(|name| state.service_named(name)).map(|service| &**service).collect()
}

fn of_unprotected_volumes(state: &State) -> Option<Problem> {
    let (mut volumes, mut users) = (Vec::new(), Vec::new());

    for volume in unprotected_volumes(state) {
        let user = users_of(state, volume).into_iter().find(|service| !is_disposable(state, service));
        volumes.extend(user.map(|_| described(state, volume)));
        users.extend(user);
    }

    let services = state.regular_services().filter(|service| !is_disposable(state, service));
    for service in services.filter(|service| ProtectionPolicy::of(&service.spec.labels).is_none()) {
        for mount in unprotected_mounts(state, service) {
            volumes.push(mount.name());
            users.push(service);
        }
    }
    if volumes.is_empty() {
        return None;
    }

    let (named, rest) = volumes.split_at(volumes.len().min(NAMES_MAX));
    let more = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
    let cause = format!("these volumes have no replica and no backup: {}{more}", named.join(", "));
    Some(naming_protection(
        state,
        Problem::new(ProblemKind::VolumesUnprotected, Subject::Cluster, cause),
        users,
    ))
}

fn of_notification_targets(state: &State) -> impl Iterator<Item = Problem> {
    state.notifications().outboxes.iter().filter_map(|(name, outbox)| {
        let error = outbox.error.as_ref()?;

        let kind = ProblemKind::NotificationFailed;
        let problem = match labeled_service(name) {
            Some(service) => {
                let subject = Subject::service(state.service_named(service)?);
                Problem::new(kind, subject, format!("fails to notify its webhook: {error}"))
                    .critical_if(false)
            }
            None => Problem::new(kind, Subject::Cluster, format!("fails to notify {name}: {error}")),
        };
        Some(problem.with_instance(name))
    })
}

/// Returns the problems on which all managers with a current report agree. Workers are ignored.
pub(super) fn reported_by_all_managers(state: &State, cache: &MetricsCache) -> Vec<Problem> {
    let managers = state.nodes().filter(|node| node.role == Role::Manager);
    let reports: Vec<_> = managers.filter_map(|node| cache.problems(node.id)).collect();
    let Some((first, others)) = reports.split_first() else { return Vec::new() };

    let is_shared = |problem: &&Problem| {
        let is_same = |other: &Problem| other.kind == problem.kind && other.instance == problem.instance;
        problem.kind.declaration().source == Source::AllManagers
            && others.iter().all(|report| report.iter().any(is_same))
    };
    first.iter().filter(is_shared).map(|it| Problem { subject: Subject::Cluster, ..it.clone() }).collect()
}

#[cfg(test)]
mod tests {
    use shoal_model::problems::Severity;

    use super::*;

    #[test]
    fn state_is_a_problem_from_80_percent_of_its_budget() {
        let problem = |mebibytes: u64| of_budget(StateUsage { size: mebibytes << 20, budget: 100 << 20 });
        assert_eq!(problem(79), None);

        let warning = problem(80).unwrap();
        assert_eq!(warning.severity, Severity::Warning);
        assert_eq!(warning.cause, "uses 80% of its state budget of 100 MiB");
        assert!(warning.remedy().contains("--state-budget"));

        assert_eq!(problem(100).unwrap().severity, Severity::Critical);
    }
}

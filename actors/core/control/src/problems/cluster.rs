//! Problems of the cluster as a whole.

use shoal_agent::metrics_cache::MetricsCache;
use shoal_model::labels::ProtectionPolicy;
use shoal_model::problems::{Problem, ProblemKind, Source, Subject};
use shoal_model::units::format_size_floor;
use shoal_model::{NodeId, Role, Timestamp};
use shoal_state::notifications::labeled_service;
use shoal_state::protection::{unknown_mounts_warning, unprotected_mounts, unprotected_volumes};
use shoal_state::storage::described;
use shoal_state::store::{State, StateUsage};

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

    if state.nodes().filter(|node| node.manager.is_some()).count() == 2 {
        add(ProblemKind::TwoManagers, "has two managers, so the failure of either one stops all changes");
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

fn of_unprotected_volumes(state: &State) -> Option<Problem> {
    let mut volumes: Vec<_> = unprotected_volumes(state).into_iter().map(|it| described(state, it)).collect();
    let services =
        state.regular_services().filter(|service| ProtectionPolicy::of(&service.spec.labels).is_none());
    volumes.extend(services.flat_map(|service| unprotected_mounts(state, service)).map(|it| it.name()));
    if volumes.is_empty() {
        return None;
    }

    let (named, rest) = volumes.split_at(volumes.len().min(NAMES_MAX));
    let more = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
    let cause = format!("these volumes have no replica and no backup: {}{more}", named.join(", "));
    Some(Problem::new(ProblemKind::VolumesUnprotected, Subject::Cluster, cause))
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

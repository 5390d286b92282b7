//! Rolls back a revision that significantly increases the HTTP error rate.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_agent::metrics::{REPORT_INTERVAL, is_current};
use shoal_agent::metrics_cache::MetricsCache;
use shoal_faults::{Bug, is_injected};
use shoal_model::{
    AuditRecord, Author, Metric, NodeId, ObjectId, Role, RollbackCause, Rule, Service, ServiceId, Timestamp,
    UpdateFailure, UpdateState, UpdateStatus,
};
use shoal_state::plan::{Action, Step};
use shoal_state::store::{Expect, State, Write};
use shoal_state::tenancy;

use crate::orchestrator::has_outdated_spec;
use crate::traffic::ErrorLimit;

/// Length of both the baseline window before a deployment and the observation window after it.
pub const COMPARISON_WINDOW: Duration = Duration::from_mins(30);
/// Minimum number of responses in each window for a meaningful comparison.
const RESPONSES_MIN: f64 = 200.0;

/// HTTP response counts over a time window.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ResponseCounts {
    pub responses: f64,
    /// Responses with a status of 500 or above.
    pub errors: f64,
}

impl ResponseCounts {
    /// Returns the error rate, or `None` if there are too few responses.
    fn share(&self) -> Option<f64> {
        (self.responses >= RESPONSES_MIN).then(|| (self.errors / self.responses).clamp(0.0, 1.0))
    }
}

/// Response counts before and since a deployment.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Comparison {
    pub before: ResponseCounts,
    pub since: ResponseCounts,
}

/// Returns the services whose latest revision is under observation, each with the factor from its
/// `shoal.heal.errors` label and its deployment time.
pub fn watched(state: &State, now: Timestamp) -> impl Iterator<Item = (&Service, f64, Timestamp)> {
    state.services().filter_map(move |service| {
        let factor = service.spec.settings().heal_errors()?;
        let is_settled = service
            .update
            .as_ref()
            .is_none_or(|update| !update.state.is_rollback() && !update.state.is_paused());
        let changes = state.changes(ObjectId::Service(service.id));
        let newest = changes.iter().rev().find(|change| change.revision.is_some())?;
        let is_new = newest.at.pending_until(COMPARISON_WINDOW, now).is_some();
        // Test the rollback last, because it is tried on a copy of the state.
        let is_watched = is_settled && is_new && tenancy::rollback_target(state, service).is_some();
        is_watched.then_some((&**service, factor, newest.at))
    })
}

/// Per-node response counts for each observed revision, keyed by service and task spec version. The
/// service's metrics history has only totals, which a single worker could forge.
#[derive(Debug, Default)]
pub(super) struct NodeCounts(BTreeMap<(ServiceId, u64), BTreeMap<NodeId, ResponseCounts>>);

impl NodeCounts {
    /// Adds the latest reports. Must be called once per reporting interval.
    pub(super) fn record(&mut self, state: &State, cache: &MetricsCache, now: Timestamp) {
        let services: BTreeMap<_, _> =
            watched(state, now).map(|(service, ..)| (service.id, service)).collect();
        self.0.retain(|(id, version), _| services.get(id).is_some_and(|it| it.task_spec_version == *version));

        // A database that is down for a reboot causes errors in any revision, on all nodes.
        if state.nodes().any(|node| node.in_maintenance()) {
            return;
        }

        for (task, at, sample) in cache.tasks(state) {
            let Some((service, node)) = services.get(&task.service_id).zip(task.node_id) else { continue };
            if is_current(at, now) && !has_outdated_spec(state, service, task) {
                let count =
                    |metric| f64::from(sample.get(metric).unwrap_or(0.0)) * REPORT_INTERVAL.as_secs_f64();
                let nodes = self.0.entry((service.id, service.task_spec_version)).or_default();
                let counts = nodes.entry(node).or_default();
                counts.responses += count(Metric::Responses);
                counts.errors += count(Metric::Errors);
            }
        }
    }

    /// Returns whether the revision's error rate reaches `limit` even with any one worker
    /// excluded. A node that runs all tasks of the revision needs no confirmation.
    fn confirm(&self, state: &State, service: &Service, limit: ErrorLimit) -> bool {
        let Some(nodes) = self.0.get(&(service.id, service.task_spec_version)) else { return false };
        // Recompute each sum instead of subtracting a worker's count from the total, because a huge
        // forged count would wipe out the others through floating-point rounding.
        let fails_on = |is_included: &dyn Fn(NodeId) -> bool| {
            let counts = nodes.iter().filter(|(node, _)| is_included(**node));
            let (responses, errors) = counts
                .fold((0.0, 0.0), |sums, (_, counts)| (sums.0 + counts.responses, sums.1 + counts.errors));
            limit.is_confirmed(errors, responses)
        };
        let live = state.tasks_of_service(service.id).filter(|task| task.is_live());
        let runners: BTreeSet<Option<NodeId>> =
            live.filter(|task| !has_outdated_spec(state, service, task)).map(|task| task.node_id).collect();
        // During a rolling update, one node briefly runs the only new task. That must not exempt it
        // from confirmation.
        let is_rolling = state.rollout(service.id).is_none()
            && service.update.as_ref().is_some_and(|update| update.state.is_under_way());
        if runners.len() == 1 && !is_rolling {
            return fails_on(&|node| runners.contains(&Some(node)));
        }
        let is_worker = |id: &&NodeId| state.node(**id).is_none_or(|node| node.role != Role::Manager);
        fails_on(&|_| true) && nodes.keys().filter(is_worker).all(|worker| fails_on(&|node| node != *worker))
    }
}

pub(super) fn decide(
    state: &State,
    by_node: &NodeCounts,
    responses: &BTreeMap<ServiceId, Comparison>,
    now: Timestamp,
) -> Vec<Action> {
    let worse = |(service, factor, _): (&Service, f64, Timestamp)| {
        let Comparison { before, since } = responses.get(&service.id)?;
        let (before, share) = (before.share()?, since.share()?);
        let limit = ErrorLimit::relative_to(before, factor);
        let is_worse = limit.is_exceeded(since.errors, since.responses)
            && (by_node.confirm(state, service, limit) || is_injected(Bug::WorkerErrorsUnconfirmed));
        is_worse.then(|| roll_back(state, service, before, share, now)).flatten()
    };
    watched(state, now).filter_map(worse).collect()
}

fn roll_back(state: &State, service: &Service, before: f64, share: f64, now: Timestamp) -> Option<Action> {
    let spec = tenancy::rollback_target(state, service)?;
    let percent = |share: f64| (share * 100.0).round() as u32;
    let cause = UpdateFailure::Errors { before: percent(before), since: percent(share) };
    let status = UpdateStatus::new(UpdateState::RollbackStarted(RollbackCause::Failure(cause)), now);
    let object = ObjectId::Service(service.id);
    let description = status.log_message(&service.spec, &spec);
    let audit_entry = AuditRecord::new(Author::Rule(Rule::Errors), description.clone());
    let writes = vec![
        Write::ServiceSpec(service.id, spec),
        Write::ServiceUpdate(service.id, Some(status)),
        Write::audit(object, audit_entry),
    ];
    let expects = vec![Expect::SpecVersion(object, service.meta.spec_version)];
    Some(Action {
        step: Step { expects, writes },
        log_message: format!("{}: {description}", service.spec.name),
    })
}

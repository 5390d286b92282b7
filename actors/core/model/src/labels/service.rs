//! Service settings parsed from `shoal.*` labels.

use std::collections::BTreeMap;
use std::time::Duration;

use super::registry::UPDATE_PREFIX;
use super::validate::validate;
use super::{
    AT_MOST_ONE, FAILURE_DELAY, HEAL_WEBHOOK, JOB_RERUN, JobOptions, LabelError, PLACEMENT_AFFINITY,
    PLACEMENT_CONSTRAINT, PLACEMENT_OVERCOMMIT, PLACEMENT_STRATEGY, PRIORITY, PROGRESS_DEADLINE, REBALANCE,
    ROUTE, ROUTE_MAX_BODY, ROUTE_MIDDLEWARES, ROUTE_PREVIEW, ROUTE_RATE_LIMIT, ROUTE_SERVERS, ROUTE_STICKY,
    RolloutSettings, ScaleOptions, Scope, heal,
};
use crate::labels::starts_first;
use crate::objects::limits::ROUTES_MAX;
use crate::objects::strategy::Strategy;
use crate::objects::{Expression, PublishedHost, RouteScheme, ServiceSpec};

/// Typed access to the `shoal.*` labels of a service.
///
/// [`ServiceSettings::parse`] validates a spec that a user submitted. [`ServiceSpec::settings`]
/// skips the validation, for specs that are already stored. Each method parses only the labels that
/// it needs, so it is cheap, and an invalid stored label does not affect unrelated settings.
#[derive(Debug, Clone, Copy)]
pub struct ServiceSettings<'a> {
    spec: &'a ServiceSpec,
}

impl ServiceSpec {
    /// Returns the settings of a stored spec, without validating them.
    #[must_use]
    pub const fn settings(&self) -> ServiceSettings<'_> {
        ServiceSettings { spec: self }
    }

    /// Returns whether the tasks of the service are meant to keep running, whatever its restart policy. Compose
    /// files give commands that end the same default policy as servers.
    #[must_use]
    pub fn is_server(&self) -> bool {
        let has_check = self
            .task
            .container
            .healthcheck
            .as_ref()
            .and_then(|it| it.test.first())
            .is_some_and(|it| it != "NONE");

        !self.mode.is_job() && (!self.endpoint.ports.is_empty() || ROUTE.is_set(&self.labels) || has_check)
    }
}

impl<'a> ServiceSettings<'a> {
    /// Validates all service labels, on their own and against the rest of the spec.
    ///
    /// # Errors
    /// Returns an error naming a label that is unknown, invalid or incompatible with the service.
    pub fn parse(spec: &'a ServiceSpec) -> Result<Self, LabelError> {
        validate(Scope::Service, &spec.labels)?;
        JobOptions::from_submitted_labels(&spec.labels)?;
        JobOptions::check_mode(spec)?;
        super::apply_bind_address_labels(&spec.labels, &mut spec.endpoint.ports.clone())?;
        RolloutSettings::of(spec)?;
        super::mounts::validate(spec)?;
        super::network::validate(spec)?;
        super::protection::validate(spec)?;
        super::image_update::validate(&spec.labels)?;
        check_failure_policy(spec)?;
        check_routes(spec)?;
        if let Some(options) = ScaleOptions::from_labels(&spec.labels)? {
            options.fit(spec)?;
        }
        heal::memory_threshold(spec)?;
        heal::error_factor(spec)?;
        Ok(Self { spec })
    }

    /// Returns the scheduling priority. Higher values take precedence.
    #[must_use]
    pub fn priority(self) -> i32 {
        PRIORITY.stored_or_default(&self.spec.labels)
    }

    /// Returns the placement strategy, or `None` if tasks are spread by count.
    #[must_use]
    pub fn strategy(self) -> Option<Strategy> {
        PLACEMENT_STRATEGY.stored(&self.spec.labels)
    }

    /// Returns the fraction by which a task may overcommit a node's CPU and memory.
    #[must_use]
    pub fn overcommit(self) -> f64 {
        PLACEMENT_OVERCOMMIT.stored(&self.spec.labels).unwrap_or(0.0)
    }

    /// Returns the affinities to other tasks and to cluster containers.
    #[must_use]
    pub fn affinities(self) -> Vec<Expression> {
        PLACEMENT_AFFINITY.stored(&self.spec.labels).unwrap_or_default()
    }

    /// Returns the constraints in the syntax of classic Swarm.
    #[must_use]
    pub fn classic_constraints(self) -> Vec<Expression> {
        PLACEMENT_CONSTRAINT.stored(&self.spec.labels).unwrap_or_default()
    }

    /// Returns whether tasks are redistributed after nodes become available again.
    #[must_use]
    pub fn rebalances(self) -> bool {
        REBALANCE.stored_or_default(&self.spec.labels)
    }

    /// Returns how long a new task may go without progress before an update counts it as failed.
    #[must_use]
    pub fn progress_deadline(self) -> Duration {
        PROGRESS_DEADLINE.stored_or_default(&self.spec.labels)
    }

    /// Returns the autoscaling options, or `None` if autoscaling is off or its labels are invalid.
    #[must_use]
    pub fn scale(self) -> Option<ScaleOptions> {
        ScaleOptions::from_labels(&self.spec.labels).ok().flatten()
    }

    /// Returns the schedule and deadline of a job.
    ///
    /// # Errors
    /// Returns an error if a label is invalid. There is no fallback, because a job without its
    /// schedule would run immediately.
    pub fn job(self) -> Result<JobOptions, LabelError> {
        JobOptions::from_labels(&self.spec.labels)
    }

    /// Returns whether this is a job that runs again after every update, as in Swarm.
    #[must_use]
    pub fn reruns_on_update(self) -> bool {
        self.spec.mode.is_job() && !self.spec.is_scheduled() && JOB_RERUN.stored_or_default(&self.spec.labels)
    }

    /// Returns the rollout settings. If they are invalid, updates are rolling.
    #[must_use]
    pub fn rollout(self) -> RolloutSettings {
        RolloutSettings::of(self.spec).unwrap_or_default()
    }

    /// Returns whether the service has any label that configures rollouts.
    pub fn has_rollout_labels(self) -> bool {
        self.spec.labels.keys().any(|key| key.starts_with(UPDATE_PREFIX))
    }

    /// Returns the fraction of the memory limit at which a task is replaced.
    #[must_use]
    pub fn heal_memory(self) -> Option<f64> {
        heal::memory_threshold(self.spec).ok().flatten()
    }

    /// Returns the factor by which a revision must raise the error rate to be rolled back.
    #[must_use]
    pub fn heal_errors(self) -> Option<f64> {
        heal::error_factor(self.spec).ok().flatten()
    }

    /// Returns the URL that is notified of automatic changes and alerts.
    #[must_use]
    pub fn webhook(self) -> Option<String> {
        HEAL_WEBHOOK.stored(&self.spec.labels)
    }
}

fn check_routes(spec: &ServiceSpec) -> Result<(), LabelError> {
    let Some(routes) = ROUTE.get(&spec.labels)? else {
        let options = [
            ROUTE_MIDDLEWARES.key,
            ROUTE_MAX_BODY.key,
            ROUTE_RATE_LIMIT.key,
            ROUTE_SERVERS.key,
            ROUTE_STICKY.key,
            ROUTE_PREVIEW.key,
        ];
        let unused = options.into_iter().find(|key| spec.labels.contains_key(*key));
        return unused
            .map_or(Ok(()), |key| Err(LabelError::new(key, format!("has no effect without {ROUTE}"))));
    };

    let mut by_host = BTreeMap::<&str, Vec<&PublishedHost>>::new();
    for route in &routes {
        let earlier = by_host.entry(&route.host).or_default();
        if earlier.iter().any(|other| overlap(route, other)) {
            return Err(ROUTE.error(format!("{} is listed twice: remove one route", route.address())));
        }
        if earlier.len() == ROUTES_MAX {
            let problem = format!("too many routes for {}: expected at most {ROUTES_MAX}", route.host);
            return Err(ROUTE.error(problem));
        }
        earlier.push(route);
    }

    match ROUTE_PREVIEW.stored(&spec.labels).filter(|host| by_host.contains_key(host.as_str())) {
        Some(host) => Err(ROUTE_PREVIEW.error(format!("{host} is also in {ROUTE}: choose another name"))),
        None => Ok(()),
    }
}

/// Returns whether two routes of one host compete for the same clients.
fn overlap(a: &PublishedHost, b: &PublishedHost) -> bool {
    if a.scheme == b.scheme { a.path == b.path } else { ![a.scheme, b.scheme].contains(&RouteScheme::Http) }
}

fn check_failure_policy(spec: &ServiceSpec) -> Result<(), LabelError> {
    let present = [FAILURE_DELAY.key, AT_MOST_ONE.key].into_iter().find(|key| spec.labels.contains_key(*key));
    if let Some(key) = present.filter(|_| spec.mode.is_global()) {
        let problem = "not supported for global services, whose tasks never move: remove the label";
        return Err(LabelError::new(key, problem));
    }
    if AT_MOST_ONE.get_or_default(&spec.labels)? && starts_first(spec) {
        let problem = "conflicts with the start-first order: use stop-first for updates and rollbacks";
        return Err(AT_MOST_ONE.error(problem));
    }
    Ok(())
}

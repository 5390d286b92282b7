//! Parses the `shoal.update.*` labels, which select a rolling, canary or blue-green strategy.

use std::time::Duration;

use super::{
    LabelError, UPDATE_CANARY, UPDATE_KEEP, UPDATE_PROMOTE, UPDATE_PROMOTION, UPDATE_STRATEGY, UPDATE_WATCH,
};
use crate::labels::overlap_conflict;
use crate::objects::{PortMode, ServiceMode, ServiceSpec};
use crate::units::parse_percent;

/// Maximum number of canary steps.
const STEPS_MAX: usize = 20;

/// The number of new tasks after a canary step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepSize {
    Tasks(u64),
    /// Percentage of the service's tasks, rounded up.
    Percent(u64),
}

/// The name of an update strategy, without its parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StrategyKind {
    Rolling,
    Canary,
    BlueGreen,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Strategy {
    /// Each new task replaces an old one.
    #[default]
    Rolling,
    /// Some new tasks run alongside the old ones first, and each step adds more.
    Canary(Vec<StepSize>),
    /// All new tasks start alongside the old ones, and traffic switches at once.
    BlueGreen,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RolloutSettings {
    pub strategy: Strategy,
    /// Whether the rollout is promoted automatically after the monitoring period.
    pub is_automatic: bool,
    /// Monitoring period before automatic promotion. Defaults to the update's `monitor` setting.
    pub watch: Option<Duration>,
    /// How long old tasks are kept after traffic switches to the new ones.
    pub keep: Duration,
}

impl Default for RolloutSettings {
    fn default() -> Self {
        Self {
            strategy: Strategy::Rolling,
            is_automatic: false,
            watch: None,
            keep: UPDATE_KEEP.default_value(),
        }
    }
}

impl RolloutSettings {
    /// Parses a service's rollout labels and validates them against its spec.
    ///
    /// # Errors
    /// Returns an error naming the label that is invalid or incompatible with the service.
    pub(crate) fn of(spec: &ServiceSpec) -> Result<Self, LabelError> {
        let labels = &spec.labels;
        if UPDATE_PROMOTE.is_set(labels) {
            let problem = "applies only to an update awaiting promotion: add it to an existing service";
            return Err(UPDATE_PROMOTE.error(problem));
        }
        let strategy = match (UPDATE_STRATEGY.get(labels)?, UPDATE_CANARY.get(labels)?) {
            (None | Some(StrategyKind::Canary), Some(steps)) => Strategy::Canary(steps),
            (Some(StrategyKind::Canary), None) => Strategy::Canary(UPDATE_CANARY.default_value()),
            (Some(_), Some(_)) => {
                let problem = "only the canary strategy has steps: remove one of the two labels";
                return Err(UPDATE_CANARY.error(problem));
            }
            (None | Some(StrategyKind::Rolling), None) => Strategy::Rolling,
            (Some(StrategyKind::BlueGreen), None) => Strategy::BlueGreen,
        };
        let settings = Self {
            strategy,
            is_automatic: UPDATE_PROMOTION.get_or_default(labels)?,
            watch: UPDATE_WATCH.get(labels)?,
            keep: UPDATE_KEEP.get_or_default(labels)?,
        };
        settings.fits(spec)?;
        Ok(settings)
    }

    /// Returns whether updates are rolling, as opposed to canary or blue-green.
    #[must_use]
    pub fn is_rolling(&self) -> bool {
        self.strategy == Strategy::Rolling
    }

    /// Rejects specs for which two revisions cannot run side by side.
    fn fits(&self, spec: &ServiceSpec) -> Result<(), LabelError> {
        let label = match (&self.strategy, spec.labels.contains_key(UPDATE_STRATEGY.key)) {
            (Strategy::Rolling, _) => return Ok(()),
            (Strategy::Canary(_), false) => UPDATE_CANARY.key,
            _ => UPDATE_STRATEGY.key,
        };
        if spec.mode.is_job() {
            return Err(LabelError::new(
                label,
                "not supported for jobs: an updated job runs again, so old and new tasks never run \
                 side by side",
            ));
        }
        if let Some(problem) = overlap_conflict(spec) {
            return Err(LabelError::new(label, problem));
        }
        let mut host_ports = spec.endpoint.ports_in(PortMode::Host);
        if self.strategy == Strategy::BlueGreen && host_ports.next().is_some() {
            let problem = "traffic cannot be switched all at once, because a host-mode port reaches its task \
                 as soon as it runs: publish the port in ingress mode";
            return Err(LabelError::new(label, problem));
        }
        if spec.mode == ServiceMode::Global && host_ports.any(|port| port.published_port != 0) {
            let problem = "two tasks on one node cannot share a host-mode port: publish the port in ingress \
                 mode";
            return Err(LabelError::new(label, problem));
        }
        Ok(())
    }

    /// Returns the number of new tasks after each canary step, out of `tasks` in total. The counts
    /// never decrease.
    pub fn steps(&self, tasks: usize) -> Vec<usize> {
        let Strategy::Canary(steps) = &self.strategy else { return Vec::new() };
        let tasks = tasks as u64;
        let mut least = 0;
        let count = |step: &StepSize| {
            let wanted = match step {
                StepSize::Tasks(count) => *count,
                StepSize::Percent(percent) => (tasks * percent).div_ceil(100),
            };
            least = wanted.min(tasks).max(least);
            usize::try_from(least).unwrap_or(usize::MAX)
        };
        steps.iter().map(count).collect()
    }
}

/// Returns a warning if a service with rolling updates has a label that only affects canary and
/// blue-green updates.
#[must_use]
pub fn rollout_label_warning(spec: &ServiceSpec) -> Option<String> {
    let keys = [UPDATE_PROMOTION.key, UPDATE_WATCH.key, UPDATE_KEEP.key];
    let key = keys.into_iter().find(|key| spec.labels.contains_key(*key))?;
    let is_rolling = spec.settings().rollout().is_rolling();
    let strategy = UPDATE_STRATEGY.key;
    is_rolling
        .then(|| format!("{key} has no effect on rolling updates: set {strategy} to canary or blue-green"))
}

/// Parses canary steps such as `1,25%,50%`.
pub(super) fn parse_steps(text: &str) -> Result<Vec<StepSize>, String> {
    let mut steps: Vec<StepSize> = Vec::new();
    for step in text.split(',').map(str::trim) {
        let size = match parse_percent(step) {
            Some(percent) => (1..=100).contains(&percent).then(|| StepSize::Percent(percent.into())),
            None => step.parse().ok().filter(|tasks| *tasks > 0).map(StepSize::Tasks),
        };
        let size = size.ok_or_else(|| {
            format!("invalid step {step:?}: expected a number or percentage of tasks, such as 1,25%,50%")
        })?;
        let shrinks = match (steps.last(), size) {
            (Some(StepSize::Tasks(before)), StepSize::Tasks(now))
            | (Some(StepSize::Percent(before)), StepSize::Percent(now)) => now <= *before,
            _ => false,
        };
        if shrinks {
            return Err(format!("invalid step {step}: each step must be larger than the previous one"));
        }
        steps.push(size);
    }
    if steps.len() > STEPS_MAX {
        return Err(format!("too many steps ({}): expected at most {STEPS_MAX}", steps.len()));
    }
    Ok(steps)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::objects::{EndpointSpec, PortConfig};

    fn spec(labels: &[(&str, &str)], mode: ServiceMode, ports: Vec<PortConfig>) -> ServiceSpec {
        ServiceSpec {
            name: "web".into(),
            labels: labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
            mode,
            task: Arc::default(),
            update: None,
            rollback: None,
            endpoint: EndpointSpec { ports, ..EndpointSpec::default() },
        }
    }

    fn read(labels: &[(&str, &str)]) -> Result<RolloutSettings, LabelError> {
        RolloutSettings::of(&spec(labels, ServiceMode::Replicated { replicas: 3 }, Vec::new()))
    }

    #[test]
    fn promotion_label_without_a_strategy_gets_a_warning() {
        let warning =
            |labels: &[(&str, &str)]| rollout_label_warning(&spec(labels, ServiceMode::Global, Vec::new()));
        let manual = (UPDATE_PROMOTION.key, "manual");
        assert!(warning(&[manual]).unwrap().starts_with("shoal.update.promotion has no effect"));
        assert_eq!(warning(&[manual, (UPDATE_CANARY.key, "1")]), None);
        assert_eq!(warning(&[]), None);
    }

    #[test]
    fn rollout_labels_are_parsed() {
        assert_eq!(read(&[("shoal.drain", "1s"), ("shoal.updates", "x")]), Ok(RolloutSettings::default()));
        let canary = read(&[
            (UPDATE_CANARY.key, "1, 25%,100%"),
            (UPDATE_PROMOTION.key, "auto"),
            (UPDATE_WATCH.key, "90"),
        ])
        .unwrap();
        assert!(canary.is_automatic && canary.watch == Some(Duration::from_secs(90)));
        assert_eq!(
            (canary.steps(10), canary.steps(2), canary.steps(0)),
            (vec![1, 3, 10], vec![1, 1, 2], vec![0; 3])
        );
        assert_eq!(read(&[(UPDATE_STRATEGY.key, "canary")]).unwrap().steps(9), [1]);
        let green = read(&[(UPDATE_STRATEGY.key, "blue-green"), (UPDATE_KEEP.key, "0")]).unwrap();
        assert_eq!((green.strategy, green.keep), (Strategy::BlueGreen, Duration::ZERO));
    }

    #[test]
    fn invalid_rollout_labels_are_rejected() {
        let many = (1..=21).map(|step| step.to_string()).collect::<Vec<_>>().join(",");
        for (label, value, expected) in [
            (UPDATE_STRATEGY.key, "green-blue", "expected rolling, canary or blue-green"),
            (UPDATE_CANARY.key, "", "expected a number or percentage of tasks"),
            (UPDATE_CANARY.key, "0", "expected a number or percentage of tasks"),
            (UPDATE_CANARY.key, "101%", "expected a number or percentage of tasks"),
            (UPDATE_CANARY.key, "2,2", "must be larger than the previous one"),
            (UPDATE_CANARY.key, "50%,25%", "must be larger than the previous one"),
            (UPDATE_CANARY.key, many.as_str(), "at most 20"),
            (UPDATE_PROMOTION.key, "yes", "expected auto or manual"),
            (UPDATE_WATCH.key, "soon", "invalid duration"),
            (UPDATE_KEEP.key, "99999999999s", "invalid duration"),
            (UPDATE_PROMOTE.key, "next", "an update awaiting promotion"),
        ] {
            let error = read(&[(label, value)]).unwrap_err();
            assert_eq!(error.label, label);
            assert!(error.problem.contains(expected), "wrong error for {label}={value}: {error}");
        }
        let both = read(&[(UPDATE_STRATEGY.key, "blue-green"), (UPDATE_CANARY.key, "1")]).unwrap_err();
        assert!(both.problem.contains("only the canary strategy"), "{both}");
    }

    #[test]
    fn update_strategy_incompatible_with_service_mode_or_ports_is_rejected() {
        let port =
            |published_port| PortConfig { published_port, mode: PortMode::Host, ..PortConfig::default() };
        let some = ServiceMode::Replicated { replicas: 2 };
        let job = ServiceMode::ReplicatedJob { completions: 2, concurrent: 1 };
        for (strategy, mode, ports, expected) in [
            ("blue-green", &some, vec![], None),
            ("blue-green", &some, vec![port(0)], Some("cannot be switched all at once")),
            ("blue-green", &ServiceMode::Global, vec![], None),
            ("canary", &some, vec![port(80)], None),
            ("canary", &ServiceMode::Global, vec![port(0)], None),
            ("canary", &ServiceMode::Global, vec![port(80)], Some("two tasks on one node")),
            ("canary", &job, vec![], Some("an updated job runs again")),
            ("blue-green", &ServiceMode::GlobalJob, vec![], Some("an updated job runs again")),
            ("rolling", &job, vec![], None),
        ] {
            let read = RolloutSettings::of(&spec(&[(UPDATE_STRATEGY.key, strategy)], mode.clone(), ports));
            let problem = read.err().map(|error| error.problem);
            assert_eq!(
                problem.is_some(),
                expected.is_some(),
                "wrong validation result for strategy {strategy}, mode {mode:?}: error {problem:?}"
            );
            assert!(
                expected.is_none_or(|text| problem.unwrap().contains(text)),
                "wrong error for strategy {strategy}, mode {mode:?}"
            );
        }
    }
}

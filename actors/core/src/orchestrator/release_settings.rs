//! How new releases of a service come, as its labels say: one task after the other, by canaries, or all at once beside the old ones.

use std::time::Duration;

use crate::failure_policy::overlap_conflict;
use crate::mesh::{OptionsError, seconds};
use crate::model::limits::DURATION_MAX;
use crate::model::{PortMode, ServiceMode, ServiceSpec};

/// How the labels begin that say how releases come.
pub const RELEASE_LABELS: &str = "shoal.update.";
const STRATEGY_LABEL: &str = "shoal.update.strategy";
const CANARY_LABEL: &str = "shoal.update.canary";
const PROMOTION_LABEL: &str = "shoal.update.promotion";
const WATCH_LABEL: &str = "shoal.update.watch";
const KEEP_LABEL: &str = "shoal.update.keep";
/// Label that is no setting: whoever adds it to a service goes on with an update that waits, and it is not kept.
pub const PROMOTE_LABEL: &str = "shoal.update.promote";

const KEEP_DEFAULT: Duration = Duration::from_secs(300);
/// Steps of a canary at most.
const STEPS_MAX: usize = 20;

/// How many tasks are new after a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StepSize {
    Tasks(u64),
    /// Of the service's tasks, rounded up.
    Percent(u64),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Strategy {
    /// Each new task takes the place of an old one.
    #[default]
    Rolling,
    /// Some new tasks come beside the old ones first, more with each step.
    Canary(Vec<StepSize>),
    /// All new tasks come beside the old ones, and the traffic changes over at once.
    BlueGreen,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReleaseSettings {
    pub(super) strategy: Strategy,
    /// Whether an update goes on by itself once its new tasks have been watched.
    pub(super) is_automatic: bool,
    /// How long new tasks are watched before it does; as long as any update watches them if none.
    pub(super) watch: Option<Duration>,
    /// How long old tasks stay once the new ones have the traffic.
    pub(super) keep: Duration,
}

impl Default for ReleaseSettings {
    fn default() -> Self {
        Self { strategy: Strategy::Rolling, is_automatic: false, watch: None, keep: KEEP_DEFAULT }
    }
}

impl ReleaseSettings {
    /// Read the labels of a service, and compare them with what it is.
    ///
    /// # Errors
    /// The label that cannot be read, is unknown or does not fit the service, and what is wanted.
    pub fn of(spec: &ServiceSpec) -> Result<Self, OptionsError> {
        let mut settings = Self::default();
        let (mut strategy, mut steps) = (None, None);
        for (label, text) in spec.labels.range(RELEASE_LABELS.to_owned()..) {
            if !label.starts_with(RELEASE_LABELS) {
                break;
            }
            let time = || {
                let fits = |time: &Duration| *time <= DURATION_MAX;
                let problem =
                    || format!("{text:?} is no time: seconds are wanted, such as 60s, a year at most");
                seconds(text).filter(fits).ok_or_else(|| OptionsError::new(label, problem()))
            };
            match label.as_str() {
                STRATEGY_LABEL => strategy = Some(text.as_str()),
                CANARY_LABEL => {
                    steps = Some(read_steps(text).map_err(|problem| OptionsError::new(label, problem))?)
                }
                PROMOTION_LABEL => {
                    settings.is_automatic = match text.as_str() {
                        "auto" => true,
                        "manual" => false,
                        other => {
                            return Err(OptionsError::new(
                                label,
                                format!("{other:?} is unknown: auto or manual is wanted"),
                            ));
                        }
                    }
                }
                WATCH_LABEL => settings.watch = Some(time()?),
                KEEP_LABEL => settings.keep = time()?,
                PROMOTE_LABEL => {
                    return Err(OptionsError::new(
                        label,
                        "it goes on with an update that waits: add it to a service that is there",
                    ));
                }
                _ => {
                    let known = "strategy, canary, promotion, watch and keep are there";
                    return Err(OptionsError::new(
                        label,
                        format!("there is no such setting of updates: {known}"),
                    ));
                }
            }
        }
        settings.strategy = match (strategy, steps) {
            (None | Some("canary"), Some(steps)) => Strategy::Canary(steps),
            (Some("canary"), None) => Strategy::Canary(vec![StepSize::Tasks(1)]),
            (Some("rolling" | "blue-green"), Some(_)) => {
                return Err(OptionsError::new(
                    CANARY_LABEL,
                    "only the strategy canary has steps: remove one of the two labels",
                ));
            }
            (None | Some("rolling"), None) => Strategy::Rolling,
            (Some("blue-green"), None) => Strategy::BlueGreen,
            (Some(other), _) => {
                let problem = format!("{other:?} is unknown: rolling, canary or blue-green is wanted");
                return Err(OptionsError::new(STRATEGY_LABEL, problem));
            }
        };
        settings.fits(spec)?;
        Ok(settings)
    }

    /// Refuse what two releases side by side cannot do.
    fn fits(&self, spec: &ServiceSpec) -> Result<(), OptionsError> {
        let label = match (&self.strategy, spec.labels.contains_key(STRATEGY_LABEL)) {
            (Strategy::Rolling, _) => return Ok(()),
            (Strategy::Canary(_), false) => CANARY_LABEL,
            _ => STRATEGY_LABEL,
        };
        if spec.mode.is_job() {
            return Err(OptionsError::new(
                label,
                "a changed job runs anew, and has no old tasks that others come beside",
            ));
        }
        if let Some(problem) = overlap_conflict(spec) {
            return Err(OptionsError::new(label, problem));
        }
        let mut host_ports = spec.endpoint.ports_in(PortMode::Host);
        if self.strategy == Strategy::BlueGreen && host_ports.next().is_some() {
            let problem = "a port of mode host leads to its task as soon as that runs, so the traffic cannot change over at \
                           once: publish it in mode ingress";
            return Err(OptionsError::new(label, problem));
        }
        if spec.mode == ServiceMode::Global && host_ports.any(|port| port.published_port != 0) {
            let problem =
                "two tasks on one node cannot have the same port of mode host: publish it in mode ingress";
            return Err(OptionsError::new(label, problem));
        }
        Ok(())
    }

    /// How many of so many tasks are new after each step of a canary. Never fewer than after the step before.
    pub(super) fn steps(&self, tasks: usize) -> Vec<usize> {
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

/// `1,25%,50%`
fn read_steps(text: &str) -> Result<Vec<StepSize>, String> {
    let mut steps: Vec<StepSize> = Vec::new();
    for step in text.split(',').map(str::trim) {
        let number = |text: &str| text.parse::<u64>().ok().filter(|number| *number > 0);
        let size = match step.strip_suffix('%') {
            Some(percent) => number(percent).filter(|percent| *percent <= 100).map(StepSize::Percent),
            None => number(step).map(StepSize::Tasks),
        };
        let size = size.ok_or_else(|| {
            format!("{step:?} is no step: a number of tasks or a share of them is wanted, such as 1,25%,50%")
        })?;
        let shrinks = match (steps.last(), size) {
            (Some(StepSize::Tasks(before)), StepSize::Tasks(now))
            | (Some(StepSize::Percent(before)), StepSize::Percent(now)) => now <= *before,
            _ => false,
        };
        if shrinks {
            return Err(format!("{step} adds nothing to the step before: each must be larger"));
        }
        steps.push(size);
    }
    if steps.len() > STEPS_MAX {
        return Err(format!("{} steps are too many: {STEPS_MAX} at most are taken", steps.len()));
    }
    Ok(steps)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::model::{EndpointSpec, PortConfig};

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

    fn read(labels: &[(&str, &str)]) -> Result<ReleaseSettings, OptionsError> {
        ReleaseSettings::of(&spec(labels, ServiceMode::Replicated { replicas: 3 }, Vec::new()))
    }

    #[test]
    fn labels_say_how_releases_come() {
        assert_eq!(read(&[("shoal.drain", "1s"), ("shoal.updates", "x")]), Ok(ReleaseSettings::default()));
        let canary =
            read(&[(CANARY_LABEL, "1, 25%,100%"), (PROMOTION_LABEL, "auto"), (WATCH_LABEL, "90")]).unwrap();
        assert!(canary.is_automatic && canary.watch == Some(Duration::from_secs(90)));
        assert_eq!(
            (canary.steps(10), canary.steps(2), canary.steps(0)),
            (vec![1, 3, 10], vec![1, 1, 2], vec![0; 3])
        );
        assert_eq!(read(&[(STRATEGY_LABEL, "canary")]).unwrap().steps(9), [1]);
        let green = read(&[(STRATEGY_LABEL, "blue-green"), (KEEP_LABEL, "0")]).unwrap();
        assert_eq!((green.strategy, green.keep), (Strategy::BlueGreen, Duration::ZERO));
    }

    #[test]
    fn labels_that_cannot_be_read_are_refused_by_name() {
        let many = (1..=21).map(|step| step.to_string()).collect::<Vec<_>>().join(",");
        for (label, value, expected) in [
            (STRATEGY_LABEL, "green-blue", "rolling, canary or blue-green is wanted"),
            (CANARY_LABEL, "", "is no step"),
            (CANARY_LABEL, "0", "is no step"),
            (CANARY_LABEL, "101%", "is no step"),
            (CANARY_LABEL, "2,2", "adds nothing"),
            (CANARY_LABEL, "50%,25%", "adds nothing"),
            (CANARY_LABEL, many.as_str(), "20 at most"),
            (PROMOTION_LABEL, "yes", "auto or manual is wanted"),
            (WATCH_LABEL, "soon", "is no time"),
            (KEEP_LABEL, "99999999999s", "is no time"),
            (PROMOTE_LABEL, "next", "an update that waits"),
            ("shoal.update.canery", "1", "no such setting"),
        ] {
            let error = read(&[(label, value)]).unwrap_err();
            assert_eq!(error.label, label);
            assert!(error.problem.contains(expected), "{label}={value}: {error}");
        }
        let both = read(&[(STRATEGY_LABEL, "blue-green"), (CANARY_LABEL, "1")]).unwrap_err();
        assert!(both.problem.contains("only the strategy canary"), "{both}");
    }

    #[test]
    fn what_cannot_run_side_by_side_is_refused_by_name() {
        let port =
            |published_port| PortConfig { published_port, mode: PortMode::Host, ..PortConfig::default() };
        let some = ServiceMode::Replicated { replicas: 2 };
        let job = ServiceMode::ReplicatedJob { completions: 2, concurrent: 1 };
        for (strategy, mode, ports, expected) in [
            ("blue-green", &some, vec![], None),
            ("blue-green", &some, vec![port(0)], Some("change over at")),
            ("blue-green", &ServiceMode::Global, vec![], None),
            ("canary", &some, vec![port(80)], None),
            ("canary", &ServiceMode::Global, vec![port(0)], None),
            ("canary", &ServiceMode::Global, vec![port(80)], Some("two tasks on one node")),
            ("canary", &job, vec![], Some("a changed job runs anew")),
            ("blue-green", &ServiceMode::GlobalJob, vec![], Some("a changed job runs anew")),
            ("rolling", &job, vec![], None),
        ] {
            let read = ReleaseSettings::of(&spec(&[(STRATEGY_LABEL, strategy)], mode.clone(), ports));
            let problem = read.err().map(|error| error.problem);
            assert_eq!(problem.is_some(), expected.is_some(), "{strategy} {mode:?}: {problem:?}");
            assert!(expected.is_none_or(|text| problem.unwrap().contains(text)), "{strategy} {mode:?}");
        }
    }
}

//! When a service is scaled and how far, as its labels say.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::figures::Figure;
use crate::mesh::{OptionsError, seconds};
use crate::model::limits::REPLICAS_MAX;
use crate::model::{PortMode, ServiceMode, ServiceSpec};

/// Label of a service: the fewest and the most replicas that it is scaled to, such as `2..10`.
pub const SCALE_LABEL: &str = "shoal.scale";
/// How the labels begin that say when it is scaled.
const TARGET_LABELS: &str = "shoal.scale.";
const LATENCY_MAX: Duration = Duration::from_secs(3600);
/// So long a client waits for the first task of a service that sleeps, unless its label says otherwise.
const HOLD: Duration = Duration::from_secs(30);
const HOLD_MAX: Duration = Duration::from_secs(300);

/// A number from outside that a service is scaled by, such as the length of a queue.
#[derive(Debug, Clone, PartialEq)]
pub struct Outside {
    /// Answers the number, or as Prometheus does.
    pub url: String,
    /// How much of it each task should have.
    pub target: f64,
}

/// What the labels of a scaled service say.
#[derive(Debug, Clone, PartialEq)]
pub struct ScaleOptions {
    /// Fewest replicas. With 0 the service sleeps while nobody needs it.
    pub min: u64,
    /// Most replicas; 1 at least.
    pub max: u64,
    /// What each task should have: of processor and memory a share of what it reserves (0.7), else in the figure's own unit.
    pub targets: BTreeMap<Figure, f64>,
    pub outside: Option<Outside>,
    /// With a minimum of 0: how long a client at a published port waits for the first task.
    pub hold: Duration,
}

impl ScaleOptions {
    /// Read the labels of a service. None if it is not to be scaled.
    ///
    /// # Errors
    /// The label that cannot be read, is unknown or missing, and what is wanted.
    pub fn of_labels(labels: &BTreeMap<String, String>) -> Result<Option<Self>, OptionsError> {
        let mut details = labels
            .range(TARGET_LABELS.to_owned()..)
            .take_while(|(label, _)| label.starts_with(TARGET_LABELS));
        let Some(range) = labels.get(SCALE_LABEL) else {
            let orphan = details.next().map(|(label, _)| label);
            let problem = format!("it says nothing without {SCALE_LABEL}, such as {SCALE_LABEL}=2..10");
            return orphan.map_or(Ok(None), |label| Err(OptionsError::new(label, problem)));
        };
        let (min, max) = read_range(range).ok_or_else(|| {
            let wanted =
                format!("the fewest and the most replicas are wanted, such as 2..10, {REPLICAS_MAX} at most");
            OptionsError::new(SCALE_LABEL, format!("{range:?} is no range: {wanted}"))
        })?;
        let mut options = Self { min, max, targets: BTreeMap::new(), outside: None, hold: HOLD };
        let (mut url, mut value) = (None, None);
        for (label, text) in details {
            let wrong =
                |wanted| OptionsError::new(label, format!("{text:?} does not fit: {wanted} is wanted"));
            let share = || read_share(text).ok_or_else(|| wrong("a percentage up to 1000%, such as 70%,"));
            let number = || read_number(text).ok_or_else(|| wrong("a number from 0.001 on, such as 100,"));
            match label.strip_prefix(TARGET_LABELS).unwrap_or_default() {
                "cpu" => drop(options.targets.insert(Figure::Cpu, share()?)),
                "memory" => drop(options.targets.insert(Figure::Memory, share()?)),
                "connections" => drop(options.targets.insert(Figure::Connections, number()?)),
                "requests" => drop(options.targets.insert(Figure::Requests, number()?)),
                "latency" => {
                    let latency =
                        read_latency(text).ok_or_else(|| wrong("a time up to an hour, such as 250ms,"))?;
                    options.targets.insert(Figure::Latency, latency);
                }
                "hold" if min > 0 => {
                    let problem =
                        format!("clients wait for a service that sleeps: {SCALE_LABEL}=0..{max} lets it");
                    return Err(OptionsError::new(label, problem));
                }
                "hold" => {
                    let time = seconds(text).filter(|time| !time.is_zero() && *time <= HOLD_MAX);
                    options.hold = time.ok_or_else(|| wrong("a time up to 5 minutes, such as 30s,"))?;
                }
                "value" => value = Some(number()?),
                "url" if is_url(text) => url = Some(text.clone()),
                "url" => return Err(wrong("an address that begins with http://")),
                _ => {
                    let known = "cpu, memory, connections, requests, latency, hold, url and value are there";
                    return Err(OptionsError::new(label, format!("there is no such target: {known}")));
                }
            }
        }
        options.outside = match (url, value) {
            (Some(url), Some(target)) => Some(Outside { url, target }),
            (None, None) => None,
            (Some(_), None) => {
                let problem = "it is missing: how much of the number from outside should a task have?";
                return Err(OptionsError::new("shoal.scale.value", problem));
            }
            (None, Some(_)) => {
                let problem = "it says nothing without shoal.scale.url, where the number comes from";
                return Err(OptionsError::new("shoal.scale.value", problem));
            }
        };
        if options.targets.is_empty() && options.outside.is_none() {
            let problem = "it says how far, and nothing says when: add a target, such as shoal.scale.cpu=70%";
            return Err(OptionsError::new(SCALE_LABEL, problem));
        }
        Ok(Some(options))
    }

    /// Compare them with the service that they are for.
    ///
    /// # Errors
    /// The label that does not fit it, and what is wanted.
    pub fn fit(&self, spec: &ServiceSpec) -> Result<(), OptionsError> {
        if !matches!(spec.mode, ServiceMode::Replicated { .. }) {
            let problem = "only replicated services are scaled: remove the label, or create the service with --mode replicated";
            return Err(OptionsError::new(SCALE_LABEL, problem));
        }
        let is_published = is_published(spec);
        for figure in self.targets.keys() {
            let problem = match figure {
                _ if self.target(*figure, spec).is_none() => {
                    let name = figure.name();
                    format!(
                        "it is a share of what a task reserves, and that is nothing: add --reserve-{name} or --limit-{name}"
                    )
                }
                Figure::Connections | Figure::Requests | Figure::Latency if !is_published => {
                    "it is measured at published ports, and there are none: publish one in mode ingress"
                        .to_owned()
                }
                _ => continue,
            };
            return Err(OptionsError::new(&format!("{TARGET_LABELS}{}", figure.name()), problem));
        }
        if self.min == 0 && !is_published && self.outside.is_none() {
            let problem = "nothing would wake it at 0: publish a port in mode ingress, add shoal.scale.url, or begin with 1";
            return Err(OptionsError::new(SCALE_LABEL, problem));
        }
        Ok(())
    }

    /// What each task of the service should have, in the figure's unit. None without such a target, or if it is a share of nothing.
    pub(super) fn target(&self, figure: Figure, spec: &ServiceSpec) -> Option<f64> {
        let target = *self.targets.get(&figure)?;
        let resources = [&spec.task.resources.reservations, &spec.task.resources.limits];
        let amounts = match figure {
            Figure::Cpu => resources.map(|amount| amount.nano_cpus as f64 / 1e9),
            Figure::Memory => resources.map(|amount| amount.memory_bytes as f64),
            _ => return Some(target),
        };
        amounts.into_iter().find(|amount| *amount > 0.0).map(|amount| amount * target)
    }
}

/// Whether clients come by the mesh, which counts them.
pub(super) fn is_published(spec: &ServiceSpec) -> bool {
    spec.endpoint.ports_in(PortMode::Ingress).next().is_some()
}

/// `2..10`
fn read_range(text: &str) -> Option<(u64, u64)> {
    let (min, max) = text.split_once("..")?;
    let (min, max) = (min.trim().parse().ok()?, max.trim().parse().ok()?);
    (min <= max && (1..=REPLICAS_MAX).contains(&max)).then_some((min, max))
}

/// `70%`
fn read_share(text: &str) -> Option<f64> {
    let percent: u32 = text.strip_suffix('%')?.trim().parse().ok()?;
    (1..=1000).contains(&percent).then(|| f64::from(percent) / 100.0)
}

/// A number that loads can be divided by.
fn read_number(text: &str) -> Option<f64> {
    text.trim().parse().ok().filter(|number| (0.001..=1e12).contains(number))
}

/// `250ms` or `2s`, in seconds.
fn read_latency(text: &str) -> Option<f64> {
    let time = match text.strip_suffix("ms") {
        Some(count) => Duration::from_millis(count.parse().ok()?),
        None => seconds(text)?,
    };
    (!time.is_zero() && time <= LATENCY_MAX).then_some(time.as_secs_f64())
}

/// Whether a label's value is an address that can be asked: `http://HOST…`.
pub(crate) fn is_url(text: &str) -> bool {
    let rest = text.strip_prefix("http://");
    rest.is_some_and(|rest| !rest.is_empty() && !rest.starts_with('/') && !rest.contains(char::is_whitespace))
}

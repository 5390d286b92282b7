//! Parses the `shoal.scale` autoscaling labels.

use std::collections::BTreeMap;
use std::time::Duration;

use super::registry::SCALE_PREFIX;
use super::{
    LabelError, Labels, SCALE, SCALE_CONNECTIONS, SCALE_CPU, SCALE_HOLD, SCALE_LATENCY, SCALE_MEMORY,
    SCALE_REQUESTS, SCALE_URL, SCALE_VALUE,
};
use crate::objects::{Metric, PortMode, ServiceMode, ServiceSpec};

/// An external metric to scale by, such as a queue length.
#[derive(Debug, Clone, PartialEq)]
pub struct ExternalMetric {
    /// URL that returns a plain number or a Prometheus query response.
    pub url: String,
    /// Target value per task.
    pub target: f64,
}

/// A service's autoscaling settings, parsed from its labels.
#[derive(Debug, Clone, PartialEq)]
pub struct ScaleOptions {
    /// Minimum replica count. With 0, the service scales to zero while it is idle.
    pub min: u64,
    /// Maximum replica count, at least 1.
    pub max: u64,
    /// Targets per task. CPU and memory are fractions of the reservation, such as 0.7. Other
    /// metrics use their own unit.
    pub targets: BTreeMap<Metric, f64>,
    pub external: Option<ExternalMetric>,
    /// How long a client at a published port waits for the first task when `min` is 0.
    pub hold: Duration,
}

impl ScaleOptions {
    /// Parses a service's labels. Returns `None` if autoscaling is not enabled.
    ///
    /// # Errors
    /// Returns an error naming the label that is invalid or missing.
    pub fn from_labels(labels: &Labels) -> Result<Option<Self>, LabelError> {
        let Some((min, max)) = SCALE.get(labels)? else {
            return match labels.keys().find(|key| key.starts_with(SCALE_PREFIX)) {
                Some(key) => Err(LabelError::new(key, format!("requires {SCALE}, such as {SCALE}=2..10"))),
                None => Ok(None),
            };
        };
        let targets = [
            (Metric::Cpu, SCALE_CPU.get(labels)?),
            (Metric::Memory, SCALE_MEMORY.get(labels)?),
            (Metric::Connections, SCALE_CONNECTIONS.get(labels)?),
            (Metric::Requests, SCALE_REQUESTS.get(labels)?),
            (Metric::Latency, SCALE_LATENCY.get(labels)?.map(|time| time.as_secs_f64())),
        ];
        let targets: BTreeMap<Metric, f64> =
            targets.into_iter().filter_map(|(metric, target)| Some((metric, target?))).collect();
        if min > 0 && SCALE_HOLD.is_set(labels) {
            let problem = format!("applies only to services that scale to zero: set {SCALE}=0..{max}");
            return Err(SCALE_HOLD.error(problem));
        }
        let external = match (SCALE_URL.get(labels)?, SCALE_VALUE.get(labels)?) {
            (Some(url), Some(target)) => Some(ExternalMetric { url, target }),
            (None, None) => None,
            (Some(_), None) => {
                let problem = format!(
                    "required with {SCALE_URL}: set it to the external metric's target value per task"
                );
                return Err(SCALE_VALUE.error(problem));
            }
            (None, Some(_)) => {
                let problem = format!("requires {SCALE_URL}, the source of the external metric");
                return Err(SCALE_VALUE.error(problem));
            }
        };
        if targets.is_empty() && external.is_none() {
            return Err(
                SCALE.error(format!("no scaling target is set: add a target, such as {SCALE_CPU}=70%"))
            );
        }
        Ok(Some(Self { min, max, targets, external, hold: SCALE_HOLD.get_or_default(labels)? }))
    }

    /// Checks that the options are compatible with the service spec.
    ///
    /// # Errors
    /// Returns an error naming the incompatible label.
    pub fn fit(&self, spec: &ServiceSpec) -> Result<(), LabelError> {
        if !matches!(spec.mode, ServiceMode::Replicated { .. }) {
            let problem = "only replicated services can be autoscaled: remove the label, or create the \
                 service with --mode replicated";
            return Err(SCALE.error(problem));
        }
        let is_published = is_published(spec);
        for metric in self.targets.keys() {
            let problem = match metric {
                _ if self.target(*metric, spec).is_none() => {
                    let name = metric.name();
                    format!(
                        "requires a reservation or limit, because the target is a percentage of \
                         it: add --reserve-{name} or --limit-{name}"
                    )
                }
                Metric::Connections | Metric::Requests | Metric::Latency if !is_published => {
                    "this metric is measured at published ports: publish a port in ingress mode".to_owned()
                }
                _ => continue,
            };
            return Err(LabelError::new(&format!("{SCALE_PREFIX}{}", metric.name()), problem));
        }
        if self.min == 0 && !is_published && self.external.is_none() {
            let problem = format!(
                "nothing would wake the service from 0 replicas: publish a port in ingress mode, add \
                 {SCALE_URL}, or set the minimum to 1"
            );
            return Err(SCALE.error(problem));
        }
        Ok(())
    }

    /// Returns the target per task in the metric's unit. Returns `None` if there is no target, or
    /// if a percentage target has no reservation or limit to refer to.
    pub fn target(&self, metric: Metric, spec: &ServiceSpec) -> Option<f64> {
        let target = *self.targets.get(&metric)?;
        let resources = [&spec.task.resources.reservations, &spec.task.resources.limits];
        let amounts = match metric {
            Metric::Cpu => resources.map(|amount| amount.nano_cpus as f64 / 1e9),
            Metric::Memory => resources.map(|amount| amount.memory_bytes as f64),
            _ => return Some(target),
        };
        amounts.into_iter().find(|amount| *amount > 0.0).map(|amount| amount * target)
    }
}

/// Returns whether the service has a port in the routing mesh or an HTTP route. Both measure its
/// traffic.
pub fn is_published(spec: &ServiceSpec) -> bool {
    spec.endpoint.ports_in(PortMode::Ingress).next().is_some() || has_routes(&spec.labels)
}

/// Returns whether the labels have a route for the ingress, in Shoal's or Traefik's notation.
pub fn has_routes(labels: &Labels) -> bool {
    let is_rule = |key: &String| {
        let key = key.to_ascii_lowercase();
        key.starts_with("traefik.http.routers.")
            || key.starts_with("traefik.tcp.routers.") && key.ends_with(".tls.passthrough")
    };
    super::ROUTE.is_set(labels) || labels.keys().any(is_rule)
}

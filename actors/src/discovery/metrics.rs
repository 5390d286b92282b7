//! Prometheus metrics of the requests that a manager serves.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use shoal_state::discovery::{RequestError, Response};
use shoal_state::kv::KvError;

use super::quota::Class;

const OUTCOMES: [&str; 5] = ["ok", "rejected", "denied", "limited", "unavailable"];

#[derive(Clone, Default)]
pub(crate) struct DiscoveryMetrics {
    requests: Family<[(&'static str, &'static str); 2], Counter>,
    pub(super) watch_evaluations: Counter,
}

impl DiscoveryMetrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        for class in Class::ALL {
            OUTCOMES.into_iter().for_each(|outcome| metrics.add(class, outcome, 0));
        }
        registry.register(
            "shoal_discovery_requests",
            "Number of catalog and key-value requests served by this manager",
            metrics.requests.clone(),
        );
        registry.register(
            "shoal_discovery_watch_evaluations",
            "Number of times that this manager evaluated a blocking query",
            metrics.watch_evaluations.clone(),
        );
        metrics
    }

    pub(super) fn record(&self, class: Class, result: &Result<Response, RequestError>) {
        let outcome = match result {
            Ok(_) => "ok",
            Err(RequestError::Denied(_)) => "denied",
            Err(RequestError::Quota(_) | RequestError::Kv(KvError::Quota(_))) => "limited",
            Err(RequestError::Unavailable(_) | RequestError::NoDatacenter(_)) => "unavailable",
            Err(_) => "rejected",
        };
        self.add(class, outcome, 1);
    }

    fn add(&self, class: Class, outcome: &'static str, count: u64) {
        self.requests.get_or_create(&[("kind", class.name()), ("outcome", outcome)]).inc_by(count);
    }
}

//! Metrics for rejected API requests.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use hyper::StatusCode;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;

/// Status codes and their `kind` labels. The last entry covers all other codes.
const KINDS: [(u16, &str); 10] = [
    (400, "invalid"),
    (401, "unauthorized"),
    (403, "forbidden"),
    (404, "not_found"),
    (409, "conflict"),
    (429, "rate_limited"),
    (500, "internal"),
    (501, "unsupported"),
    (503, "unavailable"),
    (0, "other"),
];

/// Counters of rejected requests by kind. Error responses from the engine are not counted.
#[derive(Debug, Clone, Default)]
pub struct Rejections(Arc<[AtomicU64; KINDS.len()]>);

impl Rejections {
    pub(crate) fn count(&self, status: StatusCode) {
        let at = KINDS.iter().position(|(code, _)| *code == status.as_u16()).unwrap_or(KINDS.len() - 1);
        self.0[at].fetch_add(1, Ordering::Relaxed);
    }
}

impl Collector for Rejections {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Number of API requests that were rejected or failed";
        let mut metric =
            encoder.encode_descriptor("shoal_api_refused_requests", help, None, MetricType::Counter)?;
        for ((_, kind), count) in KINDS.iter().zip(self.0.iter()) {
            let count = ConstCounter::new(count.load(Ordering::Relaxed));
            count.encode(metric.encode_family(&[("kind", *kind)])?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;
    use prometheus_client::registry::Registry;

    use super::*;

    #[test]
    fn rejected_requests_are_counted_by_kind() {
        let rejections = Rejections::default();
        for status in [409, 409, 404, 418] {
            rejections.count(StatusCode::from_u16(status).unwrap());
        }
        let mut registry = Registry::default();
        registry.register_collector(Box::new(rejections));
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        for (kind, count) in [("conflict", 2), ("not_found", 1), ("other", 1), ("invalid", 0)] {
            let line = format!("shoal_api_refused_requests_total{{kind=\"{kind}\"}} {count}\n");
            assert!(text.contains(&line), "{text}");
        }
    }
}

//! Encodes metrics that have no registry.

use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use shoal_net::mesh::PortStats;

pub(super) struct MetricsWriter<'a>(pub(super) DescriptorEncoder<'a>);

impl MetricsWriter<'_> {
    pub(super) fn gauge(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        let metric = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
        let encoder = self.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
        metric.encode(encoder)
    }

    /// Encodes one metric with a series for each service, port and protocol.
    pub(super) fn by_port(
        &mut self,
        name: &str,
        help: &str,
        kind: MetricType,
        ports: &[PortStats],
        encode: impl Fn(&PortStats, MetricEncoder<'_>) -> fmt::Result,
    ) -> fmt::Result {
        if ports.is_empty() {
            return Ok(());
        }
        let mut encoder = self.0.encode_descriptor(name, help, None, kind)?;
        for port in ports {
            let protocol = format!("{:?}", port.protocol).to_ascii_lowercase();
            let labels = [
                ("service", port.service.clone()),
                ("port", port.published.to_string()),
                ("protocol", protocol),
            ];
            encode(port, encoder.encode_family(&labels)?)?;
        }
        Ok(())
    }

    pub(super) fn counter(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        let metric = ConstCounter::new(value);
        let encoder = self.0.encode_descriptor(name, help, None, MetricType::Counter)?;
        metric.encode(encoder)
    }
}

//! The Prometheus metric `shoal_problems`.

use std::collections::BTreeMap;
use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use shoal_model::problems::{Problem, ProblemKind};

/// Encodes the number of `problems` by kind and severity. Every kind has a series for its usual
/// severity, even if it is zero.
///
/// # Errors
/// Fails if the encoder does.
pub fn encode(encoder: &mut DescriptorEncoder<'_>, problems: &[Problem]) -> fmt::Result {
    let mut counts: BTreeMap<_, i64> =
        ProblemKind::ALL.iter().map(|kind| ((*kind, kind.declaration().severity), 0)).collect();
    for problem in problems {
        *counts.entry((problem.kind, problem.severity)).or_default() += 1;
    }

    let help = "Number of current problems";
    let mut family = encoder.encode_descriptor("shoal_problems", help, None, MetricType::Gauge)?;
    for ((kind, severity), count) in counts {
        let labels = [("kind", kind.name()), ("severity", severity.as_str())];
        ConstGauge::new(count).encode(family.encode_family(&labels)?)?;
    }

    Ok(())
}

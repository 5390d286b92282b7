//! Human-readable formatting of metric values.

use shoal_model::units;

/// Formats `value` with the unit of the metric named `metric`, for example `0.25`, `120 MB` or `3.1
/// ms`.
pub fn text(metric: &str, value: f64) -> String {
    match metric {
        "memory" | "received" | "sent" => units::format_size(value),
        "disk" => format!("{:.0} %", value * 100.0),
        "latency" => format!("{:.1} ms", value * 1000.0),
        _ if value >= 10.0 || value.fract() == 0.0 => format!("{value:.0}"),
        _ => format!("{value:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_formatted_with_their_units() {
        let all = [
            ("cpu", 0.254),
            ("cpu", 12.4),
            ("memory", 3e8),
            ("disk", 0.4),
            ("latency", 0.0031),
            ("restarts", 2.0),
        ];
        let texts = all.map(|(metric, value)| text(metric, value));
        assert_eq!(texts, ["0.25", "12", "286 MB", "40 %", "3.1 ms", "2"]);
    }
}

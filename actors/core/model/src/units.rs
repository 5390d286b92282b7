//! Parses and formats durations, sizes and percentages.
//!
//! ```
//! use shoal_model::units::{format_size, parse_duration, parse_size};
//!
//! assert_eq!(parse_duration("1m30s").map(|time| time.as_secs()), Some(90));
//! assert_eq!(parse_size("1.5g").map(|bytes| format_size(bytes as f64)).as_deref(), Some("1.5 GB"));
//! ```

use std::time::Duration;

/// Upper bound for nanoseconds and bytes, so that they fit in Docker's signed 64-bit fields.
const VALUE_MAX: f64 = 9.2e18;
const HOUR_NANOS: f64 = 3600e9;
const DAY_NANOS: f64 = 24.0 * HOUR_NANOS;

/// Parses a duration in Docker's syntax, such as `1h30m`, `1.5s`, `500ms` or `0`.
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    if text == "0" { Some(Duration::ZERO) } else { total(&duration_terms(text, HOUR_NANOS)?) }
}

/// Parses a duration that can also have days, such as `7d` or `1d12h`. Unlike in
/// [`parse_duration`], `0` needs a unit too.
#[must_use]
pub fn parse_duration_with_days(text: &str) -> Option<Duration> {
    total(&duration_terms(text, DAY_NANOS)?)
}

/// Parses a duration in a label. Unlike in [`parse_duration`], a whole number without a unit means
/// seconds, and larger units must come first.
#[must_use]
pub fn parse_label_duration(text: &str) -> Option<Duration> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        return text.parse().ok().map(Duration::from_secs);
    }
    total(&duration_terms(text, HOUR_NANOS).filter(|terms| terms.is_sorted_by(|a, b| a.1 > b.1))?)
}

/// Splits a duration into pairs of a number and its unit in nanoseconds. Units above `unit_max`
/// are invalid.
fn duration_terms(mut text: &str, unit_max: f64) -> Option<Vec<(f64, f64)>> {
    let mut terms = Vec::new();
    while !text.is_empty() {
        let (number, rest) = split_number(text)?;
        let (unit, rest) = rest.split_at(rest.find(is_numeric).unwrap_or(rest.len()));
        let nanos = match unit {
            "ns" => 1.0,
            "us" | "µs" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => HOUR_NANOS,
            "d" if unit_max >= DAY_NANOS => DAY_NANOS,
            _ => return None,
        };
        terms.push((number, nanos));
        text = rest;
    }
    Some(terms)
}

fn total(terms: &[(f64, f64)]) -> Option<Duration> {
    let nanos: f64 = terms.iter().map(|(number, unit)| number * unit).sum();
    (!terms.is_empty() && nanos < VALUE_MAX).then(|| Duration::from_nanos(nanos.round() as u64))
}

/// Parses a size such as `512`, `64k` or `1.5GiB` into bytes. Units are powers of 1024, as in
/// Docker.
#[must_use]
pub fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) = split_number(text.trim())?;
    let shift = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "kb" | "kib" => 10,
        "m" | "mb" | "mib" => 20,
        "g" | "gb" | "gib" => 30,
        "t" | "tb" | "tib" => 40,
        _ => return None,
    };
    let bytes = number * (1u64 << shift) as f64;
    (bytes < VALUE_MAX).then_some(bytes as u64)
}

/// Parses a whole percentage, such as `70%`.
#[must_use]
pub fn parse_percent(text: &str) -> Option<u32> {
    text.strip_suffix('%')?.trim().parse().ok()
}

/// Splits off the decimal number that `text` starts with.
fn split_number(text: &str) -> Option<(f64, &str)> {
    let (number, rest) = text.split_at(text.find(|c| !is_numeric(c)).unwrap_or(text.len()));
    Some((number.parse().ok()?, rest))
}

fn is_numeric(c: char) -> bool {
    c.is_ascii_digit() || c == '.'
}

/// Formats a size, such as "40 MB" or "1.3 GB". Units are powers of 1024, as in container memory
/// limits.
#[must_use]
pub fn format_size(bytes: f64) -> String {
    const UNITS: [&str; 5] = ["KB", "MB", "GB", "TB", "PB"];
    let mut size = bytes / 1024.0;
    let mut unit = UNITS[0];
    for larger in &UNITS[1..] {
        // Use the next unit if the value would round to 1000 or more.
        if size < 999.5 {
            break;
        }
        size /= 1024.0;
        unit = larger;
    }
    let tenths = (size * 10.0).round() / 10.0;
    if tenths < 10.0 { format!("{tenths} {unit}") } else { format!("{size:.0} {unit}") }
}

/// Formats a size for comparison with a reservation, such as "512 MiB". Unlike [`format_size`], it
/// never rounds up.
#[must_use]
pub fn format_size_floor(count: u64) -> String {
    const UNITS: [(&str, u32); 4] = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
    for (unit, shift) in UNITS {
        let size = 1u64 << shift;
        if count >= size {
            // Round down to a tenth so that the free amount is never overstated.
            let tenths = (u128::from(count) * 10 / u128::from(size)) as u64;
            let (whole, tenth) = (tenths / 10, tenths % 10);
            return if tenth == 0 { format!("{whole} {unit}") } else { format!("{whole}.{tenth} {unit}") };
        }
    }
    format!("{count} B")
}

/// Formats a rounded duration, such as "45 s", "20 min", "6 h" or "2 days". The minimum is "1 s".
#[must_use]
pub fn format_duration(time: Duration) -> String {
    const UNITS: [(&str, f64, f64); 3] = [("s", 1.0, 90.0), ("min", 60.0, 90.0), ("h", 3600.0, 36.0)];
    let seconds = time.as_secs_f64();
    for (unit, length, most) in UNITS {
        let count = (seconds / length).round();
        if count < most {
            return format!("{} {unit}", count.max(1.0));
        }
    }
    format!("{:.0} days", seconds / 86_400.0)
}

/// Formats `value` with the unit of the metric named `metric`, for example `0.25`, `120 MB` or `3.1
/// ms`.
#[must_use]
pub fn format_metric(metric: &str, value: f64) -> String {
    match metric {
        "memory" | "received" | "sent" => format_size(value),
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
        let texts = all.map(|(metric, value)| format_metric(metric, value));
        assert_eq!(texts, ["0.25", "12", "286 MB", "40 %", "3.1 ms", "2"]);
    }

    #[test]
    fn label_durations_allow_bare_seconds_and_require_descending_units() {
        for (text, millis) in [("45", 45_000), ("1h30m", 5_400_000), ("1.5s", 1500), ("1s250ms", 1250)] {
            assert_eq!(parse_label_duration(text), Some(Duration::from_millis(millis)), "{text}");
        }
        assert_eq!(parse_label_duration("8759h59m59s"), Some(Duration::from_secs(365 * 86_400 - 1)));
        for text in ["", "1.5", "+5", "1m5", "5s3m", "1s1s", "h", "1d"] {
            assert_eq!(parse_label_duration(text), None, "{text}");
        }
        assert_eq!((parse_duration("5s3m"), parse_duration("45")), (Some(Duration::from_secs(185)), None));
    }

    #[test]
    fn days_are_accepted_only_on_request() {
        assert_eq!(parse_duration_with_days("1d12h"), Some(Duration::from_secs(36 * 3600)));
        assert_eq!((parse_duration("1d"), parse_duration_with_days("0")), (None, None));
    }

    #[test]
    fn sizes_are_rounded_to_readable_units() {
        let mega = 1024.0 * 1024.0;
        let sizes = [0.0, 300.0, 40.2 * mega, 9.97 * mega, 512.0 * mega, 1000.0 * mega, 1331.0 * mega]
            .map(format_size);
        assert_eq!(sizes, ["0 KB", "0.3 KB", "40 MB", "10 MB", "512 MB", "1 GB", "1.3 GB"]);
    }

    #[test]
    fn durations_are_rounded_to_readable_units() {
        let times =
            [0, 45, 89, 95, 20 * 60, 89 * 60, 100 * 60, 6 * 3600 + 900, 35 * 3600, 36 * 3600, 50 * 3600];
        let times = times.map(|seconds| format_duration(Duration::from_secs(seconds)));
        assert_eq!(
            times,
            ["1 s", "45 s", "89 s", "2 min", "20 min", "89 min", "2 h", "6 h", "35 h", "2 days", "2 days"]
        );
    }
}

//! SVG charts of metrics history, each with a text summary.

use std::fmt::Write as _;
use std::time::Duration;

use askama::Template;
use shoal_api::extension::{self, Context, HttpError, Query, history_object, history_subject};
use shoal_core::metrics::{Metric, Plot, Point, format, step};
use shoal_core::model::Timestamp;
use shoal_core::units;

use super::changes;
use super::view::render;

const HOURS_DEFAULT: u64 = 24;
/// Maximum time range. Metrics are not retained for longer.
const HOURS_MAX: u64 = 30 * 24;
/// Selectable time ranges as (label, hours).
const RANGES: [(&str, u64); 4] = [("Hour", 1), ("Day", 24), ("Week", 7 * 24), ("Month", HOURS_MAX)];
const HOUR_MS: u64 = 3_600_000;
const POINTS_MAX: u32 = 300;
/// The charted metrics and their titles, in display order. Metrics without data are omitted.
const CHARTS: [(Metric, &str); 12] = [
    (Metric::Cpu, "CPU"),
    (Metric::Memory, "Memory"),
    (Metric::Requests, "Requests per second"),
    (Metric::Latency, "Time to first byte"),
    (Metric::Responses, "Responses per second"),
    (Metric::Errors, "Errors per second"),
    (Metric::Connections, "Open connections"),
    (Metric::Refused, "Refused connections per second"),
    (Metric::Restarts, "Task exits"),
    (Metric::Disk, "Disk"),
    (Metric::Received, "Bytes received per second"),
    (Metric::Sent, "Bytes sent per second"),
];
/// Chart size in SVG user units.
const WIDTH: f64 = 600.0;
const HEIGHT: f64 = 120.0;

#[derive(Template)]
#[template(path = "charts.html")]
struct Charts {
    hours: u64,
    /// The error that prevented loading the charts, or empty if there was none.
    error: String,
    charts: Vec<Chart>,
}

struct Chart {
    name: &'static str,
    /// The latest value, formatted for display.
    latest: String,
    /// The minimum value, formatted for display.
    low: String,
    /// The maximum value, formatted for display.
    high: String,
    /// The length of the charted time range, formatted for display.
    duration: String,
    /// SVG path through the mean values.
    line: String,
    /// SVG path of the band between the minimum and maximum of each data point.
    band: String,
    /// Change markers as (x coordinate, description).
    markers: Vec<(String, String)>,
}

/// Splits `points` at gaps in the data.
fn split_at_gaps(points: &[Point]) -> Vec<&[Point]> {
    let step = step(points).unwrap_or_default();
    points.chunk_by(|a, b| b.at.since(a.at) <= step * 2).collect()
}

fn chart(
    metric: Metric,
    name: &'static str,
    points: &[Point],
    markers: &[(Timestamp, String)],
    (from, now): (Timestamp, Timestamp),
) -> Option<Chart> {
    let last = points.last()?;
    let low = points.iter().map(|point| point.low).fold(f32::INFINITY, f32::min);
    let high = points.iter().map(|point| point.high).fold(0.0, f32::max);
    let span_secs = now.since(from).max(Duration::from_secs(1)).as_secs_f64();
    let position = |at: Timestamp| at.since(from).as_secs_f64() / span_secs * WIDTH;
    let x = |point: &Point| position(point.at);
    let top = if metric == Metric::Disk { high.max(1.0) } else { high };
    // A metric without recent samples, such as that of a service scaled to zero, has no current
    // value.
    let is_recent = step(points).is_none_or(|step| now.since(last.at) <= step * 3);
    let y = |value: f32| HEIGHT - f64::from(value) / f64::from(top).max(f64::MIN_POSITIVE) * HEIGHT;
    let text = |value: f32| format::text(metric.name(), f64::from(value));
    let (mut line, mut band) = (String::new(), String::new());
    // Writing to a `String` cannot fail.
    for run in split_at_gaps(points) {
        for (at, point) in run.iter().enumerate() {
            let _ = write!(line, "{}{:.1} {:.1}", if at == 0 { 'M' } else { 'L' }, x(point), y(point.mean));
            let _ = write!(band, "{}{:.1} {:.1}", if at == 0 { 'M' } else { 'L' }, x(point), y(point.high));
        }
        // A zero-length segment renders a single point as a dot.
        line.push_str(if run.len() == 1 { "h0" } else { "" });
        for point in run.iter().rev() {
            let _ = write!(band, "L{:.1} {:.1}", x(point), y(point.low));
        }
        band.push('Z');
    }
    Some(Chart {
        name,
        latest: if is_recent { text(last.mean) } else { "none".to_owned() },
        low: text(low),
        high: text(high),
        duration: units::format_duration(now.since(from)),
        line,
        band,
        markers: markers
            .iter()
            .filter(|(at, _)| *at >= from)
            .map(|(at, text)| (format!("{:.1}", position(*at)), text.clone()))
            .collect(),
    })
}

/// Renders the charts of a service, node or task for the last `hours`. A failure to load the first
/// metric is shown in place of the charts.
///
/// # Errors
/// 404 if the service, node or task does not exist, or 503 if the node that stores the metrics
/// becomes unavailable.
pub(super) async fn show(context: &Context, query: &Query) -> Result<String, HttpError> {
    let hours = query.get("hours").and_then(|hours| hours.parse().ok()).unwrap_or(HOURS_DEFAULT);
    let to = extension::now();
    let hours = hours.clamp(1, HOURS_MAX);
    let from = Timestamp(to.0.saturating_sub(hours * HOUR_MS));
    let state = context.api.state()?;
    let (subject, _) = history_subject(context, &state, query)?;
    let request = |metric, from| Plot { subject, metric, from, to, points_max: POINTS_MAX };
    // If the history is shorter than the requested range, start at the first sample.
    let memory_points = match context.api.history(request(Metric::Memory, from)).await {
        Ok(memory_points) => memory_points,
        Err(error) => return render(&Charts { hours, charts: Vec::new(), error: error.to_string() }),
    };
    let from = memory_points.first().map_or(from, |first| from.max(first.at));
    let markers = changes::markers(&state, history_object(&state, subject), from);
    let mut shown = Vec::new();
    for (metric, name) in CHARTS {
        let points = context.api.history(request(metric, from)).await?;
        // Omit charts that are zero throughout, except for resource usage.
        let is_all_zero = !matches!(metric, Metric::Cpu | Metric::Memory | Metric::Disk)
            && points.iter().all(|point| point.high == 0.0);
        shown.extend((!is_all_zero).then_some((metric, name, points)));
    }
    // Use a common start time so that the charts line up vertically.
    let from = shown.iter().filter_map(|(_, _, points)| Some(points.first()?.at)).min().unwrap_or(from);
    let charts = shown
        .iter()
        .filter_map(|(metric, name, points)| chart(*metric, name, points, &markers, (from, to)))
        .collect();
    render(&Charts { hours, charts, error: String::new() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(at: u64, mean: f32) -> Point {
        Point { at: Timestamp(at * 1000), low: mean / 2.0, mean, high: mean * 2.0 }
    }

    #[test]
    fn chart_shows_gaps_markers_and_summary() {
        let points = [point(0, 1.0), point(15, 2.0), point(30, 1.0), point(300, 0.5), point(315, 0.25)];
        let chart = chart(
            Metric::Cpu,
            "CPU",
            &points,
            &[(Timestamp(165_000), "revision 2".into())],
            (Timestamp(0), Timestamp(330_000)),
        )
        .unwrap();
        assert_eq!(chart.markers, [("300.0".to_owned(), "revision 2".to_owned())]);
        assert_eq!(chart.line.matches('M').count(), 2, "{}", chart.line);
        assert!(chart.line.starts_with("M0.0 90.0L27.3 60.0"), "{}", chart.line);
        assert_eq!([chart.latest, chart.low, chart.high, chart.duration], ["0.25", "0.12", "4", "6 min"]);
    }

    #[test]
    fn chart_handles_empty_and_extreme_values() {
        assert!(chart(Metric::Cpu, "", &[], &[], (Timestamp(0), Timestamp(0))).is_none());
        let points = [point(5, 0.0), point(3, f32::MAX)];
        assert!(
            !chart(Metric::Memory, "", &points, &[], (Timestamp(0), Timestamp(0)))
                .unwrap()
                .line
                .contains("NaN")
        );
    }
}

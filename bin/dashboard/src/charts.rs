//! SVG charts of metrics history, with axes, markers for changes, and values for the hover readout.

use std::fmt::Write as _;
use std::time::Duration;

use askama::Template;
use shoal_agent::metrics::{Plot, Point, step};
use shoal_api::extension::{self, Context, HttpError, Query, history_object, history_subject};
use shoal_api::time_text;
use shoal_api_types::v1::operations::GetHistory;
use shoal_model::labels::stack_of;
use shoal_model::units::format_metric;
use shoal_model::{AuditRecord, Metric, ObjectId, Service, Timestamp, units};
use shoal_state::store::State;

use crate::revisions;
use crate::ui::{Html, Tone, alert, empty_state, markup};

const HOURS_DEFAULT: u64 = 24;
/// Maximum time range. Metrics are not retained for longer.
const HOURS_MAX: u64 = 30 * 24;
/// Selectable time ranges as (label, hours).
const RANGES: [(&str, u64); 4] = [("Hour", 1), ("Day", 24), ("Week", 7 * 24), ("Month", HOURS_MAX)];
const HOUR_MS: u64 = 3_600_000;
const POINTS_MAX: u32 = 300;
/// The charted metrics with their titles and units, in display order. The unit is empty if the
/// formatted values include it. Metrics without data are omitted.
const CHARTS: [(Metric, &str, &str); 12] = [
    (Metric::Cpu, "CPU", "cores"),
    (Metric::Memory, "Memory", ""),
    (Metric::Requests, "Requests", "per second"),
    (Metric::Latency, "Time to first byte", ""),
    (Metric::Responses, "Responses", "per second"),
    (Metric::Errors, "Errors", "per second"),
    (Metric::Connections, "Open connections", ""),
    (Metric::Refused, "Refused connections", "per second"),
    (Metric::Restarts, "Task exits", ""),
    (Metric::Disk, "Disk", ""),
    (Metric::Received, "Received", "per second"),
    (Metric::Sent, "Sent", "per second"),
];
/// Number of intervals on each axis.
const INTERVALS: u32 = 4;
/// Minimum distance between the labels of two markers, in percent of the width.
const LABEL_DISTANCE_MIN: f64 = 20.0;

#[derive(Template)]
#[template(path = "charts.html")]
struct Charts {
    hours: u64,
    /// Shown instead of the charts if there are none.
    notice: Html,
    charts: Vec<Chart>,
}

/// A chart whose coordinates are percentages of its plot area.
struct Chart {
    name: &'static str,
    unit: &'static str,
    /// The latest value, formatted for display.
    latest: String,
    /// A text alternative for screen readers.
    summary: String,
    /// SVG path through the mean values.
    line: String,
    /// SVG path of the band between the minimum and maximum of each data point.
    band: String,
    /// Labels of the value axis as (y coordinate, text).
    values: Vec<(u32, String)>,
    /// Labels of the time axis, evenly spaced.
    times: Vec<String>,
    markers: Vec<Marker>,
    /// JSON array with `[x, y, time in milliseconds, formatted value]` for each point.
    points: String,
}

/// A change of the charted service or node.
struct Change {
    at: Timestamp,
    /// What it has deployed, such as `release 23`, or `r3` for a revision outside of a release.
    name: Option<String>,
    description: String,
}

/// The line for a [`Change`].
struct Marker {
    x: String,
    is_revision: bool,
    /// The name of the change. Empty if there is no room.
    label: String,
    description: String,
}

/// Returns the changes of an object, oldest first.
fn changes(state: &State, object: ObjectId) -> Vec<Change> {
    let service = if let ObjectId::Service(id) = object { state.service(id) } else { None };

    let change = |record: &AuditRecord| {
        let release = service.and_then(|service| release_of(state, service, record.version));
        let description = format!("{} ({})", revisions::description(record), record.by);
        Change {
            at: record.at,
            name: release
                .map(|number| format!("release {number}"))
                .or_else(|| Some(format!("r{}", record.revision?))),
            description: release
                .map_or_else(|| description.clone(), |number| format!("release {number}, {description}")),
        }
    };
    state.changes(object).iter().map(change).collect()
}

/// Returns the release whose step has changed a service with the command at `index`.
fn release_of(state: &State, service: &Service, index: u64) -> Option<u32> {
    let mut releases = state.releases().of_stack(stack_of(&service.spec.labels)?);
    let release = releases.find(|it| {
        it.status.steps.iter().any(|step| step.index == index && step.service == service.spec.name)
    });
    release.map(|release| release.number)
}

/// Returns the element into which the browser loads the charts of a `service`, `node` or `task`.
/// Loading them separately keeps slow history queries out of page renders.
pub(crate) fn placeholder(kind: &str, id: &str) -> Html {
    markup!(
        r#"<div data-charts="/ui/charts?{}={}" data-static></div><noscript>Charts require JavaScript.</noscript>"#,
        kind,
        id
    )
}

/// Returns the distance between two labels of a value axis that reaches `high`. It is a power of
/// two for bytes, and otherwise 1, 2 or 5 times a power of ten.
fn axis_step(metric: Metric, high: f64) -> f64 {
    let exact = high / f64::from(INTERVALS);
    let exact = match metric {
        Metric::Disk => return 1.0 / f64::from(INTERVALS),
        Metric::Memory | Metric::Received | Metric::Sent => return exact.max(1024.0).log2().ceil().exp2(),
        Metric::Latency => exact.max(1e-4),
        Metric::Connections | Metric::Restarts => exact.max(1.0),
        _ => exact.max(0.01),
    };
    let magnitude = 10f64.powf(exact.log10().floor());
    [1.0, 2.0, 5.0].into_iter().find(|factor| factor * magnitude >= exact).unwrap_or(10.0) * magnitude
}

/// Splits `points` at gaps in the data.
fn split_at_gaps(points: &[Point]) -> Vec<&[Point]> {
    let step = step(points).unwrap_or_default();
    points.chunk_by(|a, b| b.at.since(a.at) <= step * 2).collect()
}

/// Returns the SVG paths of the mean values and of the band around them.
fn paths(points: &[Point], x: impl Fn(Timestamp) -> f64, y: impl Fn(f32) -> f64) -> (String, String) {
    let (mut line, mut band) = (String::new(), String::new());
    // Writing to a `String` cannot fail.
    for run in split_at_gaps(points) {
        for (at, point) in run.iter().enumerate() {
            let command = if at == 0 { 'M' } else { 'L' };
            let _ = write!(line, "{command}{:.1} {:.1}", x(point.at), y(point.mean));
            let _ = write!(band, "{command}{:.1} {:.1}", x(point.at), y(point.high));
        }
        // A zero-length segment renders a single point as a dot.
        line.push_str(if run.len() == 1 { "h0" } else { "" });
        for point in run.iter().rev() {
            let _ = write!(band, "L{:.1} {:.1}", x(point.at), y(point.low));
        }
        band.push('Z');
    }
    (line, band)
}

/// Returns the markers, newest first. Of revisions that are close together, only the newest has a
/// label.
fn markers<'a>(
    changes: impl DoubleEndedIterator<Item = &'a Change>,
    x: impl Fn(Timestamp) -> f64,
) -> Vec<Marker> {
    let mut labeled_at = f64::INFINITY;
    let marker = |change: &Change| {
        let at = x(change.at);
        let label = change.name.clone().filter(|_| labeled_at - at >= LABEL_DISTANCE_MIN);
        if label.is_some() {
            labeled_at = at;
        }

        Marker {
            x: format!("{at:.1}"),
            is_revision: change.name.is_some(),
            label: label.unwrap_or_default(),
            description: change.description.clone(),
        }
    };
    changes.rev().map(marker).collect()
}

fn chart(
    (metric, name, unit): (Metric, &'static str, &'static str),
    points: &[Point],
    changes: &[Change],
    (from, now): (Timestamp, Timestamp),
) -> Option<Chart> {
    let last = points.last()?;
    let low = points.iter().map(|point| point.low).fold(f32::INFINITY, f32::min);
    let high = points.iter().map(|point| point.high).fold(0.0, f32::max);
    let (span, value_step) = (now.since(from).max(Duration::from_secs(1)), axis_step(metric, high.into()));
    let x = |at: Timestamp| at.since(from).as_secs_f64() / span.as_secs_f64() * 100.0;
    let y = |value: f32| 100.0 - f64::from(value) / (value_step * f64::from(INTERVALS)) * 100.0;
    let text = |value: f64| format_metric(metric.name(), value);
    // A metric without recent samples, such as that of a service scaled to zero, has no current
    // value.
    let is_recent = step(points).is_none_or(|step| now.since(last.at) <= step * 3);
    let latest = if is_recent { text(last.mean.into()) } else { "none".to_owned() };
    let (range, duration) =
        (format!("{} to {}", text(low.into()), text(high.into())), units::format_duration(span));
    let (line, band) = paths(points, x, y);
    let rounded = |percent: f64| (percent * 10.0).round() / 10.0;
    let readout =
        |point: &Point| (rounded(x(point.at)), rounded(y(point.mean)), point.at.0, text(point.mean.into()));
    let ticks = 0..=INTERVALS;
    Some(Chart {
        name,
        unit,
        summary: format!("{name}: now {latest}, {range} in the last {duration}"),
        latest,
        line,
        band,
        values: ticks
            .clone()
            .map(|at| (100 - at * 100 / INTERVALS, text(value_step * f64::from(at))))
            .collect(),
        times: ticks
            .map(|at| time_text(Timestamp(from.0 + (span * at / INTERVALS).as_millis() as u64)))
            .collect(),
        markers: markers(changes.iter().filter(|change| change.at >= from), x),
        points: serde_json::to_string(&points.iter().map(readout).collect::<Vec<_>>()).unwrap_or_default(),
    })
}

/// Renders the charts of a service, node or task for the last `hours`. A failure to load the first
/// metric is shown in place of the charts.
///
/// # Errors
/// 404 if the service, node or task does not exist, or 503 if the node that stores the metrics
/// becomes unavailable.
pub(crate) async fn show(context: &Context, query: &Query) -> Result<Html, HttpError> {
    let hours = query.get("hours").and_then(|hours| hours.parse().ok()).unwrap_or(HOURS_DEFAULT);
    let to = extension::now();
    let hours = hours.clamp(1, HOURS_MAX);
    let from = Timestamp(to.0.saturating_sub(hours * HOUR_MS));
    let state = context.api.state()?;
    let parameter = |name| query.get(name).map(str::to_owned);
    let named = GetHistory {
        service: parameter("service"),
        node: parameter("node"),
        task: parameter("task"),
        ..GetHistory::default()
    };
    let (subject, _) = history_subject(context, &state, &named)?;
    let request = |metric, from| Plot { subject, metric, from, to, points_max: POINTS_MAX };
    // If the history is shorter than the requested range, start at the first sample.
    let memory_points = match context.api.history(request(Metric::Memory, from)).await {
        Ok(memory_points) => memory_points,
        Err(error) => {
            let notice = alert(Tone::Bad, format!("Failed to load metrics: {error}"));
            return Ok(Html::of(&Charts { hours, notice, charts: Vec::new() }));
        }
    };
    let from = memory_points.first().map_or(from, |first| from.max(first.at));
    let changes = history_object(&state, subject).map(|object| changes(&state, object)).unwrap_or_default();
    let mut shown = Vec::new();
    for kind @ (metric, ..) in CHARTS {
        let points = context.api.history(request(metric, from)).await?;
        // Omit charts that are zero throughout, except for resource usage.
        let is_all_zero = !matches!(metric, Metric::Cpu | Metric::Memory | Metric::Disk)
            && points.iter().all(|point| point.high == 0.0);
        shown.extend((!is_all_zero).then_some((kind, points)));
    }
    // Use a common start time so that the charts line up vertically.
    let from = shown.iter().filter_map(|(_, points)| Some(points.first()?.at)).min().unwrap_or(from);
    let charts =
        shown.iter().filter_map(|(kind, points)| chart(*kind, points, &changes, (from, to))).collect();
    let notice = empty_state("No metrics yet", "Metrics are collected every 15 seconds.");
    Ok(Html::of(&Charts { hours, notice, charts }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(at: u64, revision: u32) -> Change {
        Change { at: Timestamp(at), name: Some(format!("r{revision}")), description: String::new() }
    }

    fn point(at: u64, mean: f32) -> Point {
        Point { at: Timestamp(at * 1000), low: mean / 2.0, mean, high: mean * 2.0 }
    }

    #[test]
    fn chart_shows_gaps_markers_and_summary() {
        let points = [point(0, 1.0), point(15, 2.0), point(30, 1.0), point(300, 0.5), point(315, 0.25)];
        let change = change(165_000, 2);
        let chart = chart(CHARTS[0], &points, &[change], (Timestamp(0), Timestamp(330_000))).unwrap();
        assert_eq!([&chart.markers[0].x, &chart.markers[0].label], ["50.0", "r2"]);
        assert_eq!(chart.line.matches('M').count(), 2, "{}", chart.line);
        assert!(chart.line.starts_with("M0.0 75.0L4.5 50.0"), "{}", chart.line);
        assert_eq!(chart.summary, "CPU: now 0.25, 0.12 to 4 in the last 6 min");
        assert!(chart.points.starts_with(r#"[[0.0,75.0,0,"1"],[4.5,50.0,15000,"2"]"#), "{}", chart.points);
    }

    #[test]
    fn only_the_newest_of_close_revisions_is_labeled() {
        let changes = [change(10, 3), change(50, 4), change(53, 5)];
        let markers = markers(changes.iter(), |at| at.0 as f64);
        assert_eq!(markers.iter().map(|it| it.label.as_str()).collect::<Vec<_>>(), ["r5", "", "r3"]);
    }

    #[test]
    fn value_axis_has_round_labels_in_the_displayed_unit() {
        let step = |metric: Metric, high| format_metric(metric.name(), axis_step(metric, high));
        let steps = [step(Metric::Memory, 7e7), step(Metric::Latency, 0.013), step(Metric::Cpu, 0.0)];
        assert_eq!(steps, ["32 MB", "5.0 ms", "0.01"]);
    }

    #[test]
    fn chart_handles_empty_and_extreme_values() {
        assert!(chart(CHARTS[0], &[], &[], (Timestamp(0), Timestamp(0))).is_none());
        let points = [point(5, 0.0), point(3, f32::MAX / 2.0)];
        assert!(!chart(CHARTS[1], &points, &[], (Timestamp(0), Timestamp(0))).unwrap().line.contains("NaN"));
    }
}

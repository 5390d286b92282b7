//! Curves of what was measured, as pictures that say in words, too, what they show.

use std::fmt::Write as _;
use std::time::Duration;

use askama::Template;
use shoal_core::figures::{Figure, Plot, Point, step};
use shoal_core::model::Timestamp;
use shoal_core::trends::readable;

use super::super::clock;
use super::super::context::Context;
use super::super::error::HttpError;
use super::super::handlers::history;
use super::super::query::Query;
use super::changes;
use super::view::render;
use crate::measured;

const HOURS_DEFAULT: u64 = 24;
/// A month: there is nothing older.
const HOURS_MAX: u64 = 30 * 24;
/// What people choose from, with its hours.
const RANGES: [(&str, u64); 4] = [("Hour", 1), ("Day", 24), ("Week", 7 * 24), ("Month", HOURS_MAX)];
const HOUR_MS: u64 = 3_600_000;
const POINTS_MAX: u32 = 300;
/// What is shown, in this order, where there is any of it.
const SHOWN: [(Figure, &str); 12] = [
    (Figure::Cpu, "Processors"),
    (Figure::Memory, "Memory"),
    (Figure::Requests, "Requests a second"),
    (Figure::Latency, "First byte"),
    (Figure::Answers, "Answers a second"),
    (Figure::Errors, "Errors a second"),
    (Figure::Connections, "Open connections"),
    (Figure::Refused, "Refused a second"),
    (Figure::Restarts, "Tasks that ended"),
    (Figure::Disk, "Disk"),
    (Figure::Received, "Received a second"),
    (Figure::Sent, "Sent a second"),
];
/// Of the picture, in its own units.
const WIDTH: f64 = 600.0;
const HEIGHT: f64 = 120.0;

#[derive(Template)]
#[template(path = "plots.html")]
struct Plots {
    hours: u64,
    /// Why there are none; empty if nobody knows of a reason.
    problem: String,
    curves: Vec<Curve>,
}

struct Curve {
    name: &'static str,
    /// The newest, the lowest and the highest value.
    now: String,
    low: String,
    high: String,
    since: String,
    line: String,
    /// Between the lowest and the highest value of each step.
    band: String,
    /// Where something was done, and what.
    marks: Vec<(String, String)>,
}

/// Runs of points without a gap.
fn runs(points: &[Point]) -> Vec<&[Point]> {
    let step = step(points).unwrap_or_default();
    points.chunk_by(|a, b| b.at.since(a.at) <= step * 2).collect()
}

fn curve(
    figure: Figure,
    name: &'static str,
    points: &[Point],
    marks: &[(Timestamp, String)],
    (from, now): (Timestamp, Timestamp),
) -> Option<Curve> {
    let last = points.last()?;
    let low = points.iter().map(|point| point.low).fold(f32::INFINITY, f32::min);
    let high = points.iter().map(|point| point.high).fold(0.0, f32::max);
    let whole = now.since(from).max(Duration::from_secs(1)).as_secs_f64();
    let place = |at: Timestamp| at.since(from).as_secs_f64() / whole * WIDTH;
    let x = |point: &Point| place(point.at);
    let top = if figure == Figure::Disk { high.max(1.0) } else { high };
    // What is measured no more, as of a service that sleeps, has no present value.
    let is_present = step(points).is_none_or(|step| now.since(last.at) <= step * 3);
    let y = |value: f32| HEIGHT - f64::from(value) / f64::from(top).max(f64::MIN_POSITIVE) * HEIGHT;
    let text = |value: f32| measured::text(figure.name(), f64::from(value));
    let (mut line, mut band) = (String::new(), String::new());
    // Text takes what is written to it.
    for run in runs(points) {
        for (at, point) in run.iter().enumerate() {
            let _ = write!(line, "{}{:.1} {:.1}", if at == 0 { 'M' } else { 'L' }, x(point), y(point.mean));
            let _ = write!(band, "{}{:.1} {:.1}", if at == 0 { 'M' } else { 'L' }, x(point), y(point.high));
        }
        // A line without length is a dot.
        line.push_str(if run.len() == 1 { "h0" } else { "" });
        for point in run.iter().rev() {
            let _ = write!(band, "L{:.1} {:.1}", x(point), y(point.low));
        }
        band.push('Z');
    }
    Some(Curve {
        name,
        now: if is_present { text(last.mean) } else { "none".to_owned() },
        low: text(low),
        high: text(high),
        since: readable::time(now.since(from)),
        line,
        band,
        marks: marks
            .iter()
            .filter(|(at, _)| *at >= from)
            .map(|(at, text)| (format!("{:.1}", place(*at)), text.clone()))
            .collect(),
    })
}

/// The curves of a service, node or task over the last `hours`.
///
/// # Errors
/// 404 if there is none, 503 if the node that has them does not answer.
pub(super) async fn show(context: &Context, query: &Query) -> Result<String, HttpError> {
    let hours = query.get("hours").and_then(|hours| hours.parse().ok()).unwrap_or(HOURS_DEFAULT);
    let to = clock::now();
    let hours = hours.clamp(1, HOURS_MAX);
    let from = Timestamp(to.0.saturating_sub(hours * HOUR_MS));
    let state = context.api.state()?;
    let (subject, _) = history::subject(context, &state, query)?;
    let plot = |figure, from| Plot { subject, figure, from, to, points_max: POINTS_MAX };
    // What is young is drawn as long as it is old.
    let known = match context.api.history(plot(Figure::Memory, from)).await {
        Ok(known) => known,
        Err(error) => return render(&Plots { hours, curves: Vec::new(), problem: error.to_string() }),
    };
    let from = known.first().map_or(from, |first| from.max(first.at));
    let marks = changes::marks(&state, history::object(&state, subject), from);
    let mut shown = Vec::new();
    for (figure, name) in SHOWN {
        let points = context.api.history(plot(figure, from)).await?;
        // What never happened needs no picture.
        let is_quiet = !matches!(figure, Figure::Cpu | Figure::Memory | Figure::Disk)
            && points.iter().all(|point| point.high == 0.0);
        shown.extend((!is_quiet).then_some((figure, name, points)));
    }
    // All begin at one time, so that what stands above each other happened together.
    let from = shown.iter().filter_map(|(_, _, points)| Some(points.first()?.at)).min().unwrap_or(from);
    let curves = shown
        .iter()
        .filter_map(|(figure, name, points)| curve(*figure, name, points, &marks, (from, to)))
        .collect();
    render(&Plots { hours, curves, problem: String::new() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(at: u64, mean: f32) -> Point {
        Point { at: Timestamp(at * 1000), low: mean / 2.0, mean, high: mean * 2.0 }
    }

    #[test]
    fn a_gap_is_a_gap_and_the_words_say_what_the_curve_does() {
        let points = [point(0, 1.0), point(15, 2.0), point(30, 1.0), point(300, 0.5), point(315, 0.25)];
        let curve = curve(
            Figure::Cpu,
            "Processors",
            &points,
            &[(Timestamp(165_000), "release 2".into())],
            (Timestamp(0), Timestamp(330_000)),
        )
        .unwrap();
        assert_eq!(curve.marks, [("300.0".to_owned(), "release 2".to_owned())]);
        assert_eq!(curve.line.matches('M').count(), 2, "{}", curve.line);
        assert!(curve.line.starts_with("M0.0 90.0L27.3 60.0"), "{}", curve.line);
        assert_eq!([curve.now, curve.low, curve.high, curve.since], ["0.25", "0.12", "4", "6 min"]);
    }

    #[test]
    fn nothing_and_absurd_values_are_drawn_all_the_same() {
        assert!(curve(Figure::Cpu, "", &[], &[], (Timestamp(0), Timestamp(0))).is_none());
        let points = [point(5, 0.0), point(3, f32::MAX)];
        assert!(
            !curve(Figure::Memory, "", &points, &[], (Timestamp(0), Timestamp(0)))
                .unwrap()
                .line
                .contains("NaN")
        );
    }
}

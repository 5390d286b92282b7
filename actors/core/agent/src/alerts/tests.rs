use std::f64::consts::TAU;

use proptest::prelude::*;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use shoal_model::ServiceId;

use super::*;

const MB: f64 = 1024.0 * 1024.0;
const LIMIT: f64 = 1000.0 * MB;
const STEP: Duration = Duration::from_mins(5);
const START: Timestamp = Timestamp(1_700_000_000_000);

fn at(hours: f64) -> Timestamp {
    START.plus(Duration::from_secs_f64(hours * 3600.0))
}

/// Samples `curve`, a function of hours since the start, every `step`.
fn points(hours: f64, step: Duration, mut curve: impl FnMut(f64) -> f64) -> Vec<Point> {
    let count = (hours * 3600.0 / step.as_secs_f64()) as u32;
    let hour = |nth: u32| f64::from(nth) * step.as_secs_f64() / 3600.0;
    (0..=count).map(|nth| Point { at: at(hour(nth)), mean: curve(hour(nth)) as f32 }).collect()
}

/// Adds noise with the given standard deviation to `megabytes`, and returns bytes.
fn noisy(megabytes: f64, deviation: f64, rng: &mut ChaCha8Rng) -> f64 {
    let sum: f64 = (0..12).map(|_| rng.random::<f64>()).sum();
    (megabytes + (sum - 6.0) * deviation) * MB
}

fn series(kind: AlertKind, points: &[Point]) -> Series<'_> {
    let (name, limit) = match kind {
        AlertKind::Memory => ("db", LIMIT),
        AlertKind::Disk => ("h3", 1.0),
        AlertKind::Restarts | AlertKind::Refused => ("web", 0.0),
    };
    Series { id: AlertId { subject: Subject::Service(ServiceId::from_u128(1)), kind }, name, points, limit }
}

/// Evaluates the series every 20 minutes and returns each alert as it was first raised.
fn alerts_over_time(kind: AlertKind, points: &[Point]) -> Vec<Alert> {
    let mut started = Vec::new();
    let mut previous = None;
    for nth in (4..points.len()).step_by(4) {
        let alert = series(kind, &points[..=nth]).evaluate(previous.as_ref(), points[nth].at);
        if let (None, Some(alert)) = (&previous, &alert) {
            started.push(alert.clone());
        }
        previous = alert;
    }
    started
}

fn text(alert: Option<Alert>) -> String {
    alert.map(|alert| alert.to_string()).unwrap_or_default()
}

/// Returns the memory usage in MB of a leak that begins after two days and reaches the limit six
/// hours later.
fn leak(hour: f64) -> f64 {
    400.0 + 100.0 * (hour - 48.0).max(0.0)
}

#[test]
fn memory_leak_raises_alert_within_four_hours() {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let with_noise = points(54.0, STEP, |hour| noisy(leak(hour), 10.0, &mut rng));
    let collected = points(54.0, STEP, |hour| (leak(hour) + 60.0 * (hour * 6.7).fract() - 30.0) * MB);
    let alone = points(54.0, STEP, |hour| leak(hour) * MB);
    for (points, hours_max) in [(alone, 3.0), (with_noise, 4.0), (collected, 4.0)] {
        let started = alerts_over_time(AlertKind::Memory, &points);
        assert_eq!(started.len(), 1, "expected one alert that stays active: {started:?}");
        let found = started[0].evaluated_at.since(at(48.0)).as_secs_f64() / 3600.0;
        assert!(
            (1.0..=hours_max).contains(&found),
            "expected the leak alert after 1 to {hours_max} h, got it after {found} h"
        );
        let left = started[0].limit_at.unwrap().since(started[0].evaluated_at).as_secs_f64() / 3600.0;
        assert!(
            ((6.0 - found) * 0.8..(6.0 - found) * 1.2).contains(&left),
            "the forecast of {left} h until the limit, made after {found} h, is off by over 20%"
        );
    }
}

#[test]
fn memory_and_disk_alerts_state_time_until_limit() {
    let leak = points(51.0, STEP, |hour| leak(hour) * MB);
    let alert = series(AlertKind::Memory, &leak).evaluate(None, at(51.0)).unwrap();
    assert_eq!(
        alert.to_string(),
        "db's memory is growing by 100 MB per hour and will reach its limit in 3 h"
    );
    assert!(alert.since >= at(46.0) && alert.since <= at(49.0));
    let disk = points(96.0, STEP, |hour| 0.5 + 0.004 * hour);
    assert_eq!(
        text(series(AlertKind::Disk, &disk).evaluate(None, at(96.0))),
        "h3's disk will be full in 29 h"
    );
    assert_eq!(
        text(series(AlertKind::Disk, &disk).evaluate(None, at(84.0))),
        "h3's disk will be full in 2 days"
    );
    let nearly_full = points(124.9, STEP, |hour| 0.5 + 0.004 * hour);
    assert_eq!(
        text(series(AlertKind::Disk, &nearly_full).evaluate(None, at(124.9))),
        "h3's disk will be full within minutes"
    );
}

#[test]
fn memory_leak_raises_alert_despite_daily_usage_cycle() {
    let points =
        points(11.0 * 24.0, STEP, |hour| (400.0 + 2.0 * hour + 80.0 * (hour / 24.0 * TAU).sin()) * MB);
    let started = alerts_over_time(AlertKind::Memory, &points);
    assert_eq!(started.len(), 1, "{started:?}");
    assert!(started[0].evaluated_at <= at(9.0 * 24.0), "the alert should come days before the limit");
}

#[test]
fn healthy_memory_patterns_raise_no_alert() {
    let after_a_day = |hour: f64, before: f64, after: f64| if hour < 24.0 { before } else { after };
    let curves: [(&str, &dyn Fn(f64) -> f64); 10] = [
        ("constant", &|_| 900.0),
        ("garbage collection every 20 min", &|hour| 400.0 + 400.0 * (hour * 3.0).fract()),
        ("garbage collection every 5 h", &|hour| 400.0 + 400.0 * (hour / 5.0).fract()),
        ("a revision that needs more memory", &|hour| after_a_day(hour, 300.0, 800.0)),
        ("three step increases", &|hour| 300.0 + 150.0 * ((hour - 24.0) / 2.0).clamp(0.0, 3.0).floor()),
        ("a cache that fills within an hour", &|hour| 800.0 - 600.0 * (-hour * 2.0).exp()),
        ("a cache that fills within a day", &|hour| 800.0 - 600.0 * (-hour / 8.0).exp()),
        ("a cache that refills after a deployment", &|hour| {
            after_a_day(hour, 700.0, 750.0 - 600.0 * (24.0 - hour).exp())
        }),
        ("a daily cycle", &|hour| 500.0 - 200.0 * (hour / 24.0 * TAU).cos()),
        ("a daily cycle that starts at its peak", &|hour| 500.0 + 200.0 * (hour / 24.0 * TAU).cos()),
    ];
    for (name, curve) in curves {
        for deviation in [0.0, 5.0] {
            let mut rng = ChaCha8Rng::seed_from_u64(2);
            let points = points(72.0, STEP, |hour| noisy(curve(hour), deviation, &mut rng));
            assert_eq!(alerts_over_time(AlertKind::Memory, &points), [], "{name}");
        }
    }
}

#[test]
fn random_noise_raises_no_alert() {
    for seed in 0..500 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let level = rng.random_range(100.0..850.0);
        let deviation = rng.random_range(0.0..30.0);
        // Memory usage follows an autocorrelated load that fluctuates over minutes to an hour.
        let memory = rng.random_range(0.0..0.92);
        let mut load = 0.0;
        let points = points(36.0, STEP, |_| {
            load = memory * load + noisy(0.0, deviation, &mut rng) / MB * f64::sqrt(1.0 - memory * memory);
            noisy(level + load, 10.0, &mut rng)
        });
        for hours in [3.0, 8.0, 20.0, 26.0, 31.0, 36.0] {
            let alert = series(AlertKind::Memory, &points).evaluate(None, at(hours));
            assert_eq!(alert, None, "noise should raise no alert (seed {seed}, after {hours} h)");
        }
    }
}

#[test]
fn data_gap_neither_hides_a_leak_nor_causes_a_false_alert() {
    let with_gap = |points: Vec<Point>, from: f64, to: f64| -> Vec<Point> {
        points.into_iter().filter(|point| point.at < at(from) || point.at > at(to)).collect()
    };
    let leak = with_gap(points(53.0, STEP, |hour| leak(hour) * MB), 50.0, 50.7);
    assert!(series(AlertKind::Memory, &leak).evaluate(None, at(53.0)).is_some());
    let step = points(48.0, STEP, |hour| if hour < 30.0 { 300.0 * MB } else { 800.0 * MB });
    assert_eq!(alerts_over_time(AlertKind::Memory, &with_gap(step, 26.0, 34.0)), []);
    assert_eq!(
        series(AlertKind::Memory, &leak).evaluate(None, at(64.0)),
        None,
        "stale data should raise no alert"
    );
}

#[test]
fn alert_evaluation_ignores_future_and_nan_points() {
    let mut points = points(51.0, STEP, |hour| leak(hour) * MB);
    let right = series(AlertKind::Memory, &points).evaluate(None, at(51.0));
    points.insert(40, Point { at: at(500.0), mean: 1e30 });
    points.insert(50, Point { at: at(50.0), mean: f32::NAN });
    points.reverse();
    assert!(right.is_some());
    assert_eq!(series(AlertKind::Memory, &points).evaluate(None, at(51.0)), right);
}

#[test]
fn alert_clears_after_leak_stops() {
    let points = points(72.0, STEP, |hour| leak(hour.min(52.0)) * MB);
    let reported = series(AlertKind::Memory, &points).evaluate(None, at(52.0));
    assert!(reported.is_some());
    assert_eq!(series(AlertKind::Memory, &points).evaluate(reported.as_ref(), at(56.0)), None);
}

/// Builds a series with one restart at each of these minutes.
fn restarts(minutes: impl IntoIterator<Item = u32>) -> Vec<Point> {
    let minutes: Vec<u32> = minutes.into_iter().collect();
    let mut points = points(6.0, SAMPLE_INTERVAL, |_| 0.0);
    minutes.iter().for_each(|minute| points[*minute as usize * 4].mean = 1.0);
    points
}

#[test]
fn sustained_restarts_are_reported() {
    let evaluate = |points: &[Point], minute: f64| {
        text(series(AlertKind::Restarts, points).evaluate(None, at(minute / 60.0)))
    };
    let every_ten = restarts((60..=180).step_by(10));
    assert_eq!(evaluate(&every_ten, 75.0), "", "expected no alert after only two restarts");
    assert_eq!(evaluate(&every_ten, 185.0), "web has been restarting every 10 min for 2 h");
    assert_eq!(evaluate(&every_ten, 215.0), "", "expected the alert to clear once the restarts have stopped");

    let every_three = restarts((60..=120).step_by(3));
    assert_ne!(evaluate(&every_three, 129.0), "");
    assert_eq!(evaluate(&every_three, 135.0), "", "expected no alert after five intervals without a restart");
    assert_eq!(
        evaluate(&restarts((0..=300).step_by(25)), 300.0),
        "",
        "expected no alert for fewer than three restarts per hour"
    );
    assert_eq!(
        evaluate(&restarts(100..110), 115.0),
        "",
        "a brief crash loop at startup should raise no alert"
    );
}

#[test]
fn sustained_refused_connections_are_reported() {
    let refused =
        |rate: f64, from: f64, to: f64| {
            let points = points(3.0, SAMPLE_INTERVAL, |hour| {
                if hour * 60.0 > from && hour * 60.0 <= to { rate } else { 0.0 }
            });
            move |minute: f64| text(series(AlertKind::Refused, &points).evaluate(None, at(minute / 60.0)))
        };
    assert_eq!(refused(12.0, 60.0, 180.0)(64.0), "");
    assert_eq!(
        refused(12.0, 60.0, 180.0)(80.0),
        "web has been refusing 12 connections per second for 20 min"
    );
    assert_eq!(refused(0.5, 60.0, 180.0)(80.0), "web has been refusing 30 connections per minute for 20 min");
    assert_eq!(
        refused(12.0, 60.0, 80.0)(95.0),
        "",
        "expected the alert to clear once connections are no longer refused"
    );
    assert_eq!(
        refused(0.01, 60.0, 180.0)(80.0),
        "",
        "expected no alert for a low rate of refused connections"
    );
}

proptest! {
    #[test]
    fn alert_evaluation_never_panics_on_arbitrary_metrics(
        values in prop::collection::vec((any::<u64>(), prop::num::f32::ANY), 0..50),
        near in prop::collection::vec(prop::num::f32::ANY, 0..200),
        limit in prop::num::f64::ANY,
        now in any::<u64>(),
        kind in prop::sample::select(&AlertKind::ALL[..]),
    ) {
        let near = near.iter().enumerate().map(|(nth, mean)| (now.saturating_sub(nth as u64 * 300_000), *mean));
        let points: Vec<Point> =
            values.iter().copied().chain(near).map(|(at, mean)| Point { at: Timestamp(at), mean }).collect();
        let series = Series { limit, ..series(kind, &points) };
        let alert = series.evaluate(None, Timestamp(now));
        let again = series.evaluate(alert.as_ref(), Timestamp(now / 2));
        prop_assert!([alert, again].into_iter().flatten().all(|alert| alert.to_string().len() < 200));
    }
}

//! Long-running load simulations and property tests with arbitrary metrics.

use proptest::prelude::*;
use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;
use shoal_model::ScaleStatus;

use super::*;

const BY_CONNECTIONS: [(&str, &str); 2] = [("shoal.scale", "1..200"), ("shoal.scale.connections", "10")];

#[test]
fn fourfold_load_quadruples_replicas_in_two_samples() {
    for replicas in [1, 3, 10, 40] {
        let load = replicas as f64 * 10.0;
        let mut web = Simulated::new(replicas, &BY_CONNECTIONS);
        web.minutes(10, load);
        web.pass(4.0 * load);
        web.pass(4.0 * load);
        assert_eq!(web.replicas(), 4 * replicas);
        // CPU-based scaling is equally fast, although the new tasks are still warming up at the
        // second sample.
        let mut web = Simulated::new(replicas, &[("shoal.scale", "1..200"), ("shoal.scale.cpu", "50%")]);
        for cpus in [0.5, 0.5, 0.5, 0.5, 2.0, 2.0] {
            let share = web.share(cpus * replicas as f64);
            web.pass_with(Sample::default().with(Metric::Cpu, share));
        }
        assert_eq!(web.replicas(), 4 * replicas);
    }
}

#[test]
fn single_spike_scales_up_only_once() {
    let mut web = Simulated::new(3, &BY_CONNECTIONS);
    web.minutes(10, 30.0);
    assert_eq!(web.pass(1e9).replicas, Some(7));
    assert_eq!(web.minutes(4, 30.0), [""; 0]);
}

/// Simulates 12 hours and returns the seconds between reversals of the scaling direction. `pass`
/// simulates one sample period, given the elapsed seconds.
fn turns(mut pass: impl FnMut(f64) -> Decision) -> Vec<u64> {
    let (mut grew, mut turned, mut turns) = (None, None, Vec::new());
    for sample in 0..12 * 240u64 {
        let decision = pass(sample as f64 * 15.0);
        let Some(replicas) = decision.replicas else { continue };
        let grows = replicas > decision.from;
        if grew.is_some_and(|grew| grew != grows) {
            turns.extend(turned.map(|turned| (sample - turned) * 15));
            turned = Some(sample);
        }
        grew = Some(grows);
    }
    turns
}

/// Like [`turns`], for a load over time. The leader changes after every `reign` samples.
fn turns_with_leader_changes(replicas: u64, reign: u64, load: impl Fn(f64) -> f64) -> Vec<u64> {
    let (mut web, mut newest) = (Simulated::new(replicas, &BY_CONNECTIONS), None);

    turns(|seconds| {
        if (seconds as u64).is_multiple_of(reign * 15) {
            web.scaler = Scaler::from_status(newest.as_ref());
        }

        let decision = web.pass(load(seconds));
        if let Some(to) = decision.replicas {
            newest = Some(ScaleStatus { at: web.now, from: decision.from, to, why: String::new() });
        }
        decision
    })
}

#[test]
fn first_sample_of_new_leader_does_not_reverse_a_scale_down() {
    let turns = turns_with_leader_changes(1, 61, |seconds| 10.0 * (1.0 + 0.42 * wave(seconds, 1.0)));

    assert!(turns.iter().all(|seconds| *seconds >= 600), "{turns:?}");
}

fn wave(seconds: f64, minutes: f64) -> f64 {
    (seconds / (minutes * 60.0) * std::f64::consts::TAU).sin()
}

/// Periods of the load in minutes: fast ones, those around the limit on reversals, and a slow one.
const PERIODS: [u32; 4] = [2, 11, 19, 120];

/// Returns sine loads with these periods as (period in minutes, mean, relative amplitude).
fn waves(periods: &[u32]) -> impl Iterator<Item = (f64, f64, f64)> {
    let shapes = [(30.0, 0.8), (100.0, 0.2), (100.0, 0.5), (250.0, 0.8), (1000.0, 0.95)];
    periods.iter().flat_map(move |&minutes| shapes.map(|(level, height)| (f64::from(minutes), level, height)))
}

#[test]
fn scaling_on_periodic_load_changes_direction_at_most_every_ten_minutes() {
    check_reversals_on_load(&PERIODS);
}

#[test]
fn scaling_on_latency_changes_direction_at_most_every_ten_minutes() {
    check_reversals_on_latency(&PERIODS);
}

#[test]
#[ignore = "long sweep"]
fn sweep_of_all_periods_changes_direction_at_most_every_ten_minutes() {
    let periods: Vec<_> = (2..=45).chain([60, 120, 240]).collect();

    check_reversals_on_load(&periods);
    check_reversals_on_latency(&periods);
}

fn check_reversals_on_load(periods: &[u32]) {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    for (minutes, level, height) in waves(periods) {
        for noise in [0.0, 0.05] {
            let mut web = Simulated::new(3, &BY_CONNECTIONS);
            let turns = turns(|seconds| {
                let load = level * (1.0 + height * wave(seconds, minutes));
                web.pass(load * (1.0 + rng.random_range(-noise..=noise)))
            });
            let name = format!(
                "period {minutes} min, load {level}, amplitude {height}, noise {noise}: gaps {turns:?}"
            );
            assert!(
                turns.iter().all(|seconds| *seconds >= 600),
                "expected at least 600 s between scaling reversals ({name})"
            );
            assert!(
                minutes < 60.0 || turns.len() >= 4,
                "expected scaling to follow a slow load cycle ({name})"
            );
        }
    }
}

fn check_reversals_on_latency(periods: &[u32]) {
    for (minutes, level, height) in waves(periods) {
        let mut web = Simulated::new(1, &[("shoal.scale", "1..100"), ("shoal.scale.latency", "50ms")]);
        let turns = turns(|seconds| {
            let share = web.share(level * (1.0 + height * wave(seconds, minutes)));
            web.pass_with(
                Sample::default().with(Metric::Requests, share).with(Metric::Latency, latency(share)),
            )
        });
        assert!(
            turns.iter().all(|seconds| *seconds >= 600),
            "scaling reversed within 600 s (period {minutes} min, load {level} ± {height}): {turns:?}"
        );
    }
}

#[test]
fn service_scales_down_after_load_drop_despite_noise() {
    for seed in 0..50 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut web = Simulated::new(40, &BY_CONNECTIONS);
        web.minutes(30, 400.0);
        for _ in 0..20 * 4 {
            web.pass(rng.random_range(80.0..120.0));
        }
        assert!(
            web.replicas() <= 13,
            "expected at most 13 replicas with seed {seed}, got {}",
            web.replicas()
        );
    }
}

#[test]
fn recurring_spikes_are_served_without_flapping() {
    let mut web = Simulated::new(2, &BY_CONNECTIONS);
    let turns = turns(|seconds| {
        let is_high = seconds % 720.0 < 120.0;
        let decision = web.pass(if is_high { 60.0 } else { 20.0 });
        assert!(!is_high || web.replicas() == 6, "{decision}");
        decision
    });
    assert_eq!(turns.len(), 1, "{turns:?}");
}

/// Models the latency, in seconds, of a task with a capacity of 100 requests per second.
fn latency(requests: f32) -> f32 {
    if requests < 99.0 { 1.0 / (100.0 - requests) } else { 1.0 }
}

#[test]
fn scaling_on_latency_settles_at_replica_count_that_meets_target() {
    for requests in [0.1, 5.0, 90.0, 150.0, 300.0, 1000.0, 4000.0] {
        for target in ["20ms", "50ms", "300ms"] {
            for replicas in [1, 60] {
                let labels = [("shoal.scale", "1..100"), ("shoal.scale.latency", target)];
                let mut web = Simulated::new(replicas, &labels);
                let mut changes = Vec::new();
                for sample in 0..20 * 240 {
                    let share = web.share(requests);
                    let sampled = Sample::default().with(Metric::Requests, share);
                    let decision = web.pass_with(sampled.with(Metric::Latency, latency(share)));
                    changes.extend(decision.replicas.map(|_| (sample / 240, decision.to_string())));
                }
                let name = format!("{requests} requests, {target}, {replicas} replicas");
                assert!(
                    changes.last().is_none_or(|(hour, _)| *hour < 6),
                    "scaling should settle within 6 h ({name}), changes: {changes:?}"
                );
                let is_met = requests < 1.0
                    || f64::from(latency(web.share(requests)))
                        <= 1.11 * web.options.targets[&Metric::Latency];
                assert!(is_met, "latency should meet the target ({name}), changes: {changes:?}");
                let enough = 2 + (requests / 25.0) as u64;
                assert!(web.replicas() <= enough, "too many replicas ({name}), changes: {changes:?}");
            }
        }
    }
}

fn any_sample() -> impl Strategy<Value = Sample> {
    let likely = prop_oneof![Just(0.0f32), 0.0f32..100.0, any::<f32>(), Just(f32::MAX)];
    proptest::array::uniform12(likely).prop_map(Sample::from_values)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn replicas_stay_within_limits_for_any_metrics(
        (min, max) in (0u64..5, 5u64..30),
        replicas in 0u64..40,
        steps in proptest::collection::vec(
            (proptest::collection::vec(any_sample(), 0..8), any::<Option<f64>>(), any::<bool>(), any::<u64>(), 0u8..20),
            1..60,
        ),
    ) {
        let range = format!("{min}..{max}");
        let labels = [
            ("shoal.scale", range.as_str()),
            ("shoal.scale.connections", "0.001"),
            ("shoal.scale.cpu", "1%"),
            ("shoal.scale.latency", "1ms"),
            ("shoal.scale.memory", "80%"),
            ("shoal.scale.url", "http://q"),
            ("shoal.scale.value", "0.001"),
        ];
        let mut web = Simulated::new(replicas, &labels);
        for (samples, external, waiting, time, kind) in steps {
            (web.external, web.waiting) = (external, waiting);
            web.now = match kind {
                0 => Timestamp(time),
                1 => web.now.minus(Duration::from_secs(time % 4000)),
                _ => web.now.plus(SAMPLE_INTERVAL),
            };
            let Decision { from, replicas, reason } = web.decide(&samples);
            if let Some(replicas) = replicas {
                prop_assert!(
                    (min..=max).contains(&replicas),
                    "scaled from {from} to {replicas} replicas, outside {min}..={max}: {reason}"
                );
                let is_limited = matches!(reason, Reason::Limits { .. });
                prop_assert!(
                    is_limited || replicas <= from + from.max(4),
                    "scaled from {from} to {replicas} replicas, exceeding the step limit: {reason}"
                );
            }
        }
        prop_assert!(web.scaler.history_len() <= 181);
    }

    #[test]
    fn replica_count_does_not_flap_under_periodic_load_and_leader_changes(
        (minutes, phase) in (1.0f64..90.0, 0.0f64..5400.0),
        (level, height) in (10.0f64..1000.0, 0.0f64..=1.0),
        replicas in 1u64..200,
        reign in 10u64..1000,
    ) {
        let load = |seconds| level * (1.0 + height * wave(seconds + phase, minutes));
        let turns = turns_with_leader_changes(replicas, reign, load);
        prop_assert!(turns.iter().all(|seconds| *seconds >= 600), "{turns:?}");
    }

    #[test]
    fn steady_load_keeps_replica_count_stable(
        replicas in 1u64..60,
        load in prop_oneof![0.0f64..100.0, 0.0f64..3000.0],
    ) {
        let mut web = Simulated::new(replicas, &BY_CONNECTIONS);
        web.minutes(10, load);
        let needed = (load / 10.0).ceil() as u64;
        prop_assert!(web.replicas() >= needed.clamp(1, 200) * 9 / 10);
        prop_assert_eq!(web.minutes(60, load), [""; 0]);
    }
}

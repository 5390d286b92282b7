//! Planted bugs are found, have the right exit codes, and can be reduced.
#![allow(clippy::unwrap_used)]

use std::process::{Command, Output};

fn sim(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_sim")).args(args).env_remove("RUST_LOG").output().unwrap()
}

fn text(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

const SEEDS: u64 = 40;
const KIND: [&str; 4] = ["--depth", "fast", "--seconds", "30"];
/// Fewer events, for what repeats a run some dozen times.
const SHORT: [&str; 4] = ["--depth", "fast", "--seconds", "8"];

/// The number of the first seed by which a bug is found.
fn first(bug: &str, kind: &[&str]) -> String {
    let output = sim(&[&["bugs", bug, "--seeds", &SEEDS.to_string()], kind].concat());
    assert_eq!(output.status.code(), Some(0), "{}", text(&output));
    let text = text(&output);
    let row = text.lines().find(|line| line.contains(&format!("`{bug}`"))).unwrap();
    row.trim_end_matches(" |").rsplit(' ').next().unwrap().to_owned()
}

fn again(bug: &str, seed: &str) -> Output {
    sim(&[&["run", "--seed", seed, "--bug", bug][..], &KIND].concat())
}

#[test]
fn a_broken_promise_a_crash_and_a_failure_to_heal_have_different_exit_codes() {
    for (bug, code, status) in [
        ("lost-update", 3, "BROKEN"),
        ("silence-counted-as-ack", 2, "CRASHED"),
        ("wish-not-sent", 4, "NOT HEALED"),
        ("tasks-left-at-stop", 3, "BROKEN"),
    ] {
        // A bug can fail in several ways, depending on the seed.
        let mut runs = (1..=SEEDS).map(|seed| again(bug, &seed.to_string()));
        let output = runs.find(|output| text(output).contains(status));
        let output = output.unwrap_or_else(|| panic!("{bug}: no seed up to {SEEDS} is {status}"));
        assert_eq!(output.status.code(), Some(code), "{bug}: {}", text(&output));
    }
}

#[test]
fn a_failing_run_is_reduced_to_a_file_that_fails_alike() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("small.json");
    let file = file.to_str().unwrap();
    let seed = first("lost-update", &SHORT);
    let args = ["shrink", "--seed", &seed, "--bug", "lost-update", "--runs", "60", "-o", file];
    let shrunk = sim(&[&args[..], &SHORT].concat());
    assert_eq!(shrunk.status.code(), Some(0), "{shrunk:?}");
    let plan: serde_json::Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    let events = ["disasters", "wishes"].map(|kind| plan[kind].as_array().unwrap().len());
    assert!(events.iter().sum::<usize>() <= 5, "{events:?}");
    assert_eq!(sim(&["replay", file, "--bug", "lost-update"]).status.code(), Some(3));
    assert_eq!(sim(&["replay", file]).status.code(), Some(0), "it fails without the bug");
}

/// `replays.rs` checks that the same plan passes without a bug.
fn assert_detected(replay: &str, bug: &str, violation: &str) {
    let plan = format!("{}/replays/{replay}.json", env!("CARGO_MANIFEST_DIR"));
    let output = text(&sim(&["replay", &plan, "--bug", bug]));
    assert!(output.contains(violation), "{bug}: {output}");
}

#[test]
fn engine_outage_checker_detects_planted_bugs() {
    assert_detected("engine-outages", "outage-ends-running-tasks", "an engine outage ended it");
    assert_detected("engine-outages", "engine-health-ignored", "with engine failure Hung");
}

#[test]
fn volume_checker_detects_planted_bugs() {
    assert_detected("node-failures", "volume-location-ignored", "away from its data");
    assert_detected("node-failures", "volume-writer-not-awaited", "has two writers");
}

#[test]
fn failure_delay_checker_detects_planted_bug() {
    assert_detected("node-failures", "failure-delay-ignored", "was replaced after an interruption");
}

#[test]
fn at_most_one_checker_detects_planted_bugs() {
    assert_detected("node-failures", "lease-not-awaited", "runs twice");
    assert_detected("node-failures", "lease-never-expires", "runs twice");
}

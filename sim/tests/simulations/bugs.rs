//! Tests for bug injection (`--bug`): the simulator must detect each bug, exit with the right code
//! and be able to shrink the failing plan.

use std::process::Output;

use crate::{sim, text};

const SEEDS: u64 = 40;
const KIND: [&str; 4] = ["--depth", "fast", "--seconds", "30"];
/// Flags for a shorter run, for tests that need dozens of runs.
const SHORT: [&str; 4] = ["--depth", "fast", "--seconds", "8"];

/// Returns the first seed that detects `bug`.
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
#[ignore = "long simulation"]
fn exit_code_identifies_failure_kind() {
    for (bug, code, status) in [
        ("lost-update", 3, "BROKEN"),
        ("desired-state-not-sent", 4, "NOT HEALED"),
        ("async-tasks-leaked", 3, "BROKEN"),
    ] {
        // A bug can fail in several ways, depending on the seed.
        let mut runs = (1..=SEEDS).map(|seed| again(bug, &seed.to_string()));
        let output = runs.find(|output| text(output).contains(status));
        let output = output.unwrap_or_else(|| panic!("{bug}: no seed up to {SEEDS} reports {status}"));
        assert_eq!(output.status.code(), Some(code), "{bug}: {}", text(&output));
    }
}

#[test]
#[ignore = "long simulation"]
fn shrunk_plan_reproduces_the_failure() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("small.json");
    let file = file.to_str().unwrap();
    let seed = first("lost-update", &SHORT);
    let args = ["shrink", "--seed", &seed, "--bug", "lost-update", "--runs", "300", "-o", file];
    let shrunk = sim(&[&args[..], &SHORT].concat());
    assert_eq!(shrunk.status.code(), Some(0), "{shrunk:?}");
    let plan: serde_json::Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    let events = ["faults", "operations"].map(|kind| plan[kind].as_array().unwrap().len());
    assert!(events.iter().sum::<usize>() <= 5, "expected at most 5 faults and operations, got {events:?}");
    assert_eq!(sim(&["replay", file, "--bug", "lost-update"]).status.code(), Some(3));
    assert_eq!(sim(&["replay", file]).status.code(), Some(0), "the plan should pass without the bug");
}

/// Asserts that replaying a plan with `bug` reports `violation`. `replays.rs` checks that the plan
/// passes without the bug.
fn assert_detected(replay: &str, bug: &str, violation: &str) {
    let plan = format!("{}/replays/{replay}.json", env!("CARGO_MANIFEST_DIR"));
    let output = text(&sim(&["replay", &plan, "--bug", bug]));
    assert!(output.contains(violation), "bug {bug} should cause {violation:?}, got: {output}");
}

#[test]
#[ignore = "long simulation"]
fn engine_outage_checker_detects_injected_bugs() {
    assert_detected(
        "worker-engine-outages",
        "outage-ends-running-tasks",
        "reported as ended by an engine outage",
    );
    assert_detected("worker-engine-outages", "engine-health-ignored", "with engine failure Hung");
    assert_detected("worker-engine-dies-during-stop", "failed-stop-counts-as-done", "two containers at once");
}

#[test]
#[ignore = "long simulation"]
fn volume_checker_detects_injected_bugs() {
    assert_detected("orchestrator-node-failures", "volume-location-ignored", "away from its data");
    assert_detected("orchestrator-node-failures", "volume-writer-not-awaited", "has two writers");
}

#[test]
#[ignore = "long simulation"]
fn retention_checker_detects_injected_bugs() {
    for (bug, violation) in [
        ("backup-lineage-ignored", "it belongs to another service"),
        ("incomplete-backup-counted", "it is one of the last backups"),
        ("backup-time-trusted", "it has the newest data"),
    ] {
        assert_detected("backups-retention", bug, violation);
    }
}

#[test]
#[ignore = "long simulation"]
fn failure_delay_checker_detects_injected_bug() {
    assert_detected(
        "orchestrator-node-failures",
        "failure-delay-ignored",
        "was replaced after an interruption",
    );
}

#[test]
#[ignore = "long simulation"]
fn checker_for_the_at_most_one_guarantee_detects_injected_bugs() {
    assert_detected("orchestrator-node-failures", "lease-not-awaited", "runs twice");
    assert_detected("orchestrator-node-failures", "lease-never-expires", "runs twice");
}

#[test]
#[ignore = "long simulation"]
fn container_checkers_detect_injected_bugs() {
    for (bug, violation) in [
        ("container-name-not-reserved", "have the name \"contested\""),
        ("container-volume-not-pinned", "but its data is on"),
        ("obsolete-copy-forgotten", "leaked copy"),
        ("resources-ignored", "exceed its memory"),
        ("failure-delay-ignored", "was rescheduled after an interruption"),
    ] {
        assert_detected("scheduler-cluster-containers", bug, violation);
    }
}

#[test]
#[ignore = "long simulation"]
fn kv_checkers_detect_injected_bugs() {
    for (bug, violation) in [
        ("cas-index-ignored", "is not linearizable"),
        ("lock-holder-ignored", "has two holders"),
        ("lock-delay-ignored", "during the lock delay"),
        ("session-expires-at-ttl", "ended early"),
        ("session-grace-ignored", "ended early"),
        ("renewal-not-forwarded", "ended early"),
        ("tombstones-ignored", "indexes: "),
        ("watch-not-woken", "missed a change"),
    ] {
        assert_detected("kv-locks-and-watches", bug, violation);
    }
}

#[test]
#[ignore = "long simulation"]
fn release_checker_detects_injected_bug() {
    let run = [&["run", "--profile", "releases"][..], &KIND].concat();
    assert_eq!(sim(&run).status.code(), Some(0));

    let output = text(&sim(&[&run[..], &["--bug", "release-dependency-not-awaited"]].concat()));
    assert!(output.contains("started before its dependency"), "{output}");

    for (bug, violation) in
        [("failed-release-continues", "after it failed"), ("rollback-skips-data", "was rolled back, but")]
    {
        let is_found = (1..=8).map(|seed| seed.to_string()).any(|seed| {
            text(&sim(&[&run[..], &["--seed", &seed, "--bug", bug]].concat())).contains(violation)
        });
        assert!(is_found, "{bug}");
    }
}

#[test]
#[ignore = "long simulation"]
fn load_checkers_detect_actions_based_on_forged_metrics() {
    for (bug, violation) in [
        ("worker-load-uncapped", "service \"quiet\" was scaled"),
        ("worker-errors-unconfirmed", "self-healing acted on service \"same\""),
        ("foreign-metrics-accepted", "was called without a cause"),
    ] {
        let output = text(&sim(&["loads", "--time", "15m", "--bug", bug]));
        assert!(output.contains(violation), "bug {bug} should cause {violation:?}, got: {output}");
    }
}

#[test]
#[ignore = "long simulation"]
fn status_checker_detects_missing_and_stale_problems() {
    for (bug, violation) in [
        ("route-outage-ignored", "although requests keep failing"),
        ("route-success-ignored", "although requests succeed"),
    ] {
        let output = text(&sim(&["loads", "--time", "6m", "--bug", bug]));
        assert!(output.contains(violation), "bug {bug} should cause {violation:?}, got: {output}");
    }
}

#[test]
#[ignore = "long simulation"]
fn missing_size_limits_on_worker_messages_are_detected() {
    for (bug, violation) in
        [("worker-response-unlimited", "oversized response"), ("reported-ports-unlimited", "too many ports")]
    {
        let output = text(&again(bug, &first(bug, &KIND)));
        assert!(output.contains(violation), "bug {bug} should cause {violation:?}, got: {output}");
    }
}

//! Tests of the `sim` binary: runs are reproducible from a seed or a plan file, and exit codes
//! match the outcome.

use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use crate::{sim, text};

/// Returns the deterministic part of a run's summary line.
fn fingerprint(output: &Output) -> String {
    let text = text(output);
    let line = text
        .lines()
        .last()
        .unwrap_or_else(|| panic!("the run should print a summary line: {output:?}"))
        .to_owned();
    line.split(" virtual=").next().unwrap().to_owned()
}

fn path(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[test]
#[ignore = "long simulation"]
fn runs_are_deterministic_per_seed() {
    for depth in ["full", "fast"] {
        let run = |seed| sim(&["run", "--seed", seed, "--seconds", "15", "--depth", depth]);
        let (one, again, other) = (run("11"), run("11"), run("12"));
        for output in [&one, &again, &other] {
            assert_eq!(output.status.code(), Some(0), "{}", text(output));
        }
        assert_eq!(fingerprint(&one), fingerprint(&again));
        assert_ne!(fingerprint(&one), fingerprint(&other));
    }
}

#[test]
#[ignore = "long simulation"]
fn saved_plan_can_be_replayed_and_its_events_rendered() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let kind = ["--seed", "3", "--seconds", "5", "--depth", "fast"];
    let planned = sim(&[&["plan", "-o", path(&at("plan"))][..], &kind].concat());
    assert_eq!(planned.status.code(), Some(0), "{planned:?}");
    let replayed = sim(&["replay", path(&at("plan")), "--events", path(&at("events"))]);
    assert_eq!(fingerprint(&replayed), fingerprint(&sim(&[&["run"][..], &kind].concat())));
    let events = std::fs::read_to_string(at("events")).unwrap();
    assert!(events.lines().count() > 100 && events.contains("RaftAppend"));
    let shown = sim(&["show", path(&at("plan")), "-o", path(&at("page.html"))]);
    assert_eq!(shown.status.code(), Some(0), "{shown:?}");
    assert!(std::fs::read_to_string(at("page.html")).unwrap().contains("seed 3"));
}

#[test]
fn simulator_exits_with_sigpipe_when_stdout_is_closed() {
    let mut run = Command::new(env!("CARGO_BIN_EXE_sim"))
        .args(["run", "--seeds", "2", "--seconds", "5", "--depth", "fast"])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    drop(run.stdout.take());
    assert_eq!(run.wait().unwrap().signal(), Some(libc::SIGPIPE));
}

#[test]
#[ignore = "long simulation"]
fn resumed_search_continues_with_new_seeds_and_adds_to_its_summary() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("summary");
    let search = |seconds| {
        let flags = ["--seeds", "2", "--depth", "fast", "--resume", "--summary", path(&file)];
        sim(&[&["run", "--seconds", seconds][..], &flags].concat())
    };

    for output in [search("5"), search("5")] {
        assert_eq!(output.status.code(), Some(0), "{}", text(&output));
    }
    assert_eq!(search("6").status.code(), Some(1), "a search with other options should not be resumed");

    let summary: serde_json::Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    let numbers = [&summary["totals"]["seeds"], &summary["totals"]["failed"], &summary["next"]];
    assert_eq!(numbers, [4, 0, 5]);

    let mut interrupted = summary;
    (interrupted["unfinished"], interrupted["code"]) = (serde_json::json!([3]), 3.into());
    std::fs::write(&file, interrupted.to_string()).unwrap();

    let output = search("5");
    assert!(text(&output).contains("7 seeds"), "{}", text(&output));
    assert_eq!(output.status.code(), Some(3), "an earlier failure should still fail the search");
}

#[test]
#[ignore = "long simulation"]
fn passing_run_cannot_be_shrunk_and_does_not_diverge() {
    let kind = ["--seed", "5", "--seconds", "5", "--depth", "fast"];
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("small");
    let shrunk = sim(&[&["shrink", "-o", path(&file)][..], &kind].concat());
    assert_ne!(shrunk.status.code(), Some(0));
    assert!(String::from_utf8_lossy(&shrunk.stderr).contains("does not fail"));
    assert_eq!(sim(&[&["differ"][..], &kind].concat()).status.code(), Some(0));
}

#[test]
fn invalid_arguments_are_named_in_errors() {
    for (args, name) in [(["--profile", "rosy"], "rosy"), (["--depth", "shallow"], "shallow")] {
        let output = sim(&[&["run", "--seed", "1"][..], &args].concat());
        assert_eq!(output.status.code(), Some(1));
        assert!(String::from_utf8_lossy(&output.stderr).contains(name));
    }
    let missing = sim(&["replay", "/no/such/plan.json"]);
    assert_eq!(missing.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&missing.stderr).contains("/no/such/plan.json"));
}

#[test]
#[ignore = "long simulation"]
fn scale_benchmark_reports_results() {
    let output = sim(&["bench", "--seconds", "0", "--nodes", "100", "--tasks", "2000"]);
    let text = text(&output);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert!(text.contains("100 stub nodes, 2000 tasks, three managers, one process"), "{text}");
    let moved = text.lines().find(|line| line.contains("10% of the nodes lost")).unwrap();
    let count: u64 =
        moved.split(" tasks rescheduled").next().unwrap().rsplit(' ').next().unwrap().parse().unwrap();
    assert!((100..=400).contains(&count), "expected 100 to 400 rescheduled tasks: {moved}");
}

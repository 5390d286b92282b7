//! Tests the CI scripts: `.ci/run` must run the selected stages, and `.ci/summary`, its last step,
//! must succeed exactly when nothing failed.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::{Command, Output};

use anyhow::{Result, ensure};
use shoal_tests::markdown::repository;

/// Runs `.ci/run` as on a developer's machine. See [`run_with`].
fn run(args: &[&str], cargo_status: u8) -> Result<Output> {
    run_with("", args, cargo_status)
}

/// Runs `.ci/run` in an empty directory with this value of `CI`, and with a `cargo` that only
/// prints its arguments and its settings, and exits with `cargo_status`.
fn run_with(ci: &str, args: &[&str], cargo_status: u8) -> Result<Output> {
    let root = tempfile::tempdir()?;
    fs::create_dir(root.path().join(".ci"))?;
    for script in [".ci/run", ".ci/summary"] {
        symlink(repository().join(script), root.path().join(script))?;
    }

    let settings = "${CARGO_INCREMENTAL+ INCREMENTAL}${RUSTC_WORKSPACE_WRAPPER+ WRAPPER}";
    let fake = format!(r#"cargo() {{ echo "cargo $*{settings}"; return {cargo_status}; }}; export -f cargo"#);
    let script = format!(r#"{fake}; exec .ci/run "$@""#);

    let mut command = Command::new("bash");
    command.args(["-c", &script, "bash"]).args(args).current_dir(root.path());
    command.env("CI", ci).env_remove("CARGO_INCREMENTAL").env_remove("RUSTC_WORKSPACE_WRAPPER");
    Ok(command.output()?)
}

/// Returns the calls of `cargo` in a run that succeeds.
fn calls(ci: &str, args: &[&str]) -> Result<Vec<String>> {
    let output = run_with(ci, args, 0)?;
    let text = String::from_utf8(output.stdout)?;
    ensure!(output.status.success(), "expected the script to succeed: {text}");

    Ok(text.lines().filter(|line| line.starts_with("cargo ")).map(str::to_owned).collect())
}

#[test]
fn only_selected_stages_run() {
    assert_eq!(
        calls("", &["clippy", "format"]).unwrap(),
        ["cargo fmt --all --check", "cargo clippy --workspace --all-targets --locked -- --deny warnings"]
    );
}

#[test]
fn build_settings_change_only_on_a_ci_machine() {
    let in_ci = "cargo build --workspace --all-targets --locked INCREMENTAL WRAPPER";
    assert_eq!(calls("true", &["clippy"]).unwrap(), [in_ci]);

    let locally = calls("", &["clippy"]).unwrap().concat();
    assert!(!locally.contains("INCREMENTAL") && !locally.contains("WRAPPER"), "{locally}");
}

#[test]
fn failed_stage_fails_the_run_after_the_other_stages() {
    let output = run(&["format", "clippy"], 1).unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(!output.status.success(), "expected the script to fail: {text}");
    assert!(text.ends_with("\n0 passed, 2 failed, 0 skipped\n"), "unexpected totals: {text}");
}

#[test]
fn unknown_stage_is_rejected_before_any_stage_runs() {
    let output = run(&["format", "test"], 0).unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(output.stdout.is_empty());
    assert!(String::from_utf8(output.stderr).unwrap().starts_with("invalid stage \"test\""));
}

#[test]
fn github_workflow_runs_every_stage_once() {
    let list = String::from_utf8(run(&["--list"], 0).unwrap().stdout).unwrap();
    let mut stages: Vec<_> = list.lines().filter_map(|line| line.split(' ').next()).collect();
    let workflow = fs::read_to_string(repository().join(".github/workflows/ci.yml")).unwrap();
    let jobs = workflow.lines().filter_map(|line| line.trim().strip_prefix("stages: "));
    let mut called: Vec<_> = jobs.flat_map(str::split_whitespace).collect();
    stages.sort_unstable();
    called.sort_unstable();
    assert!(stages.contains(&"tests"), "unexpected list of stages: {list}");
    assert_eq!(called, stages);
}

/// Runs `.ci/summary` on steps given as (status, name, log). Returns whether it succeeded and its
/// output.
fn summary(steps: &[(&str, &str, &str)]) -> Result<(bool, String)> {
    let logs = tempfile::tempdir()?;
    let mut lines = String::new();
    for (status, name, log) in steps {
        lines.push_str(&format!("{status} 7 {name}\n"));
        fs::write(logs.path().join(format!("{name}.log")), log)?;
    }
    fs::write(logs.path().join("steps"), lines)?;
    let script = repository().join(".ci/summary");
    let output = Command::new(script).arg(logs.path()).output()?;
    Ok((output.status.success(), String::from_utf8(output.stdout)?))
}

const PASSED: &str = "test a ... ok <1.500s>\ntest b ... ignored, end-to-end scenario\n\
    test result: ok. 1 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out\n";
const SCENARIOS: &str =
    "test b ... ok (2.00 s)\ntest result: ok. 1 passed; 0 failed; 0 ignored; 0 measured\n";

#[test]
fn summary_succeeds_when_all_steps_pass() {
    let (succeeds, summary_text) =
        summary(&[("ok", "format", ""), ("ok", "tests", PASSED), ("ok", "real-hosts", SCENARIOS)]).unwrap();
    assert!(succeeds, "expected the script to succeed: {summary_text}");
    assert!(summary_text.ends_with("\n2 passed, 0 failed, 0 skipped\n"), "unexpected totals: {summary_text}");
    assert!(
        summary_text.contains("      2.0 s  b\n      1.5 s  a\n"),
        "expected the slowest test first: {summary_text}"
    );
}

#[test]
fn summary_counts_doctests_and_skips_long_simulations_without_their_step() {
    let tests = "test a ... ignored, long simulation\n\
        test result: ok. 0 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out\n\
        test src/lib.rs - (line 3) ... ok\ntest src/lib.rs - Store (line 9) - compile ... ok\n\
        test result: ok. 2 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out\n";
    let simulations = "test a ... ok <9.000s>\ntest result: ok. 1 passed; 0 failed; 0 ignored; 0 measured\n";
    let (succeeds, output) = summary(&[("ok", "tests", tests), ("ok", "simulations", simulations)]).unwrap();
    assert!(succeeds, "expected the script to succeed: {output}");
    assert!(
        output.ends_with("skipped:\nfailures:\n\n3 passed, 0 failed, 0 skipped\n"),
        "unexpected totals: {output}"
    );

    let (_, output) = summary(&[("ok", "tests", tests)]).unwrap();
    assert!(
        output
            .ends_with("skipped:\n  1 long or rotating tests\nfailures:\n\n2 passed, 0 failed, 1 skipped\n"),
        "unexpected totals: {output}"
    );
}

#[test]
fn summary_lists_tests_with_requirements_unless_their_step_ran_them() {
    let tests = "test a ... ok <0.100s>\ntest b ... ignored, needs root\n\
        test result: ok. 1 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out\n";

    let (_, output) = summary(&[("ok", "tests", tests), ("ok", "host-tests", SCENARIOS)]).unwrap();
    assert!(output.ends_with("skipped:\nfailures:\n\n2 passed, 0 failed, 0 skipped\n"), "{output}");

    let (_, output) = summary(&[("ok", "tests", tests)]).unwrap();
    let expected = "skipped:\n  test b ... ignored, needs root\nfailures:\n\n1 passed, 0 failed, 1 skipped\n";
    assert!(output.ends_with(expected), "{output}");
}

#[test]
fn summary_fails_and_shows_failed_test_output() {
    let log = "test a ... FAILED <0.100s>\n\nfailures:\n\n---- a stdout ----\nthe reason\n\n\
        test result: FAILED. 0 passed; 1 failed; 0 ignored; 0 measured; 0 filtered out\n";
    let (succeeds, summary_text) =
        summary(&[("FAILED", "tests", log), ("ok", "real-hosts", SCENARIOS)]).unwrap();
    assert!(!succeeds, "expected the script to fail: {summary_text}");
    assert!(
        summary_text.contains("  the reason\n")
            && summary_text.ends_with("\n1 passed, 1 failed, 0 skipped\n"),
        "expected the failed test's output and the totals: {summary_text}"
    );
}

#[test]
fn summary_fails_on_failed_step_or_no_tests() {
    let (succeeds, summary_text) =
        summary(&[("ok", "tests", PASSED), ("FAILED", "format", "Diff in main.rs\n")]).unwrap();
    assert!(!succeeds, "expected the script to fail: {summary_text}");
    assert!(summary_text.ends_with("\n1 passed, 1 failed, 0 skipped\n"), "unexpected totals: {summary_text}");

    let (succeeds, summary_text) = summary(&[("ok", "format", "")]).unwrap();
    assert!(!succeeds, "expected the script to fail: {summary_text}");
}

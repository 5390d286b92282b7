//! Tests `.ci/summary`, the last CI step, which must succeed exactly when nothing failed.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

/// Runs `.ci/summary` on steps given as (status, name, log). Returns whether it succeeded and its
/// output.
fn summary(steps: &[(&str, &str, &str)]) -> Result<(bool, String)> {
    let logs = tempfile::tempdir()?;
    let mut lines = String::new();
    for (status, name, log) in steps {
        lines.push_str(&format!("{status} 7 {name}\n"));
        std::fs::write(logs.path().join(format!("{name}.log")), log)?;
    }
    std::fs::write(logs.path().join("steps"), lines)?;
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../.ci/summary");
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
fn summary_counts_doctests_and_does_not_skip_long_simulations() {
    let tests = "test a ... ignored, long simulation\n\
        test result: ok. 0 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out\n\
        test src/lib.rs - (line 3) ... ok\ntest src/lib.rs - Store (line 9) - compile ... ok\n\
        test result: ok. 2 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out\n";
    let simulations = "test a ... ok <9.000s>\ntest result: ok. 1 passed; 0 failed; 0 ignored; 0 measured\n";
    let (succeeds, output) =
        summary(&[("ok", "tests", tests), ("ok", "simulator-tests", simulations)]).unwrap();
    assert!(succeeds, "expected the script to succeed: {output}");
    assert!(
        output.ends_with("skipped:\nfailures:\n\n3 passed, 0 failed, 0 skipped\n"),
        "unexpected totals: {output}"
    );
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

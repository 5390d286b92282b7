//! Tests failures on hosts with little CPU time. Run larger clusters with `sim overload`.

use crate::{sim, text};

const ARGS: [&str; 5] = ["overload", "--hosts", "50", "--cpu-percent", "4"];

#[test]
#[ignore = "long simulation"]
fn failures_on_slow_hosts_harm_no_healthy_node() {
    let output = sim(&ARGS);
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
#[ignore = "long simulation"]
fn checker_detects_a_storm_when_overload_is_ignored() {
    let output = sim(&["overload", "--hosts", "30", "--cpu-percent", "4", "--bug", "overload-ignored"]);
    for violation in ["dropped a healthy backend", "times its idle level"] {
        assert!(output.status.code() == Some(3) && text(&output).contains(violation), "{}", text(&output));
    }
}

//! Tests failures on hosts with little CPU time. Run larger clusters with `sim overload`.

use crate::{sim, text};

const ARGS: [&str; 5] = ["overload", "--hosts", "30", "--cpu-percent", "4"];

#[test]
#[ignore = "long simulation"]
fn failures_on_slow_hosts_harm_no_healthy_node() {
    let output = sim(&ARGS);
    assert!(output.status.success(), "{}", text(&output));
}

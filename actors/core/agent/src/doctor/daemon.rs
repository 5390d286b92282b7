//! Explains why the daemon does not respond.

use super::{Check, DaemonFacts, Finding, Unit};

const READ_LOG: &str =
    "Read the log (journalctl -u shoal-node), fix the cause, and run `systemctl restart shoal-node`";

pub(super) fn check(facts: &DaemonFacts) -> Vec<Finding> {
    let mut check = Check::new("daemon");
    let silent = format!("the daemon at {} does not respond: {}", facts.address, facts.error);
    match &facts.unit {
        _ if facts.is_denied => {
            check.fail(silent, "Run the command as root or as a member of the docker group")
        }
        Some(unit) => explain_unit(&mut check, unit, silent),
        None => check.fail(silent, "Start the daemon, or select another node with --host or SHOAL_HOST"),
    }
    if let Some(error) = &facts.configuration_error {
        check.fail(
            format!("the configuration is invalid: {error}"),
            "Correct the setting, then start the daemon (systemctl restart shoal-node)",
        );
    }
    check.problems
}

fn explain_unit(check: &mut Check, unit: &Unit, silent: String) {
    let property =
        |name| unit.properties.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
    let with_log = |problem: &str| match unit.last_log_line.as_str() {
        "" => problem.to_owned(),
        line => format!("{problem}. Its last message was: {line}"),
    };
    match (property("LoadState="), property("ActiveState="), property("SubState=")) {
        ("not-found", ..) => check.fail(
            "the service shoal-node is not installed",
            "Install the package, or run `shoal up` for a local cluster",
        ),
        ("masked", ..) => check.fail(
            "the service shoal-node is masked",
            "Run `systemctl unmask shoal-node`, then `systemctl start shoal-node`",
        ),
        (_, "inactive", _) => {
            check.fail("the service shoal-node is stopped", "Run `systemctl start shoal-node`")
        }
        (_, "failed", _) => check.fail(with_log("the service shoal-node has failed"), READ_LOG),
        (_, _, state) if state.starts_with("auto-restart") => {
            check.fail(with_log("the service shoal-node keeps exiting"), READ_LOG);
        }
        _ => check.fail(with_log(&silent), READ_LOG),
    }
}

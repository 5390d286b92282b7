//! Describes the progress and the result of a release.

use std::collections::BTreeMap;

use shoal_api_types::v1::{Release, ReleaseStep};

/// Formats a phase such as `rolled_back`.
pub(crate) fn phase_text(phase: &str) -> String {
    phase.replace('_', " ")
}

/// Names a step after its service in the cluster, such as `shop_web pre_start 1`.
pub(super) fn step_name(step: &ReleaseStep) -> String {
    format!("{}{}", step.service, step.name.strip_prefix(&step.key).unwrap_or_default())
}

/// Returns what an unfinished step is doing or waiting for.
pub(super) fn progress(step: &ReleaseStep) -> Option<String> {
    // The only task of a `pre_start` command has the name of the service's first replica.
    let task = format!("{}.1: ", step.service);
    let without_task = step.progress.strip_prefix(&task).filter(|_| step.kind == "pre_start");

    match (step.phase.as_str(), without_task.unwrap_or(&step.progress)) {
        (phase @ ("running" | "rolling_back"), "") => Some(phase_text(phase)),
        (_, "") => None,
        ("rolling_back", text) => Some(format!("rolling back: {text}")),
        ("waiting" | "running" | "awaiting_promotion", text) => Some(text.to_owned()),
        _ => None,
    }
}

/// Returns a troubleshooting hint for a stalled service step, or `None` if no such step is running.
pub(super) fn stall_hint(stack: &str, release: &Release) -> Option<String> {
    let step = release.steps.iter().find(|step| step.kind == "service" && step.phase == "running")?;

    Some(format!(
        "still waiting for {0}. See `shoal logs {0}`, also with `--stream health`, or stop the release \
         with `shoal stack cancel {stack}`",
        step.service
    ))
}

/// Returns the last thing that a step has done to the cluster.
pub(super) fn action(release: &Release, step: &ReleaseStep) -> Option<String> {
    let is_changed = || release.changes.iter().any(|change| change.name == step.key);
    let verb = match (step.kind.as_str(), step.phase.as_str()) {
        ("pre_start", "succeeded") => "completed",
        ("remove", "succeeded") => "removed service",
        ("pre_start" | "remove", _) => return None,
        (_, "unchanged") => "unchanged service",
        (_, "rolled_back") => "rolled back service",
        (_, "running" | "succeeded") if step.is_new => "created service",
        ("job", "succeeded") if !is_changed() => "restarted job",
        // A step that is still running may turn out to have changed nothing.
        (_, "awaiting_promotion" | "succeeded") => "changed service",
        _ => return None,
    };
    Some(format!("{verb} {}", step_name(step)))
}

/// Returns the result on one line, without the cause of a failure.
pub(super) fn headline(release: &Release) -> String {
    let result = match release.phase.as_str() {
        "rolled_back" => "failed and was rolled back".to_owned(),
        "partly_rolled_back" => "failed and was only partly rolled back".to_owned(),
        "canceled" => "was canceled".to_owned(),
        "superseded" => "was superseded by a newer release".to_owned(),
        "awaiting_promotion" => {
            let held = release.steps.iter().filter(|step| step.phase == "awaiting_promotion");
            let commands: Vec<_> =
                held.map(|step| format!("`shoal service approve {}`", step.service)).collect();
            format!("awaits promotion: run {} to continue", commands.join(" and "))
        }
        phase => phase_text(phase),
    };
    format!("release {} of {} {result}", release.number, release.stack)
}

/// Returns lines to append to the headline of an unsuccessful release, which say where it left each
/// service.
pub(super) fn aftermath(release: &Release) -> String {
    if release.phase == "superseded" {
        return String::new();
    }

    let services = || release.steps.iter().filter(|step| step.kind == "service");
    let mut groups: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for step in services() {
        groups.entry(position(step)).or_default().push(&step.service);
    }
    let mut lines: Vec<String> =
        groups.iter().map(|(title, names)| format!("{title}: {}", names.join(", "))).collect();

    let ran = release
        .steps
        .iter()
        .filter(|it| matches!(it.kind.as_str(), "pre_start" | "job") && it.phase == "succeeded");
    let ran: Vec<String> = ran.map(step_name).collect();
    if !ran.is_empty() {
        lines.push(format!("Completed, and not undone: {}", ran.join(", ")));
    }
    if !release.unused_volumes.is_empty() {
        lines.push(format!("Unused, and kept with their data: {}", release.unused_volumes.join(", ")));
    }

    let blocked = release.steps.iter().filter(|step| !step.obstacle.is_empty());
    lines.extend(blocked.map(|step| format!("{}: {}.", step.service, step.obstacle)));

    let is_unexplained =
        |step: &ReleaseStep| !step.is_new && step.release == Some(release.number) && step.obstacle.is_empty();
    if release.number > 1 && services().any(is_unexplained) {
        lines.push(format!(
            "Deploy a fix, or run `shoal stack rollback {}` to return to the last successful release.",
            release.stack
        ));
    }
    if lines.is_empty() { String::new() } else { format!("\n\n{}", lines.join("\n")) }
}

fn position(step: &ReleaseStep) -> String {
    match (step.release, step.phase.as_str()) {
        (Some(number), "kept") => format!("Kept on release {number}, not rolled back"),
        (Some(number), "failed") => format!("Failed, and left on release {number}"),
        (Some(number), _) => format!("On release {number}"),
        (None, _) if step.is_new => "Not deployed".to_owned(),
        (None, _) => "On a configuration from outside the history".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(kind: &str, key: &str, phase: &str, release: Option<u32>) -> ReleaseStep {
        ReleaseStep {
            kind: kind.into(),
            name: if kind == "pre_start" { format!("{key} pre_start 1") } else { key.into() },
            key: key.into(),
            service: format!("shop_{key}"),
            phase: phase.into(),
            release,
            ..ReleaseStep::default()
        }
    }

    fn failed(steps: Vec<ReleaseStep>) -> Release {
        Release { stack: "shop".into(), number: 3, phase: "failed".into(), steps, ..Release::default() }
    }

    #[test]
    fn progress_of_a_pre_start_command_names_no_replica() {
        for (kind, expected) in [("pre_start", "preparing"), ("job", "shop_web.1: preparing")] {
            let running = ReleaseStep {
                progress: "shop_web.1: preparing".into(),
                ..step(kind, "web", "running", None)
            };

            assert_eq!(progress(&running).as_deref(), Some(expected));
        }
    }

    #[test]
    fn stall_hint_names_the_service_that_is_being_updated() {
        let hint = |phase| {
            let steps = vec![step("service", "db", "succeeded", None), step("service", "web", phase, None)];
            stall_hint("shop", &failed(steps))
        };

        assert!(hint("running").unwrap().contains("`shoal logs shop_web`"));
        assert_eq!(hint("rolling_back"), None);
    }

    #[test]
    fn failure_names_the_release_of_each_service() {
        let release = failed(vec![
            ReleaseStep { obstacle: "it has newer data".into(), ..step("service", "db", "kept", Some(3)) },
            step("pre_start", "web", "succeeded", None),
            step("service", "web", "rolled_back", Some(2)),
            step("service", "worker", "rolled_back", Some(2)),
            ReleaseStep { is_new: true, ..step("service", "new", "skipped", None) },
        ]);

        let expected = "\n\nKept on release 3, not rolled back: shop_db\n\
                        Not deployed: shop_new\n\
                        On release 2: shop_web, shop_worker\n\
                        Completed, and not undone: shop_web pre_start 1\n\
                        shop_db: it has newer data.";
        assert_eq!(aftermath(&release), expected);
    }

    #[test]
    fn failed_migration_reports_no_change_and_advises_no_rollback() {
        let release = failed(vec![
            step("pre_start", "web", "failed", None),
            step("service", "web", "skipped", Some(2)),
        ]);

        assert_eq!(aftermath(&release), "\n\nOn release 2: shop_web");
        assert_eq!(release.steps.iter().find_map(|step| action(&release, step)), None);
    }
}

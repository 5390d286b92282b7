//! Generates `docs/reference/problems.md`.

use std::fmt::Write as _;

use super::declaration::{Declaration, Severity, Source};
use super::registry::ProblemKind;
use crate::units::format_duration;

const INTRODUCTION: &str = "\
# Problems

<!-- Generated from actors/core/model/src/problems/registry.rs. Do not edit. -->

Shoal keeps one list of [problems](../operations/monitoring.md#problems). `shoal top`, `shoal doctor`,
the dashboard, [notifications](../operations/monitoring.md#get-notified) and the metric `shoal_problems` all
show it. This page lists the kinds of problems by the check under which `shoal doctor` shows them.

A problem is shown at once, and sent to notification targets once it has lasted for the given time.
Targets get critical problems, and with `--all` warnings too. Notices are not sent.

While a node is in maintenance, as during `shoal cluster reboot`, the problems that follow from its
absence are notices. They concern the node's status and networking, its services, and the copies of
its volumes. If a service runs on no other node, they include the missing tasks and failing routes
of all services that share a stack or a network with it. Other problems are sent as usual, and so
are these once the maintenance ends or passes its deadline. Routes, replicas and backups then get
two minutes to recover. A cron job that has failed only because a host shut down is a warning.
";

/// Returns the reference page in Markdown.
#[must_use]
pub fn reference_page() -> String {
    let mut declarations: Vec<_> = ProblemKind::ALL.iter().map(|kind| kind.declaration()).collect();
    declarations.sort_by_key(|declaration| declaration.check);

    let mut page = INTRODUCTION.to_owned();
    for of_check in declarations.chunk_by(|one, other| one.check == other.check) {
        let _ = writeln!(page, "\n## `{}`\n", of_check[0].check);
        page += "| Kind | Severity | Condition | Sent | Remedy |\n|---|---|---|---|---|\n";

        for declaration in of_check {
            let Declaration { name, severity, condition, remedy, .. } = declaration;
            let severity = severity.as_str();
            let sent = sent(declaration);
            let _ = writeln!(page, "| `{name}` | {severity} | {condition} | {sent} | {remedy} |");
        }
    }

    page
}

fn sent(declaration: &Declaration) -> String {
    match declaration.severity {
        _ if declaration.is_event => "At once, as critical".to_owned(),
        _ if declaration.source == Source::Doctor => "No. Only `shoal doctor` shows it".to_owned(),
        Severity::Notice => "No".to_owned(),
        Severity::Critical | Severity::Warning => format!("After {}", format_duration(declaration.delay)),
    }
}

//! The message in which a node sends its problems to the managers.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_model::problems::{Problem, ProblemKind, Severity, Source};
use shoal_model::sanitize_text;

/// Interval at which a node checks itself and reports the result.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of problems in a report: one of each kind, and one for each peer datacenter.
const PROBLEMS_MAX: usize = 64;
/// Maximum length of a cause or an instance.
const TEXT_BYTES_MAX: usize = 320;

/// All current problems of the sender. It replaces the previous report, and cannot name a subject.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProblemReport {
    pub problems: Vec<ReportedProblem>,
}

/// A problem in a report. It has no remedy, so that a worker cannot recommend a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedProblem {
    /// The kind's name. Managers ignore the kinds of later versions.
    pub kind: String,
    pub instance: String,
    pub is_critical: bool,
    pub cause: String,
}

impl ProblemReport {
    /// Creates the report of a node that has found `problems` in itself.
    #[must_use]
    pub fn new(mut problems: Vec<Problem>) -> Self {
        problems.sort();

        let reported = limit(problems.into_iter()).into_iter().map(|problem| ReportedProblem {
            kind: problem.kind.name().to_owned(),
            instance: problem.instance,
            is_critical: problem.severity == Severity::Critical,
            cause: problem.cause,
        });
        Self { problems: reported.collect() }
    }

    /// Returns the problems that a node may report, without their subject.
    pub(crate) fn into_problems(self) -> Vec<Problem> {
        limit(self.problems.into_iter().filter_map(|reported| {
            let problem = Problem::local(ProblemKind::named(&reported.kind)?, reported.cause);
            Some(problem.with_instance(reported.instance).critical_if(reported.is_critical))
        }))
    }
}

/// Keeps the kinds that nodes report, and limits their number and size.
///
/// A node has only the first problem of each kind. Otherwise, a compromised worker could invent new
/// keys, each of which would cause a notification.
fn limit(problems: impl Iterator<Item = Problem>) -> Vec<Problem> {
    let mut kept: Vec<Problem> = Vec::new();

    for problem in problems {
        let instance = match problem.kind.declaration().source {
            Source::Node => String::new(),
            Source::AllManagers => limit_text(&problem.instance),
            Source::State | Source::Metrics | Source::Doctor => continue,
        };
        if !kept.iter().any(|other| other.kind == problem.kind && other.instance == instance) {
            kept.push(Problem { instance, cause: limit_text(&problem.cause), ..problem });
        }
        if kept.len() == PROBLEMS_MAX {
            break;
        }
    }

    kept
}

fn limit_text(text: &str) -> String {
    sanitize_text(&text[..text.floor_char_boundary(TEXT_BYTES_MAX)])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use shoal_model::Timestamp;
    use shoal_model::host::{Disk, DiskSpace};

    use super::*;
    use crate::problems::{
        BackupFacts, Certificate, HostInspections, HostStatus, LostPeer, MemberStatus, Mismatch,
        StateFindings, check,
    };

    fn reported(kind: &str, instance: usize, cause: &str) -> ReportedProblem {
        ReportedProblem {
            kind: kind.into(),
            instance: instance.to_string(),
            is_critical: true,
            cause: cause.into(),
        }
    }

    #[test]
    fn report_is_bounded_and_has_no_control_characters() {
        let cause = "\u{1b}é".repeat(200);
        let problems = (0..200).map(|instance| reported("peer-unreachable", instance, &cause)).collect();

        let problems = ProblemReport { problems }.into_problems();
        assert_eq!(problems.len(), PROBLEMS_MAX);
        assert!(problems.iter().all(|it| it.cause.len() <= TEXT_BYTES_MAX && !it.cause.contains('\u{1b}')));
    }

    #[test]
    fn node_can_report_only_one_problem_of_each_of_its_own_kinds() {
        let kinds = ["node-down", "disk-full", "of-a-later-version", "overlay-failed", "overlay-failed"];
        let problems =
            kinds.iter().enumerate().map(|(instance, kind)| reported(kind, instance, "x")).collect();

        assert_eq!(
            ProblemReport { problems }.into_problems(),
            [Problem::local(ProblemKind::OverlayFailed, "x")]
        );
    }

    #[test]
    fn faults_of_a_node_cause_every_kind_that_nodes_report() {
        let space = DiskSpace { used_bytes: 99, free_bytes: 1, used_inodes: 99, free_inodes: 1 };
        let host = HostStatus {
            forwards_ipv4: Some(false),
            tracked_connections: Some((10, 10)),
            disks: vec![Disk { path: "/".into(), space: Ok(space) }],
            certificates: vec![Certificate { path: "api.pem".into(), expiry: Ok(Timestamp(0)) }],
            corrupt_files: vec!["routes".into()],
        };

        let mut inspections = HostInspections::default();
        inspections.record(None);

        let mut found = BTreeSet::from_iter(inspections.problems(Timestamp(1)).iter().map(|it| it.kind));
        for last_error in [None, Some("no space".to_owned())] {
            let member = MemberStatus {
                is_raft_blocked: true,
                recent_elections: 99,
                state: StateFindings {
                    compared_at: 1,
                    mismatch: Some(Mismatch {
                        index: 1,
                        managers: vec!["m2".into()],
                        tables: ["tasks".to_owned()].into(),
                        is_outvoted: true,
                    }),
                    violation: Some("an index is wrong".into()),
                },
                root_expiry: Some(Timestamp(0)),
                overlay_error: Some("no TUN".into()),
                dns_errors: vec!["in use".into()],
                mesh_warning: Some("IPv6".into()),
                backups: Some(BackupFacts { has_key: true, last_error, ..BackupFacts::default() }),
                lost_peers: vec![LostPeer { name: "east".into(), error: String::new() }],
                ..MemberStatus::default()
            };
            let report = ProblemReport::new(check(Some(&host), Some(&member), Timestamp(1)));
            found.extend(report.into_problems().iter().map(|problem| problem.kind));
        }

        let mut expected = BTreeSet::from_iter(ProblemKind::ALL.iter().copied());
        expected.retain(|kind| matches!(kind.declaration().source, Source::Node | Source::AllManagers));
        assert_eq!(found, expected);
    }

    #[test]
    fn report_has_the_most_severe_problem_of_a_kind() {
        let problem =
            |is_critical| Problem::local(ProblemKind::TlsFileExpiring, "x").critical_if(is_critical);

        let report = ProblemReport::new(vec![problem(false), problem(true)]);
        assert_eq!(report.into_problems(), [problem(true)]);
    }
}

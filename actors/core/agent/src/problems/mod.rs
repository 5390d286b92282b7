//! The checks that are cheap enough for a node to run all the time. It reports their problems to
//! the managers, and `shoal doctor` shows them together with the results of its probes.

mod agreement;
mod elections;
mod facts;
mod inspections;
mod report;

use std::time::Duration;

use shoal_model::Timestamp;
use shoal_model::host::Disk;
use shoal_model::problems::{Problem, ProblemKind};
use shoal_model::units::format_duration;

pub use self::agreement::{Mismatch, StateDigest, StateFindings};
pub use self::elections::Elections;
pub use self::facts::{BackupFacts, Certificate, HostStatus, LostPeer, MemberStatus};
pub use self::inspections::HostInspections;
pub use self::report::{CHECK_INTERVAL, ProblemReport, ReportedProblem};

/// Time after which a due renewal counts as failed. A node retries about every 30 s.
const RENEWAL_GRACE: Duration = Duration::from_secs(120);
const EXPIRY_WARNING: Duration = Duration::from_secs(30 * 86_400);
/// Backups that are older than this are reported even if automatic backups are turned off.
const MANUAL_BACKUP_AGE_MAX: Duration = Duration::from_secs(7 * 86_400);
/// Number of intervals after which the last automatic backup is overdue.
const BACKUP_INTERVALS_MAX: u32 = 3;
/// Time after which the first automatic backup is overdue. It starts as soon as there is a key.
const FIRST_BACKUP_TIME_MAX: Duration = Duration::from_secs(600);
/// Number of recent elections that is still normal, for example during an upgrade.
const ELECTIONS_MAX: usize = 3;

/// Returns the problems of a node. `host` is `None` if it could not be inspected, and `member`
/// outside a cluster.
#[must_use]
pub fn check(host: Option<&HostStatus>, member: Option<&MemberStatus>, now: Timestamp) -> Vec<Problem> {
    let mut found = Vec::new();

    if let Some(host) = host {
        found.extend(of_kernel(host));
        found.extend(of_files(host, now));
    }

    if let Some(member) = member {
        found.extend(of_raft(member));
        found.extend(member.state.problems());
        found.extend(of_networking(member));
        found.extend(of_certificates(member, now));
        found.extend(member.backups.as_ref().and_then(|backups| of_backups(backups, now)));
        found.extend(member.lost_peers.iter().map(of_peer));
    }

    found
}

fn of_kernel(host: &HostStatus) -> Vec<Problem> {
    let mut found = Vec::new();

    if host.forwards_ipv4 == Some(false) {
        let cause = "IP forwarding is off, so containers cannot reach other hosts";
        found.push(Problem::local(ProblemKind::IpForwardingOff, cause));
    }

    if let Some((count, limit)) = host.tracked_connections
        && limit > 0
        && count >= limit - limit / 10
    {
        let cause = format!(
            "the connection tracking table has {count} of {limit} entries, and drops new connections when full"
        );
        let remedy = format!("Run `sysctl -w net.netfilter.nf_conntrack_max={}`", limit.saturating_mul(2));
        found.push(Problem::local(ProblemKind::ConntrackFull, cause).with_remedy(remedy));
    }

    found
}

fn of_files(host: &HostStatus, now: Timestamp) -> Vec<Problem> {
    let mut found: Vec<_> = host.disks.iter().flat_map(Disk::problems).collect();

    for file in &host.corrupt_files {
        let cause = format!("{file} is a corrupt cache that was rebuilt");
        found.push(Problem::local(ProblemKind::CorruptCache, cause));
    }

    for Certificate { path, expiry } in &host.certificates {
        match expiry {
            Ok(expiry) => found.extend(of_expiry(ProblemKind::TlsFileExpiring, path, *expiry, now)),
            Err(error) => found.push(Problem::local(ProblemKind::TlsFileExpiring, error).critical_if(true)),
        }
    }

    found
}

fn of_raft(member: &MemberStatus) -> Vec<Problem> {
    let mut found = Vec::new();

    if member.is_raft_blocked {
        let cause = "writes to the cluster state are waiting for disk space";
        found.push(Problem::local(ProblemKind::RaftBlocked, cause));
    }

    if member.recent_elections > ELECTIONS_MAX {
        let window = format_duration(Elections::WINDOW);
        let cause = format!("the managers have held {} elections in {window}", member.recent_elections);
        found.push(Problem::local(ProblemKind::FrequentElections, cause));
    }

    found
}

fn of_networking(member: &MemberStatus) -> Vec<Problem> {
    let mut found = Vec::new();

    for error in &member.port_errors {
        let cause = format!("cannot serve {} of {}: {}", error.ports(), error.service, error.cause);
        let remedy = format!(
            "If a program uses the port (ss -lntup sport = :{}), stop it or publish another port",
            error.port
        );
        found.push(Problem::local(ProblemKind::PortUnavailable, cause).critical_if(true).with_remedy(remedy));
    }

    found.extend(member.overlay_error.iter().map(|error| Problem::local(ProblemKind::OverlayFailed, error)));
    found.extend(member.dns_errors.iter().map(|error| Problem::local(ProblemKind::DnsFailed, error)));
    found.extend(member.mesh_warning.iter().map(|text| Problem::local(ProblemKind::ClientsRefused, text)));

    found
}

fn of_certificates(member: &MemberStatus, now: Timestamp) -> Vec<Problem> {
    let mut found = Vec::new();

    if let Some(expiry) = member.root_expiry {
        found.extend(of_expiry(ProblemKind::CaExpiring, "the cluster's CA", expiry, now));
    }

    if member.certificate_expiry <= now {
        found.push(Problem::local(ProblemKind::NodeCertificateOverdue, "the node certificate has expired"));
    } else if member.certificate_renewal.plus(RENEWAL_GRACE) <= now {
        let left = format_duration(member.certificate_expiry.since(now));
        let cause = format!("the node certificate was not renewed on time, and expires in {left}");
        found.push(Problem::local(ProblemKind::NodeCertificateOverdue, cause));
    }

    found
}

fn of_expiry(kind: ProblemKind, name: &str, expiry: Timestamp, now: Timestamp) -> Option<Problem> {
    if expiry <= now {
        return Some(Problem::local(kind, format!("{name} has expired")).critical_if(true));
    }

    let left = expiry.since(now);
    (left < EXPIRY_WARNING)
        .then(|| Problem::local(kind, format!("{name} expires in {}", format_duration(left))))
}

fn of_backups(backups: &BackupFacts, now: Timestamp) -> Option<Problem> {
    // A missing key is a problem of the cluster.
    if !backups.has_key {
        return None;
    }

    if let Some(error) = &backups.last_error {
        let directory = &backups.directory;
        let remedy =
            format!("Make {directory} writable and free space in it, then run `shoal cluster backup create`");
        let cause = format!("the last backup failed: {error}");
        return Some(Problem::local(ProblemKind::BackupFailed, cause).with_remedy(remedy));
    }

    let age = backups.last_success.map(|at| now.since(at));
    match backups.interval {
        None if age.is_none_or(|age| age > MANUAL_BACKUP_AGE_MAX) => {
            let cause = format!("automatic backups are off, and {}", backups.summary(now));
            let remedy =
                "Set backup-interval in the daemon's configuration, or run `shoal cluster backup create`";
            Some(Problem::local(ProblemKind::BackupOverdue, cause).with_remedy(remedy))
        }
        Some(interval) if age > Some(interval.saturating_mul(BACKUP_INTERVALS_MAX)) => {
            Some(Problem::local(ProblemKind::BackupOverdue, backups.summary(now)))
        }
        // An attempt that hangs has no error.
        Some(_) if age.is_none() && backups.time_with_key > FIRST_BACKUP_TIME_MAX => {
            let time = format_duration(backups.time_with_key);
            let cause = format!("the first backup in {} has not finished after {time}", backups.directory);
            Some(Problem::local(ProblemKind::BackupOverdue, cause))
        }
        _ => None,
    }
}

fn of_peer(LostPeer { name, error }: &LostPeer) -> Problem {
    let separator = if error.is_empty() { "" } else { ": " };
    let cause = format!("the peer datacenter {name} does not respond{separator}{error}");
    Problem::local(ProblemKind::PeerUnreachable, cause).with_instance(name)
}

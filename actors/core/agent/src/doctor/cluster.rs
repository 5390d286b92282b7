//! Checks of the node's membership, its peers, certificates and backups.

use std::time::Duration;

use shoal_model::units::format_duration;
use shoal_model::{GATEWAY_BRIDGE, Pool};

use super::{
    BlockedPath, Check, Finding, MemberFacts, Membership, NodeFacts, PeerFacts, Reachability, Status,
};

const CLOCK_WARNING: Duration = Duration::from_secs(2);
const CLOCK_ERROR: Duration = Duration::from_secs(300);

const REJOIN: &str = "Run `shoal cluster leave --force`, then join again with a token";
const NOT_A_MEMBER: &str = "the node is not an active member of a cluster";

pub(super) fn membership(mut check: Check, facts: &NodeFacts) -> Vec<Finding> {
    match &facts.membership {
        Membership::Inactive => return check.or_skipped("the node is not in a cluster"),
        Membership::Member(member) => return quorum(check, member),
        Membership::Pending(reason) => check.fail(
            with_cause("the node has not finished starting or joining", reason),
            "If this persists, read the daemon's log (journalctl -u shoal-node)",
        ),
        Membership::Locked => check.fail("the manager is locked", "Run `shoal cluster unlock`"),
        Membership::Invalid(reason) => check.fail(with_cause("the membership is invalid", reason), REJOIN),
    }
    check.into_problems()
}

fn with_cause(problem: &str, cause: &str) -> String {
    if cause.is_empty() { problem.to_owned() } else { format!("{problem}: {cause}") }
}

fn quorum(mut check: Check, member: &MemberFacts) -> Vec<Finding> {
    let managers = member.managers;
    match &member.leader {
        Ok(leader) => {
            let role = if member.is_manager { "manager" } else { "worker" };
            check.or_ok(format!("{role}, connected to the leader {leader}"))
        }
        Err(error) => {
            let restore = format!(
                "Start or reconnect managers: a leader needs {} of {managers}. If they are lost, see \
                 operations/disaster-recovery.md in the documentation",
                managers / 2 + 1
            );
            let (cause, remedy) = match member.blocked_path {
                Some(path @ BlockedPath::Outbound { .. }) => {
                    (path.cause(), format!("{}. {restore}", path.remedy()))
                }
                _ => (error.clone(), restore),
            };

            check.fail(with_cause("the node has no connection to a leader", &cause), remedy);
            check.into_problems()
        }
    }
}

pub(super) fn networking(mut check: Check, facts: &NodeFacts) -> Vec<Finding> {
    let Some(member) = facts.member() else { return check.or_skipped(NOT_A_MEMBER) };
    let host = facts.host.as_ref().ok();
    let has_other_hosts = member.peers.iter().any(|peer| !peer.addr.ip().is_loopback());
    if has_other_hosts && host.is_some_and(|host| host.engine.is_some() && !host.is_root) {
        check.fail(
            "the daemon does not run as root, so it has no overlay networks, its published ports do not \
             reach other nodes, and DOCKER-USER rules do not apply to them",
            "Run the daemon as root",
        );
    }
    for (local, Pool { subnet: taken, .. }) in host.iter().flat_map(|host| &host.engine_pools) {
        for (name, Pool { subnet, .. }) in &facts.overlays {
            // Containers have an interface in the gateway bridge. Other networks only conflict in the engine.
            if subnet == taken
                || local == GATEWAY_BRIDGE && (subnet.contains(taken) || taken.contains(subnet))
            {
                check.warn(
                    format!(
                        "containers in network {name} cannot start on this node, because its subnet \
                         {subnet} overlaps {taken} of the engine's network {local}"
                    ),
                    format!("Create {name} or {local} again with another --subnet"),
                );
            }
        }
    }
    check.or_ok("published ports, overlay networks and DNS report no errors")
}

pub(super) fn connectivity(mut check: Check, facts: &NodeFacts) -> Vec<Finding> {
    // The probes of the peers already show the outbound direction.
    if let Some(path @ BlockedPath::Inbound { .. }) = facts.member().and_then(|member| member.blocked_path) {
        check.fail(path.cause(), path.remedy());
    }

    let peers = facts.peers();
    let mut slowest = None;
    for PeerFacts { name, addr, reachability, .. } in peers {
        match reachability {
            Reachability::Reachable { round_trip, .. } => slowest = slowest.max(Some(*round_trip)),
            Reachability::SmallPacketsOnly => check.fail(
                format!("{name} ({addr}) responds only to small requests"),
                "Check the MTU and the packet loss between the nodes",
            ),
            Reachability::Unreachable(error) => check.fail(
                format!("cannot reach {name} ({addr}): {error}"),
                format!(
                    "Start that node, or allow UDP port {} in both directions in every firewall. If it is \
                     behind NAT, forward that port and set --advertise. If it is gone, run `shoal node rm`",
                    addr.port()
                ),
            ),
        }
    }
    match slowest {
        Some(time) => check.or_ok(format!(
            "{0} of {0} other nodes respond, the slowest in {1:.1} ms",
            peers.len(),
            time.as_secs_f64() * 1e3
        )),
        None => check.or_skipped("there are no other nodes"),
    }
}

pub(super) fn clock(mut check: Check, peers: &[PeerFacts]) -> Vec<Finding> {
    let mut is_compared = false;
    for peer in peers {
        let Reachability::Reachable { round_trip, clock_offset_ms: Some(offset) } = peer.reachability else {
            continue;
        };
        is_compared = true;
        let difference = Duration::from_millis(offset.unsigned_abs());
        // A slow response must not look like a wrong clock.
        let certain = difference.saturating_sub(round_trip / 2);
        if certain >= CLOCK_WARNING {
            let direction = if offset > 0 { "ahead of" } else { "behind" };
            check.report(
                if certain >= CLOCK_ERROR { Status::Error } else { Status::Warning },
                format!(
                    "the clock of {} is {} {direction} this node's",
                    peer.name,
                    format_duration(difference)
                ),
                "Turn on time synchronization on both nodes (timedatectl set-ntp true)",
            );
        }
    }
    if is_compared {
        check.or_ok(format!("within {} of the other nodes", format_duration(CLOCK_WARNING)))
    } else {
        check.or_skipped("no other node has reported its time")
    }
}

pub(super) fn certificates(check: Check, facts: &NodeFacts) -> Vec<Finding> {
    let Some(member) = facts.member() else { return check.or_skipped(NOT_A_MEMBER) };

    let left = format_duration(member.status.certificate_expiry.since(facts.now));
    check.or_ok(format!("the node certificate expires in {left}"))
}

pub(super) fn backups(check: Check, facts: &NodeFacts) -> Vec<Finding> {
    let Some(backups) = facts.member().and_then(|member| member.status.backups.as_ref()) else {
        return check.or_skipped("only managers take backups");
    };

    let summary = backups.summary(facts.now);
    if backups.last_success.is_some() { check.or_ok(summary) } else { check.or_skipped(summary) }
}

//! Checks of the engine, the kernel, MTUs and disks.

use shoal_model::GATEWAY_BRIDGE;
use shoal_model::units::format_size;

use super::{Check, Disk, EngineDetails, Finding, HostFacts, MemberFacts, PeerFacts, Reachability, Status};

const ENGINE_VERSION_MIN: (u32, u32) = (20, 10);
const ENGINE_MAJOR_TESTED: u32 = 28;
/// The smallest UDP payload that a path must carry for QUIC (RFC 9000, section 14).
const QUIC_PAYLOAD_MIN: u32 = 1_200;
const DISK_WARNING_PERCENT: u8 = 90;
const DISK_ERROR_PERCENT: u8 = 98;

/// Returns the names of the task containers that neither a known node nor the engine's Swarm manages.
pub(super) fn abandoned_tasks<'a>(host: &'a HostFacts, member: Option<&MemberFacts>) -> Vec<&'a str> {
    let (Some(member), Some(Ok(engine))) = (member, &host.engine) else { return Vec::new() };
    let is_managed =
        |node: &str| node == engine.swarm.node_id || node.parse().is_ok_and(|id| member.nodes.contains(&id));
    host.tasks.iter().filter(|task| !is_managed(&task.node)).map(|task| task.name.as_str()).collect()
}

pub(super) fn engine(
    engine: Option<&Result<EngineDetails, String>>,
    abandoned_tasks: &[&str],
) -> Vec<Finding> {
    let mut check = Check::new("engine");
    let details = match engine {
        None => return check.or_skipped("tasks run as plain processes"),
        Some(Ok(details)) => details,
        Some(Err(error)) => {
            check.fail(
                format!("the container engine does not respond: {error}"),
                "Start Docker (systemctl start docker). If it is running, restart containerd and Docker",
            );
            return check.problems;
        }
    };
    let version = &details.server_version;
    let mut numbers = version.split('.').map(|number| number.parse::<u32>().ok());
    let numbers = numbers.next().flatten().zip(numbers.next().flatten());
    if numbers.is_some_and(|numbers| numbers < ENGINE_VERSION_MIN) {
        check.fail(
            format!("Docker Engine {version} is not supported"),
            "Upgrade to Docker Engine 20.10 or later",
        );
    }
    if !matches!(details.swarm.local_node_state.as_str(), "" | "inactive") {
        check.warn(
            "the engine is also a member of a Docker Swarm, whose ports and names can clash with Shoal's",
            "When the migration is complete, run `docker swarm leave --force` against the engine",
        );
    }
    if !abandoned_tasks.is_empty() {
        check.warn(
            format!("no node of this cluster manages these task containers: {}", abandoned_tasks.join(", ")),
            "If an earlier node on this host left them, remove them from the engine with `docker rm --force`",
        );
    }
    let is_untested = numbers.is_some_and(|(major, _)| major > ENGINE_MAJOR_TESTED);
    check.or_ok(format!(
        "Docker Engine {version}{}",
        if is_untested { " (newer than the tested versions)" } else { "" }
    ))
}

pub(super) fn kernel(host: &HostFacts) -> Vec<Finding> {
    let mut check = Check::new("kernel");
    let mut summary = format!("Linux {}", host.kernel.release);
    if host.engine.is_some() {
        if let (true, Err(error)) = (host.is_root, &host.kernel.tun) {
            check.fail(
                format!("overlay networks need /dev/net/tun: {error}"),
                "Load the module (modprobe tun), and allow the daemon to open the device",
            );
        }
        if host.kernel.forwards_ipv4 == Some(false) {
            check.fail(
                "IP forwarding is off, so containers cannot reach other hosts",
                "Run `sysctl -w net.ipv4.ip_forward=1`, and remove the setting that turns it off from /etc/sysctl.d",
            );
        }
    }
    if let Some(Ok(engine)) = &host.engine {
        for (is_supported, controller) in [(engine.memory_limit, "memory"), (engine.cpu_cfs_quota, "cpu")] {
            if !is_supported {
                check.warn(
                    format!("the {controller} cgroup controller is unavailable, so {controller} limits have no effect"),
                    format!("Enable the {controller} controller in the kernel's configuration or command line"),
                );
            }
        }
        summary = format!("{summary}, cgroup v{}", engine.cgroup_version);
    }
    if let Some((count, limit)) = host.kernel.tracked_connections
        && limit > 0
        && count >= limit - limit / 10
    {
        check.warn(
            format!("the connection tracking table has {count} of {limit} entries, and drops new connections when full"),
            format!("Run `sysctl -w net.netfilter.nf_conntrack_max={}`", limit.saturating_mul(2)),
        );
    }
    check.or_ok(summary)
}

pub(super) fn mtu(host: &HostFacts, peers: &[PeerFacts]) -> Vec<Finding> {
    let mut check = Check::new("mtu");
    for PeerFacts { name, addr, route_mtu, reachability } in peers {
        let needed = QUIC_PAYLOAD_MIN + if addr.is_ipv4() { 28 } else { 48 };
        let remedy = format!("Raise the MTU of every link between the nodes to at least {needed}");
        if let Some(mtu) = route_mtu.filter(|mtu| *mtu < needed) {
            check.fail(format!("the route to {name} ({addr}) has the MTU {mtu}"), remedy);
        } else if matches!(reachability, Reachability::SmallPacketsOnly) {
            check.fail(format!("small packets reach {name} ({addr}), but large ones are lost"), remedy);
        }
    }
    let Some(uplink) = host.uplink_mtu else { return check.or_skipped("the host has no default route") };
    for bridge in host.bridges.iter().filter(|bridge| bridge.mtu > uplink) {
        let remedy = if bridge.name == GATEWAY_BRIDGE {
            format!(
                "Drain the node, and create the engine's network {GATEWAY_BRIDGE} again with its current \
                 options and `--opt com.docker.network.driver.mtu={uplink}`"
            )
        } else {
            format!("Set \"mtu\": {uplink} in /etc/docker/daemon.json and restart Docker")
        };
        check.warn(
            format!(
                "the bridge {} has the MTU {}, but the default route has {uplink}, so connections from containers \
                 to external hosts can stall",
                bridge.name, bridge.mtu
            ),
            remedy,
        );
    }
    check.or_ok(format!("{uplink} on the default route"))
}

pub(super) fn disks(disks: &[Disk]) -> Vec<Finding> {
    let mut check = Check::new("disk");
    let status = |percent| match percent {
        DISK_ERROR_PERCENT.. => Some(Status::Error),
        DISK_WARNING_PERCENT.. => Some(Status::Warning),
        _ => None,
    };
    let (mut summaries, mut is_measured) = (Vec::new(), false);
    for Disk { path, space } in disks {
        let space = match space {
            Ok(space) => space,
            // The engine may run in a virtual machine, or the user may lack permission.
            Err(error) => {
                summaries.push(format!("failed to measure {path}: {error}"));
                continue;
            }
        };
        is_measured = true;
        let (used, inodes) = (space.used_percent(), space.used_inodes_percent());
        let summary = format!("{path} is {used}% full ({} free)", format_size(space.free_bytes as f64));
        if let Some(status) = status(used) {
            let remedy = "Free space or enlarge the disk. `docker system df` shows what the engine uses";
            check.report(status, &summary, remedy);
        }
        if let Some(status) = status(inodes) {
            let remedy = format!("Delete unneeded files. `du --inodes -x {path}` shows where they are");
            check.report(status, format!("{path} uses {inodes}% of its inodes"), remedy);
        }
        summaries.push(summary);
    }
    if is_measured { check.or_ok(summaries.join(", ")) } else { check.or_skipped(summaries.join(", ")) }
}

//! Checks of the engine, the kernel, MTUs and disks.

use shoal_model::GATEWAY_BRIDGE;
use shoal_model::host::{Disk, Fault, engine_faults, engine_version};

use super::{Check, EngineDetails, Finding, HostFacts, MemberFacts, PeerFacts, Reachability};

const ENGINE_MAJOR_TESTED: u32 = 28;
/// The smallest UDP payload that a path must carry for QUIC (RFC 9000, section 14).
const QUIC_PAYLOAD_MIN: u32 = 1_200;

/// Returns the names of the task containers that neither a known node nor the engine's Swarm manages.
pub(super) fn abandoned_tasks<'a>(host: &'a HostFacts, member: Option<&MemberFacts>) -> Vec<&'a str> {
    let (Some(member), Some(Ok(engine))) = (member, &host.engine) else { return Vec::new() };
    let is_managed =
        |node: &str| node == engine.swarm.node_id || node.parse().is_ok_and(|id| member.nodes.contains(&id));
    host.tasks.iter().filter(|task| !is_managed(&task.node)).map(|task| task.name.as_str()).collect()
}

pub(super) fn engine(
    mut check: Check,
    engine: Option<&Result<EngineDetails, String>>,
    abandoned_tasks: &[&str],
) -> Vec<Finding> {
    let details = match engine {
        None => return check.or_skipped("tasks run as plain processes"),
        Some(Ok(details)) => details,
        Some(Err(error)) => {
            check.add(Fault::engine_down(error));
            return check.problems;
        }
    };
    let version = &details.server_version;
    for fault in engine_faults(version, &details.swarm.local_node_state) {
        check.add(fault);
    }
    if !abandoned_tasks.is_empty() {
        check.warn(
            format!("no node of this cluster manages these task containers: {}", abandoned_tasks.join(", ")),
            "If an earlier node on this host left them, remove them from the engine with `docker rm --force`",
        );
    }
    let is_untested = engine_version(version).is_some_and(|(major, _)| major > ENGINE_MAJOR_TESTED);
    check.or_ok(format!(
        "Docker Engine {version}{}",
        if is_untested { " (newer than the tested versions)" } else { "" }
    ))
}

pub(super) fn kernel(mut check: Check, host: &HostFacts) -> Vec<Finding> {
    let mut summary = format!("Linux {}", host.kernel.release);
    if let (true, Err(error)) = (host.has_kernel_data_path(), &host.kernel.tun) {
        check.fail(
            format!("overlay networks need /dev/net/tun: {error}"),
            "Load the module (modprobe tun), and allow the daemon to open the device",
        );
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
    check.or_ok(summary)
}

pub(super) fn mtu(mut check: Check, host: &HostFacts, peers: &[PeerFacts]) -> Vec<Finding> {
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

pub(super) fn disks(check: Check, disks: &[Disk]) -> Vec<Finding> {
    let summary = Vec::from_iter(disks.iter().map(Disk::summary)).join(", ");
    if disks.iter().any(|disk| disk.space.is_ok()) { check.or_ok(summary) } else { check.or_skipped(summary) }
}

//! Detects container features that a plain process cannot provide, so that they are rejected rather
//! than silently ignored.

use shoal_model::labels::HostAccess;
use shoal_model::{EngineNetwork, PortMode, Privileges, Task};

/// Returns the names of the unsupported features that `task` uses.
pub(crate) fn unsupported_features(task: &Task) -> Vec<&'static str> {
    let container = &task.spec.container;
    // A disabled health check needs no support. Neither does one inherited from the image, because
    // the image is ignored.
    let checks = container.healthcheck.as_ref().is_some_and(|check| {
        !check.test.is_empty() && check.test.first().map(String::as_str) != Some("NONE")
    });
    // A process binds its port directly, so a host-mode port is unsupported only if its published
    // and target ports differ.
    let maps_ports = task.ports.iter().any(|port| {
        port.mode == PortMode::Host && port.published_port != 0 && port.published_port != port.target_port
    });
    // A process always uses the host's network.
    let has_own_network = task.spec.engine_network.is_some_and(|network| network != EngineNetwork::Host);
    let requested = [
        ("secrets and configs", !container.grants.is_empty()),
        ("privileges", container.privileges != Privileges::default()),
        (
            "host access",
            HostAccess::from_labels(&container.labels).is_ok_and(|it| !it.required_permissions().is_empty()),
        ),
        ("confinement to a tenant", task.spec.confinement.is_some()),
        ("oom score", container.oom_score_adj != 0),
        ("network isolation", has_own_network),
        ("the network of another service", task.spec.network_owner.is_some()),
        ("mounts", !container.mounts.is_empty()),
        ("port mapping", maps_ports),
        ("hostname", !container.hostname.is_empty()),
        ("groups", !container.groups.is_empty()),
        ("tty", container.tty),
        ("open stdin", container.open_stdin),
        ("read-only root", container.read_only),
        ("hosts", !container.hosts.is_empty()),
        ("dns", has_dns(task)),
        ("healthcheck", checks),
        ("sysctls", !container.sysctls.is_empty()),
        ("capabilities", !container.cap_add.is_empty() || !container.cap_drop.is_empty()),
        ("ulimits", !container.ulimits.is_empty()),
        ("log driver", task.spec.log_driver.is_some()),
    ];
    requested.into_iter().filter_map(|(name, requested)| requested.then_some(name)).collect()
}

fn has_dns(task: &Task) -> bool {
    let container = &task.spec.container;
    [&container.dns_nameservers, &container.dns_search, &container.dns_options]
        .iter()
        .any(|list| !list.is_empty())
}

//! The keys of a service that have no equivalent in a cluster.

use super::error::Result;
use super::fields::{At, Fields};
use super::project::Context;

pub(super) const NO_EFFECT: &str = "this has no effect in a cluster";

/// Keys for local runs. They are ignored without a warning.
const LOCAL_ONLY: [&str; 6] =
    ["attach", "develop", "expose", "profiles", "pull_policy", "pull_refresh_after"];
/// Keys that only the Compose dialect converts.
const COMPOSE_ONLY: [&str; 4] = ["container_name", "cpu_period", "cpu_quota", "links"];
/// Keys that tune one host. An application works without them, so they only cause a warning.
const TUNING: [&str; 12] = [
    "blkio_config",
    "cgroup_parent",
    "cpu_count",
    "cpu_percent",
    "cpu_rt_period",
    "cpu_rt_runtime",
    "cpu_shares",
    "cpuset",
    "mem_swappiness",
    "memswap_limit",
    "oom_kill_disable",
    "storage_opt",
];
/// Keys that an application can depend on, but that `docker stack deploy` ignores, with their
/// alternatives.
const IGNORED_BY_STACKS: [(&str, &str); 9] = [
    ("cgroup", "set default-cgroupns-mode in the nodes' daemon.json"),
    ("cgroupns_mode", "set default-cgroupns-mode in the nodes' daemon.json"),
    ("device_cgroup_rules", "list the devices under devices"),
    ("domainname", "write the full name in hostname"),
    ("external_links", "join an external network, and use the other service's name"),
    ("mac_address", "remove it, or use `network_mode: host`"),
    ("runtime", "use gpus for a GPU, or set default-runtime in the nodes' daemon.json"),
    ("userns_mode", "set userns-remap in the nodes' daemon.json"),
    ("uts", "use `hostname: \"{{.Node.Hostname}}\"`"),
];
/// Keys that both dialects reject, with their alternatives.
const REJECTED: [(&str, &str); 7] = [
    ("credential_spec", "use a secret"),
    ("models", "run the model server as a service"),
    ("post_start", "use pre_start, or run the command in the entrypoint"),
    ("pre_stop", "handle the stop signal in the entrypoint"),
    ("provider", "create the resource separately, and pass its address in environment"),
    ("volumes_from", "mount the same named volumes in both services"),
    ("volume_driver", "set driver in the top-level volumes"),
];

pub(super) fn problem(alternative: &str) -> String {
    format!("this is not supported in a cluster: {alternative}")
}

/// Takes these keys from a service, and reports them.
pub(super) fn check(context: &mut Context<'_>, fields: &mut Fields<'_>) -> Result<()> {
    for key in LOCAL_ONLY {
        let _ = fields.take(key);
    }
    for key in COMPOSE_ONLY {
        if let Some(at) = fields.take(key).filter(|_| !context.dialect.is_compose()) {
            context.warn(&at, NO_EFFECT);
        }
    }
    for key in TUNING {
        if let Some(at) = fields.take(key) {
            context.warn(&at, NO_EFFECT);
        }
    }
    for (key, alternative) in IGNORED_BY_STACKS {
        match fields.take(key) {
            Some(at) if is_default(key, &at) => context.warn(&at, NO_EFFECT),
            Some(at) => context.unsupported(&at, NO_EFFECT, alternative),
            None => {}
        }
    }
    for (key, alternative) in REJECTED {
        if let Some(at) = fields.take(key).filter(|at| !at.is_empty()) {
            return Err(at.error(problem(alternative)));
        }
    }
    Ok(())
}

/// Returns whether a value is the engine's default.
fn is_default(key: &str, at: &At<'_>) -> bool {
    let Ok(values) = at.texts() else { return false };
    values.iter().all(|value| match (key, value.as_str()) {
        (_, "") | ("runtime", "runc") | ("userns_mode", "host") | ("cgroup", "private") => true,
        ("external_links", link) => link.split_once(':').is_none_or(|(name, alias)| name == alias),
        _ => false,
    })
}

//! Parses the untrusted `NAME=VALUE` lines that `host.sh` prints.

use std::collections::BTreeMap;

use serde_json::Value;
use shoal_api_types::v1::Diagnosis;
use shoal_api_types::{SystemInfo, SystemVersion};

use crate::objects::decode;
use crate::output::sanitize;

const VALUE_CHARS_MAX: usize = 100;

/// The properties of a host. A string is empty if its value is unknown or does not apply.
#[derive(Debug, Clone, Default)]
pub(super) struct Facts {
    pub(super) hostname: String,
    /// The architecture, as `uname -m` prints it.
    pub(super) machine: String,
    pub(super) glibc: String,
    /// The `ID` in `/etc/os-release`.
    pub(super) distribution: String,
    pub(super) has_systemd: bool,
    /// The package format: `deb` or `rpm`.
    pub(super) format: String,
    /// The address to advertise.
    pub(super) address: String,
    /// The active firewall: `ufw` or `firewalld`.
    pub(super) firewall: String,
    /// The SSH user, if it is neither root nor in the `docker` group.
    pub(super) user: String,
    /// Docker's version. `None` if it is not installed, and empty if it does not respond.
    pub(super) engine: Option<String>,
    pub(super) is_in_swarm: bool,
    /// The version of the installed programs. Empty if their installation was interrupted.
    pub(super) installed: String,
    /// The version of the running daemon.
    pub(super) running: String,
    /// Whether the data directory is that of a cluster member.
    pub(super) has_identity: bool,
    /// The daemon's `LocalNodeState`.
    pub(super) state: String,
    pub(super) node_id: String,
    pub(super) is_manager: bool,
    /// Whether `shoal doctor` has run, and its `cluster` check has found no error.
    pub(super) has_leader: bool,
    /// Whether the daemon's unit is enabled.
    pub(super) starts_at_boot: bool,
    /// An identifier that changes with each boot.
    pub(super) boot: String,
    /// The boot in which an unfinished `cluster reboot` has requested a reboot.
    pub(super) recorded_boot: String,
    /// Whether the command of a `cluster reboot --run` is running.
    pub(super) is_command_running: bool,
    /// Why systemd has rejected a reboot.
    pub(super) reboot_error: String,
    /// The directory in which an uninstallation has left the replicas of earlier nodes.
    pub(super) kept_replicas: String,
}

impl Facts {
    /// Ignores unknown lines, such as the messages of a login script.
    pub(super) fn parse(output: &str) -> Self {
        let values: BTreeMap<&str, &str> = output.lines().filter_map(|line| line.split_once('=')).collect();
        let raw = |name: &'static str| values.get(name).copied().unwrap_or_default();
        let text = |name: &'static str| clean(raw(name));
        let info: SystemInfo = serde_json::from_str(raw("info")).unwrap_or_default();
        let version: Value = serde_json::from_str(raw("version")).unwrap_or_default();
        let server: SystemVersion = decode(&version["Server"]).unwrap_or_default();
        let diagnosis: Diagnosis = serde_json::from_str(raw("doctor")).unwrap_or_default();
        let mut findings = diagnosis.nodes.iter().flat_map(|node| &node.findings);
        Self {
            hostname: text("hostname"),
            machine: text("machine"),
            glibc: text("glibc"),
            distribution: text("distribution"),
            has_systemd: values.contains_key("systemd"),
            format: text("format"),
            address: text("address"),
            firewall: text("firewall"),
            user: text("user"),
            engine: values.get("engine").copied().map(clean),
            is_in_swarm: !matches!(raw("swarm"), "" | "inactive"),
            installed: text("installed"),
            running: clean(server.component("Shoal").unwrap_or_default()),
            has_identity: values.contains_key("identity"),
            state: clean(info.node_state()),
            node_id: clean(info.node_id()),
            is_manager: info.is_manager(),
            starts_at_boot: values.contains_key("enabled"),
            boot: text("boot"),
            recorded_boot: text("recorded_boot"),
            is_command_running: values.contains_key("command_running"),
            reboot_error: text("reboot_error"),
            kept_replicas: text("kept_replicas"),
            // The most severe finding of a check is its first one.
            has_leader: findings.find(|it| it.check == "cluster").is_some_and(|it| it.status != "error"),
        }
    }
}

fn clean(value: &str) -> String {
    sanitize(value).trim().chars().take(VALUE_CHARS_MAX).collect()
}

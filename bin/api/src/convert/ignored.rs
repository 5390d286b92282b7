//! Finds the settings of a service that Swarm accepts although they have no effect. They get a
//! warning, because an error would reject specs that work in Swarm.
//!
//! A setting with which Swarm cannot run any task is not handled here, and is rejected.

use serde_json::Value;
use shoal_api_types::{ContainerSpec, Mount, NetworkTarget, Placement, Privileges, ServiceSpec, TaskSpec};
use shoal_model::Preference;
use shoal_model::constraint::{Attribute, Constraint};

use super::validate;
use crate::http::decode::is_neutral;

/// Maximum number of warnings. Each item of a list can cause one.
const WARNINGS_MAX: usize = 32;
/// The bits of a file mode, including the setuid, setgid and sticky bits.
const MODE_BITS: u32 = 0o7777;
const TASK: &str = "Spec.TaskTemplate";
const CONTAINER: &str = "Spec.TaskTemplate.ContainerSpec";

/// Removes the settings without effect that the model cannot hold. Returns a warning for each of
/// them, and for those that stay.
pub(super) fn remove(spec: &mut ServiceSpec) -> Vec<String> {
    let mut found = Warnings::default();
    if spec.rollback_config.as_ref().and_then(|it| it.failure_action.as_deref()) == Some("rollback") {
        found.add("Spec.RollbackConfig", "FailureAction", "a rollback that fails is paused");
    }
    found.aliases("Spec", &mut spec.networks);
    let ports = spec.endpoint_spec.iter_mut().flat_map(|it| it.ports.iter_mut().flatten());
    for (at, port) in ports.enumerate() {
        let path = format!("Spec.EndpointSpec.Ports.{at}");
        found.unknown(&path, "Protocol", &mut port.protocol, &["tcp", "udp", "sctp"]);
        found.unknown(&path, "PublishMode", &mut port.publish_mode, &["ingress", "host"]);
    }
    let is_global = spec.mode.as_ref().is_some_and(|it| it.global.is_some() || it.global_job.is_some());
    if let Some(task) = &mut spec.task_template {
        found.task(task, is_global);
    }
    found.0
}

#[derive(Default)]
struct Warnings(Vec<String>);

impl Warnings {
    fn add(&mut self, path: &str, field: &str, reason: &str) {
        if self.0.len() < WARNINGS_MAX {
            self.0.push(format!("ignoring {path}.{field}: {reason}"));
        }
    }

    /// Removes a value that is not among the `known` ones.
    fn unknown(&mut self, path: &str, field: &str, value: &mut Option<String>, known: &[&str]) {
        let is_known =
            |value: &str| value.is_empty() || known.iter().any(|it| it.eq_ignore_ascii_case(value));
        if value.take_if(|it| !is_known(it)).is_some() {
            self.add(path, field, &format!("expected one of {}", known.join(", ")));
        }
    }

    /// Removes an object that belongs to another kind of task or mount.
    fn misplaced(&mut self, path: &str, field: &str, value: &mut Option<Value>, reason: &str) {
        if value.take().is_some_and(|it| !is_neutral(&it)) {
            self.add(path, field, reason);
        }
    }

    fn mode(&mut self, path: &str, mode: &mut Option<u32>) {
        if let Some(mode) = mode.as_mut().filter(|mode| **mode > MODE_BITS) {
            *mode &= MODE_BITS;
            self.add(path, "Mode", &format!("only the bits 0{mode:o} apply: expected at most 07777"));
        }
    }

    fn task(&mut self, task: &mut TaskSpec, is_global: bool) {
        let reason = "the task runs a container";
        self.misplaced(TASK, "PluginSpec", &mut task.plugin_spec, reason);
        self.misplaced(TASK, "NetworkAttachmentSpec", &mut task.network_attachment_spec, reason);
        let limits = task.resources.as_mut().and_then(|it| it.limits.as_mut());
        if limits.and_then(|it| it.generic_resources.take()).is_some_and(|list| !list.is_empty()) {
            self.add(TASK, "Resources.Limits.GenericResources", "they can only be reserved");
        }
        self.aliases(TASK, &mut task.networks);
        if let Some(placement) = &mut task.placement {
            self.placement(placement, is_global);
        }
        if let Some(container) = &mut task.container_spec {
            self.container(container);
        }
    }

    fn aliases(&mut self, path: &str, networks: &mut Option<Vec<NetworkTarget>>) {
        for (at, network) in networks.iter_mut().flatten().enumerate() {
            let Some(aliases) = &mut network.aliases else { continue };
            let count = aliases.len();
            aliases.retain(|alias| validate::alias("", alias).is_ok());
            if aliases.len() < count {
                let reason = "an alias is not a DNS name, and wildcards and templates are not expanded";
                self.add(&format!("part of {path}"), &format!("Networks.{at}.Aliases"), reason);
            }
        }
    }

    fn placement(&mut self, placement: &mut Placement, is_global: bool) {
        if placement.max_replicas.take_if(|most| is_global && *most > 0).is_some() {
            self.add(TASK, "Placement.MaxReplicas", "a global service runs one task per node");
        }
        for (at, preference) in placement.preferences.iter().flatten().enumerate() {
            let spread = preference.spread.as_ref().and_then(|it| it.spread_descriptor.clone());
            if (Preference { spread: spread.unwrap_or_default() }).attribute().is_none() {
                let field = format!("Placement.Preferences.{at}.Spread.SpreadDescriptor");
                self.add(TASK, &field, "expected node.labels.KEY or engine.labels.KEY");
            }
        }
        for (at, text) in placement.constraints.iter().flatten().enumerate() {
            let is_role = |value: &str| ["manager", "worker"].iter().any(|it| it.eq_ignore_ascii_case(value));
            if text.parse().is_ok_and(|it: Constraint| it.attribute == Attribute::Role && !is_role(&it.value))
            {
                let reason = "it matches every node: expected the role manager or worker";
                self.add(TASK, &format!("Placement.Constraints.{at}"), reason);
            }
        }
    }

    fn container(&mut self, container: &mut ContainerSpec) {
        self.unknown(CONTAINER, "Isolation", &mut container.isolation, &["default", "process", "hyperv"]);
        if let Some(hosts) = &mut container.hosts {
            let count = hosts.len();
            hosts.retain(|line| line.split_whitespace().nth(1).is_some());
            if hosts.len() < count {
                let reason = "an entry has no name: expected IP_ADDRESS HOST_NAME";
                self.add(&format!("part of {CONTAINER}"), "Hosts", reason);
            }
            for (at, line) in hosts.iter_mut().enumerate() {
                if let [address, name, _, ..] = line.split_whitespace().take(3).collect::<Vec<_>>()[..] {
                    let reason = "only the first name applies: add an entry for each name";
                    self.add(&format!("part of {CONTAINER}"), &format!("Hosts.{at}"), reason);
                    *line = format!("{address} {name}");
                }
            }
        }
        if let Some(privileges) = &mut container.privileges {
            self.privileges(privileges);
        }
        for (at, mount) in container.mounts.iter_mut().flatten().enumerate() {
            self.mount(&format!("{CONTAINER}.Mounts.{at}"), mount);
        }
        let secrets = container.secrets.iter_mut().flatten().map(|it| ("Secrets", &mut it.file));
        let configs = container.configs.iter_mut().flatten().map(|it| ("Configs", &mut it.file));
        for (at, (list, file)) in secrets.enumerate().chain(configs.enumerate()) {
            if let Some(file) = file {
                self.mode(&format!("part of {CONTAINER}.{list}.{at}.File"), &mut file.mode);
            }
        }
    }

    fn privileges(&mut self, privileges: &mut Privileges) {
        if let Some(profile) = &mut privileges.app_armor {
            self.unknown(CONTAINER, "Privileges.AppArmor.Mode", &mut profile.mode, &["default", "disabled"]);
        }
        let Some(seccomp) = &mut privileges.seccomp else { return };
        let modes = ["default", "unconfined", "custom"];
        self.unknown(CONTAINER, "Privileges.Seccomp.Mode", &mut seccomp.mode, &modes);
        let is_custom = seccomp.mode.as_deref() == Some("custom");
        if seccomp.profile.take_if(|profile| !is_custom && !profile.is_empty()).is_some() {
            self.add(CONTAINER, "Privileges.Seccomp.Profile", "a profile requires the mode custom");
        }
    }

    fn mount(&mut self, path: &str, mount: &mut Mount) {
        let modes = ["default", "consistent", "cached", "delegated"];
        self.unknown(path, "Consistency", &mut mount.consistency, &modes);
        let reason = "the mount has another type";
        self.misplaced(path, "ImageOptions", &mut mount.image_options, reason);
        self.misplaced(path, "ClusterOptions", &mut mount.cluster_options, reason);
        let is_tmpfs = mount.kind.as_ref().is_some_and(|kind| kind.eq_ignore_ascii_case("tmpfs"));
        if mount.tmpfs_options.take_if(|it| !is_tmpfs && *it != Default::default()).is_some() {
            self.add(path, "TmpfsOptions", reason);
        }
        if let Some(options) = &mut mount.tmpfs_options {
            self.mode(&format!("part of {path}.TmpfsOptions"), &mut options.mode);
        }
    }
}

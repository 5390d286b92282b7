//! Restricts the containers of tenants' tasks. The network driver restricts their traffic.

use bollard::Docker;
use bollard::models::{ContainerCreateBody, HostConfig, Mount, MountType, Volume};
use shoal_agent::task::ControllerError;
use shoal_model::labels::STACK_LABEL;
use shoal_model::{Confinement, Slot, Task, capability_name, tool_label_prefix};
use shoal_state::storage::VolumeError;

use crate::call::{Failure, INSPECT_TIMEOUT, within};
use crate::images::{self, LocalImage};
use crate::{labels, log_limit, volume_data};

/// With `NET_RAW`, a task could forge packets. With `MKNOD`, it could keep its volume from moving.
const DROPPED: [&str; 2] = ["NET_RAW", "MKNOD"];

/// Makes the kernel end a process before any that has the default score.
const OOM_SCORE_MAX: i64 = 1000;

/// Why a volume is not the tenant's. Each message follows the volume as its subject.
#[derive(Debug, thiserror::Error)]
enum ForeignVolume {
    #[error("stands for a path on the host")]
    HostPath,
    #[error("exists without the label {label} of one of the tenant's stacks", label = STACK_LABEL)]
    Unlabeled,
    #[error("does not start with the name of one of the tenant's stacks")]
    OtherPrefix,
}

/// Applies the task's confinement, if it has one, to the request that creates its container.
///
/// # Errors
/// Returns [`ControllerError::Task`] if the task mounts a volume that is not its tenant's.
pub(crate) async fn apply(
    docker: &Docker,
    task: &Task,
    image: &mut LocalImage,
    body: &mut ContainerCreateBody,
) -> Result<(), ControllerError> {
    let Some(confinement) = &task.spec.confinement else { return Ok(()) };
    let host = body.host_config.get_or_insert_default();
    restrict(host, task, confinement);

    let engine_driver = match host.log_config.as_ref().and_then(|config| config.typ.as_ref()) {
        Some(_) => None,
        None => within(INSPECT_TIMEOUT, docker.info()).await.map_err(Failure::unavailable)?.logging_driver,
    };
    log_limit::apply(host, engine_driver);

    for mount in host.mounts.iter_mut().flatten().filter(|mount| mount.typ == Some(MountType::VOLUME)) {
        let Some(name) = mount.source.clone().filter(|name| !is_granted(confinement, task.slot, name)) else {
            continue;
        };
        let found = volume_data::find(docker, &name).await.map_err(|error| match error {
            VolumeError::Unavailable(cause) => ControllerError::Unavailable(cause),
            error => ControllerError::Task(error.to_string()),
        })?;
        claim(confinement, &name, found.as_ref(), mount).map_err(|problem| {
            ControllerError::Task(format!(
                "failed to mount volume {name}: it {problem}; an administrator can allow it with \
                 `shoal tenant update {} --allow volume:{name}`",
                confinement.tenant
            ))
        })?;
    }

    let Some(inspected) = images::inspect(docker, &image.reference).await? else {
        return Err(ControllerError::Unavailable("the image was removed before it could be used".into()));
    };
    // The tag must not move to an image with other labels.
    image.expected_id.get_or_insert(inspected.id);
    mask_labels(body, task, inspected.labels);
    Ok(())
}

fn restrict(host: &mut HostConfig, task: &Task, confinement: &Confinement) {
    host.cap_add.iter_mut().for_each(|added| added.retain(|it| !DROPPED.contains(&&*capability_name(it))));
    host.cap_drop.get_or_insert_default().extend(DROPPED.map(|name| format!("CAP_{name}")));

    let limit = |value: u64| i64::try_from(value).ok().filter(|value| *value > 0);
    host.memory = host.memory.or_else(|| limit(confinement.memory_bytes));
    host.pids_limit = host.pids_limit.or_else(|| limit(confinement.pids));

    // The default bridge is shared with other containers, and has no rules that close the host.
    if task.networks.is_empty() {
        host.network_mode = Some("none".to_owned());
    }

    // The quota counts only reserved memory. If a host runs out, other owners must not pay for the rest.
    let reserved = i64::try_from(task.spec.resources.reservations.memory_bytes).unwrap_or(i64::MAX);
    if host.memory.is_none_or(|limit| limit > reserved) {
        host.oom_score_adj = Some(OOM_SCORE_MAX);
    }
}

/// `name` is the result of expanding the mount's templates.
fn is_granted(confinement: &Confinement, slot: Slot, name: &str) -> bool {
    let slot = match slot {
        Slot::Replica(number) => number.to_string(),
        Slot::Node(node) => node.to_string(),
    };
    confinement.volumes.iter().any(|granted| granted.replace("{{.Task.Slot}}", &slot) == name)
}

/// Checks that an existing volume is the tenant's, or makes the engine label a new one as such.
fn claim(
    confinement: &Confinement,
    name: &str,
    found: Option<&Volume>,
    mount: &mut Mount,
) -> Result<(), ForeignVolume> {
    let is_own = |stack: Option<&String>| stack.is_some_and(|stack| confinement.stacks.contains(stack));
    if let Some(volume) = found {
        let mut flags = volume.options.get("o").into_iter().flat_map(|flags| flags.split(','));
        if flags.any(|flag| matches!(flag.trim(), "bind" | "rbind")) {
            return Err(ForeignVolume::HostPath);
        }
        if !is_own(volume.labels.get(STACK_LABEL)) {
            return Err(ForeignVolume::Unlabeled);
        }
    }

    let labels = mount.volume_options.get_or_insert_default().labels.get_or_insert_default();
    if found.is_none() && !is_own(labels.get(STACK_LABEL)) {
        // Of nested stacks, the innermost one is the last.
        let stack = confinement.stacks.iter().rfind(|stack| name.starts_with(&format!("{stack}_")));
        let stack = stack.ok_or(ForeignVolume::OtherPrefix)?;
        labels.insert(STACK_LABEL.to_owned(), stack.clone());
    }
    Ok(())
}

/// Overrides the image's labels on which privileged tools act. The engine cannot remove them.
fn mask_labels(body: &mut ContainerCreateBody, task: &Task, inherited: Vec<String>) {
    let own = body.labels.get_or_insert_default();
    for key in inherited.into_iter().filter(|key| tool_label_prefix(key).is_some()) {
        // The API shows this label instead of the image.
        let value = if key == labels::IMAGE { task.spec.container.image.clone() } else { String::new() };
        own.entry(key).or_insert(value);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, from_value, json};
    use shoal_model::{ServiceId, TaskId};

    use super::*;

    fn confinement() -> Confinement {
        Confinement {
            stacks: ["shop".into(), "shop_admin".into()].into(),
            volumes: ["old".into(), "db-{{.Task.Slot}}".into()].into(),
            memory_bytes: 1 << 30,
            pids: 100,
            ..Confinement::default()
        }
    }

    fn task() -> Task {
        Task::new(TaskId::from_u128(7), ServiceId::from_u128(3), "shop_web", Slot::Replica(2), Arc::default())
    }

    #[test]
    fn task_loses_capabilities_and_the_default_bridge_and_keeps_its_own_limits() {
        let mut host =
            from_value(json!({"CapAdd": ["net_raw", "CAP_MKNOD", "CAP_CHOWN"], "PidsLimit": 5})).unwrap();
        restrict(&mut host, &task(), &confinement());
        let expected = json!({
            "CapAdd": ["CAP_CHOWN"], "CapDrop": ["CAP_NET_RAW", "CAP_MKNOD"],
            "Memory": 1 << 30, "PidsLimit": 5, "NetworkMode": "none", "OomScoreAdj": 1000,
        });
        assert_eq!(json!(host), expected);
    }

    #[test]
    fn only_a_task_that_reserves_its_whole_limit_keeps_its_oom_score() {
        for (reserved, score) in [(1 << 29, Some(OOM_SCORE_MAX)), (1 << 30, None)] {
            let (mut host, mut task) = (HostConfig::default(), task());
            Arc::make_mut(&mut task.spec).resources.reservations.memory_bytes = reserved;
            restrict(&mut host, &task, &confinement());
            assert_eq!(host.oom_score_adj, score);
        }
    }

    #[test]
    fn grant_with_a_template_covers_only_the_slot_of_the_task() {
        let granted =
            ["old", "db-2", "db-1", "older"].map(|name| is_granted(&confinement(), task().slot, name));
        assert_eq!(granted, [true, true, false, false]);
    }

    #[test]
    fn existing_volume_needs_a_stack_of_the_tenant_and_no_host_path() {
        for (stack, flags, is_allowed) in [
            (Some("shop"), "", true),
            (Some("blog"), "", false),
            (None, "", false),
            (Some("shop"), "ro, rbind", false),
        ] {
            let labels = stack.map(|stack| (STACK_LABEL.to_owned(), stack.to_owned())).into_iter().collect();
            let volume = Volume { labels, options: [("o".into(), flags.into())].into(), ..Volume::default() };
            let result = claim(&confinement(), "shop_data", Some(&volume), &mut Mount::default());
            assert_eq!(result.is_ok(), is_allowed, "{stack:?} {flags}");
        }
    }

    #[test]
    fn new_volume_gets_a_stack_of_the_tenant() {
        let stack = |name, labels: Value| {
            let mut mount = from_value(json!({"VolumeOptions": {"Labels": labels}})).unwrap();
            claim(&confinement(), name, None, &mut mount).ok()?;
            mount.volume_options?.labels?.remove(STACK_LABEL)
        };
        assert_eq!(stack("shop_admin_data", Value::Null).unwrap(), "shop_admin");
        assert_eq!(stack("shop_admin_data", json!({STACK_LABEL: "shop"})).unwrap(), "shop");
        assert_eq!(stack("shop_data", json!({STACK_LABEL: "blog"})).unwrap(), "shop");
        assert_eq!(stack("shopping", Value::Null), None);
    }

    #[test]
    fn tool_labels_of_the_image_are_emptied() {
        let mut body = from_value(json!({"Labels": {"traefik.enable": "true"}})).unwrap();
        let inherited = ["traefik.enable", "Traefik.x", labels::RESOURCES, "maintainer"];
        mask_labels(&mut body, &task(), inherited.map(String::from).into());
        assert_eq!(
            json!(body.labels),
            json!({"traefik.enable": "true", "Traefik.x": "", (labels::RESOURCES): ""})
        );
    }
}

//! Restricts the containers of tenants' tasks. The [gate](crate::gate) checks the result, and the
//! network driver restricts their traffic.

use bollard::Docker;
use bollard::models::{ContainerCreateBody, HostConfig, Mount, MountType};
use shoal_agent::task::ControllerError;
use shoal_model::labels::STACK_LABEL;
use shoal_model::{Confinement, Slot, Task, capability_name, tool_label_prefix};

use crate::call::{Failure, INSPECT_TIMEOUT, within};
use crate::gate::is_granted;
use crate::images::{self, LocalImage};
use crate::{labels, log_limit};

/// With `NET_RAW`, a task could forge packets. With `MKNOD`, it could keep its volume from moving.
const DROPPED: [&str; 2] = ["NET_RAW", "MKNOD"];

/// Makes the kernel end a process before any that has the default score.
const OOM_SCORE_MAX: i64 = 1000;

/// Applies the task's confinement, if it has one, to the request that creates its container.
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
        label_volume(confinement, task.slot, mount);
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

/// Makes the engine label a volume as the tenant's, if it has to create it.
fn label_volume(confinement: &Confinement, slot: Slot, mount: &mut Mount) {
    let Some(name) = mount.source.as_ref().filter(|name| !is_granted(confinement, slot, name)) else {
        return;
    };
    let labels = mount.volume_options.get_or_insert_default().labels.get_or_insert_default();
    if labels.get(STACK_LABEL).is_some_and(|stack| confinement.stacks.contains(stack)) {
        return;
    }

    // Of nested stacks, the innermost one is the last.
    if let Some(stack) = confinement.stacks.iter().rfind(|stack| name.starts_with(&format!("{stack}_"))) {
        labels.insert(STACK_LABEL.to_owned(), stack.clone());
    }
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
    fn new_volume_gets_a_stack_of_the_tenant() {
        let stack = |name: &str, labels: Value| {
            let mut mount = from_value(json!({"Source": name, "VolumeOptions": {"Labels": labels}})).unwrap();
            label_volume(&confinement(), task().slot, &mut mount);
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

//! The DNS, storage, restart and update policies of a Compose service that sets none.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use shoal_api_types::{Mount, ServiceSpec};
use shoal_model::labels::{
    AT_MOST_ONE, DEVICES, DNS_OWN_ADDRESS, GPUS, NETWORK_OWNER, PLACEMENT_AFFINITY, STATIC_ADDRESSES,
    VOLUME_SINGLE_HOST,
};

use super::project::{Draft, Project, Service};
use crate::json::{object, put};

/// The settings of an image that affect updates.
#[derive(Debug, Clone, Default)]
pub struct ImageFacts {
    pub has_healthcheck: bool,
    /// The paths that the image declares with `VOLUME`.
    pub volumes: Vec<String>,
}

impl Project {
    /// Chooses the update order of the services without `update_config`, once their project mounts
    /// are in their specs. `images` has the images that are known, by service key.
    pub fn apply_defaults(&mut self, images: &BTreeMap<String, ImageFacts>) {
        if !self.dialect.is_compose() {
            return;
        }

        for service in &mut self.services {
            service.image_volumes = images.get(&service.key).map(|image| image.volumes.clone());
        }

        // The tasks in the network of another leave the old one as soon as the new one starts.
        let owners = self.services.iter().filter_map(|it| it.spec.label(NETWORK_OWNER.key));
        let owners: BTreeSet<String> = owners.map(str::to_owned).collect();

        let unknown = ImageFacts::default();
        for service in self.services.iter_mut().filter(|it| !it.spec.is_job() && !it.has_update_config()) {
            let image = images.get(&service.key).unwrap_or(&unknown);
            service.set_order(can_overlap(&service.spec, image) && !owners.contains(&service.name));
        }
    }
}

pub(super) fn set_policies(service: &mut Draft) {
    object(&mut service.spec, "Labels").entry(DNS_OWN_ADDRESS.key).or_insert_with(|| "true".into());
    if !is_global(&service.spec) {
        object(&mut service.spec, "Labels").entry(VOLUME_SINGLE_HOST.key).or_insert_with(|| "true".into());
    }
    if !is_job(&service.spec) && service.spec["TaskTemplate"].get("RestartPolicy").is_none() {
        put(&mut service.spec, "TaskTemplate/RestartPolicy/Condition", "on-failure");
    }
    if !is_job(&service.spec) && !service.has_update_config() {
        put(&mut service.spec, "UpdateConfig", json!({"Parallelism": 1, "FailureAction": "rollback"}));
    }
}

pub(super) fn is_global(spec: &Value) -> bool {
    ["Global", "GlobalJob"].into_iter().any(|mode| spec["Mode"].get(mode).is_some())
}

fn is_job(spec: &Value) -> bool {
    ["ReplicatedJob", "GlobalJob"].into_iter().any(|mode| spec["Mode"].get(mode).is_some())
}

impl Service {
    /// Takes the defaults that depend on the image from a spec that has the same one.
    pub(crate) fn adopt_defaults(&mut self, earlier: &ServiceSpec) {
        let order = earlier.update_config.as_ref().and_then(|config| config.order.as_deref());
        if !self.spec.is_job() && !self.has_update_config() {
            let image = ImageFacts { has_healthcheck: true, volumes: Vec::new() };
            self.set_order(order == Some("start-first") && can_overlap(&self.spec, &image));
        }
    }

    fn set_order(&mut self, can_overlap: bool) {
        let order = if can_overlap { "start-first" } else { "stop-first" };
        self.spec.update_config.get_or_insert_default().order = Some(order.to_owned());
    }
}

fn can_overlap(spec: &ServiceSpec, image: &ImageFacts) -> bool {
    has_healthcheck(spec, image) && !writes_data(spec, image) && !is_exclusive(spec)
}

impl<Spec> Service<Spec> {
    /// Returns whether the file has a policy. Without one, Compose would not restart the service.
    pub(crate) fn has_restart_policy(&self) -> bool {
        let deploy = self.source.get("deploy");
        self.source.get("restart").or_else(|| deploy?.get("restart_policy")).is_some()
    }

    fn has_update_config(&self) -> bool {
        self.source.get("deploy").and_then(|it| it.get("update_config")).is_some()
    }
}

fn has_healthcheck(spec: &ServiceSpec, image: &ImageFacts) -> bool {
    match spec.healthcheck().and_then(|check| check.test().first()).map_or("", String::as_str) {
        "" => image.has_healthcheck,
        kind => kind != "NONE",
    }
}

fn writes_data(spec: &ServiceSpec, image: &ImageFacts) -> bool {
    let mounts = spec.mounts();
    let is_data = |mount: &Mount| mount.kind() != "tmpfs" && !mount.is_read_only() && mount.files.is_none();
    let is_mounted = |path: &String| mounts.iter().any(|mount| mount.target() == path.trim_end_matches('/'));
    mounts.iter().any(is_data) || !image.volumes.iter().all(is_mounted)
}

/// Returns whether a new task may be unable to start beside the old one.
fn is_exclusive(spec: &ServiceSpec) -> bool {
    spec.networks().iter().any(|network| network.target() == "host")
        || spec.ports().iter().any(|port| port.publish_mode() == "host")
        || spec.max_replicas().is_some()
        || NETWORK_OWNER.is_set(spec.labels())
        || STATIC_ADDRESSES.is_set(spec.labels())
        || DEVICES.is_set(spec.container_labels())
        || GPUS.is_set(spec.container_labels())
        || spec.label(AT_MOST_ONE.key) == Some("true")
        || spec.label(PLACEMENT_AFFINITY.key).is_some_and(|list| list.contains("!="))
}

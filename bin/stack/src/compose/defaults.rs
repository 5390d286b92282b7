//! The DNS, storage, restart and update policies of a Compose service that sets none.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use shoal_model::labels::{
    AT_MOST_ONE, DEVICES, DNS_OWN_ADDRESS, GPUS, PLACEMENT_AFFINITY, VOLUME_SINGLE_HOST,
};

use super::project::{Project, Service};
use crate::json::{items, object, put, text};

const HEALTHCHECK: &str = "TaskTemplate/ContainerSpec/Healthcheck";
/// The engine's default is 5 s, for which an update waits with each replica in turn.
const START_INTERVAL_NANOS: i64 = 1_000_000_000;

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

        let unknown = ImageFacts::default();
        for service in self.services.iter_mut().filter(|service| has_default_updates(service)) {
            let (spec, image) = (&mut service.spec, images.get(&service.key).unwrap_or(&unknown));
            let can_overlap =
                has_healthcheck(spec, image) && !writes_data(spec, image) && !is_exclusive(spec);
            put(spec, "UpdateConfig/Order", if can_overlap { "start-first" } else { "stop-first" });
            set_start_interval(service, can_overlap);
        }
    }
}

/// Checks a stateless build more often in its start period, in which failures do not count. Other images
/// may be databases, whose check can pass for a moment while they initialize.
fn set_start_interval(service: &mut Service, can_overlap: bool) {
    let has = |key: &str| service.source.get("healthcheck").and_then(|it| it.get(key)).is_some();
    if service.build.is_none() || !has("start_period") || has("start_interval") {
        return;
    }

    let check = object(&mut service.spec, HEALTHCHECK);
    if can_overlap {
        let interval = check.get("Interval").and_then(Value::as_i64);
        let shorter = interval.filter(|nanos| (1..START_INTERVAL_NANOS).contains(nanos));
        check.insert("StartInterval".to_owned(), shorter.unwrap_or(START_INTERVAL_NANOS).into());
    } else {
        check.remove("StartInterval");
    }
}

pub(super) fn set_policies(service: &mut Service) {
    object(&mut service.spec, "Labels").entry(DNS_OWN_ADDRESS.key).or_insert_with(|| "true".into());
    if !is_global(&service.spec) {
        object(&mut service.spec, "Labels").entry(VOLUME_SINGLE_HOST.key).or_insert_with(|| "true".into());
    }
    if !is_job(&service.spec) && service.spec["TaskTemplate"].get("RestartPolicy").is_none() {
        put(&mut service.spec, "TaskTemplate/RestartPolicy/Condition", "on-failure");
    }
    if has_default_updates(service) {
        put(&mut service.spec, "UpdateConfig", json!({"Parallelism": 1, "FailureAction": "rollback"}));
    }
}

pub(super) fn is_global(spec: &Value) -> bool {
    ["Global", "GlobalJob"].into_iter().any(|mode| spec["Mode"].get(mode).is_some())
}

pub(crate) fn is_job(spec: &Value) -> bool {
    ["ReplicatedJob", "GlobalJob"].into_iter().any(|mode| spec["Mode"].get(mode).is_some())
}

fn has_default_updates(service: &Service) -> bool {
    !is_job(&service.spec) && service.source.get("deploy").and_then(|it| it.get("update_config")).is_none()
}

fn has_healthcheck(spec: &Value, image: &ImageFacts) -> bool {
    match text(spec, "/TaskTemplate/ContainerSpec/Healthcheck/Test/0") {
        "" => image.has_healthcheck,
        kind => kind != "NONE",
    }
}

fn writes_data(spec: &Value, image: &ImageFacts) -> bool {
    let mounts = items(&spec["TaskTemplate"]["ContainerSpec"]["Mounts"]);
    let is_data =
        |mount: &Value| mount["Type"] != "tmpfs" && mount["ReadOnly"] != true && mount.get("Files").is_none();
    let is_mounted = |path: &String| mounts.iter().any(|mount| mount["Target"] == path.trim_end_matches('/'));
    mounts.iter().any(is_data) || !image.volumes.iter().all(is_mounted)
}

/// Returns whether a new task may be unable to start beside the old one.
fn is_exclusive(spec: &Value) -> bool {
    let task = &spec["TaskTemplate"];
    items(&task["Networks"]).iter().any(|network| network["Target"] == "host")
        || items(&spec["EndpointSpec"]["Ports"]).iter().any(|port| port["PublishMode"] == "host")
        || task["Placement"].get("MaxReplicas").is_some()
        || [DEVICES.key, GPUS.key].into_iter().any(|key| task["ContainerSpec"]["Labels"].get(key).is_some())
        || spec["Labels"][AT_MOST_ONE.key] == "true"
        || spec["Labels"][PLACEMENT_AFFINITY.key].as_str().is_some_and(|list| list.contains("!="))
}

//! A service's definition, and the standby form in which a cluster keeps it without running it.
//!
//! A standby service has no tasks, ports or networks, so it conflicts with nothing in the other
//! cluster. A label records the removed settings. An interrupted migration therefore needs no state
//! outside the two clusters.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use shoal_model::labels::{LABEL_PREFIX, MIGRATE_RUN, MIGRATE_STANDBY};

use crate::output::items;
use crate::spec::json::{object, put};

pub(super) const CONSTRAINTS: &str = "TaskTemplate/Placement/Constraints";
pub(super) const NETWORKS: &str = "TaskTemplate/Networks";
const REPLICAS: &str = "Mode/Replicated/Replicas";
/// The fields that the standby form removes or replaces.
const FIELDS: [&str; 4] = [CONSTRAINTS, NETWORKS, REPLICAS, "EndpointSpec"];
/// No node has this ID. Unlike zero replicas, a constraint also stops global services and jobs, and
/// it survives `service scale`.
pub(super) const NO_NODE: &str = "node.id==migrated";

/// Everything that is needed to start a service, including facts that are lost when it stops.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Definition {
    /// The service's spec, which refers to networks by name.
    pub(super) spec: Value,
    pub(super) facts: Facts,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Facts {
    /// The create requests of the service's networks, by name.
    pub(super) networks: BTreeMap<String, Value>,
    /// The host of each local volume that a single task owns, by volume name.
    pub(super) volumes: BTreeMap<String, String>,
    /// The hosts on which tasks may have been writing to a mount.
    pub(super) writers: BTreeSet<String>,
    /// Number of tasks that were running.
    pub(super) running: usize,
}

/// The value of the label [`MIGRATE_STANDBY`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Record {
    /// Makes the specs that different runs write differ, even after their run label is removed.
    run: String,
    /// The original values of [`FIELDS`].
    fields: Map<String, Value>,
    /// The original `shoal.*` labels. Settings such as autoscaling must not act on a standby service.
    settings: Map<String, Value>,
    facts: Facts,
}

impl Definition {
    /// Returns the spec that runs the service, marked as written by `run`.
    pub(super) fn active(&self, run: &str) -> Value {
        let mut spec = self.spec.clone();
        object(&mut spec, "Labels").insert(MIGRATE_RUN.key.to_owned(), run.into());
        spec
    }

    /// Returns the standby spec, marked as written by `run`.
    pub(super) fn standby(&self, run: &str) -> Value {
        let mut spec = self.spec.clone();
        let fields: Map<String, Value> =
            FIELDS.iter().filter_map(|path| Some(((*path).to_owned(), take(&mut spec, path)?))).collect();
        if spec["Mode"]["Replicated"].is_object() {
            put(&mut spec, REPLICAS, 0);
        }
        put(&mut spec, CONSTRAINTS, json!([NO_NODE]));
        let settings = take_settings(&mut spec);
        let record = Record { run: run.to_owned(), fields, settings, facts: self.facts.clone() };
        let labels = object(&mut spec, "Labels");
        labels.insert(MIGRATE_STANDBY.key.to_owned(), json!(record).to_string().into());
        labels.insert(MIGRATE_RUN.key.to_owned(), run.into());
        spec
    }

    /// Reverses [`Self::standby`]. Returns `None` if the label is missing or damaged.
    pub(super) fn from_standby(spec: &Value) -> Option<Self> {
        let record: Record = serde_json::from_str(spec["Labels"][MIGRATE_STANDBY.key].as_str()?).ok()?;
        let mut spec = spec.clone();
        for path in FIELDS {
            take(&mut spec, path);
            if let Some(value) = record.fields.get(path) {
                put(&mut spec, path, value.clone());
            }
        }
        take_settings(&mut spec);
        object(&mut spec, "Labels").extend(record.settings);
        Some(Self { spec, facts: record.facts })
    }
}

/// Returns whether a spec is in standby form. One whose constraint was removed by hand may run, so
/// it is not.
pub(super) fn is_standby(spec: &Value) -> bool {
    spec["Labels"].get(MIGRATE_STANDBY.key).is_some() && is_unschedulable(&spec["TaskTemplate"])
}

/// Returns whether a task template is that of a standby service.
pub(super) fn is_unschedulable(template: &Value) -> bool {
    items(&template["Placement"]["Constraints"]).iter().any(|constraint| constraint == NO_NODE)
}

/// Returns the ID of the run that wrote a spec and has not released it.
pub(super) fn owner(spec: &Value) -> Option<&str> {
    spec["Labels"][MIGRATE_RUN.key].as_str()
}

/// Returns the update that replaces the spec `current` with `spec`. Swarm rejects the removal of
/// the deprecated field `Networks` unless the task's networks change too. They therefore move to
/// the task template until the service is [`released`].
pub(super) fn replacement(current: &Value, spec: &Value) -> Value {
    let mut spec = spec.clone();
    if is_standby(&spec)
        && items(&current["TaskTemplate"]["Networks"]).is_empty()
        && !items(&current["Networks"]).is_empty()
    {
        put(&mut spec, NETWORKS, current["Networks"].clone());
    }
    spec
}

/// Returns a spec without its run label, and without networks if it is in standby form.
pub(super) fn released(spec: &Value) -> Value {
    let mut spec = spec.clone();
    object(&mut spec, "Labels").remove(MIGRATE_RUN.key);
    if is_standby(&spec) {
        take(&mut spec, NETWORKS);
    }
    spec
}

/// Removes the field at a path such as `Mode/Replicated`, and returns it.
pub(super) fn take(root: &mut Value, path: &str) -> Option<Value> {
    let parent = match path.rsplit_once('/') {
        Some((parent, _)) => root.pointer_mut(&format!("/{parent}"))?,
        None => root,
    };
    parent.as_object_mut()?.remove(path.rsplit('/').next()?)
}

fn take_settings(spec: &mut Value) -> Map<String, Value> {
    let labels = object(spec, "Labels");
    let (settings, others) =
        std::mem::take(labels).into_iter().partition(|(key, _)| key.starts_with(LABEL_PREFIX));
    *labels = others;
    settings
}

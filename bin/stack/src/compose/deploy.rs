//! Converts a service's `deploy` section: mode, replicas, placement, resources and update policies.

use serde_json::{Value, json};
use shoal_model::labels::GPUS;

use super::dialect::Dialect;
use super::error::Result;
use super::fields::{At, Fields};
use crate::json::{edit_list, edit_map, object, put};
use crate::parse;

/// Applies `deploy` to a service specification.
pub(super) fn deploy(
    spec: &mut Value,
    at: &At<'_>,
    dialect: Dialect,
    warnings: &mut Vec<String>,
) -> Result<()> {
    let mut fields = at.fields()?;
    let mode = fields.take("mode");
    let replicas = fields.take("replicas");
    match mode.as_ref().map(At::text).transpose()?.unwrap_or("replicated") {
        "replicated" | "" => {
            if let Some(replicas) = &replicas {
                put(spec, "Mode/Replicated/Replicas", replicas.number()?);
            }
        }
        "global" | "global-job" if replicas.is_some() => {
            return Err(replicas
                .as_ref()
                .unwrap_or(at)
                .error("not allowed in a global mode: remove replicas"));
        }
        "global" => put(spec, "Mode", json!({"Global": {}})),
        "global-job" => put(spec, "Mode", json!({"GlobalJob": {}})),
        "replicated-job" => {
            let count = replicas.as_ref().map(At::number).transpose()?.unwrap_or(1);
            put(spec, "Mode", json!({"ReplicatedJob": {"TotalCompletions": count, "MaxConcurrent": count}}));
        }
        other => {
            let at = mode.as_ref().unwrap_or(at);
            return Err(at.error(format!(
                "invalid mode {other:?}: expected replicated, global, replicated-job or global-job"
            )));
        }
    }
    if let Some(labels) = fields.take("labels") {
        edit_map(spec, "Labels", &labels.pairs(warnings)?, &[]);
    }
    if let Some(endpoint) = fields.take("endpoint_mode") {
        put(spec, "EndpointSpec/Mode", endpoint.text()?.to_ascii_lowercase());
    }
    for (key, name) in [("update_config", "UpdateConfig"), ("rollback_config", "RollbackConfig")] {
        if let Some(config) = fields.take(key) {
            put(spec, name, update(&config)?);
        }
    }
    if let Some(policy) = fields.take("restart_policy") {
        put(spec, "TaskTemplate/RestartPolicy", restart(&policy, dialect)?);
    }
    if let Some(placement) = fields.take("placement") {
        set_placement(spec, &placement)?;
    }
    if let Some(resources) = fields.take("resources") {
        let mut resources = resources.fields()?;
        for (key, name) in [("limits", "Limits"), ("reservations", "Reservations")] {
            if let Some(amounts) = resources.take(key) {
                convert_resources(spec, name, &amounts)?;
            }
        }
        resources.finish()?;
    }
    fields.finish()
}

fn update(at: &At<'_>) -> Result<Value> {
    let mut fields = at.fields()?;
    // The default is one task at a time.
    let mut config = json!({"Parallelism": 1});
    if let Some(value) = fields.take("parallelism") {
        put(&mut config, "Parallelism", value.number()?);
    }
    for (key, name) in [("delay", "Delay"), ("monitor", "Monitor")] {
        if let Some(value) = fields.take(key) {
            put(&mut config, name, value.duration()?);
        }
    }
    if let Some(value) = fields.take("max_failure_ratio") {
        put(&mut config, "MaxFailureRatio", value.decimal()?);
    }
    for (key, name) in [("failure_action", "FailureAction"), ("order", "Order")] {
        if let Some(value) = fields.take(key) {
            put(&mut config, name, value.text()?);
        }
    }
    fields.finish()?;
    Ok(config)
}

fn restart(at: &At<'_>, dialect: Dialect) -> Result<Value> {
    let mut fields = at.fields()?;
    let mut policy = json!({});
    if let Some(condition) = fields.take("condition") {
        // Compose also accepts the values of the key `restart`.
        let condition = match (dialect, condition.text()?) {
            (Dialect::Compose, "always" | "unless-stopped") => "any",
            (Dialect::Compose, "no") => "none",
            (_, other) => other,
        };
        put(&mut policy, "Condition", condition);
    }
    for (key, name) in [("delay", "Delay"), ("window", "Window")] {
        if let Some(value) = fields.take(key) {
            put(&mut policy, name, value.duration()?);
        }
    }
    if let Some(attempts) = fields.take("max_attempts") {
        put(&mut policy, "MaxAttempts", attempts.number()?);
    }
    fields.finish()?;
    Ok(policy)
}

fn set_placement(spec: &mut Value, at: &At<'_>) -> Result<()> {
    let mut fields = at.fields()?;
    if let Some(constraints) = fields.take("constraints") {
        let texts = constraints.texts()?;
        edit_list(spec, "TaskTemplate/Placement/Constraints", |list| {
            list.extend(texts.into_iter().map(Value::from));
        });
    }
    if let Some(preferences) = fields.take("preferences") {
        let mut found = Vec::new();
        for preference in preferences.items()? {
            let mut fields = preference.fields()?;
            let spread = fields.take("spread").map(|at| at.text()).transpose()?.unwrap_or_default();
            found.push(json!({"Spread": {"SpreadDescriptor": spread}}));
            fields.finish()?;
        }
        put(spec, "TaskTemplate/Placement/Preferences", found);
    }
    if let Some(most) = fields.take("max_replicas_per_node") {
        put(spec, "TaskTemplate/Placement/MaxReplicas", most.number()?);
    }
    fields.finish()
}

fn convert_resources(spec: &mut Value, name: &str, at: &At<'_>) -> Result<()> {
    let mut fields = at.fields()?;
    let path = format!("TaskTemplate/Resources/{name}");
    object(spec, &path);
    if let Some(cpus) = fields.take("cpus").filter(|at| !at.is_empty()) {
        put(spec, &format!("{path}/NanoCPUs"), cpus.read(parse::cpus)?);
    }
    if let Some(memory) = fields.take("memory") {
        put(spec, &format!("{path}/MemoryBytes"), memory.bytes()?);
    }
    if name == "Limits" {
        if let Some(pids) = fields.take("pids") {
            put(spec, &format!("{path}/Pids"), pids.number()?);
        }
        return fields.finish();
    }
    if let Some(generic) = fields.take("generic_resources") {
        let mut found = Vec::new();
        for one in generic.items()? {
            let mut fields = one.fields()?;
            let spec = fields
                .take("discrete_resource_spec")
                .ok_or_else(|| one.error("discrete_resource_spec is missing"))?;
            fields.finish()?;
            let mut fields = spec.fields()?;
            let (kind, value) =
                (required(&mut fields, &spec, "kind")?, required(&mut fields, &spec, "value")?);
            fields.finish()?;
            found.push(json!({"DiscreteResourceSpec": {"Kind": kind.text()?, "Value": value.number()?}}));
        }
        put(spec, &format!("{path}/GenericResources"), found);
    }
    if let Some(devices) = fields.take("devices") {
        for device in devices.items()? {
            gpus(spec, &device)?;
        }
    }
    fields.finish()
}

fn required<'a>(fields: &mut Fields<'a>, at: &At<'a>, key: &'static str) -> Result<At<'a>> {
    fields.take(key).ok_or_else(|| at.error(format!("{key} is missing")))
}

/// Converts a device reservation into the `shoal.gpus` label. Only GPUs are supported.
fn gpus(spec: &mut Value, at: &At<'_>) -> Result<()> {
    let mut fields = at.fields()?;
    let capabilities = required(&mut fields, at, "capabilities")?;
    if !capabilities.texts()?.iter().any(|capability| capability == "gpu") {
        return Err(capabilities.error("only devices with the capability gpu are supported"));
    }
    let _ = (fields.take("driver"), fields.take("options"));
    if let Some(ids) = fields.take("device_ids") {
        return Err(ids.error("selecting individual devices is not supported: use count instead"));
    }
    let count =
        fields.take("count").map(|at| at.text()).transpose()?.filter(|it| *it != "-1").unwrap_or("all");
    edit_map(spec, super::service::CONTAINER_LABELS, &[(GPUS.key.to_owned(), count.to_owned())], &[]);
    fields.finish()
}

//! Applies the flags shared by `service create` and `service update`.

use std::collections::BTreeMap;
use std::path::Path;

use clap::ValueEnum;
use serde_json::{Value, json};
use shoal_model::capability_name;
use shoal_model::labels::{DEVICES, GPUS, PRIVILEGED, SHM_SIZE};

use super::json::{edit_list, edit_map, put, put_if_some};
use crate::args::SharedArgs;
use crate::error::{CliError, Outcome};
use crate::parse;

const ENV_FILE_BYTES_MAX: u64 = 4 << 20;

fn value_name<T: ValueEnum>(value: T) -> String {
    value.to_possible_value().map(|v| v.get_name().to_owned()).unwrap_or_default()
}

/// Applies the given flags to the specification and leaves other fields unchanged.
pub(crate) fn apply(spec: &mut Value, flags: &SharedArgs) -> Outcome {
    if let Some(replicas) = flags.replicas {
        if spec
            .pointer("/Mode/Global")
            .or_else(|| spec.pointer("/Mode/GlobalJob"))
            .is_some_and(Value::is_object)
        {
            return Err(CliError::Usage(
                "--replicas can only be used with replicated or replicated-job mode".into(),
            ));
        }
        if spec.pointer("/Mode/ReplicatedJob").is_some_and(Value::is_object) {
            put(spec, "Mode/ReplicatedJob/TotalCompletions", replicas);
            if spec.pointer("/Mode/ReplicatedJob/MaxConcurrent").is_none() {
                put(spec, "Mode/ReplicatedJob/MaxConcurrent", replicas);
            }
        } else {
            put(spec, "Mode/Replicated/Replicas", replicas);
        }
    }
    container(spec, flags)?;
    health(spec, flags);
    resources(spec, flags);
    restart(spec, flags);
    update_config(spec, flags);
    capabilities(spec, flags);
    host_access(spec, flags);
    put_if_some(spec, "TaskTemplate/LogDriver/Name", flags.log_driver.clone());
    edit_map(spec, "TaskTemplate/LogDriver/Options", &flags.log_opt, &[]);
    put_if_some(spec, "EndpointSpec/Mode", flags.endpoint_mode.map(value_name));
    put_if_some(spec, "TaskTemplate/Placement/MaxReplicas", flags.replicas_max_per_node);
    Ok(())
}

fn container(spec: &mut Value, flags: &SharedArgs) -> Outcome {
    let mut set = |name: &str, value: Option<Value>| {
        put_if_some(spec, &format!("TaskTemplate/ContainerSpec/{name}"), value);
    };
    set("StopSignal", flags.stop_signal.clone().map(Value::from));
    set("StopGracePeriod", flags.stop_grace_period.map(Value::from));
    set("User", flags.user.clone().map(Value::from));
    set("Dir", flags.workdir.clone().map(Value::from));
    set("Hostname", flags.hostname.clone().map(Value::from));
    set("Init", flags.init.map(Value::from));
    set("TTY", flags.tty.map(Value::from));
    set("ReadOnly", flags.read_only.map(Value::from));
    if let Some(command) = &flags.entrypoint {
        set("Command", Some(Value::from(parse::shell_words(command).map_err(CliError::Usage)?)));
    }
    Ok(())
}

fn health(spec: &mut Value, flags: &SharedArgs) {
    const AT: &str = "TaskTemplate/ContainerSpec/Healthcheck";
    if flags.no_healthcheck {
        put(spec, AT, json!({"Test": ["NONE"]}));
        return;
    }
    let requested = flags.health_cmd.is_some()
        || flags.health_interval.is_some()
        || flags.health_timeout.is_some()
        || flags.health_retries.is_some()
        || flags.health_start_period.is_some();
    let off = spec.pointer(&format!("/{AT}/Test/0")).and_then(Value::as_str) == Some("NONE");
    if requested && off {
        put(spec, AT, json!({}));
    }
    put_if_some(spec, &format!("{AT}/Test"), flags.health_cmd.as_ref().map(|c| json!(["CMD-SHELL", c])));
    put_if_some(spec, &format!("{AT}/Interval"), flags.health_interval);
    put_if_some(spec, &format!("{AT}/Timeout"), flags.health_timeout);
    put_if_some(spec, &format!("{AT}/Retries"), flags.health_retries);
    put_if_some(spec, &format!("{AT}/StartPeriod"), flags.health_start_period);
}

fn resources(spec: &mut Value, flags: &SharedArgs) {
    let mut set = |name: &str, value: Option<i64>| {
        put_if_some(spec, &format!("TaskTemplate/Resources/{name}"), value);
    };
    set("Limits/NanoCPUs", flags.limit_cpu);
    set("Limits/MemoryBytes", flags.limit_memory);
    set("Limits/Pids", flags.limit_pids);
    set("Reservations/NanoCPUs", flags.reserve_cpu);
    set("Reservations/MemoryBytes", flags.reserve_memory);
}

fn restart(spec: &mut Value, flags: &SharedArgs) {
    const AT: &str = "TaskTemplate/RestartPolicy";
    put_if_some(spec, &format!("{AT}/Condition"), flags.restart_condition.map(value_name));
    put_if_some(spec, &format!("{AT}/Delay"), flags.restart_delay);
    put_if_some(spec, &format!("{AT}/MaxAttempts"), flags.restart_max_attempts);
    put_if_some(spec, &format!("{AT}/Window"), flags.restart_window);
}

fn update_config(spec: &mut Value, flags: &SharedArgs) {
    let update = [
        ("Parallelism", flags.update_parallelism.map(Value::from)),
        ("Delay", flags.update_delay.map(Value::from)),
        ("Monitor", flags.update_monitor.map(Value::from)),
        ("MaxFailureRatio", flags.update_max_failure_ratio.map(Value::from)),
        ("Order", flags.update_order.map(|order| value_name(order).into())),
        ("FailureAction", flags.update_failure_action.map(|action| value_name(action).into())),
    ];
    let rollback = [
        ("Parallelism", flags.rollback_parallelism.map(Value::from)),
        ("Delay", flags.rollback_delay.map(Value::from)),
        ("Monitor", flags.rollback_monitor.map(Value::from)),
        ("MaxFailureRatio", flags.rollback_max_failure_ratio.map(Value::from)),
        ("Order", flags.rollback_order.map(|order| value_name(order).into())),
        ("FailureAction", flags.rollback_failure_action.map(|action| value_name(action).into())),
    ];
    for (config, fields) in [("UpdateConfig", update), ("RollbackConfig", rollback)] {
        let is_requested = fields.iter().any(|(_, value)| value.is_some());
        // The API treats a missing parallelism as 0 (all at once), so set the default of 1
        // explicitly.
        if is_requested && spec.pointer(&format!("/{config}/Parallelism")).is_none() {
            put(spec, &format!("{config}/Parallelism"), 1);
        }
        for (name, value) in fields {
            put_if_some(spec, &format!("{config}/{name}"), value);
        }
    }
}

/// Applies `--cap-add` and `--cap-drop`. Adding to one list removes the capability from the other.
fn capabilities(spec: &mut Value, flags: &SharedArgs) {
    for (path, add, remove) in [
        ("TaskTemplate/ContainerSpec/CapabilityAdd", &flags.cap_add, &flags.cap_drop),
        ("TaskTemplate/ContainerSpec/CapabilityDrop", &flags.cap_drop, &flags.cap_add),
    ] {
        edit_list(spec, path, |list| {
            let is_same =
                |kept: &Value, name| kept.as_str().map(capability_name) == Some(capability_name(name));
            list.retain(|kept| !remove.iter().any(|name| is_same(kept, name)));
            let new: Vec<Value> = add.iter().map(|name| Value::from(name.as_str())).collect();
            list.extend(new.into_iter().filter(|name| !list.contains(name)).collect::<Vec<_>>());
        });
    }
}

/// Converts host access flags such as `--privileged` into `shoal.*` container labels.
fn host_access(spec: &mut Value, flags: &SharedArgs) {
    let requested = [
        (PRIVILEGED.key, flags.privileged.map(|yes| yes.to_string())),
        (DEVICES.key, (!flags.device.is_empty()).then(|| flags.device.join(","))),
        (GPUS.key, flags.gpus.clone()),
        (SHM_SIZE.key, flags.shm_size.clone()),
    ];
    let requested: Vec<(String, String)> =
        requested.into_iter().filter_map(|(label, value)| Some((label.to_owned(), value?))).collect();
    edit_map(spec, "TaskTemplate/ContainerSpec/Labels", &requested, &[]);
}

/// Builds the `K=V` list from env files and then flags. A later value replaces an earlier one but
/// keeps its position. For a bare `K`, the value comes from the lookup function `here`.
pub(crate) fn environment(
    files: &[String],
    flags: &[String],
    here: &dyn Fn(&str) -> Option<String>,
) -> Outcome<Vec<String>> {
    let mut order: Vec<String> = Vec::new();
    let mut values: BTreeMap<String, String> = BTreeMap::new();
    let mut take = |line: &str| {
        let (key, value) = match line.split_once('=') {
            Some((key, value)) => (key, Some(value.to_owned())),
            None => (line, here(line)),
        };
        if key.is_empty() || key.contains(char::is_whitespace) {
            return Err(CliError::Usage(format!(
                "invalid environment variable name {key:?}: expected KEY=VALUE without spaces in KEY"
            )));
        }
        if let Some(value) = value
            && values.insert(key.to_owned(), value).is_none()
        {
            order.push(key.to_owned());
        }
        Ok(())
    };
    for file in files {
        for line in read_env_file(Path::new(file))?.lines() {
            let line = line.trim_start();
            if !line.is_empty() && !line.starts_with('#') {
                take(line)?;
            }
        }
    }
    for flag in flags {
        take(flag)?;
    }
    Ok(order.into_iter().map(|key| format!("{key}={}", values[&key])).collect())
}

fn read_env_file(path: &Path) -> Outcome<String> {
    use std::io::Read as _;
    let failed = |e: String| CliError::Usage(format!("failed to read --env-file {}: {e}", path.display()));
    let mut text = String::new();
    let file = std::fs::File::open(path).map_err(|e| failed(e.to_string()))?;
    file.take(ENV_FILE_BYTES_MAX + 1).read_to_string(&mut text).map_err(|e| failed(e.to_string()))?;
    if text.len() as u64 > ENV_FILE_BYTES_MAX {
        Err(failed("file is larger than 4 MiB".into()))
    } else {
        Ok(text)
    }
}

//! Reads JSON as an engine does, so that a request means the same to Shoal and to the engine.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use crate::http::case_insensitive;
use crate::http::error::HttpError;

/// The top-level fields of a create request.
const CONFIG_FIELDS: &str = "ArgsEscaped AttachStderr AttachStdin AttachStdout Cmd Cpuset Domainname \
    Entrypoint Env ExposedPorts Healthcheck HostConfig Hostname Image Labels MacAddress NetworkDisabled \
    NetworkingConfig OnBuild OpenStdin Shell StdinOnce StopSignal StopTimeout Tty User Volumes WorkingDir";
/// The fields of `HostConfig` that Shoal reads.
const HOST_FIELDS: &str = "Binds CpuShares CpusetCpus DeviceCgroupRules DeviceRequests Devices \
    IpcMode Links Memory MemorySwap Mounts NanoCpus NetworkMode PidMode PortBindings Privileged \
    PublishAllPorts VolumeDriver VolumesFrom";
/// The fields that older engines take from the top level if `HostConfig` does not set them.
const LEGACY_FIELDS: &str = "CpuShares CpusetCpus Memory MemorySwap VolumeDriver";

/// Changes the case of an object's keys to match `fields`, a space-separated list. This mirrors Go,
/// which matches field names case-insensitively. A value that is not an object is left for the
/// engine to reject.
///
/// # Errors
/// 400 if two keys differ only in case, or a key is not ASCII. Non-ASCII keys are rejected because
/// Go treats `ſ` as `s`.
pub(super) fn fold(value: &mut Value, fields: &str) -> Result<(), HttpError> {
    let Value::Object(object) = value else { return Ok(()) };
    let mut seen = BTreeSet::new();
    if let Some(key) = object.keys().find(|key| !key.is_ascii() || !seen.insert(key.to_ascii_lowercase())) {
        let key: String = key.chars().take(64).collect();
        return Err(HttpError::invalid(format!(
            "invalid field {key:?}: expected an ASCII name that occurs once, regardless of case"
        )));
    }
    *object = case_insensitive::fold(std::mem::take(object), &fields.split(' ').collect::<Vec<_>>());
    Ok(())
}

/// Applies [`fold`] to the object at a JSON pointer, if there is one.
pub(super) fn fold_at(value: &mut Value, pointer: &str, fields: &str) -> Result<(), HttpError> {
    value.pointer_mut(pointer).map_or(Ok(()), |value| fold(value, fields))
}

/// Parses a request body that must be an object, and [folds](fold) its keys.
pub(super) fn object(bytes: &[u8], fields: &str) -> Result<Value, HttpError> {
    // The parser's message is omitted, because it can quote a password.
    let value = serde_json::from_slice(bytes).ok().filter(Value::is_object);
    let mut value = value.ok_or_else(|| HttpError::invalid("invalid JSON: expected an object"))?;
    fold(&mut value, fields)?;
    Ok(value)
}

/// Parses a create request. In the result, `HostConfig` is an object that has all host settings,
/// and the fields that Shoal reads have Docker's spelling.
pub(super) fn create_request(bytes: &[u8]) -> Result<Value, HttpError> {
    let Value::Object(fields) = object(bytes, CONFIG_FIELDS)? else { return Ok(Value::Null) };
    let (mut config, legacy): (Map<_, _>, Map<_, _>) =
        fields.into_iter().partition(|(key, _)| CONFIG_FIELDS.split(' ').any(|field| field == key));
    let mut legacy = Value::Object(legacy);
    fold(&mut legacy, HOST_FIELDS)?;
    let mut host = match config.remove("HostConfig") {
        None | Some(Value::Null) => legacy.clone(),
        Some(host @ Value::Object(_)) => host,
        Some(_) => return Err(HttpError::field("HostConfig", "expected an object")),
    };
    fold(&mut host, HOST_FIELDS)?;
    for field in LEGACY_FIELDS.split(' ') {
        if !is_set(&host[field]) && is_set(&legacy[field]) {
            host[field] = legacy[field].take();
        }
    }
    for mount in items_mut(&mut host, "Mounts") {
        fold(mount, "Type Source Target ReadOnly VolumeOptions")?;
        fold_at(mount, "/VolumeOptions", "Labels DriverConfig")?;
        fold_at(mount, "/VolumeOptions/DriverConfig", "Name Options")?;
    }
    for bindings in values_mut(&mut host, "/PortBindings").filter_map(Value::as_array_mut) {
        bindings.iter_mut().try_for_each(|binding| fold(binding, "HostIp HostPort"))?;
    }
    config.insert("HostConfig".to_owned(), host);
    let mut request = Value::Object(config);
    fold_at(&mut request, "/NetworkingConfig", "EndpointsConfig")?;
    values_mut(&mut request, "/NetworkingConfig/EndpointsConfig")
        .try_for_each(|endpoint| fold(endpoint, "NetworkID"))?;
    Ok(request)
}

/// Returns whether a value differs from Go's zero value.
pub(super) fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(flag) => *flag,
        Value::Number(number) => number.as_i64() != Some(0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => fields.values().any(is_set),
    }
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

pub(super) fn items_mut<'a>(value: &'a mut Value, field: &str) -> impl Iterator<Item = &'a mut Value> {
    value.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Returns the values of the object at a JSON pointer.
pub(super) fn values_mut<'a>(value: &'a mut Value, pointer: &str) -> impl Iterator<Item = &'a mut Value> {
    value.pointer_mut(pointer).and_then(Value::as_object_mut).into_iter().flat_map(Map::values_mut)
}

/// Reads an object of strings, such as labels. `path` names it in errors.
pub(super) fn strings(value: &Value, path: &str) -> Result<BTreeMap<String, String>, HttpError> {
    let read = serde_json::from_value::<Option<BTreeMap<String, Option<String>>>>(value.clone());
    let pairs = read.map_err(|_| HttpError::field(path, "expected an object of strings"))?;
    Ok(pairs.into_iter().flatten().map(|(key, value)| (key, value.unwrap_or_default())).collect())
}

//! Reads JSON as an engine does, so that a request means the same to Shoal and to the engine.

use std::collections::BTreeMap;

use serde_json::{Map, Value};
pub(super) use shoal_runtime_docker::json::{fold, fold_at, values_mut};
use shoal_runtime_docker::json::{fold_connect_request, fold_create_request};

use crate::http::error::HttpError;

/// The top-level fields of a create request.
const CONFIG_FIELDS: &str = "ArgsEscaped AttachStderr AttachStdin AttachStdout Cmd Cpuset Domainname \
    Entrypoint Env ExposedPorts Healthcheck HostConfig Hostname Image Labels MacAddress NetworkDisabled \
    NetworkingConfig OnBuild OpenStdin Shell StdinOnce StopSignal StopTimeout Tty User Volumes WorkingDir";
/// The fields of `HostConfig` that Shoal reads.
const HOST_FIELDS: &str = "Binds CpuShares CpusetCpus DeviceCgroupRules DeviceRequests Devices \
    IpcMode Links Memory MemorySwap Mounts NanoCpus NetworkMode PidMode PortBindings Privileged \
    PublishAllPorts SecurityOpt VolumeDriver VolumesFrom";
/// The fields that older engines take from the top level if `HostConfig` does not set them.
const LEGACY_FIELDS: &str = "CpuShares CpusetCpus Memory MemorySwap VolumeDriver";

fn parse_object(bytes: &[u8]) -> Result<Value, HttpError> {
    // The parser's message is omitted, because it can quote a password.
    let value = serde_json::from_slice(bytes).ok().filter(Value::is_object);
    value.ok_or_else(|| HttpError::invalid("invalid JSON: expected an object"))
}

/// Parses a request body that must be an object, and [folds](fold) its keys.
pub(super) fn object(bytes: &[u8], fields: &str) -> Result<Value, HttpError> {
    let mut value = parse_object(bytes)?;
    fold(&mut value, fields)?;
    Ok(value)
}

/// Parses a request that connects a container to a network or disconnects it.
pub(super) fn connect_request(bytes: &[u8]) -> Result<Value, HttpError> {
    let mut request = parse_object(bytes)?;
    fold_connect_request(&mut request)?;
    Ok(request)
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
    config.insert("HostConfig".to_owned(), host);
    let mut request = Value::Object(config);
    fold_create_request(&mut request)?;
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

/// Reads an object of strings, such as labels. `path` names it in errors.
pub(super) fn strings(value: &Value, path: &str) -> Result<BTreeMap<String, String>, HttpError> {
    let read = serde_json::from_value::<Option<BTreeMap<String, Option<String>>>>(value.clone());
    let pairs = read.map_err(|_| HttpError::field(path, "expected an object of strings"))?;
    Ok(pairs.into_iter().flatten().map(|(key, value)| (key, value.unwrap_or_default())).collect())
}

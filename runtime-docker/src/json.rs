//! Normalizes the keys of JSON requests, so that a request means the same to Shoal and to the
//! engine. The engine is written in Go, which matches field names case-insensitively.
//!
//! Fold a request once after parsing it. Code that reads it can then use Docker's spelling.

use std::collections::BTreeSet;

use serde_json::{Map, Value};
use shoal_agent::task::CreateFailure;
use shoal_model::CreateRequest;

/// Maximum number of characters of a key that an error quotes.
const QUOTED_CHARS_MAX: usize = 64;

/// A key that the engine could take for another key of the same object.
#[derive(Debug, thiserror::Error)]
#[error("invalid field {0:?}: expected an ASCII name that occurs once, regardless of case")]
pub struct AmbiguousKey(String);

/// Changes the case of an object's keys to match `fields`, a space-separated list. Other keys stay
/// as they are. A value that is not an object is left for the engine to reject.
///
/// # Errors
/// Two keys differ only in case, or a key is not ASCII. Non-ASCII keys are rejected because Go
/// treats `ſ` as `s`.
pub fn fold(value: &mut Value, fields: &str) -> Result<(), AmbiguousKey> {
    let Value::Object(object) = value else { return Ok(()) };
    let mut seen = BTreeSet::new();
    if let Some(key) = object.keys().find(|key| !key.is_ascii() || !seen.insert(key.to_ascii_lowercase())) {
        return Err(AmbiguousKey(key.chars().take(QUOTED_CHARS_MAX).collect()));
    }
    let respell = |(key, value): (String, Value)| {
        let field = fields.split(' ').find(|field| field.eq_ignore_ascii_case(&key));
        (field.map_or(key, str::to_owned), value)
    };
    *object = std::mem::take(object).into_iter().map(respell).collect();
    Ok(())
}

/// Applies [`fold`] to the object at a JSON pointer, if there is one.
///
/// # Errors
/// See [`fold`].
pub fn fold_at(value: &mut Value, pointer: &str, fields: &str) -> Result<(), AmbiguousKey> {
    value.pointer_mut(pointer).map_or(Ok(()), |value| fold(value, fields))
}

/// Folds the image, labels, DNS settings, mounts, ports and networks of a container create request.
///
/// # Errors
/// See [`fold`].
pub fn fold_create_request(request: &mut Value) -> Result<(), AmbiguousKey> {
    fold(request, "HostConfig Hostname Image Labels NetworkingConfig")?;
    fold_at(request, "/HostConfig", "Binds Dns DnsOptions Mounts NetworkMode PortBindings")?;
    for mount in request.pointer_mut("/HostConfig/Mounts").and_then(Value::as_array_mut).into_iter().flatten()
    {
        fold(mount, "Type Source Target ReadOnly VolumeOptions")?;
        fold_at(mount, "/VolumeOptions", "Labels DriverConfig")?;
        fold_at(mount, "/VolumeOptions/DriverConfig", "Name Options")?;
    }
    for binding in values_mut(request, "/HostConfig/PortBindings").filter_map(Value::as_array_mut).flatten() {
        fold(binding, "HostIp HostPort")?;
    }
    fold_at(request, "/NetworkingConfig", "EndpointsConfig")?;
    values_mut(request, "/NetworkingConfig/EndpointsConfig").try_for_each(fold_endpoint)
}

/// Folds a request that connects a container to a network or disconnects it.
///
/// # Errors
/// See [`fold`].
pub fn fold_connect_request(request: &mut Value) -> Result<(), AmbiguousKey> {
    fold(request, "Container EndpointConfig")?;
    request.get_mut("EndpointConfig").map_or(Ok(()), fold_endpoint)
}

fn fold_endpoint(settings: &mut Value) -> Result<(), AmbiguousKey> {
    fold(settings, "Aliases DriverOpts IPAMConfig NetworkID")?;
    fold_at(settings, "/IPAMConfig", "IPv4Address IPv6Address LinkLocalIPs")
}

/// Returns the values of the object at a JSON pointer.
pub fn values_mut<'a>(value: &'a mut Value, pointer: &str) -> impl Iterator<Item = &'a mut Value> {
    value.pointer_mut(pointer).and_then(Value::as_object_mut).into_iter().flat_map(Map::values_mut)
}

/// Replaces the sources of the bind mounts in a folded `HostConfig`. `replace` takes a source and
/// its read-only flag, and returns `None` to keep the source.
pub fn replace_bind_sources(
    config: &mut Map<String, Value>,
    mut replace: impl FnMut(&str, bool) -> Option<String>,
) {
    for bind in config.get_mut("Binds").and_then(Value::as_array_mut).into_iter().flatten() {
        let Some((source, rest)) = bind.as_str().and_then(|bind| bind.split_once(':')) else { continue };
        let is_read_only =
            rest.split_once(':').is_some_and(|(_, mode)| mode.split(',').any(|option| option == "ro"));
        if source.starts_with('/')
            && let Some(new) = replace(source, is_read_only)
        {
            *bind = format!("{new}:{rest}").into();
        }
    }
    for mount in config.get_mut("Mounts").and_then(Value::as_array_mut).into_iter().flatten() {
        if mount["Type"] == "bind"
            && let Some(source) = mount["Source"].as_str()
            && let Some(new) = replace(source, mount["ReadOnly"] == true)
        {
            mount["Source"] = new.into();
        }
    }
}

/// Returns a folded create request.
#[cfg(test)]
pub(crate) fn folded(mut request: Value) -> Value {
    fold_create_request(&mut request).unwrap();
    request
}

/// Parses the body of a create request and folds its keys.
pub(crate) fn parse_request(request: &CreateRequest) -> Result<Map<String, Value>, CreateFailure> {
    let rejected = |message| CreateFailure::Rejected { status: 400, message };
    let mut body = serde_json::from_slice(&request.body.0).unwrap_or_default();
    fold_create_request(&mut body).map_err(|error| rejected(error.to_string()))?;
    match body {
        Value::Object(body) => Ok(body),
        _ => Err(rejected("invalid request body: expected a JSON object".into())),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fields_are_respelled_and_names_chosen_by_users_are_kept() {
        let labels = json!({"a": "1", "A": "2", "image": "é"});
        let request = json!({"future": 1, "LABELS": labels, "hostconfig": {"dns": [], "mounts": [{"source": "s"}]},
            "networkingconfig": {"endpointsconfig": {"aliases": {"ipamconfig": {"ipv4address": "x"}}}}});
        let expected = json!({"future": 1, "Labels": labels, "HostConfig": {"Dns": [], "Mounts": [{"Source": "s"}]},
            "NetworkingConfig": {"EndpointsConfig": {"aliases": {"IPAMConfig": {"IPv4Address": "x"}}}}});
        assert_eq!(folded(request), expected);
    }

    #[test]
    fn ambiguous_keys_are_rejected_at_every_level() {
        for mut request in [
            json!({"HostConfig": {}, "hostconfig": {}}),
            json!({"HostConfig": {"Bind\u{17f}": []}}),
            json!({"HostConfig": {"Mounts": [{"Source": "a", "source": "b"}]}}),
            json!({"HostConfig": {"PortBindings": {"80": [{"HostIp": "", "HostIP": ""}]}}}),
            json!({"NetworkingConfig": {"EndpointsConfig": {"a": {"IPAMConfig": {"IPv4Addre\u{17f}s": ""}}}}}),
        ] {
            assert!(fold_create_request(&mut request).is_err(), "{request}");
        }
        assert!(
            fold_connect_request(&mut json!({"endpointconfig": {"Aliases": [], "aliases": []}})).is_err()
        );
    }
}

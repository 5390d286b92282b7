//! Gives a worker's list entries the types that clients expect. A client written in Go rejects a
//! whole list for one value of the wrong type, so one node could make the merged list unreadable.
//!
//! A shape is an example value. The key `*` stands for any key, and the string `time` for a time.

use std::sync::LazyLock;

use serde_json::{Value, json};
use shoal_model::Node;

use crate::clock;
use crate::engine::fleet::{Object, is_manager};

pub(super) static IMAGE: LazyLock<Value> = LazyLock::new(|| {
    json!({
        "Id": "", "ParentId": "", "RepoTags": [""], "RepoDigests": [""], "Created": 0, "Size": 0,
        "SharedSize": 0, "VirtualSize": 0, "Containers": 0, "Labels": {"*": ""},
    })
});

pub(super) static VOLUME: LazyLock<Value> = LazyLock::new(|| {
    json!({
        "Name": "", "Driver": "", "Mountpoint": "", "CreatedAt": "", "Scope": "", "Labels": {"*": ""},
        "Options": {"*": ""}, "Status": {"*": ""}, "UsageData": {"Size": 0, "RefCount": 0},
    })
});

pub(super) static NETWORK: LazyLock<Value> = LazyLock::new(|| {
    let pool = json!({"Subnet": "", "IPRange": "", "Gateway": "", "AuxiliaryAddresses": {"*": ""}});
    json!({
        "Id": "", "Name": "", "Created": "time", "Scope": "", "Driver": "", "EnableIPv4": false,
        "EnableIPv6": false, "Internal": false, "Attachable": false, "Ingress": false,
        "ConfigOnly": false, "ConfigFrom": {"Network": ""}, "Containers": {}, "Labels": {"*": ""},
        "Options": {"*": ""}, "IPAM": {"Driver": "", "Options": {"*": ""}, "Config": [pool]},
    })
});

/// The response to `/system/df`. API version 1.52 has moved the lists into the `…Usage` objects.
pub(super) static DISK_USAGE: LazyLock<Value> = LazyLock::new(|| {
    let mount = json!({
        "Type": "", "Name": "", "Source": "", "Destination": "", "Driver": "", "Mode": "", "RW": false,
    });
    let container = json!({
        "Id": "", "Names": [""], "Image": "", "ImageID": "", "Command": "", "Created": 0, "SizeRw": 0,
        "SizeRootFs": 0, "State": "", "Status": "", "Labels": {"*": ""}, "Mounts": [mount],
    });
    let cache = json!({
        "ID": "", "Parent": "", "Parents": [""], "Type": "", "Description": "", "InUse": false,
        "Shared": false, "Size": 0, "CreatedAt": "time", "LastUsedAt": "time", "UsageCount": 0,
    });
    let usage = |item: &Value| json!({"ActiveCount": 0, "TotalCount": 0, "Reclaimable": 0, "TotalSize": 0, "Items": [item]});
    json!({
        "LayersSize": 0, "BuilderSize": 0, "Images": [*IMAGE], "Volumes": [*VOLUME],
        "Containers": [container], "BuildCache": [cache], "ImageUsage": usage(&IMAGE),
        "VolumeUsage": usage(&VOLUME), "ContainerUsage": usage(&container),
        "BuildCacheUsage": usage(&cache),
    })
});

/// If `node` is a worker, makes `entry` match `shape`: removes fields that are not in `shape`, sets
/// values of the wrong type to null, and caps timestamps at the current time.
pub(super) fn conform(node: &Node, entry: &mut Object, shape: &Value) {
    if !is_manager(node) {
        conform_fields(entry, shape);
    }
}

fn conform_fields(fields: &mut Object, shape: &Value) {
    fields.retain(|key, value| {
        shape.get(key).or_else(|| shape.get("*")).map(|shape| conform_value(value, shape)).is_some()
    });
}

fn conform_value(value: &mut Value, shape: &Value) {
    match (shape, &mut *value) {
        (Value::String(kind), Value::String(text)) if kind == "time" => {
            let now = clock::now();
            *value = json!(clock::parse_time(text, now).map(|time| clock::text(time.min(now))));
        }
        (Value::String(_), Value::String(_)) | (Value::Bool(_), Value::Bool(_)) => {}
        (Value::Number(_), Value::Number(number)) if number.is_i64() => {}
        (Value::Array(_), Value::Array(items)) => {
            items.iter_mut().for_each(|it| conform_value(it, &shape[0]));
            // Clients dereference the items of a list without checking them.
            items.retain(|it| !it.is_null());
        }
        (Value::Object(_), Value::Object(fields)) => conform_fields(fields, shape),
        _ => *value = Value::Null,
    }
}

//! Bind addresses of published ports. Docker's specification has no field for them, so they are
//! stored in service labels.

use serde_json::Value;
use shoal_api_types::{Port, ServiceSpec};
use shoal_model::labels::PUBLISH;

use crate::json::{edit_map, items, put};

/// Temporary field that holds a parsed port's addresses until they are moved into a label.
pub const HOST_IPS: &str = "HostIPs";

fn published(port: &Value) -> Option<u64> {
    port["PublishedPort"].as_u64().filter(|published| *published != 0)
}

/// Returns the label keys that can hold a port's addresses: one for its protocol and one for all
/// protocols.
fn label_keys(published: u64, protocol: Option<&str>) -> [String; 2] {
    let protocol = protocol.unwrap_or("tcp");
    [format!("{PUBLISH}{published}/{protocol}"), format!("{PUBLISH}{published}")]
}

fn labels(port: &Value) -> Option<[String; 2]> {
    Some(label_keys(published(port)?, port["Protocol"].as_str()))
}

/// Returns the addresses that a port is bound to, or an empty string for all addresses.
pub fn of<'a>(spec: &'a ServiceSpec, port: &Port) -> &'a str {
    let keys = port.published_port().map(|published| label_keys(published, port.protocol.as_deref()));
    keys.iter().flatten().find_map(|key| spec.labels().get(key)).map_or("", String::as_str)
}

/// Removes the labels with a port's addresses.
pub(crate) fn unbind(spec: &mut ServiceSpec, port: &Port) {
    let keys = port.published_port().map(|published| label_keys(published, port.protocol.as_deref()));
    for key in keys.iter().flatten() {
        spec.labels_mut().remove(key);
    }
}

/// Moves the ports' addresses into labels. Removes the old labels of `changed`, the ports that were
/// replaced or unpublished.
pub fn into_labels(spec: &mut Value, changed: &[Value]) {
    let mut ports = ports(spec);
    let mut add = Vec::new();
    for port in &mut ports {
        let addresses = port.as_object_mut().and_then(|port| port.remove(HOST_IPS));
        let addresses = addresses.as_ref().map(items).unwrap_or_default();
        let addresses: Vec<&str> = addresses.iter().filter_map(Value::as_str).collect();
        if let (false, Some([label, _])) = (addresses.is_empty(), labels(port)) {
            add.push((label, addresses.join(",")));
        }
    }
    let mut remove = Vec::new();
    for old in changed {
        let Some([own, shared]) = labels(old) else { continue };
        remove.push(own);
        // Keep the shared label if another protocol still uses this port number.
        let others = |port: &&Value| published(port) == published(old) && port["Protocol"] != old["Protocol"];
        if !ports.iter().any(|port| others(&port)) {
            remove.push(shared);
        }
    }
    remove.retain(|name| spec.get("Labels").is_some_and(|labels| labels.get(name).is_some()));
    edit_map(spec, "Labels", &add, &remove);
    if !ports.is_empty() {
        put(spec, "EndpointSpec/Ports", ports);
    }
}

/// Returns the published ports of a specification.
pub fn ports(spec: &Value) -> Vec<Value> {
    spec.pointer("/EndpointSpec/Ports").map(items).unwrap_or_default().to_vec()
}

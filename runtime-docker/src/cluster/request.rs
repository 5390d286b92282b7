//! Adapts a client's create request to this node. Fields that need no change are left as they are.

use std::net::IpAddr;

use serde_json::{Map, Value, json};
use shoal_agent::task::NewContainer;
use shoal_model::{NodeId, PortConfig, PortMode, STABLE_ID_LABEL};

use crate::config::port_key;
use crate::json::replace_bind_sources;
use crate::labels;
use crate::standalone::{attach_on_create, take};

type Object = Map<String, Value>;

/// The request for the engine, and the networks to connect afterwards with their endpoint settings.
#[derive(Debug)]
pub(super) struct EngineRequest {
    pub(super) body: Value,
    pub(super) connect: Object,
}

/// Node-specific values that are needed to adapt the request.
pub(super) struct Host<'a> {
    pub(super) node: NodeId,
    /// Networks in the request that a rescheduled container has left, or that this node lacks.
    pub(super) missing_networks: &'a [String],
}

/// Builds the engine request for a new container from a `body` with folded keys. Fails if the
/// request specifies its own addresses in an overlay network.
pub(super) fn adapt(
    mut body: Object,
    new: &NewContainer<'_>,
    host: &Host<'_>,
) -> Result<EngineRequest, String> {
    let container = new.container;
    body.insert("Image".to_owned(), json!(new.image));
    let mut own = take(&mut body, "Labels");
    own.insert(labels::CLUSTER_ID.into(), json!(container.id.to_string()));
    own.insert(STABLE_ID_LABEL.into(), json!(container.id.stable_id()));
    own.insert(labels::CLUSTER_GENERATION.into(), json!(container.generation.to_string()));
    own.insert(labels::CLUSTER_NODE.into(), json!(host.node.to_string()));
    body.insert("Labels".to_owned(), own.into());
    if let Some(attachment) = new.attachment {
        attach_on_create(&mut body, attachment)?;
    }
    let mut mode = String::new();
    if let Some(Value::Object(config)) = body.get_mut("HostConfig") {
        if let Some(Value::Object(bindings)) = config.get_mut("PortBindings") {
            publish_ports(bindings, &container.ports);
        }
        replace_bind_sources(config, new.socket_for);
        if let Some(value) = config.get_mut("NetworkMode") {
            if host.missing_networks.iter().any(|name| value == name) {
                let first = new.attachment.and_then(|attachment| attachment.networks.first());
                *value = json!(first.map_or("none", |membership| &*membership.network.name));
            }
            value.as_str().unwrap_or_default().clone_into(&mut mode);
        }
    }
    let mut connect = Object::new();
    if let Some(Value::Object(config)) = body.get_mut("NetworkingConfig")
        && let Some(Value::Object(endpoints)) = config.get_mut("EndpointsConfig")
    {
        endpoints.retain(|name, _| !host.missing_networks.contains(name));
        // Engines before API 1.44 accept only one endpoint at creation. Prefer the one that
        // matches the network mode. A rescheduled container has no fallback, because its other
        // endpoints were connected after creation and must not replace its primary network.
        let fallback = endpoints.keys().next().filter(|_| container.restore.is_none());
        let first = endpoints.keys().find(|name| **name == mode).or(fallback).cloned();
        connect.append(endpoints);
        endpoints.extend(first.and_then(|name| connect.remove_entry(&name)));
    }
    Ok(EngineRequest { body: body.into(), connect })
}

/// Fills in the allocated port numbers.
fn publish_ports(bindings: &mut Object, ports: &[PortConfig]) {
    let text = |binding: &Value, name: &str| binding[name].as_str().unwrap_or_default().to_owned();
    let mut allocated: Vec<&PortConfig> =
        ports.iter().filter(|port| port.mode == PortMode::Ingress).collect();
    for (target, list) in bindings {
        let target = if target.contains('/') { target.to_lowercase() } else { format!("{target}/tcp") };
        // The engine treats an empty list as one binding with an unspecified port.
        if list.as_array().is_none_or(Vec::is_empty) && allocated.iter().any(|port| port_key(port) == target)
        {
            *list = json!([{}]);
        }
        for binding in list.as_array_mut().into_iter().flatten() {
            let address = text(binding, "HostIp");
            let is_wildcard =
                address.is_empty() || address.parse().is_ok_and(|it: IpAddr| it.is_unspecified());
            if is_wildcard
                && matches!(&*text(binding, "HostPort"), "" | "0")
                && let Some(index) = allocated.iter().position(|port| port_key(port) == target)
            {
                *binding = json!({"HostIp": address, "HostPort": allocated.remove(index).published_port.to_string()});
            }
        }
    }
}

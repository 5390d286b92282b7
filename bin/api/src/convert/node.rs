use std::net::SocketAddr;

use shoal_model::labels::validate_node;
use shoal_model::limits::LABELS_BYTES_MAX;
use shoal_model::{Node, NodeCondition, NodeDescription, NodeSpec, NodeState, Role};

use super::resources::generic_json;
use super::validate::{availability, availability_name};
use super::{name_of, non_default, parse_name, signed, small};
use crate::clock;
use crate::http::error::HttpError;
use shoal_api_types::{self as types, EngineDescription, Limits, ManagerStatus, Plugin, TlsInfo, version};

const ROLES: [(&str, Role); 2] = [("worker", Role::Worker), ("manager", Role::Manager)];

/// Details that Docker shows for a node but that are not stored in the `Node`.
#[derive(Debug, Clone, Default)]
pub(crate) struct NodeView {
    pub(crate) is_leader: bool,
    /// Whether the node is reachable. Only used for managers.
    pub(crate) is_reachable: bool,
    pub(crate) tls: TlsInfo,
    /// Whether the node is disconnected and blocks a CA rotation.
    pub(crate) blocks_rotation: bool,
}

const BLOCKS_ROTATION: &str = "CA rotation is waiting for this node: start it, or remove it with `node rm`";

/// Converts and validates a node specification.
///
/// # Errors
/// Returns 400 with the name of the invalid field.
pub(crate) fn node_spec(json: types::NodeSpec) -> Result<NodeSpec, HttpError> {
    let Some(role) = json.role.as_deref().filter(|r| !r.is_empty()) else {
        return Err(HttpError::field("Spec.Role", "missing value: expected worker or manager"));
    };
    let Some(given) = json.availability.as_deref().filter(|a| !a.is_empty()) else {
        return Err(HttpError::field("Spec.Availability", "missing value: expected active, pause or drain"));
    };
    let spec = NodeSpec {
        name: json.name.filter(|n| !n.is_empty()),
        labels: json.labels.unwrap_or_default(),
        role: parse_name("Spec.Role", Some(role), &ROLES)?,
        availability: availability("Spec.Availability", Some(given))?,
    };
    validate_node(&spec.labels)?;
    small("Spec", &spec, LABELS_BYTES_MAX)?;
    Ok(spec)
}

pub(crate) fn node_spec_json(spec: &NodeSpec) -> types::NodeSpec {
    types::NodeSpec {
        name: spec.name.clone(),
        labels: Some(spec.labels.clone()),
        role: name_of(spec.role, &ROLES),
        availability: availability_name(spec.availability),
    }
}

pub(crate) fn state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Unknown => "unknown",
        NodeState::Down => "down",
        NodeState::Ready => "ready",
        NodeState::Disconnected => "disconnected",
    }
}

pub(crate) fn node_json(node: &Node, view: &NodeView) -> types::Node {
    let addr = node.description.as_ref().map(|d| host(&d.addr)).unwrap_or_default();
    let rotation_warning = view.blocks_rotation.then_some(BLOCKS_ROTATION);
    let message = node.status.message();
    let message = [message.as_str()].into_iter().filter(|part| !part.is_empty()).chain(rotation_warning);
    types::Node {
        id: Some(node.id.to_string()),
        version: version(node.meta.spec_version),
        created_at: Some(clock::text(node.meta.created_at)),
        updated_at: Some(clock::text(node.meta.updated_at)),
        spec: Some(node_spec_json(&node.spec)),
        description: Some(
            node.description.as_ref().map(|d| description_json(d, &view.tls)).unwrap_or_default(),
        ),
        status: Some(types::NodeStatus {
            state: Some(state_name(node.status.state).to_owned()),
            message: non_default(&message.collect::<Vec<_>>().join("; ")),
            addr: Some(addr),
            conditions: non_default(&node.status.conditions.iter().copied().map(condition_json).collect()),
            maintenance_until: node.maintenance.map(|window| clock::text(window.until)),
        }),
        manager_status: node.manager.as_ref().map(|manager| ManagerStatus {
            leader: non_default(&view.is_leader),
            reachability: Some(if view.is_reachable { "reachable" } else { "unreachable" }.to_owned()),
            addr: Some(manager.addr.clone()),
        }),
    }
}

fn condition_json(condition: NodeCondition) -> types::NodeCondition {
    types::NodeCondition {
        kind: Some(condition.name().to_owned()),
        message: Some(condition.problem().to_owned()),
        remedy: Some(condition.remedy().to_owned()),
    }
}

fn host(addr: &str) -> String {
    addr.parse::<SocketAddr>().map_or_else(|_| addr.to_owned(), |addr| addr.ip().to_string())
}

fn description_json(description: &NodeDescription, tls: &TlsInfo) -> types::NodeDescription {
    let NodeDescription { hostname, platform, resources, engine, .. } = description;
    let plugin =
        |(kind, name): &(String, String)| Plugin { kind: Some(kind.clone()), name: Some(name.clone()) };
    types::NodeDescription {
        hostname: Some(hostname.clone()),
        platform: Some(types::Platform {
            architecture: Some(platform.architecture.clone()),
            os: Some(platform.os.clone()),
        }),
        resources: Some(Limits {
            nano_cpus: Some(signed(resources.nano_cpus)),
            memory_bytes: Some(signed(resources.memory_bytes)),
            pids: None,
            generic_resources: generic_json(&resources.generic, engine),
        }),
        engine: Some(EngineDescription {
            engine_version: Some(engine.version.clone()),
            labels: non_default(&engine.labels),
            plugins: non_default(&engine.plugins.iter().map(plugin).collect()),
        }),
        tls_info: Some(tls.clone()),
    }
}

use std::net::SocketAddr;

use shoal_core::failure_policy::{self, DELAY_LABEL, DRAIN_DEADLINE_LABEL};
use shoal_core::figures::check_silence;
use shoal_core::heal::disk_limit;
use shoal_core::model::limits::LABELS_BYTES_MAX;
use shoal_core::model::{Node, NodeCondition, NodeDescription, NodeSpec, NodeState, Role};

use super::super::clock;
use super::super::error::HttpError;
use super::super::types::{self, EngineDescription, Limits, ManagerStatus, Plugin, TlsInfo, version};
use super::resources::generic_json;
use super::validate::{availability, availability_name, ineffective_labels};
use super::{filled, name_of, parse_name, signed, small};

const ROLES: [(&str, Role); 2] = [("worker", Role::Worker), ("manager", Role::Manager)];

/// What Docker shows of a node beside the node itself.
#[derive(Debug, Clone, Default)]
pub(in crate::http) struct NodeView {
    pub(in crate::http) is_leader: bool,
    /// Of a manager: whether it can be reached.
    pub(in crate::http) is_reachable: bool,
    pub(in crate::http) tls: TlsInfo,
    /// Whether a rotation of the root waits for the node, which is away.
    pub(in crate::http) holds_rotation_up: bool,
}

const HOLDS_UP: &str = "the rotation of the swarm's root waits for it: start it, or remove it with node rm";

/// Read what users set on a node, checked.
///
/// # Errors
/// 400 that names the field.
pub(in crate::http) fn node_spec(json: types::NodeSpec) -> Result<NodeSpec, HttpError> {
    let Some(role) = json.role.as_deref().filter(|r| !r.is_empty()) else {
        return Err(HttpError::field("Spec.Role", "it is missing: worker or manager is wanted"));
    };
    let Some(given) = json.availability.as_deref().filter(|a| !a.is_empty()) else {
        return Err(HttpError::field("Spec.Availability", "it is missing: active, pause or drain is wanted"));
    };
    let spec = NodeSpec {
        name: json.name.filter(|n| !n.is_empty()),
        labels: json.labels.unwrap_or_default(),
        role: parse_name("Spec.Role", Some(role), &ROLES)?,
        availability: availability("Spec.Availability", Some(given))?,
    };
    disk_limit(&spec.labels)
        .and_then(|_| check_silence(&spec.labels))
        .and_then(|()| failure_policy::validate_node(&spec.labels))
        .and_then(|()| ineffective_labels(&spec.labels, &[DELAY_LABEL, DRAIN_DEADLINE_LABEL]))
        .map_err(|error| HttpError::field(&format!("Spec.Labels.{}", error.label), error.problem))?;
    small("Spec", &spec, LABELS_BYTES_MAX)?;
    Ok(spec)
}

pub(in crate::http) fn node_spec_json(spec: &NodeSpec) -> types::NodeSpec {
    types::NodeSpec {
        name: spec.name.clone(),
        labels: Some(spec.labels.clone()),
        role: name_of(spec.role, &ROLES),
        availability: availability_name(spec.availability),
    }
}

pub(in crate::http) fn state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Unknown => "unknown",
        NodeState::Down => "down",
        NodeState::Ready => "ready",
        NodeState::Disconnected => "disconnected",
    }
}

pub(in crate::http) fn node_json(node: &Node, view: &NodeView) -> types::Node {
    let addr = node.description.as_ref().map(|d| host(&d.addr)).unwrap_or_default();
    let holds_up = view.holds_rotation_up.then_some(HOLDS_UP);
    let message = [node.status.message.as_str()].into_iter().filter(|said| !said.is_empty()).chain(holds_up);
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
            message: filled(&message.collect::<Vec<_>>().join("; ")),
            addr: Some(addr),
            conditions: filled(&node.status.conditions().into_iter().map(condition_json).collect()),
        }),
        manager_status: node.manager.as_ref().map(|manager| ManagerStatus {
            leader: filled(&view.is_leader),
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
            generic_resources: generic_json(&resources.generic),
        }),
        engine: Some(EngineDescription {
            engine_version: Some(engine.version.clone()),
            labels: filled(&engine.labels),
            plugins: filled(&engine.plugins.iter().map(plugin).collect()),
        }),
        tls_info: Some(tls.clone()),
    }
}

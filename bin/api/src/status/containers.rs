//! Describes cluster containers from the cluster state, without contacting their nodes.

use std::sync::Arc;

use shoal_api_types::v1;
use shoal_model::labels::format_bind_address;
use shoal_model::{ClusterContainer, ContainerHealth, PortConfig};
use shoal_state::store::State;

use super::node_name;
use crate::convert::port_json;
use crate::time_text;

/// Describes `containers`, sorted by name.
pub(crate) fn describe_containers<'a>(
    state: &State,
    containers: impl Iterator<Item = &'a Arc<ClusterContainer>>,
) -> Vec<v1::Container> {
    let mut found: Vec<_> = containers.map(|container| describe_container(state, container)).collect();
    found.sort_by(|a, b| a.name.cmp(&b.name));
    found
}

/// Returns the container as `/shoal/v1/containers` lists it.
pub fn describe_container(state: &State, container: &ClusterContainer) -> v1::Container {
    let (spec, status) = (&container.spec, state.container_status(container));
    let health = match container.health {
        _ if status != "running" => "",
        ContainerHealth::None => "",
        ContainerHealth::Starting => "starting",
        ContainerHealth::Healthy => "healthy",
        ContainerHealth::Unhealthy => "unhealthy",
    };
    v1::Container {
        id: container.public_id(),
        name: container.name.clone(),
        image: spec.image.clone(),
        node: container.node.and_then(|id| state.node(id)).map(|node| node_name(node)).unwrap_or_default(),
        node_id: container.node.map(|id| id.to_string()).unwrap_or_default(),
        state: status.to_owned(),
        health: health.to_owned(),
        ports: container.ports.iter().map(port).collect(),
        nano_cpus: spec.resources.nano_cpus,
        memory_bytes: spec.resources.memory_bytes,
        reschedule: if spec.reschedule_request.is_some() { "on-node-failure" } else { "off" }.to_owned(),
        generation: container.generation,
        message: container.message.clone(),
        created_at: time_text(container.meta.created_at),
    }
}

fn port(port: &PortConfig) -> v1::ContainerPort {
    let names = port_json(port);
    v1::ContainerPort {
        protocol: names.protocol.unwrap_or_default(),
        published_port: port.published_port,
        target_port: port.target_port,
        publish_mode: names.publish_mode.unwrap_or_default(),
        host_addresses: port.at.iter().map(format_bind_address).collect(),
    }
}

//! `/shoal/v1/ports`: statistics of the routing mesh ports on this node, and the ports of cluster
//! containers.

use shoal_actors::metrics::port_errors;
use shoal_agent::metrics_cache::NodeMetrics;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::ListPorts;
use shoal_model::labels::format_bind_address;
use shoal_net::mesh::PortStats;

use crate::clock;
use crate::context::Context;
use crate::http::reply::{Handled, Reply};
use crate::status::describe_containers;

/// Lists the ports of all services and containers, or only the ports of the service or container
/// named `service`.
pub(crate) async fn list(context: &Context, ListPorts { service }: ListPorts) -> Handled<v1::PublishedPorts> {
    let stats = context.api.mesh();
    let wanted = service.as_deref();
    let of = |port: &&PortStats| wanted.is_none_or(|name| port.service == name);
    let containers = context.api.state().map(|state| {
        let publishing = state.containers().filter(|container| !container.ports.is_empty());
        describe_containers(&state, publishing.filter(|it| wanted.is_none_or(|name| it.name == name)))
    });
    let found = v1::PublishedPorts {
        containers: containers.unwrap_or_default(),
        problems: problems(context, &stats.ports, wanted),
        ports: stats.ports.iter().filter(of).map(port).collect(),
        peer_connections: stats.served,
        rejected_peer_connections: stats.served_rejected,
        aborted_connections: stats.cut,
    };
    Ok(Reply::json(&found))
}

fn problems(context: &Context, own_ports: &[PortStats], wanted: Option<&str>) -> Vec<String> {
    let (Ok(state), Some(own)) = (context.api.state(), context.api.local().node_id) else {
        return Vec::new();
    };
    // This node's last report may be older than a port that was just published.
    let mut cache = context.api.node_metrics();
    cache.take(
        own,
        NodeMetrics { port_errors: port_errors(own_ports), ..NodeMetrics::default() },
        clock::now(),
    );
    let messages = cache.port_problems(&state).into_iter().filter_map(|(id, problem)| {
        let name = &state.service(id)?.spec.name;
        wanted.is_none_or(|wanted| wanted == name.as_str()).then(|| format!("{name} {problem}"))
    });
    messages.collect()
}

fn port(port: &PortStats) -> v1::PublishedPort {
    v1::PublishedPort {
        service: port.service.clone(),
        protocol: port.protocol.as_str().to_owned(),
        published_port: port.published,
        target_port: port.target,
        host_addresses: port.at.iter().map(format_bind_address).collect(),
        listening_at: port.here.iter().map(ToString::to_string).collect(),
        backends: port.backends,
        error: port.error.clone(),
        connections: port.accepted,
        open_connections: port.open,
        refused_connections: port.refused,
        retries: port.retries,
        moved_connections: port.moved,
        dropped_datagrams: port.dropped,
        connect_microseconds: port.connect.sum_us,
        responses: port.first_byte.count(),
        first_byte_microseconds: port.first_byte.sum_us,
        bytes_in: port.bytes_in,
        bytes_out: port.bytes_out,
    }
}

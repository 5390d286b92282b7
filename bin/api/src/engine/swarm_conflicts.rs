//! Rejects services and networks that conflict with a Docker Swarm on the same hosts.
//!
//! Only this node's engine is queried, and it lists services only if it is a Swarm manager. The
//! checks help users and are not a guarantee, so an engine that does not respond passes them.

use std::time::Duration;

use hyper::StatusCode;
use serde::de::DeserializeOwned;
use shoal_api_types as types;
use shoal_model::labels::{MIGRATE_RUN, MIGRATE_STANDBY};
use shoal_model::{NetworkSpec, Pool, ServiceSpec};

use crate::context::Context;
use crate::http::error::HttpError;
use crate::lookup;

/// A Swarm without quorum does not respond.
const TIMEOUT: Duration = Duration::from_secs(2);

async fn list<T: DeserializeOwned>(context: &Context, path: &str) -> Vec<T> {
    if !context.server.checks_swarm {
        return Vec::new();
    }
    match tokio::time::timeout(TIMEOUT, context.server.engine.fetch(path)).await {
        Ok(Ok((StatusCode::OK, _, bytes))) => serde_json::from_slice(&bytes).unwrap_or_default(),
        _ => Vec::new(),
    }
}

async fn swarm_networks(context: &Context) -> Vec<types::Network> {
    let mut networks: Vec<types::Network> = list(context, "/networks").await;
    networks.retain(|network| network.scope.as_deref() == Some("swarm"));
    networks
}

/// Returns the error for a network name that the Swarm uses.
pub(crate) fn network_name_error(name: &str) -> HttpError {
    HttpError::conflict(format!(
        "network {name} belongs to the Docker Swarm on this host: move it with `shoal import-swarm`, remove it \
         from the Swarm, or use another name"
    ))
}

/// Checks the name, ports and networks of a new service, or an update's additions to `before`.
pub(crate) async fn check_service(
    context: &Context,
    spec: &types::ServiceSpec,
    before: Option<&ServiceSpec>,
) -> Result<(), HttpError> {
    // `shoal import-swarm` validates its services while the Swarm still runs them.
    if MIGRATE_RUN.is_set(spec.labels()) {
        return Ok(());
    }
    let is_new = before.is_none_or(|before| MIGRATE_STANDBY.is_set(&before.labels));
    let name = spec.name.as_deref().filter(|_| is_new);
    let mut ports = ingress_ports(spec.endpoint_spec.as_ref().and_then(|it| it.ports.as_deref()));
    let existing = || before.into_iter().flat_map(|before| &before.endpoint.ports);
    ports.retain(|(number, _)| !existing().any(|port| u64::from(port.published_port) == *number));
    if name.is_some() || !ports.is_empty() {
        check_against(&list::<types::Service>(context, "/services").await, name, &ports)?;
    }
    // Clients find a Swarm's network through the engine, and then refer to it by name or ID.
    let Ok(state) = context.api.state() else { return Ok(()) };
    let targets = spec.networks().iter().filter_map(|network| network.target.as_deref());
    let unknown: Vec<&str> = targets.filter(|target| lookup::network(&state, target).is_err()).collect();
    if unknown.is_empty() {
        return Ok(());
    }
    let networks = swarm_networks(context).await;
    let found = networks.iter().find(|it| unknown.contains(&it.name()) || unknown.contains(&it.id()));
    found.map_or(Ok(()), |network| Err(network_name_error(network.name())))
}

fn ingress_ports(ports: Option<&[types::Port]>) -> Vec<(u64, &str)> {
    let ingress = ports.into_iter().flatten().filter(|port| port.publish_mode.as_deref() != Some("host"));
    let numbered = ingress.filter_map(|port| {
        let protocol = port.protocol.as_deref().filter(|protocol| !protocol.is_empty());
        Some((u64::try_from(port.published_port?).ok()?, protocol.unwrap_or("tcp")))
    });
    numbered.filter(|(number, _)| *number != 0).collect()
}

fn check_against(
    swarm: &[types::Service],
    name: Option<&str>,
    ports: &[(u64, &str)],
) -> Result<(), HttpError> {
    for service in swarm.iter().filter(|service| !MIGRATE_STANDBY.is_set(service.spec().labels())) {
        let other = service.name();
        if name == Some(other) {
            return Err(HttpError::conflict(format!(
                "service {other} already runs in the Docker Swarm on this host: move it with `shoal import-swarm`, \
                 remove it from the Swarm, or use another name"
            )));
        }
        let published = ingress_ports(service.endpoint.as_ref().and_then(|it| it.ports.as_deref()));
        if let Some((number, protocol)) = published.iter().find(|port| ports.contains(port)) {
            return Err(HttpError::conflict(format!(
                "port '{number}' ({protocol}) is published by service {other} of the Docker Swarm on this \
                 host: move it with `shoal import-swarm`, or use another port"
            )));
        }
    }
    Ok(())
}

/// Checks the subnets of a new network, which an engine cannot use for two networks.
pub(crate) async fn check_subnets(context: &Context, spec: &NetworkSpec) -> Result<(), HttpError> {
    if spec.pools.is_empty() {
        return Ok(());
    }
    let overlaps = |text: &str| {
        let Some(other) = text.parse().ok().and_then(|it| Pool::new(it, None).ok()) else { return false };
        spec.pools
            .iter()
            .any(|pool| pool.subnet.contains(&other.subnet) || other.subnet.contains(&pool.subnet))
    };
    let is_migrating = MIGRATE_RUN.is_set(&spec.labels);
    for network in swarm_networks(context).await.iter().filter(|it| !(is_migrating && it.name() == spec.name))
    {
        if let Some(config) = network.subnets().iter().find(|config| overlaps(config.subnet())) {
            return Err(HttpError::conflict(format!(
                "the subnet overlaps {} of network {} of the Docker Swarm on this host: use another subnet",
                config.subnet(),
                network.name()
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_active_swarm_services_conflict() {
        let ports =
            json!([{"PublishedPort": 80, "Protocol": "tcp"}, {"PublishedPort": 81, "PublishMode": "host"}]);
        let swarm = json!([{"Spec": {"Name": "web"}, "Endpoint": {"Ports": ports}},
            {"Spec": {"Name": "db", "Labels": {(MIGRATE_STANDBY.key): "{}"}}}]);
        let swarm: Vec<types::Service> = serde_json::from_value(swarm).unwrap();
        let error = |name, ports| check_against(&swarm, name, ports).err().map(|error| error.message);
        assert!(error(Some("web"), &[]).unwrap().contains("already runs in the Docker Swarm"));
        assert!(error(None, &[(80, "tcp")]).unwrap().contains("published by service web"));
        assert_eq!(error(Some("db"), &[(80, "udp"), (81, "tcp")]), None);
    }
}

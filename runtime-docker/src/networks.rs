//! The engine's part of overlay networks: one bridge for each network with a local container.
//!
//! The engine creates the bridge and applies the addresses allocated by the cluster. Traffic
//! between hosts is handled by the overlay module of `shoal-net`. A network with a local driver,
//! such as `macvlan`, is left entirely to the engine.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use bollard::Docker;
use bollard::models::{
    ContainerCreateBody, ContainerInspectResponse, EndpointIpamConfig, EndpointSettings, Ipam, IpamConfig,
    NetworkConnectRequest, NetworkCreateRequest, NetworkingConfig, SystemInfo,
};
use bollard::query_parameters::InspectNetworkOptions;
use shoal_agent::task::ControllerError;
use shoal_model::{
    LocalNetwork, NetworkId, NetworkInfo, NetworkKind, Pool, TUNNEL_DEVICE, Task, TaskNetwork,
};

use crate::call::{CHANGE_TIMEOUT, Failure, INSPECT_TIMEOUT, within};
use crate::labels;

/// The names to use on the engine for networks whose regular name is still taken by a removed
/// network that has containers left.
pub(crate) type Names = BTreeMap<NetworkId, String>;

/// Rewrites the create request to use the engine's name for the task's primary network.
pub(crate) fn rename(body: &mut ContainerCreateBody, task: &Task, names: &Names) {
    let Some(membership) = task.networks.first() else { return };
    let Some(name) = names.get(&membership.network.id) else { return };
    if let Some(host) = &mut body.host_config {
        host.network_mode = Some(name.clone());
    }
    let endpoints = body.networking_config.as_mut().and_then(|config| config.endpoints_config.as_mut());
    if let Some(endpoints) = endpoints
        && let Some(settings) = endpoints.remove(&*membership.network.name)
    {
        endpoints.insert(name.clone(), settings);
    }
}

/// Builds the engine's create request for a cluster network.
pub(crate) async fn request(
    docker: &Docker,
    network: &NetworkInfo,
    name: &str,
) -> Result<NetworkCreateRequest, ControllerError> {
    match network.kind.local() {
        Some(local) => local_request(docker, network, local, name).await,
        None => {
            let engine = within(INSPECT_TIMEOUT, docker.info()).await.map_err(Failure::unavailable)?;
            bridge_request(network, name, &engine)
        }
    }
}

fn owner_label(network: &NetworkInfo) -> HashMap<String, String> {
    HashMap::from([(labels::NETWORK_ID.to_owned(), network.id.to_string())])
}

/// Builds the request for a network with a local driver. The settings of a config-only network are
/// copied, because the engine rejects `ConfigFrom` together with labels.
async fn local_request(
    docker: &Docker,
    network: &NetworkInfo,
    local: &LocalNetwork,
    name: &str,
) -> Result<NetworkCreateRequest, ControllerError> {
    let request = NetworkCreateRequest {
        name: name.to_owned(),
        driver: Some(local.driver.clone()),
        internal: Some(network.internal),
        options: Some(local.options.clone().into_iter().collect()),
        labels: Some(owner_label(network)),
        ..NetworkCreateRequest::default()
    };
    let Some(source) = &local.config_from else { return Ok(request) };
    match within(INSPECT_TIMEOUT, docker.inspect_network(source, None::<InspectNetworkOptions>)).await {
        Ok(config) if config.config_only == Some(true) => Ok(NetworkCreateRequest {
            internal: Some(network.internal || config.internal == Some(true)),
            enable_ipv6: config.enable_ipv6,
            ipam: config.ipam,
            options: config.options,
            ..request
        }),
        Err(failure) if failure.status() != Some(404) => Err(failure.unavailable()),
        _ => Err(ControllerError::Task(format!(
            "configuration network {source:?} does not exist: create it on this node with \
             `docker network create --config-only`"
        ))),
    }
}

fn bridge_request(
    network: &NetworkInfo,
    name: &str,
    engine: &SystemInfo,
) -> Result<NetworkCreateRequest, ControllerError> {
    let pool = |pool: &Pool| IpamConfig {
        subnet: Some(pool.subnet.to_string()),
        gateway: Some(pool.gateway.to_string()),
        ..IpamConfig::default()
    };
    let mut options = vec![
        ("com.docker.network.bridge.name", network.bridge()),
        // Traffic between nodes must keep its addresses. Shoal's own rules masquerade outbound
        // traffic.
        ("com.docker.network.bridge.enable_ip_masquerade", "false".to_owned()),
        ("com.docker.network.bridge.enable_icc", "true".to_owned()),
        // Without this option, Docker Engine 28 drops packets routed to a container from another
        // interface. Engines before 28.2 ignore the option.
        ("com.docker.network.bridge.trusted_host_interfaces", TUNNEL_DEVICE.to_owned()),
    ];
    if let NetworkKind::Overlay { mtu: Some(mtu) } = network.kind {
        options.push(("com.docker.network.driver.mtu", mtu.to_string()));
    }
    let firewall = engine.firewall_backend.as_ref().and_then(|backend| backend.driver.as_deref());
    if firewall.is_some_and(|driver| driver.starts_with("nftables")) {
        if network.internal {
            return Err(ControllerError::Task(format!(
                "failed to create internal network {name:?}: the engine's nftables backend blocks its \
                 traffic between hosts; set \"firewall-backend\" to \"iptables\" in daemon.json"
            )));
        }
        // The nftables backend has no DOCKER-USER chain in which to allow traffic to unpublished
        // ports, so turn off the engine's port filtering. Shoal's own nftables table still drops
        // connections from outside the network.
        options.push(("com.docker.network.bridge.gateway_mode_ipv4", "nat-unprotected".to_owned()));
        options.push(("com.docker.network.bridge.gateway_mode_ipv6", "nat-unprotected".to_owned()));
    }
    Ok(NetworkCreateRequest {
        name: name.to_owned(),
        driver: Some("bridge".to_owned()),
        internal: Some(network.internal),
        // An engine that leaves a Swarm disconnects every container from its attachable networks.
        // Local networks accept standalone containers without this flag.
        attachable: Some(false),
        enable_ipv6: Some(network.has_ipv6()),
        ipam: Some(Ipam {
            driver: Some("default".to_owned()),
            config: Some(network.pools.iter().map(pool).collect()),
            options: None,
        }),
        options: Some(options.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()),
        labels: Some(owner_label(network)),
        ..NetworkCreateRequest::default()
    })
}

/// Returns the IPAM settings with a container's addresses on one network.
pub(crate) fn addresses(membership: &TaskNetwork) -> EndpointIpamConfig {
    let of = |v4: bool| membership.addresses.iter().find(|ip| ip.is_ipv4() == v4).map(ToString::to_string);
    EndpointIpamConfig { ipv4_address: of(true), ipv6_address: of(false), ..EndpointIpamConfig::default() }
}

fn settings(task: &Task, membership: &TaskNetwork) -> EndpointSettings {
    let attachment = task.spec.networks.iter().find(|it| it.network == membership.network.id);
    let options = attachment.map(|it| &it.driver_options).filter(|options| !options.is_empty());
    EndpointSettings {
        ipam_config: membership.is_overlay().then(|| addresses(membership)),
        driver_opts: options.map(|options| options.clone().into_iter().collect()),
        ..EndpointSettings::default()
    }
}

/// Returns the network in which the container is created. Others are connected afterwards, because
/// old engines accept only one.
pub(crate) fn first(task: &Task) -> Option<(String, NetworkingConfig)> {
    let membership = task.networks.first()?;
    let name = membership.network.name.to_string();
    let endpoints = HashMap::from([(name.clone(), settings(task, membership))]);
    Some((name, NetworkingConfig { endpoints_config: Some(endpoints) }))
}

/// Returns the DNS servers for a container on overlay networks: the gateways, where the node serves
/// DNS.
pub(crate) fn dns_servers(memberships: &[TaskNetwork]) -> Vec<IpAddr> {
    // List internal networks last, because their gateways do not forward queries and the engine
    // tries only three servers.
    let (internal, regular): (Vec<_>, Vec<_>) =
        memberships.iter().partition(|membership| membership.network.internal);
    let pools = regular.into_iter().chain(internal).flat_map(|membership| &membership.network.pools);
    pools.map(|pool| pool.gateway).filter(IpAddr::is_ipv4).collect()
}

/// Returns the resolver options for a container on overlay networks, without `ndots`. With `ndots`
/// set, the engine does not forward single-label names to the node, so services would not resolve.
/// The list is never empty, because the engine would then use the host's options.
pub(crate) fn dns_options(wanted: &[String]) -> Vec<String> {
    // The resolver's default. It only serves to override the host's options.
    const DEFAULT_OPTION: &str = "timeout:5";
    let kept: Vec<String> = wanted.iter().filter(|option| !option.starts_with("ndots")).cloned().collect();
    if kept.is_empty() { vec![DEFAULT_OPTION.to_owned()] } else { kept }
}

/// Connects a container to its task's networks other than the first.
pub(crate) async fn connect(
    docker: &Docker,
    task: &Task,
    container: &str,
    names: &Names,
    connected_networks: &BTreeSet<String>,
) -> Result<(), ControllerError> {
    for membership in task.networks.iter().skip(1) {
        let name = names.get(&membership.network.id).map_or(&*membership.network.name, String::as_str);
        if connected_networks.contains(name) {
            continue;
        }
        let request = NetworkConnectRequest {
            container: container.to_owned(),
            endpoint_config: Some(settings(task, membership)),
        };
        match within(CHANGE_TIMEOUT, docker.connect_network(name, request)).await {
            Err(failure) if !failure.message().contains("already exists in network") => {
                let message = format!("network {}: {}", membership.network.name, failure.message());
                // The engine rejects invalid endpoint options, and a retry would not change that.
                let is_invalid = failure.status() == Some(400);
                return Err(if is_invalid {
                    ControllerError::Task(message)
                } else {
                    ControllerError::Unavailable(message)
                });
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns the names of the networks that a container is connected to.
pub(crate) fn connected_to(container: &ContainerInspectResponse) -> BTreeSet<String> {
    let settings = container.network_settings.as_ref();
    let networks = settings.and_then(|settings| settings.networks.as_ref());
    networks.into_iter().flatten().map(|(name, _)| name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use shoal_model::Network;

    use super::*;

    #[test]
    fn bridge_has_the_mtu_of_its_network() {
        let option = |mtu| {
            let network = NetworkInfo { kind: NetworkKind::Overlay { mtu }, ..Network::default().info() };
            let request = bridge_request(&network, "back", &SystemInfo::default()).unwrap();
            request.options.unwrap().remove("com.docker.network.driver.mtu")
        };
        assert_eq!((option(None), option(Some(1230))), (None, Some("1230".to_owned())));
    }

    #[test]
    fn port_protection_is_relaxed_only_for_the_nftables_backend() {
        let mode = |driver: Option<&str>, internal| {
            let engine = serde_json::from_value(serde_json::json!({"FirewallBackend": {"Driver": driver}}));
            let network = NetworkInfo { internal, ..Network::default().info() };
            let request = bridge_request(&network, "back", &engine.unwrap());
            request.map(|request| request.options?.remove("com.docker.network.bridge.gateway_mode_ipv4"))
        };
        assert_eq!(mode(None, true).unwrap(), None);
        assert_eq!(mode(Some("iptables+firewalld"), false).unwrap(), None);
        assert_eq!(mode(Some("nftables+firewalld"), false).unwrap().unwrap(), "nat-unprotected");
        assert!(mode(Some("nftables"), true).unwrap_err().to_string().contains("firewall-backend"));
    }
}

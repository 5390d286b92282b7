//! The engine's side of networks that span nodes: one bridge for each network that a container here is in.
//!
//! The engine gives the bridge and the addresses that were handed out for the cluster; what leads from bridge to bridge
//! across hosts is somebody else's.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use bollard::Docker;
use bollard::models::{
    ContainerCreateBody, ContainerInspectResponse, EndpointIpamConfig, EndpointSettings, Ipam, IpamConfig,
    NetworkConnectRequest, NetworkCreateRequest, NetworkingConfig, SystemInfo,
};
use shoal_core::model::{NetworkId, NetworkInfo, Pool, TUNNEL_DEVICE, Task, TaskNetwork};
use shoal_core::task::ControllerError;

use crate::call::{CHANGE_TIME_MAX, within};
use crate::labels;

/// Networks that an engine calls otherwise than the cluster does, since containers that come to their end are still in a former one of that
/// name.
pub(crate) type Names = BTreeMap<NetworkId, String>;

/// Call a new container's main network as the engine does.
pub(crate) fn rename(body: &mut ContainerCreateBody, task: &Task, names: &Names) {
    let Some(place) = task.networks.first() else { return };
    let Some(name) = names.get(&place.network.id) else { return };
    if let Some(host) = &mut body.host_config {
        host.network_mode = Some(name.clone());
    }
    let endpoints = body.networking_config.as_mut().and_then(|config| config.endpoints_config.as_mut());
    if let Some(endpoints) = endpoints
        && let Some(settings) = endpoints.remove(&*place.network.name)
    {
        endpoints.insert(name.clone(), settings);
    }
}

/// The bridge's settings for the engine.
pub(crate) fn request(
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
        // Between nodes addresses stay as they are; towards the outside the node's own rules hide them.
        ("com.docker.network.bridge.enable_ip_masquerade", "false".to_owned()),
        ("com.docker.network.bridge.enable_icc", "true".to_owned()),
        // Engine 28 drops packets routed to a container from any other interface. Engines before
        // 28.2 ignore this option.
        ("com.docker.network.bridge.trusted_host_interfaces", TUNNEL_DEVICE.to_owned()),
    ];
    let firewall = engine.firewall_backend.as_ref().and_then(|backend| backend.driver.as_deref());
    if firewall.is_some_and(|driver| driver.starts_with("nftables")) {
        if network.internal {
            return Err(ControllerError::Task(format!(
                "failed to create internal network {name:?}: the engine's nftables backend blocks its \
                 traffic between hosts; set \"firewall-backend\" to \"iptables\" in daemon.json"
            )));
        }
        // This backend has no DOCKER-USER chain in which to allow unpublished ports. Shoal's own
        // table still drops connections from outside the network.
        options.push(("com.docker.network.bridge.gateway_mode_ipv4", "nat-unprotected".to_owned()));
        options.push(("com.docker.network.bridge.gateway_mode_ipv6", "nat-unprotected".to_owned()));
    }
    Ok(NetworkCreateRequest {
        name: name.to_owned(),
        driver: Some("bridge".to_owned()),
        internal: Some(network.internal),
        attachable: Some(true),
        enable_ipv6: Some(network.has_ipv6()),
        ipam: Some(Ipam {
            driver: Some("default".to_owned()),
            config: Some(network.pools.iter().map(pool).collect()),
            options: None,
        }),
        options: Some(options.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()),
        labels: Some(HashMap::from([(labels::NETWORK_ID.to_owned(), network.id.to_string())])),
        ..NetworkCreateRequest::default()
    })
}

/// The addresses that a container has in a network.
pub(crate) fn addresses(place: &TaskNetwork) -> EndpointIpamConfig {
    let of = |v4: bool| place.addresses.iter().find(|ip| ip.is_ipv4() == v4).map(ToString::to_string);
    EndpointIpamConfig { ipv4_address: of(true), ipv6_address: of(false), ..EndpointIpamConfig::default() }
}

fn settings(place: &TaskNetwork) -> EndpointSettings {
    EndpointSettings { ipam_config: Some(addresses(place)), ..EndpointSettings::default() }
}

/// The network that a container is created in; the others are added afterwards, for old engines take one.
pub(crate) fn first(task: &Task) -> Option<(String, NetworkingConfig)> {
    let place = task.networks.first()?;
    let name = place.network.name.to_string();
    let endpoints = HashMap::from([(name.clone(), settings(place))]);
    Some((name, NetworkingConfig { endpoints_config: Some(endpoints) }))
}

/// The name servers of a container in networks: its node's.
pub(crate) fn name_servers(places: &[TaskNetwork]) -> Vec<IpAddr> {
    let pools = places.iter().flat_map(|place| &place.network.pools);
    pools.map(|pool| pool.gateway).filter(IpAddr::is_ipv4).collect()
}

/// The resolver's options of a container in networks. Where `ndots` is among them, or among the host's, which count if there are none, an
/// engine passes no name without a dot on to its node, and no service would be found. Names are tried as they are first.
pub(crate) fn dns_options(wanted: &[String]) -> Vec<String> {
    // What resolvers do anyway: it only stands in the place of the host's options.
    const USUAL: &str = "timeout:5";
    let kept: Vec<String> = wanted.iter().filter(|option| !option.starts_with("ndots")).cloned().collect();
    if kept.is_empty() { vec![USUAL.to_owned()] } else { kept }
}

/// Put a container into its task's further networks.
pub(crate) async fn connect(
    docker: &Docker,
    task: &Task,
    container: &str,
    names: &Names,
    in_already: &BTreeSet<String>,
) -> Result<(), ControllerError> {
    for place in task.networks.iter().skip(1) {
        let name = names.get(&place.network.id).map_or(&*place.network.name, String::as_str);
        if in_already.contains(name) {
            continue;
        }
        let request =
            NetworkConnectRequest { container: container.to_owned(), endpoint_config: Some(settings(place)) };
        match within(CHANGE_TIME_MAX, docker.connect_network(name, request)).await {
            Err(failure) if !failure.message().contains("already exists in network") => {
                let message = format!("network {}: {}", place.network.name, failure.message());
                return Err(ControllerError::Unavailable(message));
            }
            _ => {}
        }
    }
    Ok(())
}

/// The networks that a container is in, by name.
pub(crate) fn of_container(container: &ContainerInspectResponse) -> BTreeSet<String> {
    let settings = container.network_settings.as_ref();
    let networks = settings.and_then(|settings| settings.networks.as_ref());
    networks.into_iter().flatten().map(|(name, _)| name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_protection_is_relaxed_only_for_the_nftables_backend() {
        let mode = |driver: Option<&str>, internal| {
            let engine = serde_json::from_value(serde_json::json!({"FirewallBackend": {"Driver": driver}}));
            let id = NetworkId::from_u128(1);
            let network =
                NetworkInfo { id, name: "back".into(), internal, attachable: false, pools: Vec::new() };
            let request = request(&network, "back", &engine.unwrap());
            request.map(|request| request.options?.remove("com.docker.network.bridge.gateway_mode_ipv4"))
        };
        assert_eq!(mode(None, true).unwrap(), None);
        assert_eq!(mode(Some("iptables+firewalld"), false).unwrap(), None);
        assert_eq!(mode(Some("nftables+firewalld"), false).unwrap().unwrap(), "nat-unprotected");
        assert!(mode(Some("nftables"), true).unwrap_err().to_string().contains("firewall-backend"));
    }
}

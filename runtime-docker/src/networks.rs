//! The engine's part of cluster networks: a local network for each one with a local container.
//!
//! An overlay network uses Shoal's network driver, and the engine applies the addresses that the
//! cluster has allocated. A network with a local driver, such as `macvlan`, is left entirely to the
//! engine.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use bollard::Docker;
use bollard::models::{
    ContainerCreateBody, ContainerInspectResponse, EndpointIpamConfig, EndpointSettings, Ipam, IpamConfig,
    NetworkConnectRequest, NetworkCreateRequest, NetworkingConfig,
};
use bollard::query_parameters::InspectNetworkOptions;
use parking_lot::Mutex;
use shoal_agent::task::ControllerError;
use shoal_model::{
    EndpointOption, GATEWAY_BRIDGE, LocalNetwork, NETWORK_DRIVER, NetworkId, NetworkInfo, Pool, Task,
    TaskNetwork,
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
        None => Ok(overlay_request(network, name)),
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

fn overlay_request(network: &NetworkInfo, name: &str) -> NetworkCreateRequest {
    let pool = |pool: &Pool| IpamConfig {
        subnet: Some(pool.subnet.to_string()),
        // With a range, the engine accepts a subnet that overlaps one of its other networks.
        ip_range: Some(pool.subnet.to_string()),
        gateway: Some(pool.gateway.to_string()),
        ..IpamConfig::default()
    };
    NetworkCreateRequest {
        name: name.to_owned(),
        driver: Some(NETWORK_DRIVER.to_owned()),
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
        labels: Some(owner_label(network)),
        ..NetworkCreateRequest::default()
    }
}

/// The engine's gateway bridge. A prune removes it while no container uses it.
#[derive(Default)]
pub(crate) struct Gateway {
    /// The settings that it last had, such as a subnet and an MTU that the user has chosen.
    settings: Mutex<Option<NetworkCreateRequest>>,
}

impl Gateway {
    /// Creates the bridge unless it exists. Returns the interface of an existing one.
    pub(crate) async fn create(&self, docker: &Docker) -> Result<Option<String>, Failure> {
        let inspect = docker.inspect_network(GATEWAY_BRIDGE, None::<InspectNetworkOptions>);
        // Old engines would create a second network with the same name.
        let found = match within(INSPECT_TIMEOUT, inspect).await {
            Err(failure) if failure.status() == Some(404) => {
                // The settings are tried once, because another network may have taken the subnet.
                let request = self.settings.lock().take().unwrap_or_else(default_gateway);
                return within(CHANGE_TIMEOUT, docker.create_network(request)).await.map(|_| None);
            }
            inspected => inspected?,
        };
        let named = found.options.as_ref().and_then(|all| all.get("com.docker.network.bridge.name")).cloned();
        *self.settings.lock() = Some(NetworkCreateRequest {
            enable_ipv6: found.enable_ipv6,
            internal: found.internal,
            ipam: found.ipam,
            options: found.options,
            labels: found.labels,
            ..default_gateway()
        });
        Ok(named.or_else(|| Some(format!("br-{}", found.id?.get(..12)?))))
    }
}

/// Returns the settings with which the engine would create the gateway bridge.
fn default_gateway() -> NetworkCreateRequest {
    let options = [("name", GATEWAY_BRIDGE), ("enable_icc", "false"), ("enable_ip_masquerade", "true")];
    let option =
        |(name, value): (&str, &str)| (format!("com.docker.network.bridge.{name}"), value.to_owned());
    NetworkCreateRequest {
        name: GATEWAY_BRIDGE.to_owned(),
        driver: Some("bridge".to_owned()),
        options: Some(options.map(option).into()),
        ..NetworkCreateRequest::default()
    }
}

/// Returns a container's addresses in the gateway bridge, which its own description omits.
pub(crate) async fn gateway_addresses(docker: &Docker, container: &str) -> Result<Vec<IpAddr>, Failure> {
    let call = docker.inspect_network(GATEWAY_BRIDGE, None::<InspectNetworkOptions>);
    let endpoint = match within(INSPECT_TIMEOUT, call).await {
        Err(failure) if failure.status() == Some(404) => None,
        inspected => inspected?.containers.unwrap_or_default().remove(container),
    };
    let addresses = endpoint.into_iter().flat_map(|it| [it.ipv4_address, it.ipv6_address]).flatten();
    Ok(addresses.filter_map(|address| address.split('/').next()?.parse().ok()).collect())
}

/// Returns whether a container has an endpoint in an overlay network.
pub(crate) fn has_overlay(container: &ContainerInspectResponse) -> bool {
    let endpoints =
        container.network_settings.iter().flat_map(|settings| &settings.networks).flat_map(HashMap::values);
    endpoints
        .flat_map(|endpoint| &endpoint.driver_opts)
        .any(|options| options.contains_key(EndpointOption::KEY))
}

/// Returns the IPAM settings with a container's addresses on one network.
pub(crate) fn addresses(membership: &TaskNetwork) -> EndpointIpamConfig {
    let of = |v4: bool| membership.addresses.iter().find(|ip| ip.is_ipv4() == v4).map(ToString::to_string);
    EndpointIpamConfig { ipv4_address: of(true), ipv6_address: of(false), ..EndpointIpamConfig::default() }
}

fn settings(task: &Task, membership: &TaskNetwork) -> EndpointSettings {
    let attachment = task.spec.networks.iter().find(|it| it.network == membership.network.id);
    let mut options: HashMap<_, _> =
        attachment.into_iter().flat_map(|it| it.driver_options.clone()).collect();
    if membership.is_overlay() {
        let tenant = task.spec.confinement.as_ref().map(|it| it.tenant.clone());
        let option = EndpointOption::new(&membership.network, tenant);
        options.insert(EndpointOption::KEY.to_owned(), option.to_string());
    }
    EndpointSettings {
        ipam_config: membership.is_overlay().then(|| addresses(membership)),
        driver_opts: (!options.is_empty()).then_some(options),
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

/// Returns the networks other than the [`first`].
pub(crate) fn others(task: &Task) -> &[TaskNetwork] {
    task.networks.get(1..).unwrap_or_default()
}

/// Connects a container to some of its task's networks.
pub(crate) async fn connect(
    docker: &Docker,
    task: &Task,
    memberships: &[TaskNetwork],
    container: &str,
    names: &Names,
    connected_networks: &BTreeSet<String>,
) -> Result<(), ControllerError> {
    for membership in memberships {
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
    use std::sync::Arc;

    use shoal_model::{
        Confinement, Network, NetworkAttachment, NetworkKind, ServiceId, Slot, TaskId, TaskSpec,
    };

    use super::*;

    fn network(kind: NetworkKind) -> NetworkInfo {
        let pools = vec![Pool::new("10.1.0.0/24".parse().unwrap(), None).unwrap()];
        NetworkInfo { id: NetworkId::from_u128(1), kind, pools, ..Network::default().info() }
    }

    /// Returns the endpoint of a task whose spec has the driver option `key` with the value "user".
    fn endpoint(network: NetworkInfo, key: &str, tenant: Option<String>) -> EndpointSettings {
        let mut attachment = NetworkAttachment::new(network.id, Vec::new());
        attachment.driver_options.insert(key.to_owned(), "user".to_owned());
        let mut spec = TaskSpec { networks: vec![attachment], ..TaskSpec::default() };
        spec.confinement = tenant.map(|tenant| Arc::new(Confinement { tenant, ..Confinement::default() }));
        let task =
            Task::new(TaskId::from_u128(7), ServiceId::from_u128(3), "web", Slot::Replica(1), Arc::new(spec));
        settings(
            &task,
            &TaskNetwork { network: Arc::new(network), aliases: Vec::new(), addresses: Vec::new() },
        )
    }

    fn option(endpoint: EndpointSettings) -> EndpointOption {
        endpoint.driver_opts.unwrap()[EndpointOption::KEY].parse().unwrap()
    }

    #[test]
    fn overlay_uses_the_driver_and_may_overlap_other_networks() {
        let network = NetworkInfo { internal: true, ..network(NetworkKind::default()) };
        let request = overlay_request(&network, "back");
        assert_eq!((request.driver.as_deref(), request.internal), (Some(NETWORK_DRIVER), Some(true)));
        let pool = request.ipam.unwrap().config.unwrap().remove(0);
        let texts = [pool.subnet, pool.ip_range, pool.gateway].map(Option::unwrap);
        assert_eq!(texts, ["10.1.0.0/24", "10.1.0.0/24", "10.1.0.1"]);
    }

    #[test]
    fn endpoint_has_the_mtu_of_its_network() {
        let mtu = |mtu| option(endpoint(network(NetworkKind::Overlay { mtu }), "other", None)).mtu;
        assert_eq!((mtu(None), mtu(Some(1230))), (1500, 1230));
    }

    #[test]
    fn task_cannot_override_the_endpoint_option() {
        let network = network(NetworkKind::default());
        for tenant in [None, Some("shop".to_owned())] {
            let option = option(endpoint(network.clone(), EndpointOption::KEY, tenant.clone()));
            assert_eq!(option, EndpointOption::new(&network, tenant));
        }
        assert_eq!(endpoint(network, "other", None).driver_opts.unwrap()["other"], "user");
    }

    #[test]
    fn only_overlay_endpoints_mark_a_container() {
        let local = LocalNetwork { driver: "macvlan".into(), config_from: None, options: BTreeMap::new() };
        for (kind, expected) in [(NetworkKind::default(), true), (NetworkKind::Local(local.into()), false)] {
            let endpoint = endpoint(network(kind), "other", None);
            let container = serde_json::json!({"NetworkSettings": {"Networks": {"back": endpoint}}});
            assert_eq!(has_overlay(&serde_json::from_value(container).unwrap()), expected);
        }
    }
}

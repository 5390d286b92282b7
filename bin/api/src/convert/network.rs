//! Converts overlay networks.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde_json::Value;
use shoal_core::labels::validate_network;
use shoal_core::model::limits::{ALIASES_BYTES_MAX, LABELS_BYTES_MAX, PLACEMENTS_MAX};
use shoal_core::model::{
    EngineNetwork, Network, NetworkAttachment, NetworkId, NetworkSpec, Node, NodeId, NodeState, Pool,
    PortConfig, PortMode, Service, ServiceNetwork, Task, TaskNetwork, TaskSpec,
};
use shoal_core::store::State;

use super::{check_count, non_default, small, validate};
use crate::clock;
use crate::decode::reject;
use crate::error::HttpError;
use crate::handlers::networks::resolve;
use shoal_api_types::{
    self as types, ConfigReference, Driver, Ipam, IpamConfig, IpamOptions, NetworkCreate, NetworkTarget,
    SwarmNetwork, SwarmNetworkSpec, VirtualIp, version,
};

/// The only multi-host network driver.
pub(crate) const DRIVER: &str = "overlay";
/// Name and ID of the virtual network that represents published ports.
pub(crate) const INGRESS: &str = "ingress";
/// Scope of overlay networks.
pub(crate) const SCOPE: &str = "swarm";
const IPAM_DRIVER: &str = "default";

/// Returns whether the request is for a cluster-wide network, which Shoal handles instead of the
/// engine.
pub(crate) fn is_cluster_scoped(json: &NetworkCreate) -> bool {
    json.driver.as_deref() == Some(DRIVER)
        || json.scope.as_deref() == Some(SCOPE)
        || json.ingress == Some(true)
}

/// Converts and validates a network create request.
///
/// # Errors
/// Returns 400 with the invalid field and a remedy.
pub(crate) fn network_spec(json: NetworkCreate) -> Result<NetworkSpec, HttpError> {
    let name = json.name.unwrap_or_default();
    validate::network_name("Name", &name)?;
    if let Some(driver) = json.driver.as_deref().filter(|driver| !matches!(*driver, "" | DRIVER)) {
        let problem = format!(
            "driver {driver:?} does not span nodes: use {DRIVER}, or omit Scope to create a \
                 local network"
        );
        return Err(HttpError::field("Driver", problem));
    }
    if let Some(scope) = json.scope.as_deref().filter(|scope| !matches!(*scope, "" | SCOPE)) {
        let problem = format!("invalid scope {scope:?} for driver {DRIVER}: omit this field");
        return Err(HttpError::field("Scope", problem));
    }
    if json.ingress == Some(true) {
        let problem = "there is no ingress network: published ports reach every service without one";
        return Err(HttpError::field("Ingress", problem));
    }
    if json.config_only == Some(true) {
        return Err(HttpError::field("ConfigOnly", "not supported: set the options on each network"));
    }
    let remedy = "not supported: set the options on this network";
    reject("ConfigFrom", json.config_from.as_ref(), remedy)?;
    if json.enable_ipv4 == Some(false) {
        return Err(HttpError::field(
            "EnableIPv4",
            "overlay networks always have IPv4 addresses: omit this field",
        ));
    }
    let ipv6 = json.enable_ipv6.unwrap_or_default();
    let spec = NetworkSpec {
        name,
        labels: json.labels.unwrap_or_default(),
        options: json.options.unwrap_or_default(),
        internal: json.internal.unwrap_or_default(),
        attachable: json.attachable.unwrap_or_default(),
        ipv6,
        pools: pools(json.ipam.unwrap_or_default(), ipv6)?,
    };
    small("Labels, Options", &spec, LABELS_BYTES_MAX)?;
    validate_network(&spec.labels)?;
    Ok(spec)
}

fn pools(json: Ipam, ipv6: bool) -> Result<Vec<Pool>, HttpError> {
    if let Some(driver) = json.driver.as_deref().filter(|driver| !matches!(*driver, "" | IPAM_DRIVER)) {
        let problem = format!("unknown IPAM driver {driver:?}: expected {IPAM_DRIVER}");
        return Err(HttpError::field("IPAM.Driver", problem));
    }
    reject("IPAM.Options", json.options.as_ref(), "not supported: omit this field")?;
    let mut pools: Vec<Pool> = Vec::new();
    for (at, config) in json.config.unwrap_or_default().into_iter().enumerate() {
        let path = format!("IPAM.Config[{at}]");
        let Some(pool) = pool(&path, config)? else { continue };
        let path = format!("{path}.Subnet");
        let is_v4 = pool.subnet.addr().is_ipv4();
        if !is_v4 && !ipv6 {
            let problem = format!("{} is an IPv6 subnet: set EnableIPv6 (--ipv6)", pool.subnet);
            return Err(HttpError::field(&path, problem));
        }
        if pools.iter().any(|other| other.subnet.addr().is_ipv4() == is_v4) {
            let problem = format!(
                "{} is the second subnet of its address family: specify at most one IPv4 and one \
                 IPv6 subnet",
                pool.subnet
            );
            return Err(HttpError::field(&path, problem));
        }
        pools.push(pool);
    }
    Ok(pools)
}

fn pool(path: &str, json: IpamConfig) -> Result<Option<Pool>, HttpError> {
    let at = |field: &str| format!("{path}.{field}");
    let remedy = "not supported: use IPRange to limit which addresses are allocated";
    reject(&at("AuxiliaryAddresses"), json.auxiliary_addresses.as_ref(), remedy)?;
    reject(&at("AuxAddress"), json.aux_address.as_ref(), remedy)?;
    let (subnet, gateway) = (json.subnet.unwrap_or_default(), json.gateway.unwrap_or_default());
    let ip_range = json.ip_range.unwrap_or_default();
    if subnet.is_empty() {
        return match gateway.is_empty() && ip_range.is_empty() {
            true => Ok(None),
            false => {
                Err(HttpError::field(&at("Subnet"), "missing value: Gateway and IPRange require a subnet"))
            }
        };
    }
    let net = |field: &str, text: &str| {
        let problem = format!("invalid subnet {text:?}: expected CIDR notation such as 10.20.0.0/16");
        text.parse().map_err(|_| HttpError::field(&at(field), problem))
    };
    let invalid = |_| HttpError::field(&at("Gateway"), format!("invalid IP address {gateway:?}"));
    let gateway = (!gateway.is_empty()).then(|| gateway.parse::<IpAddr>().map_err(invalid)).transpose()?;
    let pool = Pool::new(net("Subnet", &subnet)?, gateway)
        .map_err(|problem| HttpError::field(&at("Subnet"), problem))?;
    if ip_range.is_empty() {
        return Ok(Some(pool));
    }
    let ip_range = net("IPRange", &ip_range)?;
    pool.within(ip_range).map(Some).map_err(|problem| HttpError::field(&at("IPRange"), problem))
}

fn config(pool: &Pool) -> IpamConfig {
    IpamConfig {
        subnet: Some(pool.subnet.to_string()),
        gateway: Some(pool.gateway.to_string()),
        ip_range: pool.range.map(|range| range.to_string()),
        ..IpamConfig::default()
    }
}

/// Converts a network to JSON, without its containers and services.
pub(crate) fn network_json(network: &Network) -> types::Network {
    let spec = &network.spec;
    types::Network {
        name: Some(spec.name.clone()),
        id: Some(network.id.to_string()),
        created: Some(clock::text(network.meta.created_at)),
        scope: Some(SCOPE.to_owned()),
        driver: Some(DRIVER.to_owned()),
        enable_ipv4: Some(true),
        enable_ipv6: Some(spec.ipv6),
        ipam: Some(Ipam {
            driver: Some(IPAM_DRIVER.to_owned()),
            options: Some(Value::Null),
            config: Some(spec.pools.iter().map(config).collect()),
        }),
        internal: Some(spec.internal),
        attachable: Some(spec.attachable),
        ingress: Some(false),
        config_from: Some(ConfigReference { network: Some(String::new()) }),
        config_only: Some(false),
        containers: None,
        options: Some(spec.options.clone()),
        labels: Some(spec.labels.clone()),
        services: None,
    }
}

/// Formats an address with the prefix length of its subnet, such as `10.128.0.3/20`.
fn with_length(pools: &[Pool], address: IpAddr) -> Option<String> {
    let pool = pools.iter().find(|pool| pool.subnet.contains(&address))?;
    Some(format!("{address}/{}", pool.subnet.prefix_len()))
}

fn membership(memberships: &[TaskNetwork], network: NetworkId) -> Option<&TaskNetwork> {
    memberships.iter().find(|membership| membership.network.id == network)
}

/// Returns a node's containers in a network, keyed by container ID.
pub(crate) fn containers_json(
    state: &State,
    network: &Network,
    node: NodeId,
) -> std::collections::BTreeMap<String, types::NetworkContainer> {
    let container = |name: String, endpoint: String, memberships: &[TaskNetwork]| {
        let membership = membership(memberships, network.id)?;
        let address = |v4: bool| {
            let found = membership.addresses.iter().find(|address| address.is_ipv4() == v4);
            found.and_then(|address| with_length(&network.spec.pools, *address)).unwrap_or_default()
        };
        Some(types::NetworkContainer {
            name: Some(name),
            endpoint_id: Some(endpoint),
            mac_address: Some(String::new()),
            ipv4_address: Some(address(true)),
            ipv6_address: Some(address(false)),
        })
    };
    let tasks = state.attached_on(node).filter_map(|task| {
        let id = task.status.container.as_ref()?.container_id.clone();
        Some((id, container(task.name(), task.id.to_string(), &task.networks)?))
    });
    let others = state.attachments_of_node(node).filter(|other| !other.container.is_empty());
    let others = others.filter_map(|other| {
        let json = container(other.name.clone(), other.id.to_string(), &other.networks)?;
        Some((other.container.clone(), json))
    });
    tasks.chain(others).collect()
}

/// Returns the services in a network, keyed by name, each with its live tasks on nodes that are not
/// down.
pub(crate) fn services_json(
    state: &State,
    network: &Network,
) -> std::collections::BTreeMap<String, types::NetworkService> {
    let service = |service: &Arc<Service>| {
        let membership = service.networks.iter().find(|membership| membership.network == network.id)?;
        let tasks =
            state.tasks_of_service(service.id).filter(|task| task.is_live() && !state.is_on_down_node(task));
        let json = types::NetworkService {
            vip: Some(membership.addresses.first().map(ToString::to_string).unwrap_or_default()),
            ports: Some(service.spec.endpoint.ports.iter().map(port).collect()),
            local_lb_index: Some(0),
            tasks: Some(tasks.filter_map(|task| task_json(state, network, task)).collect()),
        };
        Some((service.spec.name.clone(), json))
    };
    state.services().filter_map(service).collect()
}

fn port(port: &PortConfig) -> String {
    format!("Target: {}, Publish: {}", port.target_port, port.published_port)
}

fn task_json(state: &State, network: &Network, task: &Task) -> Option<types::NetworkTask> {
    let address = membership(&task.networks, network.id)?.addresses.first()?;
    let host = task.node_id.and_then(|id| state.node(id)).and_then(|node| node.description.as_ref());
    let host = host.map(|host| host.addr.rsplit_once(':').map_or(host.addr.as_str(), |(ip, _)| ip));
    Some(types::NetworkTask {
        name: Some(task.name()),
        endpoint_id: Some(task.id.to_string()),
        endpoint_ip: Some(address.to_string()),
        info: Some([("Host IP".to_owned(), host.unwrap_or_default().to_owned())].into()),
    })
}

/// Converts a service's network attachments. Each network must exist and appear once. A built-in
/// engine network, such as `host`, cannot be combined with others.
///
/// # Errors
/// Returns 400 with the invalid field and a remedy, or 404 if a network does not exist.
pub(super) fn attachments(
    path: &str,
    json: Option<Vec<NetworkTarget>>,
    state: &State,
) -> Result<(Vec<NetworkAttachment>, Option<EngineNetwork>), HttpError> {
    let (mut found, mut bytes): (Vec<NetworkAttachment>, usize) = (Vec::new(), 0);
    let json = json.unwrap_or_default();
    let count = json.len();
    check_count(path, count, PLACEMENTS_MAX)?;
    for (at, json) in json.into_iter().enumerate() {
        let at = |field: &str| format!("{path}.{at}.{field}");
        reject(&at("DriverOpts"), json.driver_opts.as_ref(), "not supported: omit this field")?;
        let target = json.target.unwrap_or_default();
        if target.is_empty() {
            return Err(HttpError::field(&at("Target"), "missing value: expected a network name or ID"));
        }
        if let Some(network) = EngineNetwork::named(&target) {
            if count > 1 {
                let problem =
                    format!("{target} is a node-local network and cannot be combined with other networks");
                return Err(HttpError::field(&at("Target"), problem));
            }
            return Ok((Vec::new(), Some(network)));
        }
        if target == INGRESS {
            let problem = "cannot attach to the ingress network: publish a port to reach the service's tasks";
            return Err(HttpError::field(&at("Target"), problem));
        }
        let network = resolve(state, &target)?.id;
        if found.iter().any(|other| other.network == network) {
            let problem = format!("network {target} is specified twice: put all aliases in one entry");
            return Err(HttpError::field(&at("Target"), problem));
        }
        let aliases = json.aliases.unwrap_or_default();
        for (membership, alias) in aliases.iter().enumerate() {
            validate::alias(&at(&format!("Aliases.{membership}")), alias)?;
        }
        bytes += aliases.iter().map(String::len).sum::<usize>();
        if bytes > ALIASES_BYTES_MAX {
            let problem = format!(
                "too many aliases: a service's aliases can total at most {ALIASES_BYTES_MAX} \
                     characters"
            );
            return Err(HttpError::field(&at("Aliases"), problem));
        }
        found.push(NetworkAttachment { network, aliases });
    }
    Ok((found, None))
}

/// Converts a task specification's network attachments to JSON.
pub(super) fn targets_json(task: &TaskSpec) -> Vec<NetworkTarget> {
    let target = |target: String, aliases| NetworkTarget { target: Some(target), aliases, driver_opts: None };
    let query_engine = task.container.options.engine_network.iter();
    let query_engine = query_engine.map(|network| target(network.name().to_owned(), None));
    let own = task.networks.iter().map(|one| target(one.network.to_string(), non_default(&one.aliases)));
    own.chain(query_engine).collect()
}

/// Describes a built-in engine network as a cluster network, because clients look for it there.
pub(crate) fn engine_network_json(network: EngineNetwork) -> types::Network {
    let driver = match network {
        EngineNetwork::None => "null",
        other => other.name(),
    };
    types::Network {
        name: Some(network.name().to_owned()),
        id: Some(network.name().to_owned()),
        driver: Some(driver.to_owned()),
        ..network_json(&Network::default())
    }
}

/// Describes the `ingress` network that Swarm tools expect. It has no members, because published
/// ports work without a network.
pub(crate) fn ingress_json() -> types::Network {
    types::Network {
        name: Some(INGRESS.to_owned()),
        id: Some(INGRESS.to_owned()),
        ingress: Some(true),
        containers: Some(Default::default()),
        ..network_json(&Network::default())
    }
}

/// Returns whether a service has no networks and publishes a port in ingress mode. Only then is
/// `ingress` listed among its networks. Otherwise a tool might pick it instead of a real network to
/// reach the tasks.
fn is_ingress_only(service: &Service) -> bool {
    let is_published = |port: &PortConfig| port.mode == PortMode::Ingress && port.published_port != 0;
    service.networks.is_empty()
        && service.spec.task.networks.is_empty()
        && service.spec.endpoint.ports.iter().any(is_published)
}

/// Returns a node's IP address as a /32 or /128 prefix.
fn address_of(node: &Node) -> Option<String> {
    let address = node.description.as_ref()?.addr.parse::<SocketAddr>().ok()?.ip();
    Some(format!("{address}/{}", if address.is_ipv4() { 32 } else { 128 }))
}

/// Returns a task's `ingress` attachment if its service publishes ingress ports and has no other
/// network. The address is that of the task's node, which serves those ports.
pub(super) fn ingress_attachment(
    task: &Task,
    service: Option<&Service>,
    state: &State,
) -> Option<types::NetworkAttachment> {
    service.filter(|service| is_ingress_only(service))?;
    let address = address_of(state.node(task.node_id?)?)?;
    let spec = SwarmNetworkSpec {
        name: Some(INGRESS.to_owned()),
        scope: Some(SCOPE.to_owned()),
        ..SwarmNetworkSpec::default()
    };
    let network = SwarmNetwork { id: Some(INGRESS.to_owned()), spec: Some(spec), ..SwarmNetwork::default() };
    Some(types::NetworkAttachment { network: Some(network), addresses: Some(vec![address]) })
}

pub(super) fn virtual_ips(service: &Service, state: &State) -> Vec<VirtualIp> {
    if is_ingress_only(service) {
        // Every node serves published ports. Report a ready manager, whose address rarely changes.
        let exists = |node: &&Arc<Node>| node.manager.is_some() && node.status.state == NodeState::Ready;
        let there = state.nodes().find(exists).and_then(|node| address_of(node));
        let there = there.map(|addr| VirtualIp { network_id: Some(INGRESS.to_owned()), addr: Some(addr) });
        return there.into_iter().collect();
    }
    let addresses = |membership: &ServiceNetwork| {
        let network = state.network(membership.network)?;
        let address = |address: &IpAddr| VirtualIp {
            network_id: Some(network.id.to_string()),
            addr: with_length(&network.spec.pools, *address),
        };
        Some(membership.addresses.iter().map(address).collect::<Vec<_>>())
    };
    service.networks.iter().filter_map(addresses).flatten().collect()
}

/// Converts a task's network attachment to JSON. Returns `None` if the network was removed, which
/// can happen after the task has ended.
pub(super) fn attachment_json(membership: &TaskNetwork, state: &State) -> Option<types::NetworkAttachment> {
    let network = state.network(membership.network.id)?;
    let pools = &network.spec.pools;
    let driver = |name: &str| Driver { name: Some(name.to_owned()), options: None };
    let ipam_options =
        IpamOptions { driver: Some(driver(IPAM_DRIVER)), configs: Some(pools.iter().map(config).collect()) };
    let spec = SwarmNetworkSpec {
        name: Some(network.spec.name.clone()),
        labels: Some(network.spec.labels.clone()),
        driver_configuration: Some(driver(DRIVER)),
        ipv6_enabled: non_default(&network.spec.ipv6),
        internal: non_default(&network.spec.internal),
        attachable: non_default(&network.spec.attachable),
        ipam_options: Some(ipam_options.clone()),
        scope: Some(SCOPE.to_owned()),
    };
    Some(types::NetworkAttachment {
        network: Some(SwarmNetwork {
            id: Some(network.id.to_string()),
            version: version(network.meta.spec_version),
            created_at: Some(clock::text(network.meta.created_at)),
            updated_at: Some(clock::text(network.meta.updated_at)),
            spec: Some(spec),
            driver_state: Some(driver(DRIVER)),
            ipam_options: Some(ipam_options),
        }),
        addresses: Some(membership.addresses.iter().filter_map(|a| with_length(pools, *a)).collect()),
    })
}

//! Converts cluster networks.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde_json::Value;
use shoal_model::labels::validate_network;
use shoal_model::limits::{ALIASES_BYTES_MAX, LABELS_BYTES_MAX, PLACEMENTS_MAX};
use shoal_model::{
    EngineNetwork, LocalNetwork, Network, NetworkAttachment, NetworkId, NetworkKind, NetworkSpec, Node,
    NodeId, NodeState, Pool, PortConfig, PortMode, Service, ServiceNetwork, ServiceSpec, Task, TaskNetwork,
    TaskSpec,
};
use shoal_state::store::State;

use super::{check_count, non_default, small, validate};
use crate::http::decode::reject;
use crate::http::error::HttpError;
use crate::{clock, lookup};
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
/// The engine's drivers that can have swarm scope, although they do not span nodes.
const LOCAL_DRIVERS: [&str; 3] = ["bridge", "ipvlan", "macvlan"];
const MTU_OPTION: &str = "com.docker.network.driver.mtu";
/// The smallest MTUs that IPv4 and IPv6 allow (RFC 791, RFC 8200).
const MTU_MIN_V4: u16 = 68;
const MTU_MIN_V6: u16 = 1280;
/// MTU of the tunnel between nodes.
const MTU_MAX: u16 = 1500;

/// Returns whether the request is for a cluster-wide network, which Shoal handles instead of the
/// engine.
pub(crate) fn is_cluster_scoped(json: &NetworkCreate) -> bool {
    let spans_nodes = json.driver.as_deref() == Some(DRIVER)
        || json.scope.as_deref() == Some(SCOPE)
        || json.ingress == Some(true);
    spans_nodes && json.config_only != Some(true)
}

/// Converts and validates a network create request.
///
/// # Errors
/// Returns 400 with the invalid field and a remedy.
pub(crate) fn network_spec(json: NetworkCreate) -> Result<NetworkSpec, HttpError> {
    let kind = kind(&json)?;
    let name = json.name.unwrap_or_default();
    if kind != NetworkKind::Ingress || name != INGRESS {
        validate::network_name("Name", &name)?;
    }
    if let Some(scope) = json.scope.as_deref().filter(|scope| !matches!(*scope, "" | SCOPE)) {
        let problem = format!("invalid scope {scope:?} for driver {DRIVER}: omit this field");
        return Err(HttpError::field("Scope", problem));
    }
    if json.enable_ipv4 == Some(false) {
        return Err(HttpError::field(
            "EnableIPv4",
            "overlay networks always have IPv4 addresses: omit this field",
        ));
    }
    // Like Swarm, ignore the address settings of a local driver. See `warning`.
    let is_local = kind.local().is_some();
    let ipv6 = json.enable_ipv6.unwrap_or_default() && !is_local;
    let spec = NetworkSpec {
        name,
        labels: json.labels.unwrap_or_default(),
        options: json.options.unwrap_or_default(),
        internal: json.internal.unwrap_or_default(),
        attachable: json.attachable.unwrap_or_default(),
        ipv6,
        pools: if is_local { Vec::new() } else { pools(json.ipam.unwrap_or_default(), ipv6)? },
        kind,
    };
    small("Labels, Options", &spec, LABELS_BYTES_MAX)?;
    validate_network(&spec.labels)?;
    Ok(spec)
}

fn kind(json: &NetworkCreate) -> Result<NetworkKind, HttpError> {
    let driver = json.driver.as_deref().filter(|driver| !driver.is_empty()).unwrap_or(DRIVER);
    if json.ingress == Some(true) && (driver != DRIVER || json.attachable == Some(true)) {
        let problem = format!("an ingress network must have the {DRIVER} driver and cannot be attachable");
        return Err(HttpError::field("Ingress", problem));
    }
    if LOCAL_DRIVERS.contains(&driver) {
        return local_network(json, driver).map(|local| NetworkKind::Local(Arc::new(local)));
    }
    if driver != DRIVER {
        let problem = format!(
            "invalid driver {driver:?} for a cluster network: expected {DRIVER}, {}",
            LOCAL_DRIVERS.join(", ")
        );
        return Err(HttpError::field("Driver", problem));
    }
    if config_from(json).is_some() {
        let problem = "not supported for overlay networks: set the options on this network";
        return Err(HttpError::field("ConfigFrom", problem));
    }
    if json.ingress == Some(true) {
        return Ok(NetworkKind::Ingress);
    }
    Ok(NetworkKind::Overlay { mtu: mtu(json)?.filter(|mtu| *mtu < MTU_MAX) })
}

fn config_from(json: &NetworkCreate) -> Option<&String> {
    json.config_from.as_ref()?.network.as_ref().filter(|name| !name.is_empty())
}

fn has_address_settings(json: &NetworkCreate) -> bool {
    let mut configs = json.ipam.iter().flat_map(|ipam| ipam.config.iter().flatten());
    json.enable_ipv6 == Some(true) || configs.any(|config| *config != IpamConfig::default())
}

fn local_network(json: &NetworkCreate, driver: &str) -> Result<LocalNetwork, HttpError> {
    let (config_from, options) = (config_from(json).cloned(), json.options.clone().unwrap_or_default());
    if let Some(name) = &config_from {
        validate::network_name("ConfigFrom.Network", name)?;
        if !options.is_empty() || has_address_settings(json) {
            let problem = format!("cannot be combined with options or subnets: set them on network {name}");
            return Err(HttpError::field("ConfigFrom", problem));
        }
    }
    Ok(LocalNetwork { driver: driver.to_owned(), config_from, options })
}

/// Parses the MTU option. As in Docker, zero stands for the default.
fn mtu(json: &NetworkCreate) -> Result<Option<u16>, HttpError> {
    let text = json.options.as_ref().and_then(|options| options.get(MTU_OPTION));
    let Some(text) = text.filter(|text| *text != "0") else { return Ok(None) };
    let min = if json.enable_ipv6 == Some(true) { MTU_MIN_V6 } else { MTU_MIN_V4 };
    text.parse::<u16>().ok().filter(|mtu| *mtu >= min).map(Some).ok_or_else(|| {
        let problem = format!("invalid MTU {text:?}: expected a number of bytes from {min} to {}", u16::MAX);
        HttpError::field(&format!("Options.{MTU_OPTION}"), problem)
    })
}

/// Describes the setting of a valid create request that has no effect, if there is one.
pub(crate) fn warning(json: &NetworkCreate) -> Option<String> {
    match kind(json).ok()? {
        NetworkKind::Overlay { .. } => mtu(json)
            .ok()?
            .filter(|mtu| *mtu > MTU_MAX)
            .map(|mtu| format!("MTU {mtu} is reduced to {MTU_MAX}, the maximum of an overlay network")),
        NetworkKind::Ingress => {
            Some("the network's settings have no effect: published ports do not use a network".to_owned())
        }
        NetworkKind::Local(_) => has_address_settings(json).then(|| {
            "subnets and IPv6 are ignored, because each node allocates its own addresses: set them \
             on a config-only network on each node, and use --config-from"
                .to_owned()
        }),
    }
}

/// Returns the name of the network's driver.
pub(crate) fn driver_of(network: &Network) -> &str {
    network.spec.kind.local().map_or(DRIVER, |local| local.driver.as_str())
}

/// Returns the ingress network that the user created. It replaces the predefined one.
pub(crate) fn custom_ingress(state: &State) -> Option<&Arc<Network>> {
    state.networks().find(|network| network.spec.kind == NetworkKind::Ingress)
}

/// Returns whether the predefined `ingress` network has been neither removed nor replaced.
pub(crate) fn has_predefined_ingress(state: &State) -> bool {
    let is_removed = state.cluster().is_some_and(|cluster| cluster.spec.is_ingress_removed);
    !is_removed && custom_ingress(state).is_none()
}

/// Returns the ID and name of the network that stands for the routing mesh, if there is one.
fn ingress_names(state: &State) -> Option<(String, String)> {
    let custom = custom_ingress(state).map(|network| (network.id.to_string(), network.spec.name.clone()));
    custom.or_else(|| has_predefined_ingress(state).then(|| (INGRESS.to_owned(), INGRESS.to_owned())))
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
    let config_from = spec.kind.local().and_then(|local| local.config_from.clone());
    types::Network {
        name: Some(spec.name.clone()),
        id: Some(network.id.to_string()),
        created: Some(clock::text(network.meta.created_at)),
        scope: Some(SCOPE.to_owned()),
        driver: Some(driver_of(network).to_owned()),
        enable_ipv4: Some(true),
        enable_ipv6: Some(spec.ipv6),
        ipam: Some(Ipam {
            driver: Some(IPAM_DRIVER.to_owned()),
            options: Some(Value::Null),
            config: Some(spec.pools.iter().map(config).collect()),
        }),
        internal: Some(spec.internal),
        attachable: Some(spec.attachable),
        ingress: Some(spec.kind == NetworkKind::Ingress),
        config_from: Some(ConfigReference { network: Some(config_from.unwrap_or_default()) }),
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
) -> BTreeMap<String, types::NetworkContainer> {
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
pub(crate) fn services_json(state: &State, network: &Network) -> BTreeMap<String, types::NetworkService> {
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
/// engine network, such as `host`, cannot be combined with others, and is returned separately.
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
        let driver_opts = json.driver_opts.unwrap_or_default();
        check_count(&at("DriverOpts"), driver_opts.len(), PLACEMENTS_MAX)?;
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
            if !driver_opts.is_empty() {
                let problem = format!("not supported for network {target}: omit this field");
                return Err(HttpError::field(&at("DriverOpts"), problem));
            }
            return Ok((Vec::new(), Some(network)));
        }
        if target == INGRESS || lookup::network(state, &target)?.spec.kind == NetworkKind::Ingress {
            let problem = "cannot attach to the ingress network: publish a port to reach the service's tasks";
            return Err(HttpError::field(&at("Target"), problem));
        }
        let network = lookup::network(state, &target)?.id;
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
        found.push(NetworkAttachment { network, aliases, driver_options: driver_opts });
    }
    Ok((found, None))
}

/// Checks that the routing mesh can reach the service's tasks. A host cannot reach its own
/// containers through `macvlan` or `ipvlan`.
pub(super) fn check_reachable(spec: &ServiceSpec, state: &State) -> Result<(), HttpError> {
    let is_separate = |attachment: &NetworkAttachment| {
        state.network(attachment.network).is_some_and(|network| driver_of(network).ends_with("vlan"))
    };
    let networks = &spec.task.networks;
    let is_published = spec.endpoint.ports_in(PortMode::Ingress).next().is_some();
    if is_published && !networks.is_empty() && networks.iter().all(is_separate) {
        let problem = "the routing mesh cannot reach tasks through macvlan or ipvlan: add an overlay \
                       network, or remove the ports and connect to the tasks' own addresses";
        return Err(HttpError::field("Spec.EndpointSpec.Ports", problem));
    }
    Ok(())
}

/// Converts a task specification's network attachments to JSON.
pub(super) fn targets_json(task: &TaskSpec) -> Vec<NetworkTarget> {
    let own = task.networks.iter().map(|attachment| NetworkTarget {
        target: Some(attachment.network.to_string()),
        aliases: non_default(&attachment.aliases),
        driver_opts: non_default(&attachment.driver_options),
    });
    let of_engine = task
        .engine_network
        .map(|network| NetworkTarget { target: Some(network.name().to_owned()), ..NetworkTarget::default() });
    own.chain(of_engine).collect()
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
    let (id, name) = ingress_names(state)?;
    let spec =
        SwarmNetworkSpec { name: Some(name), scope: Some(SCOPE.to_owned()), ..SwarmNetworkSpec::default() };
    let network = SwarmNetwork { id: Some(id), spec: Some(spec), ..SwarmNetwork::default() };
    Some(types::NetworkAttachment { network: Some(network), addresses: Some(vec![address]) })
}

pub(super) fn virtual_ips(service: &Service, state: &State) -> Vec<VirtualIp> {
    if is_ingress_only(service) {
        // Every node serves published ports. Report a ready manager, whose address rarely changes.
        let exists = |node: &&Arc<Node>| node.manager.is_some() && node.status.state == NodeState::Ready;
        let there = state.nodes().find(exists).and_then(|node| address_of(node));
        let vip = |(addr, (id, _))| VirtualIp { network_id: Some(id), addr: Some(addr) };
        return there.zip(ingress_names(state)).map(vip).into_iter().collect();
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
        driver_configuration: Some(driver(driver_of(network))),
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
            driver_state: Some(driver(driver_of(network))),
            ipam_options: Some(ipam_options),
        }),
        addresses: Some(membership.addresses.iter().filter_map(|a| with_length(pools, *a)).collect()),
    })
}

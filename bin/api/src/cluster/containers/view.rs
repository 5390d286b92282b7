//! The clients' view of a container: the engine's description, corrected by the cluster state.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::json;
use shoal_model::labels::{
    CLUSTER_CONTAINER_GENERATION, CLUSTER_CONTAINER_ID, CLUSTER_CONTAINER_NODE, CONTAINER_ATTACHMENT,
    CONTAINER_LEASE, CONTAINER_NETWORKS, CONTAINER_RESOURCES,
};
use shoal_model::{
    ClusterContainer, ContainerHealth, ContainerState, NodeId, Reference, ResolvedImage, STABLE_ID_LABEL,
    Task,
};
use shoal_state::store::State;

use super::find::Found;
use super::settings::protocol_name;
use crate::cluster::COMPOSE_PREFIX;
use crate::engine::identities::Identities;

/// The labels that a node adds to a cluster container.
pub(super) const OWNERSHIP_LABELS: [&str; 5] = [
    STABLE_ID_LABEL,
    CLUSTER_CONTAINER_ID.key,
    CLUSTER_CONTAINER_GENERATION.key,
    CLUSTER_CONTAINER_NODE.key,
    CONTAINER_ATTACHMENT.key,
];

/// Returns whether only Shoal may set a label, because nodes recognize their containers by it.
pub(super) fn is_system_label(key: &str) -> bool {
    let of_swarm = key.strip_prefix("com.docker.swarm.").and_then(|rest| rest.split('.').next());
    matches!(of_swarm, Some("task" | "service" | "node"))
        || OWNERSHIP_LABELS.contains(&key)
        || [CONTAINER_LEASE.key, CONTAINER_NETWORKS.key, CONTAINER_RESOURCES.key].contains(&key)
}

/// Corrects the labels that an engine reports, which include the image's labels. Labels in the
/// cluster state take precedence.
pub(super) fn correct_labels(found: &Found, labels: &mut BTreeMap<String, String>) {
    let known = match (&found.record, &found.task) {
        (Some(record), _) => &record.spec.labels,
        (None, Some(task)) => &task.spec.container.labels,
        (None, None) => return,
    };
    labels.retain(|key, _| {
        !(key.starts_with(COMPOSE_PREFIX) || found.record.is_some() && is_system_label(key))
    });
    for (key, value) in known.iter().filter(|(key, _)| !is_system_label(key)) {
        if labels.get(key) != Some(value) {
            labels.insert(key.clone(), value.clone());
        }
    }
    labels.extend(found.record.as_ref().map(|record| (STABLE_ID_LABEL.to_owned(), record.id.stable_id())));
}

/// Returns the image name that Swarm shows for a task's container.
pub(super) fn task_image(task: &Task) -> String {
    Reference::parse(&task.spec.container.image).familiar()
}

/// Returns the advertised address of a node.
pub(super) fn node_ip(state: &State, node: Option<NodeId>) -> Option<IpAddr> {
    Some(state.node(node?)?.description.as_ref()?.addr.parse::<SocketAddr>().ok()?.ip())
}

pub(super) fn is_wildcard(host_ip: &str) -> bool {
    matches!(host_ip, "0.0.0.0" | "::")
}

/// Returns the engine's term for the recorded state.
pub(super) fn state_name(record: &ClusterContainer) -> &'static str {
    match record.state {
        ContainerState::Pending | ContainerState::Creating | ContainerState::Created => "created",
        ContainerState::Running => "running",
        ContainerState::Exited => "exited",
    }
}

pub(super) fn health_name(record: &ClusterContainer) -> &'static str {
    match record.health {
        ContainerHealth::None => "none",
        ContainerHealth::Starting => "starting",
        ContainerHealth::Healthy => "healthy",
        ContainerHealth::Unhealthy => "unhealthy",
    }
}

fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(reader: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(reader)?.unwrap_or_default())
}

/// An entry of `GET /containers/json`. All fields are typed, so that a malformed value from one
/// node cannot make clients fail to parse the merged list.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Summary {
    pub(super) id: String,
    #[serde(deserialize_with = "or_default")]
    pub(super) names: Vec<String>,
    pub(super) image: String,
    #[serde(rename = "ImageID")]
    pub(super) image_id: String,
    command: String,
    /// Unix time in seconds.
    pub(super) created: i64,
    #[serde(deserialize_with = "or_default")]
    pub(super) ports: Vec<Port>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) size_rw: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    size_root_fs: Option<i64>,
    #[serde(deserialize_with = "or_default")]
    pub(super) labels: BTreeMap<String, String>,
    pub(super) state: String,
    pub(super) status: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    health: Option<Health>,
    #[serde(deserialize_with = "or_default")]
    host_config: HostConfig,
    #[serde(deserialize_with = "or_default")]
    pub(super) network_settings: NetworkSettings,
    #[serde(deserialize_with = "or_default")]
    pub(super) mounts: Vec<Mount>,
}

#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Port {
    pub(super) private_port: u16,
    #[serde(rename = "Type")]
    pub(super) protocol: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) public_port: Option<u16>,
    #[serde(rename = "IP", skip_serializing_if = "String::is_empty")]
    pub(super) ip: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Health {
    status: String,
    failing_streak: i64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct HostConfig {
    network_mode: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    annotations: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct NetworkSettings {
    /// The endpoints are boxed, because even a map with one entry allocates space for eleven.
    #[serde(deserialize_with = "or_default")]
    pub(super) networks: BTreeMap<String, Box<Endpoint>>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Endpoint {
    #[serde(rename = "IPAMConfig")]
    ipam_config: Option<IpamConfig>,
    links: Option<Vec<String>>,
    aliases: Option<Vec<String>>,
    driver_opts: Option<BTreeMap<String, String>>,
    #[serde(rename = "NetworkID")]
    network_id: String,
    #[serde(rename = "EndpointID")]
    endpoint_id: String,
    gateway: String,
    #[serde(rename = "IPAddress")]
    ip_address: String,
    #[serde(rename = "IPPrefixLen")]
    ip_prefix_len: u8,
    #[serde(rename = "IPv6Gateway")]
    ipv6_gateway: String,
    #[serde(rename = "GlobalIPv6Address")]
    global_ipv6_address: String,
    #[serde(rename = "GlobalIPv6PrefixLen")]
    global_ipv6_prefix_len: u8,
    mac_address: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct IpamConfig {
    #[serde(rename = "IPv4Address", skip_serializing_if = "Option::is_none")]
    ipv4_address: Option<String>,
    #[serde(rename = "IPv6Address", skip_serializing_if = "Option::is_none")]
    ipv6_address: Option<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Mount {
    #[serde(rename = "Type")]
    kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) name: String,
    source: String,
    destination: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    driver: String,
    mode: String,
    #[serde(rename = "RW")]
    is_writable: bool,
    propagation: String,
}

impl Summary {
    /// Describes a cluster container or a running task that no engine has reported.
    pub(super) fn from_state(state: &State, found: &Found) -> Self {
        let mut summary = Self { id: found.id.clone(), status: "Host Down".to_owned(), ..Self::default() };
        if let Some(task) = &found.task {
            summary.image = task_image(task);
            (summary.state, summary.created) = ("running".to_owned(), seconds(task.meta.created_at.0));
        }
        let Some(record) = &found.record else { return summary };
        summary.state = state_name(record).to_owned();
        if !record.state.exists() {
            let reason = Some(&record.message).filter(|reason| !reason.is_empty());
            summary.status =
                reason.map_or_else(|| "Creating".to_owned(), |reason| format!("Pending: {reason}"));
        }
        if let Some(ResolvedImage::Engine(image)) = record.spec.resolved_image {
            summary.image_id = image.id.to_string();
        }
        let ports = record.ports.iter().filter(|_| record.state == ContainerState::Running);
        summary.ports.extend(ports.map(|port| Port {
            private_port: port.target_port,
            protocol: protocol_name(port.protocol).to_owned(),
            public_port: Some(port.published_port),
            ip: port.at.first().map_or_else(|| "0.0.0.0".to_owned(), |at| at.addr().to_string()),
        }));
        let volume =
            |name: &String| Mount { kind: "volume".to_owned(), name: name.clone(), ..Mount::default() };
        summary.mounts.extend(record.spec.volumes.iter().map(volume));
        for membership in state.attachment(record.id.as_attachment()).into_iter().flat_map(|it| &it.networks)
        {
            let address = membership.addresses.iter().find(|address| address.is_ipv4());
            let endpoint = Endpoint {
                aliases: Some(membership.aliases.clone()),
                ip_address: address.map(ToString::to_string).unwrap_or_default(),
                ip_prefix_len: membership
                    .network
                    .pools
                    .iter()
                    .find(|pool| pool.gateway.is_ipv4())
                    .map_or(0, |pool| pool.subnet.prefix_len()),
                ..Endpoint::default()
            };
            summary.network_settings.networks.insert(membership.network.name.to_string(), Box::new(endpoint));
        }
        summary
    }

    /// Overrides the engine's values with those in the cluster state. `node_ip` is the address of
    /// its node.
    pub(super) fn correct(&mut self, state: &State, found: &Found, node_ip: Option<&str>) {
        // The other names are those of legacy links, such as `/web/db`.
        self.names.retain(|name| name.strip_prefix('/').is_some_and(|name| name.contains('/')));
        self.names.insert(0, format!("/{}", found.name));
        correct_labels(found, &mut self.labels);
        if let Some(task) = &found.task {
            self.image = task_image(task);
        }
        if let Some(record) = &found.record {
            self.image.clone_from(&record.spec.image);
            self.created = seconds(record.meta.created_at.0);
        }
        if let Some(ip) = node_ip {
            self.ports
                .iter_mut()
                .filter(|port| is_wildcard(&port.ip))
                .for_each(|port| ip.clone_into(&mut port.ip));
            self.ports.sort();
            self.ports.dedup();
        }
        let identities = Identities::of_state(state);
        if self.network_settings.networks.keys().any(|name| identities.identify(name).is_some()) {
            let mut parts = json!({"HostConfig": self.host_config, "NetworkSettings": self.network_settings});
            identities.translate_container(&mut parts, found.task.is_some());
            self.host_config = HostConfig::deserialize(&parts["HostConfig"]).unwrap_or_default();
            self.network_settings =
                NetworkSettings::deserialize(&parts["NetworkSettings"]).unwrap_or_default();
        }
    }
}

fn seconds(millis: u64) -> i64 {
    i64::try_from(millis / 1000).unwrap_or(i64::MAX)
}

//! JSON types for cluster networks.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{Driver, Map, Version, object};

object! {
    /// Body of `POST /networks/create`.
    NetworkCreate {
        name: String,
        check_duplicate: Value,
        driver: String,
        scope: String,
        #[serde(rename = "EnableIPv4")]
        enable_ipv4: bool,
        #[serde(rename = "EnableIPv6")]
        enable_ipv6: bool,
        #[serde(rename = "IPAM")]
        ipam: Ipam,
        internal: bool,
        attachable: bool,
        ingress: bool,
        config_only: bool,
        config_from: ConfigReference,
        options: Map,
        labels: Map,
    }
}

object! {
    /// IP address management (IPAM) settings of a network.
    Ipam {
        driver: String,
        options: Value,
        config: Vec<IpamConfig>,
    }
}

object! {
    /// One subnet of a network.
    IpamConfig {
        subnet: String,
        #[serde(rename = "IPRange")]
        ip_range: String,
        gateway: String,
        auxiliary_addresses: Value,
        aux_address: Value,
    }
}

/// Response to `POST /networks/create`.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NetworkCreated {
    pub id: String,
    pub warning: String,
}

object! {
    /// Response to `POST /networks/prune`.
    NetworksPruned {
        networks_deleted: Vec<String>,
    }
}

object! {
    Network {
        name: String,
        id: String,
        created: String,
        scope: String,
        driver: String,
        #[serde(rename = "EnableIPv4")]
        enable_ipv4: bool,
        #[serde(rename = "EnableIPv6")]
        enable_ipv6: bool,
        #[serde(rename = "IPAM")]
        ipam: Ipam,
        internal: bool,
        attachable: bool,
        ingress: bool,
        config_from: ConfigReference,
        config_only: bool,
        containers: BTreeMap<String, NetworkContainer>,
        options: Map,
        labels: Map,
        services: BTreeMap<String, NetworkService>,
    }
}

object! {
    /// The network from which another network copies its configuration.
    ConfigReference {
        network: String,
    }
}

object! {
    /// A local container's endpoint in a network.
    NetworkContainer {
        name: String,
        #[serde(rename = "EndpointID")]
        endpoint_id: String,
        mac_address: String,
        #[serde(rename = "IPv4Address")]
        ipv4_address: String,
        #[serde(rename = "IPv6Address")]
        ipv6_address: String,
    }
}

object! {
    /// A service in the output of `docker network inspect --verbose`.
    NetworkService {
        #[serde(rename = "VIP")]
        vip: String,
        ports: Vec<String>,
        #[serde(rename = "LocalLBIndex")]
        local_lb_index: u64,
        tasks: Vec<NetworkTask>,
    }
}

object! {
    /// A task in the output of `docker network inspect --verbose`.
    NetworkTask {
        name: String,
        #[serde(rename = "EndpointID")]
        endpoint_id: String,
        #[serde(rename = "EndpointIP")]
        endpoint_ip: String,
        info: Map,
    }
}

object! {
    /// A network that a service's tasks attach to, with their DNS aliases in it.
    NetworkTarget {
        target: String,
        aliases: Vec<String>,
        driver_opts: Map,
    }
}

object! {
    /// A service's virtual IP in a network.
    VirtualIp {
        #[serde(rename = "NetworkID")]
        network_id: String,
        addr: String,
    }
}

object! {
    /// A task's attachment to a network.
    NetworkAttachment {
        network: SwarmNetwork,
        addresses: Vec<String>,
    }
}

object! {
    /// A network as embedded in a task.
    SwarmNetwork {
        #[serde(rename = "ID")]
        id: String,
        version: Version,
        created_at: String,
        updated_at: String,
        spec: SwarmNetworkSpec,
        driver_state: Driver,
        #[serde(rename = "IPAMOptions")]
        ipam_options: IpamOptions,
    }
}

object! {
    /// The user-specified settings of a network.
    SwarmNetworkSpec {
        name: String,
        labels: Map,
        driver_configuration: Driver,
        #[serde(rename = "IPv6Enabled")]
        ipv6_enabled: bool,
        internal: bool,
        attachable: bool,
        #[serde(rename = "IPAMOptions")]
        ipam_options: IpamOptions,
        scope: String,
    }
}

object! {
    /// The IPAM settings of a network, as embedded in a task.
    IpamOptions {
        driver: Driver,
        configs: Vec<IpamConfig>,
    }
}

//! The JSON of responses. The types borrow from the result, and have Consul's field order. Consul
//! writes some empty maps as `null` and others as `{}`, depending on the endpoint.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::Serialize;
use shoal_state::catalog::{self, CatalogNode, CheckKind, Health, Instance, ServiceDefinition};
use shoal_state::kv;

use crate::filter::Selectors;

type Map = BTreeMap<String, String>;

fn null_if_empty(map: &Map) -> Option<&Map> {
    Some(map).filter(|map| !map.is_empty())
}

pub(crate) fn health_name(health: Health) -> &'static str {
    match health {
        Health::Passing => "passing",
        Health::Warning => "warning",
        Health::Critical => "critical",
    }
}

#[derive(Default, Serialize)]
struct Empty {}

#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Proxy {
    mesh_gateway: Empty,
    expose: Empty,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Indexes {
    create_index: u64,
    modify_index: u64,
}

impl From<catalog::Indexes> for Indexes {
    fn from(indexes: catalog::Indexes) -> Self {
        Self { create_index: indexes.create, modify_index: indexes.modify }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Entry<'a> {
    lock_index: u64,
    key: &'a str,
    flags: u64,
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<String>,
    create_index: u64,
    modify_index: u64,
}

impl<'a> Entry<'a> {
    pub(crate) fn new(entry: &'a kv::Entry) -> Self {
        let bytes = &entry.value.bytes.0;
        Self {
            lock_index: entry.lock_index,
            key: &entry.key,
            flags: entry.value.flags,
            value: (!bytes.is_empty()).then(|| BASE64_STANDARD.encode(bytes)),
            session: entry.session.map(|session| session.to_string()),
            create_index: entry.create_index,
            modify_index: entry.modify_index,
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Session<'a> {
    #[serde(rename = "ID")]
    id: String,
    name: &'a str,
    node: &'a str,
    /// In nanoseconds.
    lock_delay: u128,
    behavior: &'static str,
    #[serde(rename = "TTL")]
    ttl: &'a str,
    node_checks: &'a [String],
    service_checks: (),
    create_index: u64,
    modify_index: u64,
}

impl<'a> Session<'a> {
    pub(crate) fn new(session: &'a kv::Session) -> Self {
        let spec = &session.spec;
        Self {
            id: session.id.to_string(),
            name: &spec.name,
            node: &spec.node,
            lock_delay: spec.lock_delay.as_nanos(),
            behavior: match spec.behavior {
                kv::Behavior::Release => "release",
                kv::Behavior::Delete => "delete",
            },
            ttl: &spec.ttl_text,
            node_checks: &spec.checks,
            service_checks: (),
            create_index: session.create_index,
            modify_index: session.create_index,
        }
    }
}

/// The fields that [`Node`] and [`CatalogService`] share.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeFields<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    node: &'a str,
    address: &'a str,
    datacenter: &'a str,
    tagged_addresses: Option<&'a Map>,
}

const NODE_FIELDS: &str = "ID Node Address Datacenter TaggedAddresses.*";

impl<'a> NodeFields<'a> {
    fn new(node: &'a CatalogNode, datacenter: &'a str) -> Self {
        let tagged_addresses = null_if_empty(&node.tagged_addresses);
        Self { id: &node.id, node: &node.name, address: &node.address, datacenter, tagged_addresses }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Node<'a> {
    #[serde(flatten)]
    fields: NodeFields<'a>,
    meta: Option<&'a Map>,
    #[serde(flatten)]
    indexes: Indexes,
}

pub(crate) const NODE: Selectors = &[("", NODE_FIELDS), ("", "Meta.*")];

impl<'a> Node<'a> {
    pub(crate) fn new(node: &'a CatalogNode, datacenter: &'a str) -> Self {
        Self {
            fields: NodeFields::new(node, datacenter),
            meta: null_if_empty(&node.meta),
            indexes: node.indexes.into(),
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Weights {
    passing: u16,
    warning: u16,
}

impl From<catalog::Weights> for Weights {
    fn from(weights: catalog::Weights) -> Self {
        Self { passing: weights.passing, warning: weights.warning }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct TaggedAddress<'a> {
    address: &'a str,
    port: u16,
}

fn tagged_addresses(service: &ServiceDefinition) -> BTreeMap<&str, TaggedAddress<'_>> {
    let addresses = service.tagged_addresses.iter();
    addresses.map(|(tag, at)| (tag.as_str(), TaggedAddress { address: &at.address, port: at.port })).collect()
}

/// An instance in the agent API.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct AgentService<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    service: &'a str,
    tags: &'a [String],
    address: &'a str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    tagged_addresses: BTreeMap<&'a str, TaggedAddress<'a>>,
    meta: Option<&'a Map>,
    port: u16,
    weights: Weights,
    enable_tag_override: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) content_hash: Option<String>,
}

const SERVICE_FIELDS: &str = "ID Kind Tags Address Meta.* Port Weights.Passing Weights.Warning \
    EnableTagOverride TaggedAddresses.*.Address TaggedAddresses.*.Port";
pub(crate) const SERVICE: Selectors = &[("", SERVICE_FIELDS), ("", "Service")];

impl<'a> AgentService<'a> {
    pub(crate) fn new(service: &'a ServiceDefinition) -> Self {
        Self {
            id: &service.id,
            service: &service.name,
            tags: &service.tags,
            address: &service.address,
            tagged_addresses: tagged_addresses(service),
            meta: Some(&service.meta),
            port: service.port,
            weights: service.weights.into(),
            enable_tag_override: service.enable_tag_override,
            content_hash: None,
        }
    }
}

/// An instance in `health/service` and `catalog/node`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Service<'a> {
    #[serde(flatten)]
    fields: AgentService<'a>,
    proxy: Proxy,
    connect: Empty,
    #[serde(flatten)]
    indexes: Indexes,
}

impl<'a> Service<'a> {
    pub(crate) fn new(instance: &'a Instance) -> Self {
        let service = &instance.service;
        let fields = AgentService { meta: null_if_empty(&service.meta), ..AgentService::new(service) };
        Self { fields, proxy: Proxy::default(), connect: Empty {}, indexes: instance.indexes.into() }
    }
}

/// An instance with its node in `catalog/service`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CatalogService<'a> {
    #[serde(flatten)]
    node: NodeFields<'a>,
    node_meta: Option<&'a Map>,
    service_kind: &'static str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: &'a [String],
    service_address: &'a str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    service_tagged_addresses: BTreeMap<&'a str, TaggedAddress<'a>>,
    service_weights: Weights,
    service_meta: &'a Map,
    service_port: u16,
    service_enable_tag_override: bool,
    service_proxy: Proxy,
    service_connect: Empty,
    #[serde(flatten)]
    indexes: Indexes,
}

pub(crate) const CATALOG_SERVICE: Selectors =
    &[("", NODE_FIELDS), ("", "NodeMeta.* ServiceName"), ("Service", SERVICE_FIELDS)];

impl<'a> CatalogService<'a> {
    pub(crate) fn new(entry: &'a catalog::ServiceEntry, datacenter: &'a str) -> Self {
        let service = &entry.instance.service;
        Self {
            node: NodeFields::new(&entry.node, datacenter),
            node_meta: null_if_empty(&entry.node.meta),
            service_kind: "",
            service_id: &service.id,
            service_name: &service.name,
            service_tags: &service.tags,
            service_address: &service.address,
            service_tagged_addresses: tagged_addresses(service),
            service_weights: service.weights.into(),
            service_meta: &service.meta,
            service_port: service.port,
            service_enable_tag_override: service.enable_tag_override,
            service_proxy: Proxy::default(),
            service_connect: Empty {},
            indexes: entry.instance.indexes.into(),
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Check<'a> {
    node: &'a str,
    #[serde(rename = "CheckID")]
    check_id: &'a str,
    name: &'a str,
    status: &'static str,
    notes: &'a str,
    output: &'a str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: &'a [String],
    r#type: &'static str,
    definition: Empty,
    #[serde(flatten)]
    indexes: Indexes,
}

const CHECK_FIELDS: &str = "Node CheckID Name Status Notes Output ServiceID ServiceName ServiceTags Type";
pub(crate) const CHECK: Selectors = &[("", CHECK_FIELDS)];

impl<'a> Check<'a> {
    pub(crate) fn new(check: &'a catalog::Check) -> Self {
        Self {
            node: &check.node,
            check_id: &check.spec.id,
            name: &check.spec.name,
            status: health_name(check.status.health),
            notes: &check.spec.notes,
            output: &check.status.output,
            service_id: &check.spec.service_id,
            service_name: &check.service_name,
            service_tags: &check.service_tags,
            r#type: match check.spec.kind {
                CheckKind::Passive => "",
                CheckKind::Maintenance => "maintenance",
                CheckKind::Ttl(_) => "ttl",
                CheckKind::Http { .. } => "http",
                CheckKind::Tcp { .. } => "tcp",
            },
            definition: Empty {},
            indexes: check.indexes.into(),
        }
    }

    /// Returns the form of the agent API, whose indexes are zero.
    pub(crate) fn of_agent(check: &'a catalog::Check) -> Self {
        Self { indexes: Indexes::default(), ..Self::new(check) }
    }
}

/// An element of `health/service`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ServiceEntry<'a> {
    node: Node<'a>,
    service: Service<'a>,
    checks: Vec<Check<'a>>,
}

pub(crate) const SERVICE_ENTRY: Selectors = &[
    ("Node.", NODE_FIELDS),
    ("Service.", SERVICE_FIELDS),
    ("Checks.", CHECK_FIELDS),
    ("", "Node.Meta.* Service.Service"),
];

impl<'a> ServiceEntry<'a> {
    pub(crate) fn new(entry: &'a catalog::ServiceEntry, datacenter: &'a str) -> Self {
        Self {
            node: Node::new(&entry.node, datacenter),
            service: Service::new(&entry.instance),
            checks: entry.checks.iter().map(|check| Check::new(check)).collect(),
        }
    }
}

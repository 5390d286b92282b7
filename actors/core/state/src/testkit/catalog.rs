//! Workloads, clients and requests for tests of the service catalog and its consumers.

use std::sync::Arc;

use shoal_model::grants::Grants;
use shoal_model::labels::CONSUL_API;
use shoal_model::*;

use super::{Cluster, assign, cluster_record, create_node, node_id};
use crate::auth::{Caller, Principal};
use crate::catalog::*;
use crate::discovery::{Body, Mutation, Query, RequestError};
use crate::store::{ContainerChange, ContainerWrite, NewTask, Write};
use crate::testkit::check::Violation;

pub const NETWORK: NetworkId = NetworkId::from_u128(1);

pub fn description(number: u128, hostname: &str) -> NodeDescription {
    NodeDescription {
        hostname: hostname.into(),
        addr: format!("192.0.2.{number}:2377"),
        ..Default::default()
    }
}

pub fn node_status(number: u128, state: NodeState) -> Write {
    Write::NodeStatus(node_id(number), NodeStatus { state, ..NodeStatus::default() })
}

/// Returns the write that turns the Consul API on or off.
pub fn setting(is_on: bool) -> Write {
    Write::Cluster(cluster_record(&[(CONSUL_API.key, &is_on.to_string())]))
}

pub fn port(published_port: u16, target_port: u16) -> PortConfig {
    PortConfig { published_port, target_port, ..PortConfig::default() }
}

pub fn strings(items: &[&str]) -> Vec<String> {
    items.iter().map(ToString::to_string).collect()
}

pub fn overlay() -> Vec<NetworkAttachment> {
    vec![NetworkAttachment::new(NETWORK, Vec::new())]
}

pub fn service(id: u128, name: &str, ports: Vec<PortConfig>, env: &[&str]) -> Service {
    let mut service = super::service(id, name);
    let container = ContainerSpec { env: strings(env), ..ContainerSpec::default() };
    service.spec.task = Arc::new(TaskSpec { container, networks: overlay(), ..TaskSpec::default() });
    service.spec.endpoint.ports = ports;
    service
}

pub fn task_status(id: u128, state: TaskState) -> Write {
    Write::TaskStatus(TaskId::from_u128(id), TaskStatus { state, ..TaskStatus::default() })
}

/// Returns the writes that create a task and assign it.
pub fn new_task(id: u128, service: u128, node: u128) -> Vec<Write> {
    let task = NewTask::new(TaskId::from_u128(id), ServiceId::from_u128(service), Slot::Replica(id as u64));
    let (id, node, at) = (task.id, node_id(node), Timestamp(0));
    vec![Write::TaskCreate(task), assign(id, node, at)]
}

pub fn container_write(id: u128, change: ContainerChange) -> Write {
    Write::Container(ContainerWrite { id: ContainerId::from_u128(id), generation: 0, change })
}

pub fn container_state(id: u128, state: ContainerState) -> Write {
    container_write(id, ContainerChange::Report(state, ContainerHealth::None))
}

/// Returns the writes that start the cluster container `c<id>` in the overlay network.
pub fn new_container(id: u128, node: u128, image: &str, ports: Vec<PortConfig>, env: &[&str]) -> Vec<Write> {
    let spec =
        ClusterContainerSpec { image: image.into(), service_environment: strings(env), ..Default::default() };
    let container = ClusterContainer {
        id: ContainerId::from_u128(id),
        name: format!("c{id}"),
        spec: Arc::new(spec),
        ports,
        ..ClusterContainer::default()
    };
    vec![
        container_write(id, ContainerChange::Create(Box::new(container))),
        container_write(id, ContainerChange::Assign(node_id(node))),
        Write::Attach {
            id: AttachmentId::from_u128(id),
            node: node_id(node),
            networks: overlay(),
            addresses: Vec::new(),
        },
        container_write(id, ContainerChange::Created(format!("{id:04x}").repeat(16))),
        container_state(id, ContainerState::Running),
    ]
}

pub fn definition(name: &str, id: &str, address: &str) -> ServiceDefinition {
    ServiceDefinition {
        name: name.into(),
        id: id.into(),
        address: address.into(),
        port: 1,
        ..Default::default()
    }
}

pub fn registration(service: Option<ServiceDefinition>, checks: Vec<CheckSpec>) -> Registration {
    let checks = checks.into_iter().map(|spec| (spec, CheckStatus::default())).collect();
    Registration { service, checks, replace_checks: false }
}

pub fn agent(name: &str, id: &str, address: &str, kinds: Vec<CheckKind>) -> Mutation {
    let checks = kinds.into_iter().map(|kind| CheckSpec { kind, ..CheckSpec::default() }).collect();
    Mutation::AgentRegister(registration(Some(definition(name, id, address)), checks))
}

pub fn external(node: &str, address: &str, registration: Registration) -> Mutation {
    let node = CatalogNode { name: node.into(), address: address.into(), ..CatalogNode::default() };
    Mutation::CatalogRegister { node, skip_node_update: false, registration }
}

pub fn external_service(node: &str, address: &str, name: &str, id: &str) -> Mutation {
    external(node, address, registration(Some(definition(name, id, "")), Vec::new()))
}

pub fn deregister(node: &str, service_id: &str, check_id: &str) -> Mutation {
    Mutation::CatalogDeregister {
        node: node.into(),
        service_id: service_id.into(),
        check_id: check_id.into(),
    }
}

pub fn update(check_id: &str, health: Health) -> Mutation {
    Mutation::CheckUpdate { check_id: check_id.into(), status: CheckStatus { health, output: String::new() } }
}

pub fn maintenance(service_id: Option<&str>, is_on: bool) -> Mutation {
    Mutation::Maintenance { service_id: service_id.map(Into::into), reason: is_on.then(String::new) }
}

pub fn ttl() -> CheckKind {
    CheckKind::Ttl(std::time::Duration::from_secs(30))
}

pub fn http(url: &str) -> CheckKind {
    let request = Box::new(HttpCheck { url: url.into(), ..HttpCheck::default() });
    CheckKind::Http { request, interval: std::time::Duration::from_secs(5), timeout: Default::default() }
}

/// Returns a client with a token on the host of a node.
pub fn host(node: u128, grants: &str) -> Caller {
    Caller {
        principal: Principal::Token("test".into()),
        grants: Arc::new(grants.parse().unwrap()),
        node: Some(node_id(node)),
        network: None,
        container: None,
        addresses: vec![[127, 0, 0, 1].into(), [192, 0, 2, node as u8].into()],
        is_restricted_user: false,
    }
}

/// Returns a client with a token that has every grant.
pub fn operator(node: u128) -> Caller {
    Caller { grants: Arc::new(Grants::all()), ..host(node, "") }
}

pub fn runner(node: u128) -> Caller {
    Caller { principal: Principal::Node(node_id(node)), ..host(node, "") }
}

impl Cluster {
    /// Creates a cluster with the nodes `h1` to `h3` and an overlay network. It checks the
    /// invariants of the catalog.
    pub fn without_consul_api() -> Self {
        let mut cluster = Self::at(Timestamp(0)).checked_for(|it| matches!(it, Violation::Catalog(_)));
        let spec = NetworkSpec { name: "net".into(), attachable: true, ..NetworkSpec::default() };
        let network = Network { id: NETWORK, spec, ..Network::default() };
        cluster.write_all(vec![setting(false), Write::NetworkCreate(Box::new(network))]);
        for number in 1..=3 {
            let description = Some(description(number, &format!("h{number}")));
            let node = Node { id: node_id(number), description, ..Node::default() };
            cluster.write_all(vec![create_node(node), node_status(number, NodeState::Ready)]);
        }
        cluster
    }

    /// Like [`Self::without_consul_api`], and then turns the API on.
    pub fn with_consul_api() -> Self {
        let mut cluster = Self::without_consul_api();
        cluster.write(setting(true));
        cluster
    }

    /// Creates a service with a running task on node 1. The task has the ID of the service.
    pub fn deploy(&mut self, service: Service) {
        let id = service.id.as_u128();
        self.write_all(vec![Write::ServiceCreate(Box::new(service))]);
        self.write_all(new_task(id, id, 1));
        self.write_all(vec![task_status(id, TaskState::Running)]);
    }

    /// Returns the client in a task or container, if it has an overlay address.
    pub fn try_inside(&self, id: u128, grants: &str) -> Option<Caller> {
        let (node, networks) = match self.state.task(TaskId::from_u128(id)) {
            Some(task) => (task.node_id, &task.networks),
            None => {
                self.state.attachment(AttachmentId::from_u128(id)).map(|it| (Some(it.node), &it.networks))?
            }
        };
        Some(Caller {
            principal: Principal::Network(NETWORK),
            node,
            network: Some(NETWORK),
            container: Some(TaskId::from_u128(id)),
            addresses: networks.first()?.addresses.clone(),
            ..host(1, grants)
        })
    }

    /// Returns the client in a task or container, and its address.
    pub fn inside(&self, id: u128, grants: &str) -> (Caller, String) {
        let caller = self.try_inside(id, grants).unwrap();
        let address = caller.addresses[0].to_string();
        (caller, address)
    }

    pub fn request(&mut self, caller: &Caller, mutation: &Mutation) -> Result<(), RequestError> {
        plan(&self.state, caller, mutation).map(|writes| self.write_all(writes))
    }

    #[track_caller]
    pub fn allow(&mut self, caller: &Caller, mutation: &Mutation) {
        self.request(caller, mutation).unwrap();
    }

    #[track_caller]
    pub fn deny(&self, caller: &Caller, mutation: &Mutation, reason: &str) {
        let error = plan(&self.state, caller, mutation).unwrap_err();
        assert!(matches!(error, RequestError::Denied(_)) && error.to_string().contains(reason), "{error}");
    }

    pub fn read(&self, caller: &Caller, query: Query) -> Body {
        read(&self.state, caller, &query).unwrap().1
    }

    pub fn entries(&self, caller: &Caller, name: &str) -> Vec<ServiceEntry> {
        match self.read(caller, Query::Service(name.into())) {
            Body::Service(entries) => entries,
            other => panic!("unexpected body {other:?}"),
        }
    }

    pub fn health(&self, name: &str) -> Vec<Health> {
        self.entries(&operator(1), name).iter().map(ServiceEntry::health).collect()
    }

    pub fn names(&self) -> Vec<&str> {
        self.state.catalog().service_names().collect()
    }
}

mod derivation;
mod property;
mod quotas;
mod registration;
mod security;

use std::sync::Arc;

use super::*;
use crate::auth::{Caller, Principal};
use crate::discovery::{Body, Mutation, Query, RequestError};
use crate::grants::Grants;
use crate::labels::CONSUL_API;
use crate::model::*;
use crate::store::{ApplyError, Command, ContainerChange, ContainerWrite, NewTask, Write};

pub(crate) const NETWORK: NetworkId = NetworkId::from_u128(1);

pub(crate) fn node_id(number: u128) -> NodeId {
    NodeId::from_u128(number)
}

pub(crate) fn description(number: u128, hostname: &str) -> NodeDescription {
    NodeDescription {
        hostname: hostname.into(),
        addr: format!("192.0.2.{number}:2377"),
        ..Default::default()
    }
}

pub(crate) fn node_status(number: u128, state: NodeState) -> Write {
    Write::NodeStatus(node_id(number), NodeStatus { state, ..NodeStatus::default() })
}

pub(crate) fn setting(is_on: bool) -> Write {
    let labels = [(CONSUL_API.key.to_owned(), is_on.to_string())].into();
    Write::Cluster(Box::new(Cluster {
        meta: Meta::default(),
        id: ClusterId::default(),
        spec: ClusterSpec { labels, ..ClusterSpec::default() },
        root_ca: RootCa::default(),
        tokens: JoinTokens::default(),
    }))
}

pub(crate) fn port(published_port: u16, target_port: u16) -> PortConfig {
    PortConfig { published_port, target_port, ..PortConfig::default() }
}

pub(crate) fn strings(items: &[&str]) -> Vec<String> {
    items.iter().map(ToString::to_string).collect()
}

fn overlay() -> Vec<NetworkAttachment> {
    vec![NetworkAttachment::new(NETWORK, Vec::new())]
}

pub(crate) fn service(id: u128, name: &str, ports: Vec<PortConfig>, env: &[&str]) -> Service {
    let mut service = crate::store::tests::service(id, name);
    let container = ContainerSpec { env: strings(env), ..ContainerSpec::default() };
    service.spec.task = Arc::new(TaskSpec { container, networks: overlay(), ..TaskSpec::default() });
    service.spec.endpoint.ports = ports;
    service
}

pub(crate) fn task_status(id: u128, state: TaskState) -> Write {
    Write::TaskStatus(TaskId::from_u128(id), TaskStatus { state, ..TaskStatus::default() })
}

/// Returns the writes that create a task and assign it.
fn new_task(id: u128, service: u128, node: u128) -> Vec<Write> {
    let task = NewTask::new(TaskId::from_u128(id), ServiceId::from_u128(service), Slot::Replica(id as u64));
    let (id, node, at) = (task.id, node_id(node), Timestamp(0));
    vec![
        Write::TaskCreate(task),
        Write::TaskAssign { id, node, ports: Vec::new(), message: String::new(), at },
    ]
}

fn container_write(id: u128, change: ContainerChange) -> Write {
    Write::Container(ContainerWrite { id: ContainerId::from_u128(id), generation: 0, change })
}

fn container_state(id: u128, state: ContainerState) -> Write {
    container_write(id, ContainerChange::Report(state, ContainerHealth::None))
}

/// Returns the writes that start the cluster container `c<id>` in the overlay network.
fn new_container(id: u128, node: u128, image: &str, ports: Vec<PortConfig>, env: &[&str]) -> Vec<Write> {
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

pub(crate) fn definition(name: &str, id: &str, address: &str) -> ServiceDefinition {
    ServiceDefinition {
        name: name.into(),
        id: id.into(),
        address: address.into(),
        port: 1,
        ..Default::default()
    }
}

pub(crate) fn registration(service: Option<ServiceDefinition>, checks: Vec<CheckSpec>) -> Registration {
    let checks = checks.into_iter().map(|spec| (spec, CheckStatus::default())).collect();
    Registration { service, checks, replace_checks: false }
}

pub(crate) fn agent(name: &str, id: &str, address: &str, kinds: Vec<CheckKind>) -> Mutation {
    let checks = kinds.into_iter().map(|kind| CheckSpec { kind, ..CheckSpec::default() }).collect();
    Mutation::AgentRegister(registration(Some(definition(name, id, address)), checks))
}

pub(crate) fn external(node: &str, address: &str, registration: Registration) -> Mutation {
    let node = CatalogNode { name: node.into(), address: address.into(), ..CatalogNode::default() };
    Mutation::CatalogRegister { node, skip_node_update: false, registration }
}

pub(crate) fn external_service(node: &str, address: &str, name: &str, id: &str) -> Mutation {
    external(node, address, registration(Some(definition(name, id, "")), Vec::new()))
}

pub(crate) fn deregister(node: &str, service_id: &str, check_id: &str) -> Mutation {
    Mutation::CatalogDeregister {
        node: node.into(),
        service_id: service_id.into(),
        check_id: check_id.into(),
    }
}

pub(crate) fn update(check_id: &str, health: Health) -> Mutation {
    Mutation::CheckUpdate { check_id: check_id.into(), status: CheckStatus { health, output: String::new() } }
}

pub(crate) fn maintenance(service_id: Option<&str>, is_on: bool) -> Mutation {
    Mutation::Maintenance { service_id: service_id.map(Into::into), reason: is_on.then(String::new) }
}

pub(crate) fn ttl() -> CheckKind {
    CheckKind::Ttl(std::time::Duration::from_secs(30))
}

pub(crate) fn http(url: &str) -> CheckKind {
    let request = Box::new(HttpCheck { url: url.into(), ..HttpCheck::default() });
    CheckKind::Http { request, interval: std::time::Duration::from_secs(5), timeout: Default::default() }
}

/// Returns a client with a token on the host of a node.
fn host(node: u128, grants: &str) -> Caller {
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
pub(crate) fn operator(node: u128) -> Caller {
    Caller { grants: Arc::new(Grants::all()), ..host(node, "") }
}

pub(crate) fn runner(node: u128) -> Caller {
    Caller { principal: Principal::Node(node_id(node)), ..host(node, "") }
}

/// A cluster with the nodes `h1` to `h3` and an overlay network.
pub(crate) struct Lab {
    pub(crate) state: State,
}

impl Lab {
    pub(crate) fn off() -> Self {
        let mut lab = Self { state: State::default() };
        let spec = NetworkSpec { name: "net".into(), attachable: true, ..NetworkSpec::default() };
        let network = Network { id: NETWORK, spec, ..Network::default() };
        lab.apply(vec![setting(false), Write::NetworkCreate(Box::new(network))]);
        for number in 1..=3 {
            let description = Some(description(number, &format!("h{number}")));
            let node = Node { id: node_id(number), description, ..Node::default() };
            lab.apply(vec![Write::NodeCreate(Box::new(node)), node_status(number, NodeState::Ready)]);
        }
        lab
    }

    pub(crate) fn new() -> Self {
        let mut lab = Self::off();
        lab.apply(vec![setting(true)]);
        lab
    }

    /// Applies a command, and checks the invariants of the catalog.
    fn try_apply(&mut self, writes: Vec<Write>) -> Result<(), ApplyError> {
        let before = self.state.clone();
        self.state.apply(before.applied() + 1, 1, Command { writes, ..Command::default() })?;
        let mut found = crate::check::check(&self.state);
        found.extend(crate::check::check_transition(&before, &self.state));
        found.retain(|violation| matches!(violation, crate::check::Violation::Catalog(_)));
        assert_eq!(found, []);
        Ok(())
    }

    #[track_caller]
    pub(crate) fn apply(&mut self, writes: Vec<Write>) {
        self.try_apply(writes).unwrap();
    }

    /// Creates a service with a running task on node 1. The task has the ID of the service.
    pub(crate) fn deploy(&mut self, service: Service) {
        let id = service.id.as_u128();
        self.apply(vec![Write::ServiceCreate(Box::new(service))]);
        self.apply(new_task(id, id, 1));
        self.apply(vec![task_status(id, TaskState::Running)]);
    }

    /// Returns the client in a task or container, if it has an overlay address.
    fn try_inside(&self, id: u128, grants: &str) -> Option<Caller> {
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
    pub(crate) fn inside(&self, id: u128, grants: &str) -> (Caller, String) {
        let caller = self.try_inside(id, grants).unwrap();
        let address = caller.addresses[0].to_string();
        (caller, address)
    }

    pub(crate) fn request(&mut self, caller: &Caller, mutation: &Mutation) -> Result<(), RequestError> {
        plan(&self.state, caller, mutation).map(|writes| self.apply(writes))
    }

    #[track_caller]
    pub(crate) fn allow(&mut self, caller: &Caller, mutation: &Mutation) {
        self.request(caller, mutation).unwrap();
    }

    #[track_caller]
    fn deny(&self, caller: &Caller, mutation: &Mutation, reason: &str) {
        let error = plan(&self.state, caller, mutation).unwrap_err();
        assert!(matches!(error, RequestError::Denied(_)) && error.to_string().contains(reason), "{error}");
    }

    fn read(&self, caller: &Caller, query: Query) -> Body {
        read(&self.state, caller, &query).unwrap().1
    }

    fn entries(&self, caller: &Caller, name: &str) -> Vec<ServiceEntry> {
        match self.read(caller, Query::Service(name.into())) {
            Body::Service(entries) => entries,
            other => panic!("unexpected body {other:?}"),
        }
    }

    pub(crate) fn health(&self, name: &str) -> Vec<Health> {
        self.entries(&operator(1), name).iter().map(ServiceEntry::health).collect()
    }

    fn names(&self) -> Vec<&str> {
        self.state.catalog().service_names().collect()
    }
}

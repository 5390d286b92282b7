//! What clients and tasks can observe. Ownership is judged by name, and not by the code under test.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use hyper::StatusCode;
use serde_json::Value;
use shoal_agent::dns::{Answer, NameTable, QueryKind, Scope};
use shoal_agent::mesh::{Route, RouteOwner, RouteTable};
use shoal_model::template::{Expansion, NodeAttributes};
use shoal_model::{EngineNetwork, MountKind, PortConfig, PortMode, Task, TaskSpec};
use shoal_state::catalog::Origin;
use shoal_state::store::{DYNAMIC_PORTS, State};

use super::operations::{Action, CPU_QUOTA, LOOKUPS, Operation, Owner};
use crate::tests::fake::OWN;

#[derive(Default)]
pub(super) struct Response {
    pub(super) status: StatusCode,
    pub(super) body: String,
}

impl Response {
    pub(super) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_default()
    }

    /// Omits an administrator's views of `shop`, whose objects are in `states`.
    pub(super) fn seen_by(self, operation: &Operation, states: [&State; 2]) -> String {
        let text =
            |body: &str| format!("[{}, {}]", self.status.as_u16(), if body.is_empty() { "0" } else { body });
        match &operation.action {
            _ if operation.user.is_some() => text(&self.body),
            Action::Send(call) if call.method == "GET" => {
                let tasks = states.into_iter().flat_map(State::tasks);
                let tasks = tasks.filter(|task| is_of_shop(&task.service_name));
                let mut json = self.json();
                remove_shop(&mut json, &tasks.map(|task| task.id.to_string()).collect());
                text(&json.to_string())
            }
            // An object of `shop` is either missing or forbidden, and the error says which.
            Action::Send(call) | Action::Plan(_, call)
                if states.iter().any(|state| refers_to_shop(&call.body, state)) =>
            {
                self.status.is_success().to_string()
            }
            _ => text(&self.body),
        }
    }
}

fn is_of_shop(name: &str) -> bool {
    Owner::of(name) == Owner::Shop
}

/// Returns whether a request has the name of an object of `shop`, or the ID of one of its networks.
fn refers_to_shop(body: &str, state: &State) -> bool {
    let mut networks = state.networks().filter(|network| is_of_shop(&network.spec.name));
    body.to_lowercase().contains("shop_") || networks.any(|network| body.contains(&network.id.to_string()))
}

/// Removes the items of lists and maps that are objects of `shop`.
fn remove_shop(json: &mut Value, tasks: &BTreeSet<String>) {
    let keep = |item: &mut Value| {
        let names = [&item["Name"], &item["Spec"]["Name"], &item["ID"]].map(Value::as_str);
        let is_kept = !names.into_iter().flatten().any(|name| is_of_shop(name) || tasks.contains(name));
        remove_shop(item, tasks);
        is_kept
    };
    match json {
        Value::Array(items) => items.retain_mut(keep),
        Value::Object(fields) => fields.retain(|key, item| !is_of_shop(key) && keep(item)),
        _ => {}
    }
}

/// Returns a line for each value in a JSON text, without addresses and assigned ports. IDs,
/// versions and times need no normalization.
pub(super) fn normalized(text: &str) -> BTreeSet<String> {
    fn add(lines: &mut BTreeSet<String>, path: &str, json: &Value) {
        match json {
            Value::Array(items) => {
                items.iter().enumerate().for_each(|(at, item)| add(lines, &format!("{path}.{at}"), item));
            }
            Value::Object(fields) => {
                fields.iter().for_each(|(key, it)| add(lines, &format!("{path}.{key}"), it))
            }
            Value::String(text) => _ = lines.insert(without_allocations(&format!("{path}: {text}"))),
            _ => _ = lines.insert(without_allocations(&format!("{path}: {json}"))),
        }
    }
    let mut lines = BTreeSet::new();
    add(&mut lines, "response", &serde_json::from_str(text).unwrap());
    lines
}

fn without_allocations(text: &str) -> String {
    let is_separator = |it: char| !it.is_ascii_alphanumeric() && it != '.';
    let words = text.split_inclusive(is_separator).flat_map(|piece| {
        let word = piece.trim_end_matches(is_separator);
        let is_allocated =
            word.parse::<Ipv4Addr>().is_ok() || word.parse().is_ok_and(|port| DYNAMIC_PORTS.contains(&port));
        [if is_allocated { "*" } else { word }, &piece[word.len()..]]
    });
    words.collect()
}

fn chosen_port(port: u16) -> Option<u16> {
    Some(port).filter(|port| !DYNAMIC_PORTS.contains(port))
}

/// Returns the tasks, routes, DNS answers and catalog entries of all owners but `shop`.
pub(super) fn surroundings(state: &State) -> BTreeSet<String> {
    let tasks = Vec::from_iter(state.tasks().filter(|task| !is_of_shop(&task.service_name)));
    let mut lines: BTreeSet<_> = tasks.iter().map(|task| describe_task(state, task)).collect();
    for instance in state.catalog().instances().filter(|it| !is_of_shop(&it.service.name)) {
        let Origin::Managed(task) = instance.origin else { continue };
        let (service, task) = (&instance.service, state.task(task).unwrap().name());
        lines.insert(format!("catalog: {} is {task} at port {:?}", service.name, chosen_port(service.port)));
    }
    let routes: BTreeMap<_, _> =
        RouteTable::new(state).routes().map(|it| (it.owner, Arc::clone(it))).collect();
    let is_service = |route: &&Arc<Route>| matches!(route.owner, RouteOwner::Service(_));
    let mut holders = BTreeMap::<IpAddr, String>::new();
    let mut own_names = vec!["example.com".to_owned()];
    for route in routes.values().filter(is_service) {
        holders
            .extend(route.networks.iter().flat_map(|it| &it.addresses).map(|it| (*it, route.name.clone())));
        if !is_of_shop(&route.name) {
            let ports = Vec::from_iter(route.ports.iter().map(|it| chosen_port(it.published_port)));
            let backends = Vec::from_iter(route.backends.iter().map(|it| it.task));
            lines.insert(format!("route: {} at {ports:?} to {backends:?}", route.name));
            let names = [route.name.clone(), format!("tasks.{}", route.name)];
            own_names.extend(names.into_iter().filter(|_| !route.networks.is_empty()));
        }
    }
    // The routes of services come first. A stopping task of a removed service has only the route of
    // its hostname.
    for route in routes.values() {
        for task in route.tasks() {
            for address in task.addresses.iter().flat_map(|(_, addresses)| addresses) {
                holders.entry(*address).or_insert_with(|| format!("{}.{}", route.name, task.task));
            }
        }
    }
    let table = NameTable::new(&routes);
    let mut look_up = |client: &str, scope: &Scope, name: &str| {
        let found = match table.answer(scope, name, QueryKind::A, 0) {
            Answer::NotClusterName => return,
            Answer::Addresses(addresses) => addresses.iter().map(|it| &holders[it]).collect(),
            _ => BTreeSet::new(),
        };
        lines.insert(format!("DNS: for {client}, {name} is {found:?}"));
    };
    // Clients outside the cluster see the aliases of all private networks, so they can rely only on
    // domains and on the names of services.
    own_names.iter().for_each(|name| look_up("the outside", &Scope::All, name));
    let networks = |task: &&Arc<Task>| BTreeSet::from_iter(task.networks.iter().map(|it| it.network.id));
    for networks in BTreeSet::from_iter(tasks.iter().filter(|task| task.occupies_node()).map(networks)) {
        let names = networks.iter().filter_map(|id| state.network(*id)).map(|it| it.spec.name.as_str());
        let (client, scope) = (Vec::from_iter(names).join(" and "), Scope::of(networks));
        LOOKUPS.iter().for_each(|name| look_up(&client, &scope, name));
    }
    lines
}

fn describe_task(state: &State, task: &Task) -> String {
    let container = &task.spec.container;
    let mounts = Vec::from_iter(container.mounts.iter().map(|it| &it.source));
    // A mount of the same volume lets one task read and change the files of another.
    let shares_volume = |other: &&Arc<Task>| {
        let mut others = other.spec.container.mounts.iter();
        is_of_shop(&other.service_name) && others.any(|it| mounts.contains(&&it.source))
    };
    let sharing = Vec::from_iter(state.tasks().filter(shares_volume).map(|it| it.name()));
    let delivered = container.grants.iter().filter_map(|it| state.content(it.content));
    let delivered = Vec::from_iter(delivered.map(|it| (&it.spec.name, &it.spec.labels, &it.spec.data.0)));
    let (name, desired, current) = (task.name(), task.desired, task.status.state);
    format!("task: {name} {desired:?} {current:?} mounts {mounts:?} with {sharing:?}, gets {delivered:?}")
}

/// Requires that no revision or task of a tenant has access to a host or to another owner's data,
/// which the state would not show as a difference, and that its load is bounded by its quota.
pub(super) fn confinement(state: &State, tenant: Owner) -> Result<(), String> {
    let fail = |name: &str, access: Option<&str>| access.map_or(Ok(()), |it| Err(format!("{name} has {it}")));
    for service in state.services().filter(|it| Owner::of(&it.spec.name) == tenant) {
        for spec in service.specs() {
            fail(&spec.name, foreign_access(state, tenant, &spec.task, &spec.endpoint.ports))?;
            let is_privileged = |key: &String| key.starts_with("traefik.") || key == "shoal.priority";
            fail(&spec.name, spec.labels.keys().any(is_privileged).then_some("a privileged label"))?;
        }
    }
    let mut reserved = 0;
    for task in state.tasks().filter(|it| Owner::of(&it.service_name) == tenant && it.occupies_node()) {
        fail(&task.name(), foreign_access(state, tenant, &task.spec, &task.ports))?;
        let node = NodeAttributes::of(OWN, state.node(OWN).unwrap().description.as_ref().unwrap());
        let labels = state.service(task.service_id).map(|it| it.spec.labels.clone()).unwrap_or_default();
        let mounts = Expansion::new(task, &node, &labels).container().map(|it| it.mounts).unwrap_or_default();
        let is_foreign = mounts.iter().any(|it| Owner::of(&it.source) != tenant);
        fail(&task.name(), is_foreign.then_some("a template for a foreign volume"))?;
        reserved += task.spec.resources.reservations.nano_cpus;
    }
    // An update may start each new task before the old one stops.
    fail(tenant.name(), (reserved > 2 * CPU_QUOTA * 1_000_000_000).then_some("more than twice its CPU quota"))
}

fn foreign_access(
    state: &State,
    tenant: Owner,
    task: &TaskSpec,
    ports: &[PortConfig],
) -> Option<&'static str> {
    let container = &task.container;
    let is_foreign = |name: &str| Owner::of(name) != tenant && !matches!(name, "proxy" | "shared");
    // The grant for a secret includes its revisions.
    let is_shared_revision = |id| {
        let spec = state.content(id).map(|it| &it.spec);
        spec.is_some_and(|it| it.name == "shared.2" && it.labels.contains_key("shoal.rotated-by"))
    };
    let mut contents = container.grants.iter().filter(|it| !is_shared_revision(it.content));
    let is_foreign_port =
        |it: &PortConfig| chosen_port(it.published_port).is_some_and(|it| it != 0 && it != tenant.port());
    let mut networks = task.networks.iter().filter_map(|it| state.network(it.network));
    let is_on_bridge = task.networks.is_empty() && task.engine_network != Some(EngineNetwork::None);
    let findings = [
        (task.confinement.as_ref().is_none_or(|it| it.tenant != tenant.name()), "no confinement"),
        (container.mounts.iter().any(|it| it.kind == MountKind::Bind), "a bind mount"),
        (container.mounts.iter().any(|it| it.volume_driver.is_some()), "a volume driver"),
        (container.mounts.iter().any(|it| Owner::of(&it.source) != tenant), "a foreign volume"),
        (contents.any(|it| is_foreign(&it.name)), "a foreign secret or config"),
        (!container.cap_add.is_empty(), "a capability"),
        (container.labels.keys().any(|it| it.starts_with("shoal.")), "a privileged label"),
        (ports.iter().any(|it| it.mode == PortMode::Host), "a host port"),
        (ports.iter().any(is_foreign_port), "a port without a grant"),
        (is_on_bridge || task.engine_network == Some(EngineNetwork::Host), "a network of the host"),
        (networks.any(|it| is_foreign(&it.spec.name)), "a foreign network"),
    ];
    findings.into_iter().find_map(|(is_found, access)| is_found.then_some(access))
}

//! `/v1/catalog` and `/v1/health`.
//!
//! Tags, node metadata and filters are applied here, so that all watchers of a service can share
//! one query.

use std::collections::BTreeMap;

use hyper::header::HeaderName;
use serde::{Deserialize, Serialize};
use shoal_state::catalog::{CatalogNode, Check, Health, Registration, ServiceEntry};
use shoal_state::discovery::{Body, Consistency, Mutation, Query, RequestError};

use crate::call::{Call, Outcome};
use crate::error::Error;
use crate::registration::{CatalogCheckInput, ServiceInput};
use crate::reply::{boolean, set};
use crate::{input, json};

#[derive(Clone, Copy)]
pub(super) enum Route {
    Register,
    Deregister,
    Nodes,
    Node,
    NodeServices,
    Services,
    Service,
    HealthyService,
    NodeChecks,
    ServiceChecks,
    StateChecks,
}

pub(super) async fn handle(call: &mut Call<'_>, route: Route) -> Outcome {
    let mut reply = match route {
        Route::Register => return register(call).await,
        Route::Deregister => return deregister(call).await,
        Route::Nodes => nodes(call).await,
        Route::Node => node(call, false).await,
        Route::NodeServices => node(call, true).await,
        Route::Services => services(call).await,
        Route::Service => service(call).await,
        Route::HealthyService => healthy_service(call).await,
        Route::NodeChecks => node_checks(call).await,
        Route::ServiceChecks => service_checks(call).await,
        Route::StateChecks => state_checks(call).await,
    }?;
    let consistency = match call.params.consistency()? {
        Consistency::Stale => "stale",
        Consistency::Linearizable if call.params.has("consistent") => "consistent",
        Consistency::Linearizable => "leader",
    };
    set(&mut reply, const { HeaderName::from_static("x-consul-effective-consistency") }, consistency);
    Ok(reply)
}

/// Returns a test for the `node-meta` parameters.
fn node_test(call: &Call<'_>) -> impl Fn(&CatalogNode) -> bool + use<> {
    let pairs = call.params.node_meta();
    move |node| pairs.iter().all(|(key, value)| node.meta.get(key) == Some(value))
}

/// Returns the instances that match the `tag` and `node-meta` parameters.
fn instances<'a>(
    call: &'a Call<'_>,
    body: &'a Body,
) -> Result<impl Iterator<Item = &'a ServiceEntry>, Error> {
    let Body::Service(entries) = body else { return Err(Error::unexpected()) };
    let (has_meta, params) = (node_test(call), &call.params);
    Ok(entries.iter().filter(move |entry| {
        let has_tag =
            |wanted: &str| entry.instance.service.tags.iter().any(|tag| tag.eq_ignore_ascii_case(wanted));
        has_meta(&entry.node) && params.all("tag").all(has_tag)
    }))
}

async fn nodes(call: &Call<'_>) -> Outcome {
    let (filter, has_meta) = (call.filter(json::NODE)?, node_test(call));
    call.view(Query::Nodes, |body, datacenter| {
        let Body::Nodes(nodes) = body else { return Err(Error::unexpected()) };
        let nodes = nodes.iter().filter(|node| has_meta(node));
        call.encode_matching(&filter, nodes.map(|node| json::Node::new(node, datacenter)))
    })
    .await
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeServices<'a, T> {
    node: Option<json::Node<'a>>,
    services: T,
}

/// Returns a node with its instances, as a list or as a map by ID.
async fn node(call: &Call<'_>, as_list: bool) -> Outcome {
    let (name, filter) = (call.require_name("node name")?, call.filter(json::SERVICE)?);
    call.view(Query::Node(Some(name)), |body, datacenter| {
        let Body::Node { node, instances, .. } = body else { return Err(Error::unexpected()) };
        let node = node.as_ref().map(|node| json::Node::new(node, datacenter));
        let services = instances.iter().map(|instance| (&instance.service.id, json::Service::new(instance)));
        let services = call.matching_map(&filter, services)?;
        if as_list {
            // Consul returns null for a node without services, but a filter turns that into a list.
            let is_filtered = node.is_some() && call.params.text("filter").is_some_and(|it| !it.is_empty());
            let services =
                (!instances.is_empty() || is_filtered).then(|| services.into_values().collect::<Vec<_>>());
            call.encode(&NodeServices { node, services })
        } else {
            call.encode(&node.is_some().then_some(NodeServices { node, services }))
        }
    })
    .await
}

async fn services(call: &Call<'_>) -> Outcome {
    call.view(Query::Services { node_meta: call.params.node_meta() }, |body, _| match body {
        Body::Services(services) => call.encode(services),
        _ => Err(Error::unexpected()),
    })
    .await
}

async fn service(call: &Call<'_>) -> Outcome {
    let (name, filter) = (call.require_name("service name")?, call.filter(json::CATALOG_SERVICE)?);
    call.view(Query::Service(name), |body, datacenter| {
        call.encode_matching(
            &filter,
            instances(call, body)?.map(|entry| json::CatalogService::new(entry, datacenter)),
        )
    })
    .await
}

async fn healthy_service(call: &Call<'_>) -> Outcome {
    let (name, filter) = (call.require_name("service name")?, call.filter(json::SERVICE_ENTRY)?);
    let only_passing = call.params.switch("passing")?;
    let may_fail_over = only_passing && call.datacenter.is_none();
    let query = if may_fail_over { Query::ServiceWithFailover(name) } else { Query::Service(name) };
    call.view(query, |body, datacenter| {
        let entries =
            instances(call, body)?.filter(|entry| !only_passing || entry.health() == Health::Passing);
        call.encode_matching(&filter, entries.map(|entry| json::ServiceEntry::new(entry, datacenter)))
    })
    .await
}

async fn node_checks(call: &Call<'_>) -> Outcome {
    let (name, filter) = (call.require_name("node name")?, call.filter(json::CHECK)?);
    call.view(Query::Node(Some(name)), |body, _| {
        let Body::Node { checks, .. } = body else { return Err(Error::unexpected()) };
        call.encode_matching(&filter, checks.iter().map(|check| json::Check::new(check)))
    })
    .await
}

async fn service_checks(call: &Call<'_>) -> Outcome {
    let (name, filter) = (call.require_name("service name")?, call.filter(json::CHECK)?);
    let has_meta = node_test(call);
    call.view(Query::Service(name), |body, _| {
        let Body::Service(entries) = body else { return Err(Error::unexpected()) };
        let checks = entries.iter().filter(|entry| has_meta(&entry.node)).flat_map(|entry| &entry.checks);
        let mut checks: Vec<_> = checks.filter(|check| !check.spec.service_id.is_empty()).collect();
        checks.sort_by_cached_key(|check| (check.node.to_lowercase(), check.spec.id.to_lowercase()));
        call.encode_matching(&filter, checks.into_iter().map(|check| json::Check::new(check)))
    })
    .await
}

async fn state_checks(call: &Call<'_>) -> Outcome {
    let (state, filter) = (call.require_name("check state")?, call.filter(json::CHECK)?);
    let has_meta = node_test(call);
    let has_state = |check: &Check| state == "any" || state == json::health_name(check.status.health);
    call.view(Query::Checks, |body, _| {
        let Body::Checks(nodes) = body else { return Err(Error::unexpected()) };
        let checks = nodes.iter().filter(|(node, _)| has_meta(node)).flat_map(|(_, checks)| checks);
        let checks = checks.filter(|check| has_state(check));
        call.encode_matching(&filter, checks.map(|check| json::Check::new(check)))
    })
    .await
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct RegisterInput {
    datacenter: String,
    #[serde(rename = "ID")]
    id: String,
    node: String,
    address: String,
    tagged_addresses: BTreeMap<String, String>,
    node_meta: BTreeMap<String, String>,
    service: Option<ServiceInput>,
    check: Option<CatalogCheckInput>,
    checks: Vec<CatalogCheckInput>,
    skip_node_update: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct DeregisterInput {
    datacenter: String,
    node: String,
    /// Obsolete, but the Go client sends it.
    #[serde(rename = "Address")]
    _address: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
    #[serde(rename = "CheckID")]
    check_id: String,
}

async fn register(call: &mut Call<'_>) -> Outcome {
    let input: RegisterInput = input::decode(&call.body)?;
    require_node(&input.node)?;
    if input.address.is_empty() && !input.skip_node_update {
        return Err(Error::failed("Must provide address if SkipNodeUpdate is not set"));
    }
    let checks = input.checks.into_iter().chain(input.check).map(|check| check.into_check(&input.node));
    let registration = Registration {
        service: input.service.map(ServiceInput::into_catalog_service).transpose()?,
        checks: checks.collect::<Result<_, _>>()?,
        replace_checks: false,
    };
    let node = CatalogNode {
        name: input.node,
        id: input.id,
        address: input.address,
        tagged_addresses: input.tagged_addresses,
        meta: input.node_meta,
        ..CatalogNode::default()
    };
    let mutation = Mutation::CatalogRegister { node, skip_node_update: input.skip_node_update, registration };
    write(call, input.datacenter, mutation).await
}

async fn deregister(call: &mut Call<'_>) -> Outcome {
    let DeregisterInput { datacenter, node, service_id, check_id, .. } = input::decode(&call.body)?;
    require_node(&node)?;
    write(call, datacenter, Mutation::CatalogDeregister { node, service_id, check_id }).await
}

fn require_node(name: &str) -> Result<(), Error> {
    if name.is_empty() { Err(Error::failed("Must provide node")) } else { Ok(()) }
}

/// Writes to `datacenter`, or to the one in the URL if that is empty.
async fn write(call: &mut Call<'_>, datacenter: String, mutation: Mutation) -> Outcome {
    if !datacenter.is_empty() {
        call.datacenter = Some(datacenter);
    }
    match call.write(mutation).await {
        Ok(_) => Ok(boolean(true)),
        Err(RequestError::NotFound(message) | RequestError::Invalid(message)) => Err(Error::failed(message)),
        Err(error) => Err(error.into()),
    }
}

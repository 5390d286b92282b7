//! Detects name conflicts between services and standalone containers in the same network.
//!
//! The engine resolves local container names first, so a container with a service's name would
//! shadow that service for every container on its host.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_model::{Attachment, NetworkAttachment, NetworkId, ServiceId, ServiceSpec, TaskNetwork};
use shoal_state::store::State;

use crate::dns::{NameTable, Scope};
use crate::mesh::{Backends, Options, Route, RouteNetwork, RouteOwner};

/// Error returned when a container's name would shadow a service or its tasks.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "name '{name}' conflicts with service '{service}' in network '{network}': this host's engine \
     would resolve it to the container instead of the service. Give the container another name, \
     hostname or alias"
)]
pub struct NameTaken {
    pub name: String,
    pub service: String,
    pub network: String,
}

/// Error returned when an existing container would shadow a service's name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "container '{container}' on node {node} already uses the name '{name}' in network '{network}': \
     its host's engine would resolve the name to the container instead of the service. Rename the \
     container, or disconnect it from the network"
)]
pub struct ShadowedName {
    pub container: String,
    /// Hostname, or the node ID if the node has not connected yet.
    pub node: String,
    /// The conflicting name.
    pub name: String,
    pub network: String,
}

/// Returns the first of `names` that a service already uses in `network`.
pub(super) fn taken<'a>(
    state: &State,
    network: NetworkId,
    names: impl Iterator<Item = &'a str>,
) -> Option<NameTaken> {
    let there = state.services().filter(|service| service.networks.iter().any(|at| at.network == network));
    let routes = there
        .filter_map(|service| Some((RouteOwner::Service(service.id), Arc::new(Route::of(state, service)?))));
    let (table, scope) = (NameTable::new(&routes.collect()), Scope::one(network));
    let taken = |name: &'a str| Some((name, table.holder(&scope, name)?));
    let (name, route) = names.filter(|name| !name.is_empty()).find_map(taken)?;
    let network = state.network(network).map(|network| network.spec.name.clone()).unwrap_or_default();
    Some(NameTaken { name: name.to_owned(), service: route.name.clone(), network })
}

/// Returns the first container that would shadow a DNS name of the service with the spec `after`,
/// but not with the spec `before`. Existing conflicts do not block an update.
#[must_use]
pub fn hidden(state: &State, before: Option<&ServiceSpec>, after: &ServiceSpec) -> Option<ShadowedName> {
    if after.task.networks.is_empty() || state.attachments().len() == 0 {
        return None;
    }
    let before = before.map(|spec| own_names(state, spec)).unwrap_or_default();
    let after = own_names(state, after);
    state.attachments().find_map(|container| {
        container.networks.iter().find_map(|membership| {
            let scope = Scope::one(membership.network.id);
            let is_new =
                |name: &&str| after.holder(&scope, name).is_some() && before.holder(&scope, name).is_none();
            let name = names_of(container, membership).find(is_new)?;
            Some(ShadowedName {
                container: container.title(),
                node: display_name_of(state, container),
                name: name.to_owned(),
                network: membership.network.name.to_string(),
            })
        })
    })
}

fn display_name_of(state: &State, container: &Attachment) -> String {
    let known = state.node(container.node).map(|node| node.hostname()).filter(|name| !name.is_empty());
    known.map_or_else(|| container.node.to_string(), str::to_owned)
}

/// Returns the container's name and its aliases in one network.
fn names_of<'a>(container: &'a Attachment, membership: &'a TaskNetwork) -> impl Iterator<Item = &'a str> {
    let aliases = membership.aliases.iter().map(String::as_str);
    std::iter::once(container.name.as_str()).chain(aliases).filter(|name| !name.is_empty())
}

/// Builds a name table that contains only this service.
fn own_names(state: &State, spec: &ServiceSpec) -> NameTable {
    let network = |wanted: &NetworkAttachment| {
        let network = Arc::new(state.network(wanted.network).filter(|it| it.spec.kind.is_overlay())?.info());
        Some(RouteNetwork { network, aliases: wanted.aliases.clone(), addresses: Vec::new() })
    };
    let owner = RouteOwner::Service(ServiceId::from_u128(0));
    let route = Route {
        owner,
        name: spec.name.clone(),
        ports: Vec::new(),
        options: Options::default(),
        backends: Backends::default(),
        networks: spec.task.networks.iter().filter_map(network).collect(),
        others: Backends::default(),
    };
    NameTable::new(&BTreeMap::from([(owner, Arc::new(route))]))
}

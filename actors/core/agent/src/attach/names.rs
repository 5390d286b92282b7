//! Warnings about the names of standalone containers that do not resolve to them.
//!
//! Any name is accepted, as in Swarm. A node is untrusted, so the DNS table prefers a service to a
//! container, and the routes omit a worker's names that could override a public domain.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_model::labels::DOMAIN_ALIASES;
use shoal_model::{Attachment, NetworkAttachment, NetworkId, ServiceId, ServiceSpec};
use shoal_state::store::State;

use crate::dns::{NameTable, Scope};
use crate::mesh::{Backends, Options, Route, RouteNetwork, RouteOwner, publishes_domains};

/// Maximum number of warnings for one container.
const WARNINGS_MAX: usize = 8;

/// Returns a warning for each name of a container that resolves to a service, or only on its node.
#[must_use]
pub fn warnings(state: &State, container: &Attachment) -> Vec<String> {
    let mut warnings = Vec::new();
    for membership in container.networks.iter().filter(|it| it.is_overlay()) {
        let (id, network) = (membership.network.id, &membership.network.name);
        let (services, scope) = (service_names(state, id), Scope::one(id));
        let aliases = membership.aliases.iter().filter(|alias| **alias != container.name);
        for name in std::iter::once(&container.name).chain(aliases).filter(|name| !name.is_empty()) {
            if let Some(service) = services.holder(&scope, name) {
                warnings.push(format!(
                    "the name {name} resolves to service {} in network {network}, not to this container: \
                     reach the container by another name",
                    service.name
                ));
            } else if name.contains('.') && !publishes_domains(state, container.node, id) {
                warnings.push(format!(
                    "the name {name} resolves only on this container's node, because a worker must not \
                     override public domains: run the container on a manager, or create network \
                     {network} with the label {DOMAIN_ALIASES}=allow"
                ));
            }
            if warnings.len() == WARNINGS_MAX {
                return warnings;
            }
        }
    }
    warnings
}

/// Builds a name table that contains only the services in `network`.
fn service_names(state: &State, network: NetworkId) -> NameTable {
    let routes = state
        .services_of_network(network)
        .filter_map(|service| Some((RouteOwner::Service(service.id), Arc::new(Route::of(state, service)?))));
    NameTable::new(&routes.collect())
}

/// Returns a warning if a service takes over a name of a container.
#[must_use]
pub fn takeover_warning(state: &State, spec: &ServiceSpec) -> Option<String> {
    if spec.task.networks.is_empty() || state.attachments().len() == 0 {
        return None;
    }
    let names = own_names(state, spec);
    state.attachments().find_map(|container| {
        container.networks.iter().find_map(|membership| {
            let scope = Scope::one(membership.network.id);
            let mut all = std::iter::once(&container.name).chain(&membership.aliases);
            let name = all.find(|name| !name.is_empty() && names.holder(&scope, name).is_some())?;
            Some(format!(
                "a standalone container also has the name {name:?} in network {}: it resolves to the service",
                membership.network.name
            ))
        })
    })
}

/// Builds a name table that contains only this service.
fn own_names(state: &State, spec: &ServiceSpec) -> NameTable {
    let network = |wanted: &NetworkAttachment| {
        let network = Arc::new(state.network(wanted.network).filter(|it| it.spec.kind.is_overlay())?.info());
        Some(RouteNetwork {
            network,
            aliases: wanted.aliases.clone(),
            addresses: Vec::new(),
            gateway_subnets: Vec::new(),
        })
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
        stack: None,
        http: Default::default(),
        next_version_field: false,
    };
    NameTable::new(&BTreeMap::from([(owner, Arc::new(route))]))
}

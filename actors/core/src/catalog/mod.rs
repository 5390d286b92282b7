//! The service catalog: nodes, service instances and their health checks.
//!
//! Members and managed instances are derived from the cluster state at the end of each command.
//! Clients add other entries through [`plan()`], which enforces the security rules, and query both
//! kinds through [`read()`].

mod derive;
mod indexes;
mod model;
mod plan;
mod read;
mod rules;
mod settings;
mod store;
#[cfg(test)]
pub(crate) mod tests;
mod validate;
mod workload;
mod write;

use std::borrow::Cow;
use std::collections::BTreeMap;

pub(crate) use derive::{after_command, derive_all};
pub use indexes::{CatalogTopic, changes};
pub use model::{
    CatalogNode, Check, CheckKind, CheckSpec, CheckStatus, Health, HttpCheck, Indexes, Instance, Origin,
    OverlayAddress, Registration, ServiceDefinition, ServiceEntry, TaggedAddress, Weights,
};
pub use plan::plan;
pub use read::{read, topic};
pub use settings::{check_settings, configured_names, reject_script_checks, service_environment};
pub use store::{Catalog, CatalogRecord};
pub use validate::{OUTPUT_BYTES_MAX, is_datacenter_name};
pub use workload::is_confined;
pub use write::{CatalogError, CatalogWrite};

use crate::labels::{CONSUL_API, DATACENTER, FAILOVER};
use crate::store::State;

/// ID of the check that every member has. It is critical while the node is down.
pub const SERF_HEALTH: &str = "serfHealth";
/// Name and ID of the instance that every manager has, as Consul's servers do.
const MANAGER_SERVICE: &str = "consul";
/// ID of the check that exists while a node is in maintenance mode.
pub const NODE_MAINTENANCE: &str = "_node_maintenance";
/// Followed by an instance's ID, the ID of the check that exists while it is in maintenance mode.
pub const SERVICE_MAINTENANCE_PREFIX: &str = "_service_maintenance:";
/// Followed by an instance's ID, the ID of the check through which the cluster reports on it.
const DERIVED_PREFIX: &str = "_shoal:";

/// Returns whether the Consul API is turned on.
#[must_use]
pub fn is_enabled(state: &State) -> bool {
    state.cluster().is_some_and(|cluster| CONSUL_API.stored(&cluster.spec.labels) == Some(true))
}

/// Returns whether the state contains the managed instances. Exports need them even while the
/// Consul API is off.
pub(crate) fn stores_managed(state: &State) -> bool {
    is_enabled(state) || !state.peers().is_empty()
}

/// Returns the name of this cluster as a datacenter.
#[must_use]
pub fn datacenter(state: &State) -> &str {
    let name = state.cluster().and_then(|cluster| cluster.spec.labels.get(DATACENTER.key));
    name.map(String::as_str).filter(|name| is_datacenter_name(name)).unwrap_or(DATACENTER.default_text())
}

/// Returns the failover datacenters in the labels of services, by lowercase service name.
pub(crate) fn failover_labels(state: &State) -> BTreeMap<String, Vec<String>> {
    let lists = state.services().filter_map(|service| {
        let list = FAILOVER.stored(&service.spec.labels)?;
        Some((service.spec.name.to_ascii_lowercase(), list))
    });
    lists.collect()
}

/// Returns the catalog with its managed instances. While the Consul API is off and the cluster has
/// no peers, they are derived on each call.
#[must_use]
pub fn view(state: &State) -> Cow<'_, Catalog> {
    if stores_managed(state) {
        return Cow::Borrowed(state.catalog());
    }
    let mut catalog = derive_all(state, true);
    catalog.stamp(state.catalog(), state.discovery_index());
    Cow::Owned(catalog)
}

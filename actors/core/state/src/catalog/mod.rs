//! The service catalog: nodes, service instances and their health checks.
//!
//! Members and managed instances are derived from the cluster state at the end of each command.
//! Clients add other entries through [`plan()`], which enforces the security rules, and query both
//! kinds through [`read()`].

mod derive;
mod plan;
mod read;
mod rules;
mod settings;
#[cfg(test)]
mod tests;
mod validate;
mod workload;

use std::borrow::Cow;
use std::collections::BTreeMap;

pub(crate) use derive::{after_command, derive_all};
pub use plan::plan;
pub use read::{read, topic};
pub use settings::{configured_names, reject_script_checks, service_environment};

pub use crate::tables::catalog::*;

use shoal_model::is_datacenter_name;
use shoal_model::labels::{DATACENTER, FAILOVER};

use crate::store::State;

/// Returns whether the state contains the managed instances. Exports need them even while the
/// Consul API is off.
pub(crate) fn stores_managed(state: &State) -> bool {
    state.has_consul_api() || !state.peers().is_empty()
}

/// Returns the name of this cluster as a datacenter.
#[must_use]
pub fn datacenter(state: &State) -> &str {
    let name = state.cluster().and_then(|cluster| cluster.spec.labels.get(DATACENTER.key));
    name.map(String::as_str).filter(|name| is_datacenter_name(name)).unwrap_or(DATACENTER.default_text())
}

/// Returns the failover datacenters in the labels of services, by lowercase service name.
pub fn failover_labels(state: &State) -> BTreeMap<String, Vec<String>> {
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

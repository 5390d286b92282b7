//! The nodes, instances and checks of the service catalog.

pub(crate) mod indexes;
mod model;
mod store;
mod write;

pub(crate) use indexes::differences;
pub use indexes::{CatalogTopic, changes};
pub(crate) use model::target_host;
pub use model::{
    CatalogNode, Check, CheckKind, CheckSpec, CheckStatus, Health, HttpCheck, Indexes, Instance,
    OUTPUT_BYTES_MAX, Origin, OverlayAddress, Registration, ServiceDefinition, ServiceEntry, TaggedAddress,
    Weights,
};
pub(crate) use store::Key;
pub use store::{Catalog, CatalogRecord};
pub use write::{CatalogError, CatalogWrite};

/// ID of the check that every member has. It is critical while the node is down.
pub const SERF_HEALTH: &str = "serfHealth";
/// Name and ID of the instance that every manager has, as Consul's servers do.
pub(crate) const MANAGER_SERVICE: &str = "consul";
/// ID of the check that exists while a node is in maintenance mode.
pub const NODE_MAINTENANCE: &str = "_node_maintenance";
/// Followed by an instance's ID, the ID of the check that exists while it is in maintenance mode.
pub const SERVICE_MAINTENANCE_PREFIX: &str = "_service_maintenance:";
/// Followed by an instance's ID, the ID of the check through which the cluster reports on it.
pub(crate) const DERIVED_PREFIX: &str = "_shoal:";

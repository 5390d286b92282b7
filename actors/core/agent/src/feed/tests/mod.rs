mod checks;
mod stream;
mod zone;

use std::sync::Arc;

use shoal_state::catalog::*;
use shoal_state::peering::{Import, Imports};
use shoal_state::testkit::catalog::*;
use shoal_state::testkit::{Cluster, node_id};

use super::*;

/// Returns the view that a new publisher derives.
fn view_of(cluster: &Cluster, imports: &Imports) -> View {
    let mut publisher = Publisher::default();
    publisher.update(cluster.state.clone(), Arc::new(imports.clone()));
    publisher.view().clone()
}

/// Returns a peer's export of one instance of `service`.
fn import(service: &str, address: &str, is_alive: bool) -> Import {
    let mut cluster = Cluster::with_consul_api();
    cluster.allow(&operator(1), &external_service("far", address, service, service));
    let entries = Arc::new(cluster.state.catalog().entries(service));
    Import { is_alive, services: imbl::OrdMap::unit(service.to_owned(), entries) }
}

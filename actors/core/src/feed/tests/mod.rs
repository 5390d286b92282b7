mod checks;
mod stream;
mod zone;

use std::sync::Arc;

use super::*;
use crate::catalog::*;
use crate::fixture::catalog::*;
use crate::fixture::{Cluster, node_id};
use crate::peering::{Import, Imports};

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

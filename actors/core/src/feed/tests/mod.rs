mod checks;
mod stream;
mod zone;

use std::sync::Arc;

use super::*;
use crate::catalog::tests::*;
use crate::catalog::*;
use crate::peering::{Import, Imports};

/// Returns the view that a new publisher derives.
fn view_of(lab: &Lab, imports: &Imports) -> View {
    let mut publisher = Publisher::default();
    publisher.update(lab.state.clone(), Arc::new(imports.clone()));
    publisher.view().clone()
}

/// Returns a peer's export of one instance of `service`.
fn import(service: &str, address: &str, is_alive: bool) -> Import {
    let mut lab = Lab::new();
    lab.allow(&operator(1), &external_service("far", address, service, service));
    let entries = Arc::new(lab.state.catalog().entries(service));
    Import { is_alive, services: imbl::OrdMap::unit(service.to_owned(), entries) }
}

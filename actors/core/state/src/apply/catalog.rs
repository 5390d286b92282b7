//! Applies writes to the catalog, and updates its derived objects and its indexes.

use std::sync::Arc;

use shoal_model::ObjectId;
use shoal_model::labels::FAILOVER;

use super::{ApplyError, Applying};
use crate::catalog::{self, CatalogWrite};
use crate::store::State;

impl Applying<'_> {
    pub(super) fn catalog(&mut self, write: CatalogWrite) -> Result<(), ApplyError> {
        if let CatalogWrite::RaiseIndexes(services) = write {
            self.raised_services.extend(services);
            return Ok(());
        }
        // An administrator can register on a member before the Consul API was ever turned on.
        if self.state.catalog.nodes().len() == 0 {
            self.state.catalog = Arc::new(catalog::derive_all(self.state, false));
        }
        Ok(Arc::make_mut(&mut self.state.catalog).apply(write)?)
    }

    /// Runs after all writes of a command.
    pub(super) fn update_catalog(&mut self, before: &State) {
        self.derive_catalog(before);
        let mut services = std::mem::take(&mut self.raised_services);
        services.extend(self.events.iter().filter_map(|it| changed_failover(before, self.state, it.object)));
        for name in services {
            let index = self.discovery_index();
            Arc::make_mut(&mut self.state.catalog).stamp_service(&name, index);
        }
    }

    fn derive_catalog(&mut self, before: &State) {
        let Some(mut catalog) = catalog::after_command(before, self.state, &self.events) else { return };
        if catalog.stamp(&before.catalog, self.next_discovery_index) {
            self.discovery_index();
            self.state.catalog = Arc::new(catalog);
        } else {
            self.state.catalog = Arc::clone(&before.catalog);
        }
    }
}

/// Returns the name of a service whose failover datacenters have changed. A service without tasks
/// has no entry that would show the change.
fn changed_failover(before: &State, after: &State, object: ObjectId) -> Option<String> {
    let ObjectId::Service(id) = object else { return None };
    let [old, new] = [before, after].map(|state| {
        let spec = &state.service(id)?.spec;
        Some((&spec.name, spec.labels.get(FAILOVER.key)?))
    });
    new.or(old).filter(|_| old != new).map(|(name, _)| name.clone())
}

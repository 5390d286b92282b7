//! Applies writes to the catalog, and updates its derived objects and its indexes.

use std::sync::Arc;

use super::{ApplyError, Applying};
use crate::catalog::{self, CatalogWrite};
use crate::store::State;

impl Applying<'_> {
    pub(super) fn catalog(&mut self, write: CatalogWrite) -> Result<(), ApplyError> {
        // An administrator can register on a member before the Consul API was ever turned on.
        if self.state.catalog.nodes().len() == 0 {
            self.state.catalog = Arc::new(catalog::derive_all(self.state, false));
        }
        Ok(Arc::make_mut(&mut self.state.catalog).apply(write)?)
    }

    /// Runs after all writes of a command.
    pub(super) fn update_catalog(&mut self, before: &State) {
        let Some(mut catalog) = catalog::after_command(before, self.state, &self.events) else { return };
        if catalog.stamp(&before.catalog, self.next_discovery_index) {
            self.discovery_index();
            self.state.catalog = Arc::new(catalog);
        } else {
            self.state.catalog = Arc::clone(&before.catalog);
        }
    }
}

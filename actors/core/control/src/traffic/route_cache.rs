//! Finds the routes to a service. They depend on the labels of all services of its owner, which a
//! release must not read again for each of its steps, or after every commit.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_model::{ContentId, ContentKind, ObjectId, Service, ServiceId};
use shoal_state::ingress::{self, HttpRoute, IngressSettings};
use shoal_state::store::State;
use shoal_state::tenancy::Tenants;

/// The parts of a state from which routes are resolved.
#[derive(Debug, Default)]
struct Inputs {
    settings: Option<Arc<IngressSettings>>,
    tenants: Tenants,
    spec_versions: Vec<(ServiceId, u64)>,
    /// A middleware can read its users from one of these.
    contents: Vec<ContentId>,
}

impl Inputs {
    fn of(state: &State) -> Self {
        let contents = state.contents(ContentKind::Secret).chain(state.contents(ContentKind::Config));
        Self {
            settings: state.ingress().settings.clone(),
            tenants: state.tenants().clone(),
            spec_versions: state.services().map(|it| (it.id, it.meta.spec_version)).collect(),
            contents: contents.map(|it| it.id).collect(),
        }
    }

    fn equals(&self, other: &Self) -> bool {
        self.settings == other.settings
            && self.tenants.shares_tenants(&other.tenants)
            && self.spec_versions == other.spec_versions
            && self.contents == other.contents
    }
}

/// The routes of each owner, which are resolved on first use.
#[derive(Debug, Default)]
pub(crate) struct RouteCache {
    inputs: Inputs,
    by_owner: RefCell<BTreeMap<Option<String>, Vec<HttpRoute>>>,
    #[cfg(test)]
    pub(crate) resolutions: std::cell::Cell<usize>,
}

impl RouteCache {
    /// Discards the routes if they may differ in `state`. Call it before using the cache with
    /// another state.
    pub(crate) fn refresh(&mut self, state: &State) {
        let inputs = Inputs::of(state);
        if !self.inputs.equals(&inputs) {
            self.inputs = inputs;
            self.by_owner.get_mut().clear();
        }
    }

    /// Returns the service's routes whose requests the ingress sends to its tasks.
    pub(crate) fn routes_to(&self, state: &State, service: &Service) -> Vec<HttpRoute> {
        if state.ingress().enabled().is_none() || service.spec.mode.is_job() {
            return Vec::new();
        }

        let owner = state.tenants().owner(ObjectId::Service(service.id));
        let mut by_owner = self.by_owner.borrow_mut();
        let routes = by_owner.entry(owner.map(|tenant| tenant.name.clone())).or_insert_with(|| {
            #[cfg(test)]
            self.resolutions.set(self.resolutions.get() + 1);
            ingress::routes_of_owner(state, owner)
        });

        let is_own = |it: &&HttpRoute| it.service == Some(service.id) && it.target() == Some(service.id);
        routes.iter().filter(is_own).cloned().collect()
    }
}

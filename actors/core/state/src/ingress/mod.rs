//! The HTTP ingress: the routes of all services, and the certificates that they need.
//!
//! A route refers only to objects of its own owner and to the shared middlewares. A tenant's route
//! matches only its granted hosts, so neither a priority nor a name lets it reach other traffic.

mod certificates;
mod checks;
mod error;
mod nodes;
mod passthrough;
mod routes;
mod scope;
#[cfg(test)]
mod tests;
mod users_file;

pub use certificates::{
    Method, SECRET_PREFIX, admin_secret, certificate_problems, needs, serving, user_of_secret,
};
pub(crate) use checks::declare_checked;
pub use checks::{check_service, check_settings, warnings};
pub use error::SecretError;
pub use nodes::{ENTRY_CACHE_TIME, ENTRY_TTL, nodes, public_addresses, withdrawn_since};
pub use routes::{Action, DASHBOARD_ROUTE, HttpRoute, Upstream, routes, routes_of, routes_of_owner};
use shoal_model::labels::{ROUTE, has_routes};
use shoal_model::{PortMode, ServiceSpec};

use crate::store::{State, Write};
pub use crate::tables::ingress::*;

impl From<IngressWrite> for Write {
    fn from(write: IngressWrite) -> Self {
        Self::Ingress(Box::new(write))
    }
}

impl State {
    /// Returns whether clients reach a service through the routing mesh or the ingress, which both
    /// measure its traffic.
    #[must_use]
    pub fn is_published(&self, spec: &ServiceSpec) -> bool {
        if spec.endpoint.ports_in(PortMode::Ingress).next().is_some() {
            return true;
        }
        self.ingress.enabled().is_some() && (ROUTE.is_set(&spec.labels) || self.serves_traefik_labels(spec))
    }

    /// Returns whether the ingress takes the place of Traefik for a service.
    #[must_use]
    pub fn serves_traefik_labels(&self, spec: &ServiceSpec) -> bool {
        let selects = self.ingress.traefik().is_some_and(|traefik| traefik.selects(&spec.labels));
        selects && has_routes(&spec.labels)
    }

    /// Returns a copy with other settings, to show their effect.
    #[must_use]
    pub fn with_ingress(&self, settings: IngressSettings) -> Self {
        let mut state = self.clone();
        state.ingress.settings = Some(settings.into());
        state
    }
}

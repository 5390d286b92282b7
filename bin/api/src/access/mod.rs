//! Authorization for every listener.
//!
//! 1. Before routing, a middleware identifies the caller and applies the route's entry in
//!    [`rules`]. A request without a rule is denied to everyone but administrators.
//! 2. The handlers of a deployer's request get only its tenants' part of the state. [`engine_view`]
//!    does the same for the responses of engines.
//! 3. The state machine checks each write against the tenant that owns its object.
//!
//! [`redact`] removes confidential values from responses.

pub(crate) mod engine_view;
pub(crate) mod read_only;
pub(crate) mod redact;
pub(crate) mod rules;

use shoal_model::{ObjectId, Task};
use shoal_state::auth::Permission;
use shoal_state::store::State;
use shoal_state::tenancy;

use crate::clock;
use crate::context::Context;
use crate::http::error::HttpError;

impl Context {
    /// Returns whether the client may run commands in the container of a task that it can see.
    #[must_use]
    pub fn allows_exec(&self, task: &Task) -> bool {
        self.allows(Permission::for_exec(task))
    }

    /// Requires [`Self::allows_exec`], and room for the audit record.
    ///
    /// # Errors
    /// Same as [`Self::require`].
    pub fn require_exec(&self, state: &State, task: &Task) -> Result<(), HttpError> {
        self.require(Permission::Deploy)?;

        if !self.allows_exec(task) {
            let slot = task.slot_name();
            let service = &task.service_name;
            let reason = format!(
                "task {slot} started before its stack was adopted, and is not isolated from its host (to \
                 restart it isolated, run `shoal service update --force {service}`)"
            );
            return Err(self.deny(Permission::Administer, reason));
        }

        if let Some(tenant) = self.tenant_for(state.tenants().owner(ObjectId::Service(task.service_id))) {
            tenancy::check_changes(state, tenant, clock::now())?;
        }
        Ok(())
    }
}

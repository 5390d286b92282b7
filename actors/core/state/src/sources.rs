//! Git sources, and the objects that belong to each.

use shoal_model::ContentKind;
use shoal_model::labels::stack_of;

use crate::store::{State, Write};
use crate::tables::auth::TokenWrite;
pub use crate::tables::sources::*;
use crate::tables::tenancy::Tenant;

impl From<SourceWrite> for Write {
    fn from(write: SourceWrite) -> Self {
        Self::Source(Box::new(write))
    }
}

/// Returns the writes that remove a source with its service, secrets, user and tenant, as far as they
/// still exist. Its network stays, so that a replacement need not wait for the nodes to remove it.
#[must_use]
pub fn removal(state: &State, source: &Source) -> Vec<Write> {
    let own = source.own_stack();
    let mut writes = vec![Write::from(SourceWrite::Remove { name: source.name() })];

    writes.extend(state.service_named(&source.service_name()).map(|it| Write::ServiceRemove(it.id)));
    for secret in state.contents(ContentKind::Secret) {
        if stack_of(&secret.spec.labels) == Some(own.as_str()) {
            writes.push(Write::ContentRemove(secret.id));
        }
    }

    if state.tokens.named(&own).is_some() {
        writes.push(Write::Token(TokenWrite::Remove(own.clone())));
    }
    if let Some(tenant) = state.tenants.get(&own) {
        let emptied = Tenant { name: own, version: tenant.version, ..Tenant::default() };
        writes.push(Write::Tenant(Box::new(emptied)));
    }
    writes
}

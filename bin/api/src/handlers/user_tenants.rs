//! Finds the tenants of a new user from the tenants and stacks that its request names.

use std::collections::BTreeSet;

use shoal_api_types::v1;
use shoal_state::auth::check_token_name;
use shoal_state::store::State;
use shoal_state::tenancy::Tenant;

use super::tenant_change::{self, Change, new_tenant};
use crate::context::Context;
use crate::http::error::HttpError;

pub(super) struct Membership {
    pub(super) tenants: Vec<String>,
    /// The tenant that gets the new stacks and grants.
    pub(super) change: Option<Change>,
}

pub(super) fn of_new_user(
    context: &Context,
    state: &State,
    request: &v1::CreateUserRequest,
) -> Result<Membership, HttpError> {
    let v1::CreateUserRequest { role, tenant, tenants, stacks, tenant_grants, networks, .. } =
        request.clone();
    let named = BTreeSet::from_iter(tenant.into_iter().chain(tenants.unwrap_or_default()));
    let mut stacks = stacks.unwrap_or_default();
    let networks = networks.into_iter().flatten().map(|name| format!("network:{name}"));
    let grants: Vec<_> = networks.chain(tenant_grants.unwrap_or_default()).collect();

    if role.as_deref() != Some("deployer") {
        if !stacks.is_empty() {
            return Err(HttpError::field("Stacks", "only a deployer has these"));
        }
        if !grants.is_empty() {
            return Err(HttpError::field("TenantGrants", "only a deployer has these"));
        }
        return Ok(Membership { tenants: Vec::from_iter(named), change: None });
    }

    let mut tenants = with_owners(state, &named, &stacks)?;
    stacks.retain(|stack| state.tenants().of_stack(stack).is_none());
    if tenants.len() > 1 && stacks.is_empty() && grants.is_empty() {
        tenants.iter().try_for_each(|name| tenant_change::find(state, name).map(drop))?;
        return Ok(Membership { tenants: Vec::from_iter(tenants), change: None });
    }

    // A new stack never joins the tenant of another one, whose users would silently get it too.
    let candidates = if stacks.is_empty() { &tenants } else { &named };
    let base = changed_tenant(state, candidates, stacks.first())?;
    tenants.insert(base.name.clone());

    let added =
        v1::TenantRequest { stacks_add: Some(stacks), grants_add: Some(grants), ..Default::default() };
    let change = tenant_change::prepare(context, state, &base, added)?;
    Ok(Membership { tenants: Vec::from_iter(tenants), change: Some(change) })
}

/// Returns the named tenants and those of the stacks.
fn with_owners(
    state: &State,
    named: &BTreeSet<String>,
    stacks: &[String],
) -> Result<BTreeSet<String>, HttpError> {
    let mut tenants = named.clone();

    for stack in stacks {
        let Some(Tenant { name, stacks: owned, .. }) = state.tenants().of_stack(stack) else { continue };

        // Otherwise the user would silently get more stacks.
        if tenants.insert(name.clone()) && !owned.iter().all(|it| stacks.contains(it)) {
            let all = Vec::from_iter(owned.clone()).join(", ");
            return Err(HttpError::conflict(format!(
                "stack {stack} belongs to tenant {name}, whose stacks are {all}: to add the user to it, pass \
                 --tenant {name}"
            )));
        }
    }
    Ok(tenants)
}

/// Returns the only candidate, or without any, a new tenant that is named after the new stack.
fn changed_tenant(
    state: &State,
    candidates: &BTreeSet<String>,
    new_stack: Option<&String>,
) -> Result<Tenant, HttpError> {
    if candidates.len() > 1 {
        return Err(HttpError::field(
            "Tenants",
            "new stacks and grants need a single tenant: add them with `shoal tenant update`",
        ));
    }

    match (candidates.first(), new_stack) {
        (Some(name), Some(_)) if state.tenants().get(name).is_none() => new_tenant(state, name),
        (Some(name), _) => tenant_change::find(state, name).cloned(),
        (None, Some(stack)) => {
            check_token_name(stack).map_err(|error| HttpError::field("Stacks", error.to_string()))?;
            new_tenant(state, stack)
        }
        (None, None) => {
            Err(HttpError::field("Stacks", "missing value: a deployer needs a stack or a tenant"))
        }
    }
}

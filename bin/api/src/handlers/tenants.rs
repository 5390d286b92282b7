//! `/shoal/v1/tenants`: the owners of stacks, with their grants and quotas.

use shoal_api_types::Empty;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::{CreateTenant, InspectTenant, ListTenants, RemoveTenant, UpdateTenant};
use shoal_model::ObjectId;
use shoal_state::auth::TokenWrite;
use shoal_state::store::{State, Write};
use shoal_state::tenancy::Tenant;

use super::tenant_change::{Change, find, new_tenant, prepare, tenant_json};
use super::users::find_changeable;
use crate::clock;
use crate::context::Context;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};

pub(crate) async fn list(context: &Context, _: ListTenants) -> Handled<Vec<v1::Tenant>> {
    let snapshot = context.read().await?;
    let state = &snapshot.state;

    let tenants: Vec<_> = state.tenants().iter().map(|tenant| tenant_json(state, tenant)).collect();
    Ok(snapshot.mark(Reply::list(tenants.into_iter())))
}

pub(crate) async fn inspect(context: &Context, InspectTenant { name }: InspectTenant) -> Handled<v1::Tenant> {
    let snapshot = context.read().await?;
    let tenant = find(&snapshot.state, &name)?;

    Ok(snapshot.mark(Reply::json(&tenant_json(&snapshot.state, tenant))))
}

pub(crate) async fn create(
    context: &Context,
    CreateTenant { request }: CreateTenant,
) -> Handled<v1::TenantResponse> {
    let state = context.read().await?.state;
    let base = new_tenant(&state, request.name.as_deref().unwrap_or_default())?;

    change(context, &state, &base, request).await
}

pub(crate) async fn update(
    context: &Context,
    UpdateTenant { name, request }: UpdateTenant,
) -> Handled<v1::TenantResponse> {
    let state = context.read().await?.state;
    let base = find(&state, &name)?;

    change(context, &state, base, request).await
}

pub(crate) async fn remove(context: &Context, RemoveTenant { name }: RemoveTenant) -> Handled<Empty> {
    let state = context.read().await?.state;
    let version = find(&state, &name)?.version;

    // Writing a tenant without stacks removes it.
    let write = Write::Tenant(Box::new(Tenant { name: name.to_owned(), version, ..Tenant::default() }));
    context.propose_described(write, ObjectId::Cluster, format!("removed tenant {name}")).await?;
    Ok(Reply::empty_object())
}

pub(super) async fn change(
    context: &Context,
    state: &State,
    base: &Tenant,
    request: v1::TenantRequest,
) -> Handled<v1::TenantResponse> {
    let is_dry_run = request.dry_run == Some(true);
    let Change { tenant, mut writes, description, response } = prepare(context, state, base, request)?;

    let old = state.tenants().get(&tenant.name).unwrap_or(base);
    let is_reduced = !old.stacks.is_subset(&tenant.stacks) || !old.grants.is_subset(&tenant.grants);
    if is_reduced {
        for name in &response.tenant.users {
            writes.push(mark_as_changed(state, name)?);
        }
    }

    if !is_dry_run {
        context.propose_described_if(Vec::new(), writes, ObjectId::Cluster, description).await?;
    }
    Ok(Reply::json(&response))
}

/// Returns an update that changes only the time of a user's last change. A restore drops the users
/// that have changed since its backup, which still has the old rights.
fn mark_as_changed(state: &State, name: &str) -> Result<Write, HttpError> {
    let (user, token) = find_changeable(state, name)?;

    Ok(Write::Token(TokenWrite::UpdateUser {
        base: user.clone().into(),
        role: user.role.clone(),
        grants: token.grants.clone(),
        at: clock::now(),
    }))
}

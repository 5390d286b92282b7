//! `/shoal/v1/tenants`: the owners of stacks, with their grants and quotas.

use hyper::StatusCode;
use shoal_api_types::v1;
use shoal_model::ObjectId;
use shoal_state::auth::TokenWrite;
use shoal_state::store::{State, Write};
use shoal_state::tenancy::Tenant;

use super::tenant_change::{Change, find, new_tenant, prepare, tenant_json};
use super::users::find_changeable;
use crate::clock;
use crate::context::Context;
use crate::http::body::{self, HttpResponse};
use crate::http::decode::decode;
use crate::http::error::HttpError;

/// `GET /shoal/v1/tenants`
pub(crate) async fn list(context: &Context) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    let state = &snapshot.state;

    let tenants: Vec<_> = state.tenants().iter().map(|tenant| tenant_json(state, tenant)).collect();
    Ok(snapshot.mark(body::list(tenants.into_iter())))
}

/// `GET /shoal/v1/tenants/{name}`
pub(crate) async fn inspect(context: &Context, name: &str) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    let tenant = find(&snapshot.state, name)?;

    Ok(snapshot.mark(body::json(StatusCode::OK, &tenant_json(&snapshot.state, tenant))))
}

/// `POST /shoal/v1/tenants`
pub(crate) async fn create(context: &Context, bytes: &[u8]) -> Result<HttpResponse, HttpError> {
    let request: v1::TenantRequest = decode(bytes, "")?;
    let state = context.read().await?.state;
    let base = new_tenant(&state, request.name.as_deref().unwrap_or_default())?;

    change(context, &state, &base, request).await
}

/// `POST /shoal/v1/tenants/{name}/update`
pub(crate) async fn update(context: &Context, name: &str, bytes: &[u8]) -> Result<HttpResponse, HttpError> {
    let request: v1::TenantRequest = decode(bytes, "")?;
    let state = context.read().await?.state;
    let base = find(&state, name)?;

    change(context, &state, base, request).await
}

/// `DELETE /shoal/v1/tenants/{name}`
pub(crate) async fn remove(context: &Context, name: &str) -> Result<HttpResponse, HttpError> {
    let state = context.read().await?.state;
    let version = find(&state, name)?.version;

    // Writing a tenant without stacks removes it.
    let write = Write::Tenant(Box::new(Tenant { name: name.to_owned(), version, ..Tenant::default() }));
    context.propose_described(write, ObjectId::Cluster, format!("removed tenant {name}")).await?;
    Ok(body::json(StatusCode::OK, &serde_json::Map::new()))
}

async fn change(
    context: &Context,
    state: &State,
    base: &Tenant,
    request: v1::TenantRequest,
) -> Result<HttpResponse, HttpError> {
    let is_dry_run = request.dry_run == Some(true);
    let Change { tenant, description, response } = prepare(context, state, base, request)?;

    let is_reduced = !base.stacks.is_subset(&tenant.stacks) || !base.grants.is_subset(&tenant.grants);
    let mut writes = vec![Write::Tenant(tenant.into())];
    if is_reduced {
        for name in &response.tenant.users {
            writes.push(mark_as_changed(state, name)?);
        }
    }

    if !is_dry_run {
        context.propose_described_if(Vec::new(), writes, ObjectId::Cluster, description).await?;
    }
    Ok(body::json(StatusCode::OK, &response))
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

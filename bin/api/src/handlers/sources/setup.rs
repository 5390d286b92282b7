//! Plans the one command that creates or replaces a source with its tenants, user and service.

use std::sync::Arc;

use shoal_api_types::v1;
use shoal_model::ContentKind;
use shoal_model::grants::Grants;
use shoal_model::labels::{Labels, stack_of};
use shoal_net::pki::sha256;
use shoal_state::auth::{Role, Token, TokenWrite, User};
use shoal_state::sources::{Source, SourceWrite, removal};
use shoal_state::store::{State, Write};

use super::service;
use crate::clock;
use crate::context::{Context, TOKEN_PREFIX};
use crate::handlers::dry_run_cluster::PlannedCluster;
use crate::handlers::tenant_change::{new_tenant, prepare};
use crate::http::error::HttpError;

pub(super) struct Setup {
    pub(super) writes: Vec<Write>,
    pub(super) warnings: Vec<String>,
}

impl Setup {
    /// Runs each step on a copy of the state, and collects the writes.
    pub(super) async fn plan(
        context: &Context,
        state: &State,
        mut source: Source,
        request: &v1::SourceRequest,
    ) -> Result<Self, HttpError> {
        let cluster = Arc::new(PlannedCluster::new(Arc::clone(&context.api), state.clone()));
        let planning = context.planning(cluster.clone(), context.with_rng(|rng| rng.next_u64()), false);
        let mut warnings = Vec::new();

        planning.propose(Vec::new(), clear_name(state, &source)?).await?;

        let (role, adoption) = role(context, &planning.api.state()?, &source, request, &mut warnings)?;
        planning.propose(Vec::new(), adoption).await?;

        // The generator of a plan has too short a seed for credentials.
        let token = format!("{TOKEN_PREFIX}{}", context.random_engine_id());
        source.token = sha256(token.as_bytes());

        let mut writes = own_tenant(context, &planning.api.state()?, &source, request)?;
        writes.push(user(context, &source, role));
        writes.push(SourceWrite::Put(Box::new(source.clone())).into());
        planning.propose(Vec::new(), writes).await?;

        warnings.extend(Box::pin(service::create(&planning, &source, request, &token)).await?);
        Ok(Self { writes: cluster.changes().writes, warnings })
    }
}

/// Returns the removal of the source that is replaced. A new one must not take over any object,
/// because it would later be removed with it.
fn clear_name(state: &State, source: &Source) -> Result<Vec<Write>, HttpError> {
    let old = state.sources().get(&source.name());
    if let Some(old) = old.filter(|old| old.stack == source.stack) {
        return Ok(removal(state, old));
    }

    let own = source.own_stack();
    let is_in_stack = |labels: &Labels| stack_of(labels) == Some(own.as_str());
    let is_taken = old.is_some()
        || state.tenants().get(&own).is_some()
        || state.network_named(&service::network_name(source)).is_some()
        || state.services().any(|it| is_in_stack(&it.spec.labels))
        || state.contents(ContentKind::Secret).any(|it| is_in_stack(&it.spec.labels));

    if is_taken {
        return Err(HttpError::conflict(format!(
            "failed to add the source: it needs the name {own}, which another stack or tenant has"
        )));
    }
    Ok(Vec::new())
}

/// Returns the role of the source's user, and the writes that create or change the stack's tenant.
fn role(
    context: &Context,
    state: &State,
    source: &Source,
    request: &v1::SourceRequest,
    warnings: &mut Vec<String>,
) -> Result<(Role, Vec<Write>), HttpError> {
    let stack = &source.stack;
    if source.is_check {
        return Ok((Role::deployer(source.own_stack()), Vec::new()));
    }
    if source.is_administrator {
        return Ok((Role::Administrator, Vec::new()));
    }
    if source.is_previews {
        let tenant = state.tenants().of_previews(stack).ok_or_else(|| {
            HttpError::conflict(format!(
                "previews of stack {stack} are not enabled: run `shoal preview enable {stack} --domain DOMAIN`"
            ))
        })?;
        return Ok((Role::deployer(tenant.name.clone()), Vec::new()));
    }

    let base = match state.tenants().of_stack(stack) {
        Some(tenant) if tenant.previews.is_some() => {
            return Err(HttpError::conflict(format!(
                "stack {stack} is reserved for previews: use --previews"
            )));
        }
        Some(tenant) => tenant.clone(),
        None => new_tenant(state, stack)?,
    };
    if base.stacks.len() > 1 {
        warnings.push(format!(
            "the repository can use the secrets and volumes of all stacks of tenant {}",
            base.name
        ));
    }

    let added = v1::TenantRequest {
        stacks_add: base.stacks.is_empty().then(|| vec![stack.clone()]),
        grants_add: request.grants.clone(),
        ..Default::default()
    };
    let change = prepare(context, state, &base, added).map_err(|mut error| {
        error.message +=
            "\nFor a stack that needs host access, --administrator trusts the repository with the cluster.";
        error
    })?;
    warnings.extend(change.response.warnings);

    Ok((Role::deployer(base.name), change.writes))
}

/// Returns the tenant that confines the service. The stack's deployers cannot read its secrets.
fn own_tenant(
    context: &Context,
    state: &State,
    source: &Source,
    request: &v1::SourceRequest,
) -> Result<Vec<Write>, HttpError> {
    let mut stacks = Vec::new();
    let mut grants = Vec::new();

    // No tenant may mount the engine's socket.
    if source.build_node.is_none() {
        stacks.push(source.own_stack());
        grants.extend(source.webhook_host.iter().map(|host| format!("host:{host}")));
        grants.extend(request.outbound.iter().flatten().map(|address| format!("outbound:{address}")));
    }
    if source.is_check {
        stacks.push(source.target());
    }
    if stacks.is_empty() {
        return Ok(Vec::new());
    }

    let added =
        v1::TenantRequest { stacks_add: Some(stacks), grants_add: Some(grants), ..Default::default() };
    let change = prepare(context, state, &new_tenant(state, &source.own_stack())?, added)?;
    Ok(change.writes)
}

/// Returns a user whose token never expires. It has no certificate, which would end with the CA.
fn user(context: &Context, source: &Source, role: Role) -> Write {
    let no_certificate = sha256(context.random_engine_id().as_bytes());
    let user = User::new(source.own_stack(), role, source.token, no_certificate);
    let token = Token {
        name: source.own_stack(),
        digest: source.token,
        grants: Arc::new(Grants(Vec::new())),
        created_at: clock::now(),
        expires_at: None,
    };

    Write::Token(TokenWrite::CreateUser(Box::new(token), Box::new(user)))
}

//! `/shoal/v1/tenants`: the owners of stacks, with their grants and quotas.

use std::collections::BTreeSet;

use hyper::StatusCode;
use shoal_api_types::v1;
use shoal_model::labels::stack_of;
use shoal_model::{Metric, ObjectId, Service};
use shoal_state::auth::{TokenWrite, check_token_name};
use shoal_state::store::{State, Write};
use shoal_state::tenancy::{self, Obstacle, Quota, Tenant, TenantGrant};

use super::users::find_changeable;
use crate::clock;
use crate::context::Context;
use crate::http::body::{self, HttpResponse};
use crate::http::decode::decode;
use crate::http::error::HttpError;

const TENANTS_MAX: usize = 1024;
const STACKS_MAX: usize = 64;
const GRANTS_MAX: usize = 1024;
/// Maximum number of obstacles in an error.
const OBSTACLES_MAX: usize = 100;

/// `GET /shoal/v1/tenants`
pub(crate) async fn list(context: &Context) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    let tenants: Vec<_> =
        snapshot.state.tenants().iter().map(|it| tenant_json(&snapshot.state, it)).collect();
    Ok(snapshot.mark(body::list(tenants.into_iter())))
}

/// `GET /shoal/v1/tenants/{name}`
pub(crate) async fn inspect(context: &Context, name: &str) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    Ok(snapshot.mark(body::json(StatusCode::OK, &tenant_json(&snapshot.state, find(&snapshot.state, name)?))))
}

/// `POST /shoal/v1/tenants`
pub(crate) async fn create(context: &Context, bytes: &[u8]) -> Result<HttpResponse, HttpError> {
    let request: v1::TenantRequest = decode(bytes, "")?;
    let state = context.read().await?.state;
    let base = new(&state, request.name.as_deref().unwrap_or_default())?;
    change(context, &state, base, request).await
}

/// `POST /shoal/v1/tenants/{name}/update`
pub(crate) async fn update(context: &Context, name: &str, bytes: &[u8]) -> Result<HttpResponse, HttpError> {
    let (request, state) = (decode(bytes, "")?, context.read().await?.state);
    change(context, &state, find(&state, name)?.clone(), request).await
}

/// `DELETE /shoal/v1/tenants/{name}`
pub(crate) async fn remove(context: &Context, name: &str) -> Result<HttpResponse, HttpError> {
    let version = find(&context.read().await?.state, name)?.version;
    let write = Write::Tenant(Box::new(Tenant { name: name.to_owned(), version, ..Tenant::default() }));
    context.propose_described(write, ObjectId::Cluster, format!("removed tenant {name}")).await?;
    Ok(body::json(StatusCode::OK, &serde_json::Map::new()))
}

async fn change(
    context: &Context,
    state: &State,
    base: Tenant,
    request: v1::TenantRequest,
) -> Result<HttpResponse, HttpError> {
    let is_dry_run = request.dry_run == Some(true);
    let Change { tenant, description, response } = prepare(context, state, base.clone(), request)?;
    let is_reduced = !base.stacks.is_subset(&tenant.stacks) || !base.grants.is_subset(&tenant.grants);
    let mut writes = vec![Write::Tenant(tenant.into())];
    // A restore drops the users that have changed since its backup, which still has the old rights.
    for name in response.tenant.users.iter().filter(|_| is_reduced) {
        let (user, token) = find_changeable(state, name)?;
        let (base, role, grants) = (user.clone().into(), user.role.clone(), token.grants.clone());
        writes.push(Write::Token(TokenWrite::UpdateUser { base, role, grants, at: clock::now() }));
    }
    if !is_dry_run {
        context.propose_described_if(Vec::new(), writes, ObjectId::Cluster, description).await?;
    }
    Ok(body::json(StatusCode::OK, &response))
}

pub(super) fn find<'a>(state: &'a State, name: &str) -> Result<&'a Tenant, HttpError> {
    state.tenants().get(name).ok_or_else(|| HttpError::not_found(format!("tenant {name} not found")))
}

/// Returns an empty tenant that is not stored yet.
pub(super) fn new(state: &State, name: &str) -> Result<Tenant, HttpError> {
    check_token_name(name).map_err(|problem| HttpError::field("Name", problem))?;
    if state.tenants().get(name).is_some() {
        return Err(HttpError::conflict(format!(
            "tenant {name} already exists: see `shoal tenant inspect {name}`"
        )));
    }
    if state.tenants().iter().len() >= TENANTS_MAX {
        return Err(HttpError::conflict(format!(
            "failed to create the tenant: the maximum is {TENANTS_MAX}"
        )));
    }
    Ok(Tenant { name: name.to_owned(), ..Tenant::default() })
}

/// A new or changed tenant without obstacles.
pub(super) struct Change {
    pub(super) tenant: Tenant,
    /// For the audit log.
    pub(super) description: String,
    pub(super) response: v1::TenantResponse,
}

/// Applies a request to `base`, and adopts the stacks that it adds.
///
/// # Errors
/// 400 for an invalid field, and 409 with all obstacles and their remedies.
pub(super) fn prepare(
    context: &Context,
    state: &State,
    base: Tenant,
    request: v1::TenantRequest,
) -> Result<Change, HttpError> {
    let mut tenant = base.clone();
    let stack = |name: &str| check_token_name(name).map(|()| vec![name.to_owned()]);
    edit(&mut tenant.stacks, "Stacks", (request.stacks_add, request.stacks_remove), stack, STACKS_MAX)?;
    edit(
        &mut tenant.grants,
        "Grants",
        (request.grants_add, request.grants_remove),
        parse_grants,
        GRANTS_MAX,
    )?;
    if tenant.stacks.is_empty() {
        return Err(HttpError::field("Stacks", "missing value: a tenant needs at least one stack"));
    }
    for text in request.quotas.unwrap_or_default() {
        tenant.limits.extend([parse_limit(&text).map_err(|problem| HttpError::field("Quotas", problem))?]);
    }
    let mut tenant = tenancy::adopt(state, tenant);
    let mut after = state.clone();
    let obstacles = tenancy::register(&mut after, tenant.clone());
    if !obstacles.is_empty() {
        return Err(HttpError::conflict(describe_obstacles(&base, &obstacles)));
    }
    let is_adopted = |object: &ObjectId| state.tenants().owner(*object).is_none();
    let adopted: Vec<_> = after.tenants().objects(&base.name).filter(is_adopted).collect();
    // The default limit would otherwise stop a large task after its next deployment.
    let cache = context.api.node_metrics();
    let tasks = cache.tasks(state).filter(|(task, ..)| adopted.contains(&ObjectId::Service(task.service_id)));
    let largest = tasks.filter_map(|(.., sample)| sample.get(Metric::Memory)).fold(0.0, f32::max) as u64;
    if largest.saturating_mul(2) > Quota::TaskMemory.default_limit() {
        tenant
            .limits
            .entry(Quota::TaskMemory)
            .or_insert_with(|| largest.saturating_mul(2).next_multiple_of(1 << 20));
    }
    let json = tenant_json(&after, &tenant);
    let limits =
        tenant.limits.iter().map(|(quota, limit)| format!("{}={}", quota.name(), quota.format(*limit)));
    let settings = [json.stacks.clone(), json.grants.clone(), limits.collect()].concat().join(", ");
    let description =
        format!("{} tenant {}: {settings}", if base.version == 0 { "created" } else { "updated" }, base.name);
    let response = v1::TenantResponse { warnings: warnings(state, &after, &tenant, &adopted), tenant: json };
    Ok(Change { tenant, description, response })
}

fn describe_obstacles(base: &Tenant, obstacles: &[Obstacle]) -> String {
    let mut text =
        format!("failed to {} tenant {}:", if base.version == 0 { "create" } else { "update" }, base.name);
    let mut seen = BTreeSet::new();
    // One grant can remove many obstacles, such as all labels of Traefik.
    let distinct = obstacles.iter().filter(|it| it.grant.as_ref().is_none_or(|grant| seen.insert(grant)));
    for Obstacle { problem, grant, remedy } in distinct.take(OBSTACLES_MAX) {
        let remedy = match grant {
            Some(grant) if !base.grants.contains(grant) => format!("add --allow '{grant}'"),
            _ => remedy.clone(),
        };
        text += &format!("\n- {problem}\n  To resolve it: {remedy}");
    }
    text + "\nNothing was changed. Resolve these points, and run the command again."
}

fn warnings(before: &State, after: &State, tenant: &Tenant, adopted: &[ObjectId]) -> Vec<String> {
    let (old, mut warnings) = (before.tenants().get(&tenant.name), Vec::new());
    let services = after.services().filter(|it| adopted.contains(&ObjectId::Service(it.id)));
    let names = services.map(|it| &*it.spec.name).collect::<Vec<_>>().join(", ");
    if !names.is_empty() {
        warnings.push(format!(
            "the tasks of {names} are not isolated yet. The next deployment replaces them, and limits each to \
             {} of memory. To do that now, run `shoal service update --force SERVICE`",
            Quota::TaskMemory.format(tenant.limit(Quota::TaskMemory))
        ));
    }
    for stack in tenant.stacks.iter().filter(|stack| old.is_none_or(|old| !old.stacks.contains(*stack))) {
        if !before.services().any(|it| stack_of(&it.spec.labels) == Some(stack)) {
            warnings.push(format!("stack {stack} has no services yet"));
        }
    }
    let task_limits = |it: &Tenant| [Quota::TaskMemory, Quota::TaskPids].map(|quota| it.limit(quota));
    if old.is_some_and(|old| task_limits(old) != task_limits(tenant)) {
        warnings.push("running tasks keep their limits until they are replaced".to_owned());
    }
    for Service { id, spec, .. } in
        before.services().map(AsRef::as_ref).filter(|it| it.previous_spec.is_some())
    {
        if after.service(*id).is_some_and(|new| new.previous_spec.is_none()) {
            warnings.push(format!(
                "service {} cannot be rolled back: its previous spec is not allowed",
                spec.name
            ));
        }
    }
    for grant in tenant.grants.iter().filter(|grant| old.is_none_or(|old| !old.grants.contains(grant))) {
        warnings.push(match grant {
            TenantGrant::Network(name) if after.network_named(name).is_none() => {
                format!("network {name} does not exist yet")
            }
            TenantGrant::Label(key) if key.starts_with("traefik") && after.ingress().traefik().is_none() => {
                format!("with {grant}, the tenant can intercept the other services behind Traefik")
            }
            _ => continue,
        });
    }
    warnings
}

/// Removes and adds items. Removing an unknown one fails, because a typo would leave access in
/// place.
pub(super) fn edit<T: Ord + ToString>(
    items: &mut BTreeSet<T>,
    field: &str,
    (added, removed): (Option<Vec<String>>, Option<Vec<String>>),
    parse: impl Fn(&str) -> Result<Vec<T>, String>,
    most: usize,
) -> Result<(), HttpError> {
    let parse = |text: &str| parse(text).map_err(|problem| HttpError::field(field, problem));
    for text in removed.unwrap_or_default() {
        if !parse(&text)?.iter().all(|item| items.remove(item)) {
            let known = items.iter().map(T::to_string).collect::<Vec<_>>().join(", ");
            let expected = if known.is_empty() { "none".to_owned() } else { format!("one of {known:.500}") };
            return Err(HttpError::field(field, format!("invalid value {text:?}: expected {expected}")));
        }
    }
    for text in added.unwrap_or_default() {
        items.extend(parse(&text)?);
        if items.len() > most {
            return Err(HttpError::field(field, format!("too many values: the maximum is {most}")));
        }
    }
    Ok(())
}

/// Parses a grant, or a range of ports.
fn parse_grants(text: &str) -> Result<Vec<TenantGrant>, String> {
    let range = text.strip_prefix("port:").and_then(|ports| ports.split_once('-'));
    match range.and_then(|(first, last)| Some(first.parse().ok()?..=last.parse().ok()?)) {
        Some(ports) if !ports.is_empty() && *ports.start() > 0 => Ok(ports.map(TenantGrant::Port).collect()),
        _ => Ok(vec![text.parse()?]),
    }
}

fn parse_limit(text: &str) -> Result<(Quota, u64), String> {
    let (name, amount) = text.split_once('=').unwrap_or((text, ""));
    let quota = Quota::ALL.into_iter().find(|quota| quota.name() == name).ok_or_else(|| {
        format!("invalid quota {name:?}: expected one of {}", Quota::ALL.map(Quota::name).join(", "))
    })?;
    let example = quota.format(quota.default_limit());
    let limit = quota
        .parse(amount)
        .ok_or_else(|| format!("invalid limit {amount:?}: expected one such as {name}={example}"));
    Ok((quota, limit?))
}

fn tenant_json(state: &State, tenant: &Tenant) -> v1::Tenant {
    let users = state.tokens().users().filter(|user| user.role.tenant() == Some(&tenant.name));
    let quota = |(quota, usage): (Quota, u64)| {
        let limit = tenant.limit(quota);
        let summary = format!("{}/{}", quota.format(usage), quota.format(limit));
        v1::Quota { name: quota.name().to_owned(), limit, usage, summary }
    };
    v1::Tenant {
        name: tenant.name.clone(),
        stacks: tenant.stacks.iter().cloned().collect(),
        users: Vec::from_iter(users.map(|user| user.name.clone()).collect::<BTreeSet<_>>()),
        grants: tenant.grants.iter().map(ToString::to_string).collect(),
        quotas: tenancy::usage(state, tenant, clock::now()).into_iter().map(quota).collect(),
    }
}

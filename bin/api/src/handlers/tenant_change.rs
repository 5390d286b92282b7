//! Applies a request to a tenant, and describes its obstacles and consequences.

use std::collections::BTreeSet;

use shoal_api_types::v1;
use shoal_model::ObjectId;
use shoal_model::labels::stack_of;
use shoal_model::units::format_duration;
use shoal_state::auth::check_token_name;
use shoal_state::stacks::Stacks;
use shoal_state::store::{State, Write};
use shoal_state::tenancy::{self, Obstacle, ParseTenantGrantError, Quota, Tenant, TenantGrant};

use super::set_edit::SetEdit;
use crate::clock;
use crate::context::Context;
use crate::http::error::HttpError;

const TENANTS_MAX: usize = 1024;
const STACKS_MAX: usize = 64;
const GRANTS_MAX: usize = 1024;
/// Maximum number of obstacles in an error.
const OBSTACLES_MAX: usize = 100;

/// A new or changed tenant without obstacles.
pub(super) struct Change {
    pub(super) tenant: Tenant,
    /// They store the tenant, and are empty if it does not change.
    pub(super) writes: Vec<Write>,
    /// For the audit log.
    pub(super) description: String,
    pub(super) response: v1::TenantResponse,
}

/// The value of one quota in a request.
struct Limit {
    quota: Quota,
    amount: u64,
}

#[derive(Debug, thiserror::Error)]
enum ParseLimitError {
    #[error("invalid quota {name:?}: expected one of {}", Quota::ALL.map(Quota::name).join(", "))]
    Quota { name: String },
    #[error(
        "invalid limit {amount:?}: expected one such as {}={}",
        .quota.name(),
        .quota.format(.quota.default_limit())
    )]
    Amount { quota: Quota, amount: String },
}

pub(super) fn find<'a>(state: &'a State, name: &str) -> Result<&'a Tenant, HttpError> {
    state.tenants().get(name).ok_or_else(|| HttpError::not_found(format!("tenant {name} not found")))
}

/// Returns an empty tenant that is not stored yet.
pub(super) fn new_tenant(state: &State, name: &str) -> Result<Tenant, HttpError> {
    check_token_name(name).map_err(|error| HttpError::field("Name", error.to_string()))?;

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

/// Applies a request to `base`, and adopts the stacks that it adds.
///
/// # Errors
/// 400 for an invalid field, and 409 with all obstacles and their remedies.
pub(super) fn prepare(
    context: &Context,
    state: &State,
    base: &Tenant,
    request: v1::TenantRequest,
) -> Result<Change, HttpError> {
    let tenant = edited(base, request)?;
    let tenant = tenancy::adopt(state, tenant);

    let mut after = state.clone();
    let obstacles = tenancy::register(&mut after, tenant.clone());
    if !obstacles.is_empty() {
        return Err(HttpError::conflict(describe_obstacles(base, &obstacles)));
    }

    let is_adopted = |object: &ObjectId| state.tenants().owner(*object).is_none();
    let adopted: Vec<_> = after.tenants().objects(&base.name).filter(is_adopted).collect();

    let stored = state.tenants().get(&tenant.name);
    let is_new =
        |stack: &&String| tenant.previews.is_none() && stored.is_none_or(|it| !it.stacks.contains(*stack));
    let gained = Vec::from_iter(tenant.stacks.iter().filter(is_new).map(String::as_str));

    let mut writes = Vec::from_iter(gained.iter().filter_map(|stack| context.conversion(state, stack)));
    writes.extend((stored != Some(&tenant)).then(|| Write::Tenant(Box::new(tenant.clone()))));

    let mut warnings = warnings(state, &after, &tenant, &adopted);
    if !gained.is_empty() {
        let committed = state.assuming(writes.clone(), clock::now());
        warnings.extend(gained.iter().flat_map(|stack| handover_warnings(state, &committed, stack)));
    }

    let response = v1::TenantResponse {
        tenant: tenant_json(&after, &tenant),
        adopted_stacks: gained.into_iter().filter(|it| exists(state, it)).map(str::to_owned).collect(),
        warnings,
    };
    Ok(Change { description: describe_change(&tenant), tenant, writes, response })
}

fn exists(state: &State, stack: &str) -> bool {
    state.stacks().get(stack).is_some()
        || state.releases().latest(stack).is_some()
        || state.services().any(|it| stack_of(&it.spec.labels) == Some(stack))
}

/// Describes what a tenant gets with a new stack, and what the stack loses.
fn handover_warnings(before: &State, after: &State, stack: &str) -> Vec<String> {
    if !exists(before, stack) {
        return vec![format!("stack {stack} has no services yet")];
    }

    let releases = before.releases().of_stack(stack);
    let (kept, lost): (Vec<_>, Vec<_>) = releases.partition(|it| after.releases().get(it.id) == Some(it));
    let lost = Vec::from_iter(lost.iter().map(|release| release.number.to_string())).join(", ");

    let mut warnings = Vec::new();
    if !kept.is_empty() || after.stacks().get(stack).is_some_and(|it| !it.variables.is_empty()) {
        warnings.push(format!(
            "the deployers of stack {stack} can read its variables, and the values and files of its releases"
        ));
    }
    if lost.is_empty() {
        return warnings;
    }

    let reason = if after.needs() < Stacks::SINCE {
        "a node still runs Shoal 0.4. Finish the upgrade first to keep them"
    } else {
        "they have settings, ports or host names that the tenant may not use"
    };
    warnings.push(format!("stack {stack} loses its releases {lost}, because {reason}"));
    warnings
}

/// Returns `base` with the stacks, grants and limits that the request sets.
fn edited(base: &Tenant, request: v1::TenantRequest) -> Result<Tenant, HttpError> {
    let mut tenant = base.clone();

    let stacks = SetEdit {
        field: "Stacks",
        removed: request.stacks_remove.unwrap_or_default(),
        added: request.stacks_add.unwrap_or_default(),
        items_max: STACKS_MAX,
    };
    stacks.apply(&mut tenant.stacks, |name| check_token_name(name).map(|()| vec![name.to_owned()]))?;

    let grants = SetEdit {
        field: "Grants",
        removed: request.grants_remove.unwrap_or_default(),
        added: request.grants_add.unwrap_or_default(),
        items_max: GRANTS_MAX,
    };
    grants.apply(&mut tenant.grants, parse_grants)?;

    // Several grants would require a node to have all of their labels, instead of any one.
    if tenant.node_labels().count() > 1 {
        return Err(HttpError::field(
            "Grants",
            "too many node grants: expected one label for all of its nodes; remove the earlier one with \
             `shoal tenant update TENANT --revoke GRANT`",
        ));
    }

    if tenant.stacks.is_empty() {
        return Err(HttpError::field("Stacks", "missing value: a tenant needs at least one stack"));
    }

    for text in request.quotas.unwrap_or_default() {
        let limit = parse_limit(&text).map_err(|error| HttpError::field("Quotas", error.to_string()))?;
        tenant.limits.insert(limit.quota, limit.amount);
    }
    Ok(tenant)
}

/// Parses a grant, or a range of ports.
fn parse_grants(text: &str) -> Result<Vec<TenantGrant>, ParseTenantGrantError> {
    if let Some(ports) = text.strip_prefix("port:")
        && let Some((first, last)) = ports.split_once('-')
        && let Ok(first) = first.parse::<u16>()
        && let Ok(last) = last.parse::<u16>()
        && (1..=last).contains(&first)
    {
        return Ok((first..=last).map(TenantGrant::Port).collect());
    }

    Ok(vec![text.parse()?])
}

/// Parses `NAME=LIMIT`.
fn parse_limit(text: &str) -> Result<Limit, ParseLimitError> {
    let (name, amount) = text.split_once('=').unwrap_or((text, ""));
    let Some(quota) = Quota::ALL.into_iter().find(|quota| quota.name() == name) else {
        return Err(ParseLimitError::Quota { name: name.to_owned() });
    };

    match quota.parse(amount) {
        Some(amount) => Ok(Limit { quota, amount }),
        None => Err(ParseLimitError::Amount { quota, amount: amount.to_owned() }),
    }
}

fn describe_change(tenant: &Tenant) -> String {
    let action = if tenant.version == 0 { "created" } else { "updated" };

    let stacks = tenant.stacks.iter().cloned();
    let grants = tenant.grants.iter().map(ToString::to_string);
    let limits =
        tenant.limits.iter().map(|(quota, limit)| format!("{}={}", quota.name(), quota.format(*limit)));
    let previews = tenant.previews.as_ref();
    let previews =
        previews.map(|it| format!("up to {} previews for {}", it.count_max, format_duration(it.lifetime)));
    let settings: Vec<String> = stacks.chain(previews).chain(grants).chain(limits).collect();

    format!("{action} tenant {}: {}", tenant.name, settings.join(", "))
}

fn describe_obstacles(base: &Tenant, obstacles: &[Obstacle]) -> String {
    let action = if base.version == 0 { "create" } else { "update" };
    let mut text = format!("failed to {action} tenant {}:", base.name);

    // One grant can remove many obstacles, such as all labels of Traefik.
    let mut seen = BTreeSet::new();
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
    let old = before.tenants().get(&tenant.name);
    let mut warnings = Vec::new();

    let services = after.services().filter(|it| adopted.contains(&ObjectId::Service(it.id)));
    let names = services.map(|it| &*it.spec.name).collect::<Vec<_>>().join(", ");
    if !names.is_empty() {
        warnings.push(format!(
            "nothing restarts. The limits of a tenant apply to {names} from the next change of each. Until \
             then, deployers can use `shoal run` for them, but not `shoal exec`"
        ));
        warnings.push(format!(
            "a task can then use {} of memory: to change that, run `shoal tenant update {} --quota \
             task-memory=SIZE`",
            Quota::TaskMemory.format(tenant.limit(Quota::TaskMemory)),
            tenant.name
        ));
    }

    let task_limits = |it: &Tenant| [Quota::TaskMemory, Quota::TaskPids].map(|quota| it.limit(quota));
    if old.is_some_and(|old| task_limits(old) != task_limits(tenant)) {
        warnings.push("running tasks keep their limits until they are replaced".to_owned());
    }

    for service in before.services().filter(|it| it.previous_spec.is_some()) {
        if after.service(service.id).is_some_and(|new| new.previous_spec.is_none()) {
            let name = &service.spec.name;
            warnings.push(format!("service {name} cannot be rolled back: its previous spec is not allowed"));
        }
    }

    for grant in &tenant.grants {
        if old.is_none_or(|old| !old.grants.contains(grant)) {
            warnings.extend(new_grant_warning(after, grant));
        }
    }

    warnings
}

fn new_grant_warning(state: &State, grant: &TenantGrant) -> Option<String> {
    match grant {
        TenantGrant::Network(name) if state.network_named(name).is_none() => {
            Some(format!("network {name} does not exist yet"))
        }
        TenantGrant::Node(label) => {
            let mut values = state.nodes().filter_map(|node| node.spec.labels.get(&label.key));
            Some(if values.any(|value| value.eq_ignore_ascii_case(&label.value)) {
                format!("{grant} applies to new tasks, so running replicas stay where they are")
            } else {
                format!("no node has the label {}={} yet, so new tasks wait", label.key, label.value)
            })
        }
        TenantGrant::Label(key) if key.starts_with("traefik") && state.ingress().traefik().is_none() => {
            Some(format!("with {grant}, the tenant can intercept the other services behind Traefik"))
        }
        _ => None,
    }
}

pub(super) fn tenant_json(state: &State, tenant: &Tenant) -> v1::Tenant {
    let mut quotas = Vec::new();
    for (quota, usage) in tenancy::usage(state, tenant, clock::now()) {
        let limit = tenant.limit(quota);
        let summary = format!("{}/{}", quota.format(usage), quota.format(limit));
        quotas.push(v1::Quota { name: quota.name().to_owned(), limit, usage, summary });
    }

    v1::Tenant {
        name: tenant.name.clone(),
        stacks: tenant.stacks.iter().cloned().collect(),
        users: state.users_of(&tenant.name),
        grants: tenant.grants.iter().map(ToString::to_string).collect(),
        quotas,
    }
}

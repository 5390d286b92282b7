//! `/shoal/v1/users`, `/shoal/v1/whoami` and `/shoal/v1/audit`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use shoal_api_types::Empty;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::{
    CreateUser, InspectUser, ListAuditRecords, ListUsers, RemoveUser, RenewUser, UpdateUser, Whoami,
};
use shoal_model::grants::Grants;
use shoal_model::{AuditKind, ObjectId};
use shoal_net::pki::sha256;
use shoal_state::auth::{self, AUDIT_RECORDS_MAX, Permission, Role, Token, TokenWrite, User};
use shoal_state::backup::Awaited;
use shoal_state::store::{State, Write};

use super::events::parse_time;
use super::remote::remote_json;
use super::set_edit::SetEdit;
use super::tenant_change;
use super::tokens::{LIFETIME_DAYS_MAX, grants_json, parse_lifetime};
use super::user_tenants::{self, Membership};
use crate::clock;
use crate::context::{Context, TOKEN_PREFIX};
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};

const DEFAULT_LIFETIME: &str = "90d";
const DEFAULT_OVERLAP: &str = "7d";
const DEFAULT_AUDIT_LIMIT: usize = 100;

pub(crate) async fn list(context: &Context, _: ListUsers) -> Handled<Vec<v1::User>> {
    let snapshot = context.read().await?;
    let tokens = snapshot.state.tokens();
    let users: Vec<_> =
        tokens.iter().filter_map(|it| Some((tokens.user(&it.digest).cloned()?, it.clone()))).collect();
    Ok(snapshot.mark(Reply::list(users.into_iter().map(|(user, token)| user_json(&user, &token)))))
}

pub(crate) async fn inspect(context: &Context, InspectUser { name }: InspectUser) -> Handled<v1::User> {
    let snapshot = context.read().await?;
    let (user, token) = find(&snapshot.state, &name)?;
    Ok(snapshot.mark(Reply::json(&user_json(user, token))))
}

pub(crate) async fn whoami(context: &Context, _: Whoami) -> Handled<v1::User> {
    let user = match context.user() {
        // The client may be using credentials that a renewal has replaced.
        Some(user) => {
            let token = context.api.state()?.tokens().with_digest(&user.token).cloned();
            let token = token.ok_or_else(|| HttpError::not_found(format!("user {} not found", user.name)))?;
            user_json(user, &token)
        }
        None => v1::User {
            name: context.client().await.name,
            role: Role::Administrator.to_string(),
            grants: grants_json(&Grants::all()),
            ..v1::User::default()
        },
    };
    Ok(Reply::json(&user))
}

pub(crate) async fn create(
    context: &Context,
    CreateUser { request }: CreateUser,
) -> Handled<v1::CreateUserResponse> {
    let name = request.name.clone().unwrap_or_default();
    auth::check_token_name(&name).map_err(|error| HttpError::field("Name", error.to_string()))?;
    // Audit records would not distinguish this user from the local administrator.
    if name == "root" {
        return Err(HttpError::field(
            "Name",
            "invalid name \"root\": expected a name other than a local account's",
        ));
    }

    let state = context.read().await?.state;
    let Membership { tenants, change } = user_tenants::of_new_user(context, &state, &request)?;
    let role = parse_role(request.role.as_deref().unwrap_or_default(), tenants)?;
    let grants = Grants([role.grants().0, parse_grants("Grants", request.grants)?.0].concat());

    let holder = Holder { name, role, grants: Arc::new(grants) };
    let Issued { user, token, mut response } = issue(context, &state, holder, request.expires_in.as_deref())?;

    let mut description = format!("created user {} as {}", user.name, describe(&response.user));
    let mut writes = vec![Write::Token(TokenWrite::CreateUser(token, Box::new(user)))];
    if let Some(change) = change {
        if !change.writes.is_empty() {
            description = format!("{description}, and {}", change.description);
            writes.splice(..0, change.writes);
        }
        response.tenant = Some(change.response.tenant);
        response.warnings = change.response.warnings;
    }

    context.propose_described_if(Vec::new(), writes, ObjectId::Cluster, description).await?;
    Ok(Reply::json(&response))
}

pub(crate) async fn renew(
    context: &Context,
    RenewUser { name, request }: RenewUser,
) -> Handled<v1::CreateUserResponse> {
    let overlap = match request.overlap.as_deref().unwrap_or(DEFAULT_OVERLAP) {
        "0" | "0s" => Duration::ZERO,
        text => parse_lifetime("Overlap", text, LIFETIME_DAYS_MAX)?,
    };
    let state = context.read().await?.state;
    let (base, old) = find_changeable(&state, &name)?;
    reject_source_user(&state, base)?;

    let holder = Holder { name: base.name.clone(), role: base.role.clone(), grants: Arc::clone(&old.grants) };
    let Issued { user, token, mut response } = issue(context, &state, holder, request.expires_in.as_deref())?;

    let overlap_end = token.created_at.plus(overlap);
    let previous_end = old.expires_at.map_or(overlap_end, |at| at.min(overlap_end));
    response.previous_expires_at = Some(clock::text(previous_end));

    let base = Box::new(base.clone());
    let certificate = user.certificate;
    let write = Write::Token(TokenWrite::RenewUser { base, token, certificate, overlap_end });
    context
        .propose_described(write, ObjectId::Cluster, format!("renewed the credentials of user {name}"))
        .await?;
    Ok(Reply::json(&response))
}

/// The user for whom credentials are issued.
struct Holder {
    name: String,
    role: Role,
    grants: Arc<Grants>,
}

/// New credentials that are not valid until they are committed.
struct Issued {
    user: User,
    token: Box<Token>,
    response: v1::CreateUserResponse,
}

fn issue(
    context: &Context,
    state: &State,
    Holder { name, role, grants }: Holder,
    lifetime: Option<&str>,
) -> Result<Issued, HttpError> {
    let lifetime = parse_lifetime("ExpiresIn", lifetime.unwrap_or(DEFAULT_LIFETIME), LIFETIME_DAYS_MAX)?;
    let settings = state.remote_api().filter(|it| it.is_enabled).ok_or_else(|| {
        HttpError::conflict(
            "failed to issue credentials: remote access is not enabled; run `shoal remote enable`",
        )
    })?;

    let (certificate, key) = shoal_net::pki::web::for_user(&settings.ca, &name)
        .map_err(|error| HttpError::internal(error.to_string()))?;
    let secret = format!("{TOKEN_PREFIX}{}", context.random_engine_id());

    let created_at = clock::now();
    let user = User::new(name.clone(), role, sha256(secret.as_bytes()), sha256(certificate.der()));
    let expires_at = Some(created_at.plus(lifetime));
    let token = Box::new(Token { name, digest: user.token, grants, created_at, expires_at });

    let response = v1::CreateUserResponse {
        user: user_json(&user, &token),
        token: secret,
        certificate: certificate.pem(),
        key: key.serialize_pem(),
        remote: remote_json(state),
        ..v1::CreateUserResponse::default()
    };
    Ok(Issued { user, token, response })
}

pub(crate) async fn update(context: &Context, UpdateUser { name, request }: UpdateUser) -> Handled<v1::User> {
    let state = context.read().await?.state;
    let (base, token) = find_changeable(&state, &name)?;
    let old = user_json(base, token);

    let role_name = request.role.unwrap_or(old.role);
    let mut tenants = Vec::from_iter(request.tenant.into_iter().chain(request.tenants.unwrap_or_default()));
    if tenants.is_empty() && role_name == "deployer" {
        tenants = old.tenants;
    }
    for tenant in &tenants {
        tenant_change::find(&state, tenant)?;
    }
    let role = parse_role(&role_name, tenants)?;

    let mut extra: BTreeSet<String> = old.grants.iter().skip(base.role.grants().0.len()).cloned().collect();
    let edit = SetEdit {
        field: "Grants",
        removed: request.grants_remove.unwrap_or_default(),
        added: request.grants_add.unwrap_or_default(),
        items_max: usize::MAX,
    };
    edit.apply(&mut extra, |text| text.parse::<Grants>().map(|grants| grants_json(&grants)))?;
    let extra = parse_grants("Grants", Some(Vec::from_iter(extra)))?;
    let grants = Arc::new(Grants([role.grants().0, extra.0].concat()));

    let updated = User { role: role.clone(), ..base.clone() };
    let user = user_json(&updated, &Token { grants: Arc::clone(&grants), ..token.clone() });
    if role != base.role || grants != token.grants {
        let description =
            format!("updated user {name} to {}, with grants {}", describe(&user), user.grants.join(", "));
        let write = TokenWrite::UpdateUser { base: Box::new(base.clone()), role, grants, at: clock::now() };
        context.propose_described(Write::Token(write), ObjectId::Cluster, description).await?;
    }
    Ok(Reply::json(&user))
}

/// Describes a user's role for an audit record.
fn describe(v1::User { role, tenants, .. }: &v1::User) -> String {
    if tenants.is_empty() { role.clone() } else { format!("{role} of {}", tenants.join(", ")) }
}

pub(crate) async fn remove(context: &Context, RemoveUser { name }: RemoveUser) -> Handled<Empty> {
    let state = context.read().await?.state;
    let (user, _) = find(&state, &name)?;
    reject_source_user(&state, user)?;

    let write = Write::Token(TokenWrite::Remove(name.to_owned()));
    context.propose_described(write, ObjectId::Cluster, format!("removed user {name}")).await?;
    Ok(Reply::empty_object())
}

pub(crate) async fn audit(context: &Context, query: ListAuditRecords) -> Handled<Vec<v1::AuditRecord>> {
    let own = context.restricted_user();
    let user = query.user.as_deref().or_else(|| own.map(|user| user.name.as_str()));
    if own.is_some_and(|own| user != Some(&own.name)) {
        return Err(context.deny(Permission::Administer, "reading the audit records of another user"));
    }
    let kind = query.kind.as_deref().map(parse_kind).transpose()?;
    let since = query.since.as_deref().map(|text| parse_time("since", text, clock::now())).transpose()?;
    let limit = query.limit.as_ref().map_or(Ok(DEFAULT_AUDIT_LIMIT), |it| parse_limit(it.as_str()))?;
    let snapshot = context.read().await?;
    let mut records: Vec<_> = snapshot.state.audit_log().iter().cloned().collect();
    records.retain(|it| {
        user.is_none_or(|user| it.client().is_some_and(|(name, _)| name == user))
            && kind.is_none_or(|kind| it.kind == kind)
            && Some(it.at) >= since
    });
    records.sort_by_key(|record| (record.at, record.version));
    let older = records.len().saturating_sub(limit);
    let newest = records.into_iter().skip(older).map(|record| {
        let (user, node) = record.client().unwrap_or_default();
        v1::AuditRecord {
            time: clock::text(record.at),
            user: user.to_owned(),
            node: node.to_owned(),
            kind: record.kind.as_str().to_owned(),
            object: record.object.clone(),
            description: record.description.clone(),
        }
    });
    Ok(snapshot.mark(Reply::list(newest)))
}

fn parse_kind(text: &str) -> Result<AuditKind, HttpError> {
    AuditKind::ALL.into_iter().find(|kind| kind.as_str() == text).ok_or_else(|| {
        let expected = AuditKind::ALL.map(AuditKind::as_str).join(", ");
        HttpError::field("kind", format!("invalid kind {text:?}: expected one of {expected}"))
    })
}

fn parse_limit(text: &str) -> Result<usize, HttpError> {
    text.parse().ok().filter(|limit| *limit > 0).ok_or_else(|| {
        HttpError::field("limit", format!("invalid limit {text:?}: expected 1 to {AUDIT_RECORDS_MAX}"))
    })
}

fn parse_grants(field: &str, grants: Option<Vec<String>>) -> Result<Grants, HttpError> {
    let grants = grants.unwrap_or_default().join(",").parse::<Grants>();
    grants.map_err(|error| HttpError::field(field, error.to_string()))
}

fn parse_role(name: &str, tenants: Vec<String>) -> Result<Role, HttpError> {
    let mut other_tenants = BTreeSet::from_iter(tenants);
    match (name, other_tenants.pop_first()) {
        ("viewer", None) => Ok(Role::Viewer),
        ("administrator", None) => Ok(Role::Administrator),
        ("deployer", Some(tenant)) => Ok(Role::Deployer { tenant, other_tenants }),
        ("deployer", None) => {
            Err(HttpError::field("Tenant", "missing value: a deployer needs a tenant (--tenant)"))
        }
        ("viewer" | "administrator", Some(_)) => {
            Err(HttpError::field("Tenant", format!("only a deployer has a tenant, but the role is {name}")))
        }
        _ => Err(HttpError::field(
            "Role",
            format!("invalid role {name:?}: expected viewer, deployer or administrator"),
        )),
    }
}

fn find<'a>(state: &'a State, name: &str) -> Result<(&'a User, &'a Token), HttpError> {
    let token = state.tokens().named(name);
    let user = token.and_then(|token| Some((&**state.tokens().user(&token.digest)?, &**token)));
    user.ok_or_else(|| HttpError::not_found(format!("user {name} not found")))
}

/// Finds a user, unless a node may still report that it was revoked or changed after the backup.
pub(super) fn find_changeable<'a>(state: &'a State, name: &str) -> Result<(&'a User, &'a Token), HttpError> {
    let (user, token) = find(state, name)?;
    let is_restored = state.recovery().is_some_and(|recovery| token.created_at < recovery.restored_at);
    if is_restored && state.awaited_nodes().any(|(_, awaited)| awaited == Awaited::Report) {
        return Err(HttpError::conflict(format!(
            "failed to change user {name}: not all nodes have reported since the restore; see `shoal cluster backup \
             status`, or remove the user and add it again"
        )));
    }
    Ok((user, token))
}

/// A source would stall, because its service keeps the old token.
fn reject_source_user(state: &State, user: &User) -> Result<(), HttpError> {
    let Some(source) = state.sources().iter().find(|it| it.token == user.token) else { return Ok(()) };

    Err(HttpError::conflict(format!(
        "user {} belongs to a Git source: run `shoal source rm {}` to revoke its token, or repeat `shoal \
         source add` to replace it",
        user.name,
        source.name()
    )))
}

fn user_json(user: &User, token: &Token) -> v1::User {
    v1::User {
        name: user.name.clone(),
        role: user.role.to_string(),
        tenant: user.role.tenants().next().map(str::to_owned),
        tenants: user.role.tenants().map(str::to_owned).collect(),
        grants: grants_json(&token.grants),
        created_at: Some(clock::text(token.created_at)),
        expires_at: token.expires_at.map(clock::text),
        expired: token.is_expired(clock::now()),
    }
}

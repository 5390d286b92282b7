//! `/shoal/v1/users`, `/shoal/v1/whoami` and `/shoal/v1/audit`.

use std::collections::BTreeSet;
use std::sync::Arc;

use hyper::StatusCode;
use shoal_api_types::v1;
use shoal_model::grants::Grants;
use shoal_model::{AuditKind, ObjectId};
use shoal_net::pki::sha256;
use shoal_state::auth::{self, AUDIT_RECORDS_MAX, Permission, Role, Token, TokenWrite, User};
use shoal_state::store::{State, Write};

use super::events::parse_time;
use super::remote::remote_json;
use super::tokens::{LIFETIME_DAYS_MAX, grants_json, parse_lifetime};
use crate::access::confinement;
use crate::clock;
use crate::context::{Context, TOKEN_PREFIX};
use crate::http::body::{self, HttpResponse};
use crate::http::certificates;
use crate::http::decode::decode;
use crate::http::error::HttpError;
use crate::http::query::Query;

const DEFAULT_LIFETIME: &str = "90d";
/// Maximum number of a deployer's stacks, and of its networks.
const NAMES_MAX: usize = 64;
const DEFAULT_AUDIT_LIMIT: usize = 100;

/// `GET /shoal/v1/users`
pub(crate) async fn list(context: &Context) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    let tokens = snapshot.state.tokens();
    let users: Vec<_> =
        tokens.iter().filter_map(|it| Some((tokens.user(&it.digest).cloned()?, it.clone()))).collect();
    Ok(snapshot.mark(body::list(users.into_iter().map(|(user, token)| user_json(&user, &token)))))
}

/// `GET /shoal/v1/users/{name}`
pub(crate) async fn inspect(context: &Context, name: &str) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    Ok(snapshot.mark(body::json(StatusCode::OK, &find(&snapshot.state, name)?)))
}

/// `GET /shoal/v1/whoami`
pub(crate) async fn whoami(context: &Context) -> Result<HttpResponse, HttpError> {
    let user = match context.user() {
        Some(user) => find(&context.api.state()?, &user.name)?,
        None => v1::User {
            name: context.client().await.name,
            role: Role::Administrator.to_string(),
            grants: grants_json(&Grants::all()),
            ..v1::User::default()
        },
    };
    Ok(body::json(StatusCode::OK, &user))
}

/// `POST /shoal/v1/users`
pub(crate) async fn create(context: &Context, bytes: &[u8]) -> Result<HttpResponse, HttpError> {
    let request: v1::CreateUserRequest = decode(bytes, "")?;
    let name = request.name.clone().unwrap_or_default();
    auth::check_token_name(&name).map_err(|problem| HttpError::field("Name", problem))?;
    // Audit records would not distinguish this user from the local administrator.
    if name == "root" {
        return Err(HttpError::field(
            "Name",
            "invalid name \"root\": expected a name other than a local account's",
        ));
    }
    let role = parse_role(&request)?;
    let extra = request.grants.unwrap_or_default().join(",");
    let extra: Grants = extra.parse().map_err(|problem: String| HttpError::field("Grants", problem))?;
    let lifetime =
        parse_lifetime(request.expires_in.as_deref().unwrap_or(DEFAULT_LIFETIME), LIFETIME_DAYS_MAX)?;
    let state = context.read().await?.state;
    let settings = state.remote_api().filter(|it| it.is_enabled).ok_or_else(|| {
        HttpError::conflict(
            "failed to create the user: remote access is not enabled; run `shoal remote enable`",
        )
    })?;

    let (certificate, key) = certificates::for_user(&settings.ca, &name)?;
    let (secret, created_at) = (format!("{TOKEN_PREFIX}{}", context.random_engine_id()), clock::now());
    let token = Token {
        name: name.clone(),
        digest: sha256(secret.as_bytes()),
        grants: Arc::new(Grants([role.grants().0, extra.0].concat())),
        created_at,
        expires_at: Some(created_at.plus(lifetime)),
    };
    let user = User { name, role, token: token.digest, certificate: sha256(certificate.der()) };
    let json = user_json(&user, &token);
    let stacks =
        if json.stacks.is_empty() { String::new() } else { format!(" of {}", json.stacks.join(", ")) };
    let description = format!("created user {} as {}{stacks}", json.name, json.role);
    let write = Write::Token(TokenWrite::CreateUser(Box::new(token), Box::new(user)));
    context.propose_described(write, ObjectId::Cluster, description).await?;
    let (certificate, key, remote) = (certificate.pem(), key.serialize_pem(), remote_json(&state));
    let warnings = confinement::warnings(&state, &json.stacks);
    Ok(body::json(
        StatusCode::OK,
        &v1::CreateUserResponse { user: json, token: secret, certificate, key, remote, warnings },
    ))
}

/// `DELETE /shoal/v1/users/{name}`
pub(crate) async fn remove(context: &Context, name: &str) -> Result<HttpResponse, HttpError> {
    find(&context.read().await?.state, name)?;
    let write = Write::Token(TokenWrite::Remove(name.to_owned()));
    context.propose_described(write, ObjectId::Cluster, format!("removed user {name}")).await?;
    Ok(body::json(StatusCode::OK, &serde_json::Map::new()))
}

/// `GET /shoal/v1/audit?user&kind&since&limit`
pub(crate) async fn audit(context: &Context, query: &Query) -> Result<HttpResponse, HttpError> {
    let own = context.restricted_user();
    let user = query.get("user").or_else(|| own.map(|user| user.name.as_str()));
    if own.is_some_and(|own| user != Some(&own.name)) {
        return Err(context.deny(Permission::Administer, "reading the audit records of another user"));
    }
    let kind = query.get("kind").map(parse_kind).transpose()?;
    let since = query.get("since").map(|text| parse_time("since", text, clock::now())).transpose()?;
    let limit = query.get("limit").map_or(Ok(DEFAULT_AUDIT_LIMIT), parse_limit)?;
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
    Ok(snapshot.mark(body::list(newest)))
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

fn parse_role(request: &v1::CreateUserRequest) -> Result<Role, HttpError> {
    let stacks = parse_names("Stacks", request.stacks.as_deref())?;
    let networks = parse_names("Networks", request.networks.as_deref())?;
    let role = match request.role.as_deref().unwrap_or_default() {
        "viewer" => Role::Viewer,
        "administrator" => Role::Administrator,
        "deployer" if stacks.is_empty() => {
            return Err(HttpError::field("Stacks", "missing value: a deployer needs at least one stack"));
        }
        "deployer" => return Ok(Role::Deployer { stacks, networks }),
        other => {
            let problem = format!("invalid role {other:?}: expected viewer, deployer or administrator");
            return Err(HttpError::field("Role", problem));
        }
    };
    match [("Stacks", stacks), ("Networks", networks)].iter().find(|(_, names)| !names.is_empty()) {
        Some((field, _)) => {
            Err(HttpError::field(field, format!("only a deployer has these, but the role is {role}")))
        }
        None => Ok(role),
    }
}

fn parse_names(field: &str, names: Option<&[String]>) -> Result<BTreeSet<String>, HttpError> {
    let names = names.unwrap_or_default();
    if names.len() > NAMES_MAX {
        return Err(HttpError::field(field, format!("too many names: the maximum is {NAMES_MAX}")));
    }
    names.iter().try_for_each(|it| auth::check_token_name(it)).map_err(|it| HttpError::field(field, it))?;
    Ok(names.iter().cloned().collect())
}

fn find(state: &State, name: &str) -> Result<v1::User, HttpError> {
    let token = state.tokens().named(name);
    let user = token.and_then(|token| Some(user_json(state.tokens().user(&token.digest)?, token)));
    user.ok_or_else(|| HttpError::not_found(format!("user {name} not found")))
}

fn user_json(user: &User, token: &Token) -> v1::User {
    let (stacks, networks) = match &user.role {
        Role::Deployer { stacks, networks } => {
            (Vec::from_iter(stacks.clone()), Vec::from_iter(networks.clone()))
        }
        Role::Viewer | Role::Administrator => Default::default(),
    };
    v1::User {
        name: user.name.clone(),
        role: user.role.to_string(),
        stacks,
        networks,
        grants: grants_json(&token.grants),
        created_at: Some(clock::text(token.created_at)),
        expires_at: token.expires_at.map(clock::text),
        expired: token.is_expired(clock::now()),
    }
}

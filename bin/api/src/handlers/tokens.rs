//! `/shoal/v1/tokens`: the tokens for the Consul API.

use std::sync::Arc;
use std::time::Duration;

use shoal_api_types::Empty;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::{CreateToken, InspectToken, ListTokens, RemoveToken};
use shoal_model::grants::Grants;
use shoal_model::{ObjectId, units};
use shoal_net::pki::sha256;
use shoal_state::auth::{self, Token, TokenError, TokenWrite};
use shoal_state::store::{State, Write};

use crate::clock;
use crate::context::Context;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};

const DAY: Duration = Duration::from_secs(24 * 3600);
pub(super) const LIFETIME_DAYS_MAX: u32 = 3650;

impl From<TokenError> for HttpError {
    fn from(error: TokenError) -> Self {
        match error {
            TokenError::NotFound(_) => Self::not_found(error.to_string()),
            _ => Self::conflict(error.to_string()),
        }
    }
}

pub(crate) async fn list(context: &Context, _: ListTokens) -> Handled<Vec<v1::ApiToken>> {
    let snapshot = context.read().await?;
    let tokens = snapshot.state.tokens();
    let tokens: Vec<_> = tokens.iter().filter(|it| tokens.user(&it.digest).is_none()).cloned().collect();
    Ok(snapshot.mark(Reply::list(tokens.into_iter().map(|token| token_json(&token)))))
}

pub(crate) async fn inspect(context: &Context, InspectToken { name }: InspectToken) -> Handled<v1::ApiToken> {
    let snapshot = context.read().await?;
    let token = token_json(find(&snapshot.state, &name)?);
    Ok(snapshot.mark(Reply::json(&token)))
}

pub(crate) async fn create(
    context: &Context,
    CreateToken { request }: CreateToken,
) -> Handled<v1::CreateTokenResponse> {
    let name = request.name.unwrap_or_default();
    auth::check_token_name(&name).map_err(|error| HttpError::field("Name", error.to_string()))?;
    let grants = parse_grants(&request.grants.unwrap_or_default())?;
    let lifetime = request
        .expires_in
        .as_deref()
        .map(|text| parse_lifetime("ExpiresIn", text, LIFETIME_DAYS_MAX))
        .transpose()?;
    let description = format!("created token {name} with the grants {grants}");
    let (secret, created_at) = (context.random_engine_id(), clock::now());
    let expires_at = lifetime.map(|lifetime| created_at.plus(lifetime));
    let digest = sha256(secret.as_bytes());
    let token = Token { name: name.clone(), digest, grants: Arc::new(grants), created_at, expires_at };
    let write = Write::Token(TokenWrite::Create(Box::new(token)));
    context.propose_described(write, ObjectId::Cluster, description).await?;
    let response = v1::CreateTokenResponse { name, secret, expires_at: expires_at.map(clock::text) };
    Ok(Reply::json(&response))
}

pub(crate) async fn remove(context: &Context, RemoveToken { name }: RemoveToken) -> Handled<Empty> {
    find(&context.read().await?.state, &name)?;
    let write = Write::Token(TokenWrite::Remove(name.to_owned()));
    context.propose_described(write, ObjectId::Cluster, format!("removed token {name}")).await?;
    Ok(Reply::empty_object())
}

/// Finds a token that does not belong to a user.
fn find<'a>(state: &'a State, name: &str) -> Result<&'a Token, TokenError> {
    let token = state.tokens().named(name).filter(|token| state.tokens().user(&token.digest).is_none());
    token.map(Arc::as_ref).ok_or_else(|| TokenError::NotFound(name.to_owned()))
}

pub(super) fn grants_json(grants: &Grants) -> Vec<String> {
    grants.0.iter().map(ToString::to_string).collect()
}

fn parse_grants(texts: &[String]) -> Result<Grants, HttpError> {
    let grants = texts.join(",").parse::<Grants>();
    let grants = grants.map_err(|error| HttpError::field("Grants", error.to_string()))?;
    if grants.0.is_empty() {
        return Err(HttpError::field("Grants", "missing value: expected a grant such as key:app/*:write"));
    }
    Ok(grants)
}

/// Parses the lifetime of a token, which is a duration or a whole number of days such as `30d`.
pub(super) fn parse_lifetime(field: &str, text: &str, days_max: u32) -> Result<Duration, HttpError> {
    let days = text.strip_suffix('d').and_then(|days| days.parse::<u32>().ok());
    let lifetime = days.map(|days| DAY * days).or_else(|| units::parse_duration(text));
    lifetime.filter(|it| (Duration::from_secs(1)..=DAY * days_max).contains(it)).ok_or_else(|| {
        let expected = format!("1s to {days_max}d, such as 30m, 12h or 7d");
        HttpError::field(field, format!("invalid duration {text:?}: expected {expected}"))
    })
}

fn token_json(token: &Token) -> v1::ApiToken {
    v1::ApiToken {
        name: token.name.clone(),
        grants: grants_json(&token.grants),
        created_at: clock::text(token.created_at),
        expires_at: token.expires_at.map(clock::text),
        expired: token.is_expired(clock::now()),
    }
}

//! `/v1/session`.

use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use serde::Deserialize;
use shoal_model::units::parse_duration;
use shoal_state::catalog::SERF_HEALTH;
use shoal_state::discovery::{Body, Mutation, Query};
use shoal_state::kv::{Behavior, SessionId, SessionSpec};

use crate::call::{Call, Outcome};
use crate::error::Error;
use crate::input::{self, GoDuration};
use crate::json;
use crate::reply::{JSON, boolean, reply};

const LOCK_DELAY_DEFAULT: Duration = Duration::from_secs(15);
/// Stands for a text that cannot be the ID of any session.
pub(super) const UNKNOWN: SessionId = SessionId(u128::MAX);

#[derive(Clone, Copy)]
pub(super) enum Route {
    Create,
    Renew,
    Destroy,
    Info,
    Node,
    List,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct SessionInput {
    /// The server always chooses the ID.
    #[serde(rename = "ID")]
    _id: String,
    name: String,
    node: String,
    lock_delay: Option<GoDuration>,
    behavior: String,
    #[serde(rename = "TTL")]
    ttl: String,
    /// The name of `NodeChecks` before Consul 1.7.
    checks: Option<Vec<String>>,
    node_checks: Option<Vec<String>>,
    service_checks: Vec<ServiceCheckInput>,
}

#[derive(Deserialize)]
struct ServiceCheckInput {
    #[serde(rename = "ID")]
    id: String,
}

pub(super) async fn handle(call: &Call<'_>, route: Route) -> Outcome {
    let id = || parse_id(&call.require_name("session")?);
    let query = match route {
        Route::Create => return create(call).await,
        Route::Renew => return renew(call, id()?).await,
        Route::Destroy => {
            call.write(Mutation::SessionDestroy(id()?)).await?;
            return Ok(boolean(true));
        }
        Route::Info => Query::Session(id()?),
        Route::Node => Query::Sessions { node: Some(call.require_name("node name")?) },
        Route::List => Query::Sessions { node: None },
    };
    call.view(query, |body, _| encode(call, body)).await
}

/// Parses a session ID. An empty text is [`SessionId::NONE`].
pub(super) fn parse_id(text: &str) -> Result<SessionId, Error> {
    if text.is_empty() {
        return Ok(SessionId::NONE);
    }
    // Consul also accepts 36 digits without hyphens, which clients use as an unknown ID.
    if text.len() == 36 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(UNKNOWN);
    }
    text.parse().map_err(|_| Error::failed("failed session lookup: invalid session ID: expected a UUID"))
}

fn encode(call: &Call<'_>, body: &Body) -> Result<Bytes, Error> {
    let Body::Sessions(sessions) = body else { return Err(Error::unexpected()) };
    call.encode(&sessions.iter().map(|session| json::Session::new(session)).collect::<Vec<_>>())
}

async fn create(call: &Call<'_>) -> Outcome {
    let input: SessionInput =
        if call.body.is_empty() { SessionInput::default() } else { input::decode(&call.body)? };
    let response = call.write(Mutation::SessionCreate(input.into_spec()?)).await?;
    let Body::Sessions(sessions) = &*response.body else { return Err(Error::unexpected()) };
    let session = sessions.first().ok_or_else(Error::unexpected)?;
    call.json(StatusCode::OK, &serde_json::json!({ "ID": session.id.to_string() }))
}

async fn renew(call: &Call<'_>, id: SessionId) -> Outcome {
    let response = call.write(Mutation::SessionRenew(id)).await?;
    if matches!(&*response.body, Body::Sessions(sessions) if sessions.is_empty()) {
        return Err(Error::new(StatusCode::NOT_FOUND, format!("Session id '{}' not found", call.name)));
    }
    Ok(reply(StatusCode::OK, JSON, encode(call, &response.body)?))
}

impl SessionInput {
    fn into_spec(self) -> Result<SessionSpec, Error> {
        let behavior = match self.behavior.as_str() {
            "" | "release" => Behavior::Release,
            "delete" => Behavior::Delete,
            other => return Err(Error::failed(format!("Invalid Behavior setting '{other}'"))),
        };
        let ttl = if self.ttl.is_empty() { Some(Duration::ZERO) } else { parse_duration(&self.ttl) };
        let ttl = ttl.ok_or_else(|| {
            Error::failed(format!("Session TTL '{}' invalid: expected a duration such as 30s", self.ttl))
        })?;
        let lock_delay = match self.lock_delay {
            None => LOCK_DELAY_DEFAULT,
            // Consul reads numbers below 1,000 as seconds instead of nanoseconds.
            Some(GoDuration(delay)) if delay < Duration::from_micros(1) => delay * 1_000_000_000,
            Some(GoDuration(delay)) => delay,
        };
        let mut checks = match (self.checks, self.node_checks) {
            (None, None) => vec![SERF_HEALTH.to_owned()],
            (old, new) => old.into_iter().chain(new).flatten().collect(),
        };
        checks.extend(self.service_checks.into_iter().map(|check| check.id));
        Ok(SessionSpec {
            name: self.name,
            node: self.node,
            checks,
            ttl: Some(ttl).filter(|ttl| !ttl.is_zero()),
            ttl_text: self.ttl,
            lock_delay,
            behavior,
        })
    }
}

//! `/v1/kv/KEY`.

use hyper::{Method, StatusCode};
use shoal_model::Secret;
use shoal_state::discovery::{Body, Mutation, Query, RequestError};
use shoal_state::kv::{KvError, Op, SessionId, Value, Verb};

use super::session::{UNKNOWN, parse_id};
use crate::call::{Call, Outcome};
use crate::error::Error;
use crate::json;
use crate::reply::{TEXT, boolean, empty, reply, with_index};

pub(super) async fn handle(call: &Call<'_>) -> Outcome {
    let op = match call.method {
        Method::PUT => put(call)?,
        Method::DELETE => delete(call)?,
        _ => return get(call).await,
    };
    match call.write(Mutation::Key(op)).await {
        Ok(_) => Ok(boolean(true)),
        Err(RequestError::Kv(KvError::Condition { .. })) => Ok(boolean(false)),
        Err(error) => Err(error.into()),
    }
}

async fn get(call: &Call<'_>) -> Outcome {
    let params = &call.params;
    let query = if params.has("keys") {
        // Consul also accepts this misspelling.
        let separator = params.first("separator").or_else(|| params.first("seperator"));
        Query::Keys { prefix: call.name.to_owned(), separator: separator.unwrap_or_default().to_owned() }
    } else if params.has("recurse") {
        Query::Tree(call.name.to_owned())
    } else {
        Query::Key(call.require_name("key name")?)
    };
    let is_raw = matches!(query, Query::Key(_)) && params.has("raw");
    let response = call.read(query).await?;
    let not_found = || Ok(with_index(empty(StatusCode::NOT_FOUND), &response));
    match &*response.body {
        // The list of all keys exists even if it is empty.
        Body::Names(names) if names.is_empty() && !call.name.is_empty() => not_found(),
        Body::Names(names) => call.respond(&response, |_, _| call.encode(names)),
        Body::Entries(entries) => match entries.first() {
            None => not_found(),
            Some(entry) if is_raw => Ok(with_index(
                reply(StatusCode::OK, TEXT, call.hold(entry.value.bytes.0.clone())?),
                &response,
            )),
            Some(_) => call.respond(&response, |_, _| {
                call.encode(&entries.iter().map(|entry| json::Entry::new(entry)).collect::<Vec<_>>())
            }),
        },
        _ => Err(Error::unexpected()),
    }
}

fn put(call: &Call<'_>) -> Result<Op, Error> {
    let (key, params) = (call.require_name("key name")?, &call.params);
    params.check_exclusive(&["cas", "acquire", "release"])?;
    let value = Value { bytes: Secret(call.body.to_vec()), flags: params.number("flags")?.unwrap_or(0) };
    let verb = if let Some(index) = params.number("cas")? {
        Verb::Cas(value, index)
    } else if let Some(session) = params.first("acquire") {
        Verb::Lock(value, parse_id(session)?)
    } else if let Some(session) = params.first("release") {
        Verb::Unlock(value, holder(session))
    } else {
        Verb::Set(value)
    };
    Ok(Op { key, verb })
}

/// Parses the ID of a session that is compared with a lock's holder. Consul compares the text, so a
/// malformed ID is not an error. It becomes an ID that holds no lock.
pub(super) fn holder(text: &str) -> SessionId {
    parse_id(text).unwrap_or(UNKNOWN)
}

fn delete(call: &Call<'_>) -> Result<Op, Error> {
    call.params.check_exclusive(&["recurse", "cas"])?;
    if call.params.has("recurse") {
        return Ok(Op { key: call.name.to_owned(), verb: Verb::DeleteTree });
    }
    let key = call.require_name("key name")?;
    Ok(Op { key, verb: call.params.number("cas")?.map_or(Verb::Delete, Verb::DeleteCas) })
}

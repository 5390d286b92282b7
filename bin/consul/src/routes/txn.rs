//! `/v1/txn`.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use shoal_model::Secret;
use shoal_state::discovery::{Body, Mutation, RequestError};
use shoal_state::kv::{OPS_MAX, Op, Value, Verb};

use super::kv::holder;
use super::session::parse_id;
use crate::call::{Call, Outcome};
use crate::error::Error;
use crate::reply::with_leader;
use crate::{input, json};

const WRITE_VERBS: [&str; 7] = ["set", "cas", "lock", "unlock", "delete", "delete-tree", "delete-cas"];

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct OpInput {
    #[serde(rename = "KV")]
    kv: Option<KvInput>,
    node: Option<serde_json::Value>,
    service: Option<serde_json::Value>,
    check: Option<serde_json::Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct KvInput {
    verb: String,
    key: String,
    /// In base64.
    value: String,
    flags: u64,
    index: u64,
    session: String,
}

#[derive(Serialize)]
struct OpResult<'a> {
    #[serde(rename = "KV")]
    kv: json::Entry<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct OpError {
    op_index: usize,
    what: String,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Output<'a> {
    results: Option<Vec<OpResult<'a>>>,
    errors: Option<Vec<OpError>>,
    #[serde(flatten)]
    read: Option<ReadFields>,
}

/// The fields that Consul adds for a transaction without writes.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ReadFields {
    index: u64,
    last_contact: u64,
    known_leader: bool,
    consistency_level: &'static str,
}

pub(super) async fn handle(call: &Call<'_>) -> Outcome {
    let (mut ops, mut failures) = (Vec::new(), Vec::new());
    let inputs = decode(&call.body)?;
    // Invalid operations count as well, so the verbs are not taken from `ops`.
    let is_read = !inputs.iter().any(|input| WRITE_VERBS.contains(&input.verb.as_str()));
    for (at, input) in inputs.into_iter().enumerate() {
        let bytes = BASE64_STANDARD
            .decode(&input.value)
            .map_err(|_| Error::invalid(format!("Failed to parse body: {at}.KV.Value: expected base64")))?;
        match input.into_op(bytes) {
            Ok(op) => ops.push(op),
            Err(problem) => failures.push((at, problem)),
        }
    }
    if !failures.is_empty() {
        return respond(call, is_read, Err(failures));
    }
    match call.write(Mutation::Transaction(ops)).await {
        Ok(response) => {
            let Body::Entries(entries) = &*response.body else { return Err(Error::unexpected()) };
            respond(
                call,
                is_read,
                Ok(entries.iter().map(|entry| OpResult { kv: json::Entry::new(entry) }).collect()),
            )
        }
        Err(RequestError::Kv(error)) if !error.failures().is_empty() => {
            respond(call, is_read, Err(error.failures()))
        }
        Err(error) => Err(error.into()),
    }
}

fn decode(body: &[u8]) -> Result<Vec<KvInput>, Error> {
    let inputs: Vec<OpInput> = input::decode(body)?;
    if inputs.len() > OPS_MAX {
        let message = format!("Transaction contains too many operations ({} > {OPS_MAX})", inputs.len());
        return Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, message));
    }
    if inputs.iter().any(|input| input.node.is_some() || input.service.is_some() || input.check.is_some()) {
        return Err(Error::invalid(
            "Node, Service and Check operations are not supported in transactions: use catalog/register",
        ));
    }
    Ok(inputs.into_iter().filter_map(|input| input.kv).collect())
}

fn respond(
    call: &Call<'_>,
    is_read: bool,
    result: Result<Vec<OpResult<'_>>, Vec<(usize, String)>>,
) -> Outcome {
    let read = is_read.then_some(ReadFields {
        index: 0,
        last_contact: 0,
        known_leader: true,
        consistency_level: "",
    });
    let reply = match result {
        Ok(results) => call.json(StatusCode::OK, &Output { results: Some(results), errors: None, read })?,
        Err(failures) => {
            let errors = failures.into_iter().map(|(op_index, what)| OpError { op_index, what }).collect();
            call.json(StatusCode::CONFLICT, &Output { results: None, errors: Some(errors), read })?
        }
    };
    Ok(if is_read { with_leader(reply, true, Duration::ZERO) } else { reply })
}

impl KvInput {
    fn into_op(self, bytes: Vec<u8>) -> Result<Op, String> {
        let value = Value { bytes: Secret(bytes), flags: self.flags };
        let verb = match self.verb.as_str() {
            "set" => Verb::Set(value),
            "cas" => Verb::Cas(value, self.index),
            "lock" => Verb::Lock(value, parse_id(&self.session).map_err(|error| error.message)?),
            "unlock" => Verb::Unlock(value, holder(&self.session)),
            "get" => Verb::Get,
            "get-tree" => Verb::GetTree,
            "check-index" => Verb::CheckIndex(self.index),
            "check-session" => Verb::CheckSession(holder(&self.session)),
            "check-not-exists" => Verb::CheckNotExists,
            "delete" => Verb::Delete,
            "delete-tree" => Verb::DeleteTree,
            "delete-cas" => Verb::DeleteCas(self.index),
            other => return Err(format!("unknown KV verb {other:?}")),
        };
        if self.key.is_empty() && !matches!(verb, Verb::DeleteTree) {
            return Err("Must provide key".to_owned());
        }
        Ok(Op { key: self.key, verb })
    }
}

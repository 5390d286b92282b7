//! Requests for another datacenter: the operations that may be forwarded, and their responses.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::entries::{accepted_entries, exported_entries, is_name, is_valid_node, public_check, public_node};
use crate::auth::Denied;
use crate::catalog::{CatalogNode, Check};
use crate::kv::{KvError, Op, Verb};
use crate::requests::{Body, Mutation, Operation, Query, RequestError, Response};
use crate::store::State;

/// Maximum number of objects in a peer's response.
const OBJECTS_MAX: usize = 50_000;
/// Maximum estimated memory use of a peer's response, in bytes. Empty tags or checks take far more
/// memory than their size on the wire.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Maximum length of a peer's error message, in characters.
const MESSAGE_CHARS_MAX: usize = 512;
const LAST_CONTACT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Checks that an operation may cross the border of a datacenter. Both ends call this function.
///
/// # Errors
/// Returns a denial that names the unavailable feature.
pub fn check_operation(operation: &Operation) -> Result<(), RequestError> {
    let uses_session = |op: &Op| matches!(op.verb, Verb::Lock(..) | Verb::Unlock(..) | Verb::CheckSession(_));
    let feature = match operation {
        Operation::Read { query, .. } => match query {
            Query::Key(_) | Query::Tree(_) | Query::Keys { .. } => return Ok(()),
            Query::Services { .. } | Query::Service(_) | Query::Checks => return Ok(()),
            Query::Session(_) | Query::Sessions { .. } => "sessions and locks",
            _ => "nodes and the status of the cluster",
        },
        Operation::Write(Mutation::Key(op)) if !uses_session(op) => return Ok(()),
        Operation::Write(Mutation::Transaction(ops)) if !ops.iter().any(uses_session) => return Ok(()),
        Operation::Write(
            Mutation::Key(_)
            | Mutation::Transaction(_)
            | Mutation::SessionCreate(_)
            | Mutation::SessionRenew(_)
            | Mutation::SessionDestroy(_),
        ) => "sessions and locks",
        Operation::Write(_) => "changes to the catalog",
    };
    Err(Denied::Forbidden(format!("{feature} are not available across datacenters")).into())
}

/// Removes internal details from a response that is already filtered by the peer's grants.
#[must_use]
pub fn export_response(state: &State, response: Response) -> Response {
    let body = match &*response.body {
        Body::Service(entries) => Body::Service(exported_entries(state, entries)),
        Body::Checks(checks) => Body::Checks(public_checks(checks)),
        _ => return response,
    };
    Response { body: Arc::new(body), ..response }
}

type NodeChecks = (Arc<CatalogNode>, Vec<Arc<Check>>);

fn public_checks(nodes: &[NodeChecks]) -> Vec<NodeChecks> {
    let public = |(node, checks): &NodeChecks| {
        let valid = checks.iter().filter(|check| is_name(&check.spec.id));
        (public_node(node), valid.map(|check| public_check(check)).collect())
    };
    nodes.iter().filter(|(node, _)| is_valid_node(node)).map(public).collect()
}

/// Validates the result that the peer `datacenter` returned for `operation`.
///
/// # Errors
/// Returns the peer's error with a bounded message, or an error if the response does not match the
/// operation.
pub fn accept_response(
    datacenter: &str,
    operation: &Operation,
    result: Result<Response, RemoteError>,
) -> Result<Response, RequestError> {
    let response = result.map_err(|error| accept_error(datacenter, operation, error))?;
    if response.body.bytes() > RESPONSE_BYTES_MAX {
        let limit = RESPONSE_BYTES_MAX >> 20;
        return Err(RequestError::TooLarge(format!(
            "the response of datacenter {datacenter} exceeds {limit} MiB"
        )));
    }
    Ok(Response {
        index: response.index.max(1),
        has_leader: response.has_leader,
        last_contact: response.last_contact.min(LAST_CONTACT_MAX),
        datacenter: datacenter.to_owned(),
        body: accept_body(operation, response.body).ok_or_else(|| invalid_response(datacenter))?,
    })
}

fn accept_body(operation: &Operation, body: Arc<Body>) -> Option<Arc<Body>> {
    fn all<T>(objects: &[T], is_valid: impl FnMut(&T) -> bool) -> bool {
        objects.len() <= OBJECTS_MAX && objects.iter().all(is_valid)
    }
    let is_valid = match (operation, &*body) {
        (Operation::Read { query, .. }, found) => match (query, found) {
            (Query::Key(key), Body::Entries(entries)) => {
                entries.len() <= 1 && all(entries, |entry| entry.key == *key)
            }
            (Query::Tree(prefix), Body::Entries(entries)) => all(entries, |it| it.key.starts_with(prefix)),
            (Query::Keys { prefix, .. }, Body::Names(keys)) => all(keys, |key| key.starts_with(prefix)),
            (Query::Services { .. }, Body::Services(services)) => {
                services.iter().all(|(name, _)| is_name(name))
                    && services.values().map(|tags| 1 + tags.len()).sum::<usize>() <= OBJECTS_MAX
            }
            (Query::Service(name), Body::Service(entries)) if entries.len() <= OBJECTS_MAX => {
                return Some(Arc::new(Body::Service(accepted_entries(name, entries))));
            }
            (Query::Checks, Body::Checks(nodes)) => {
                let objects: usize = nodes.iter().map(|(_, checks)| checks.len().max(1)).sum();
                return (objects <= OBJECTS_MAX).then(|| Arc::new(Body::Checks(public_checks(nodes))));
            }
            _ => false,
        },
        (Operation::Write(Mutation::Key(_)), Body::None) => true,
        (Operation::Write(Mutation::Transaction(ops)), Body::Entries(entries)) => {
            all(entries, |entry| ops.iter().any(|op| op.covers(&entry.key)))
        }
        _ => false,
    };
    is_valid.then_some(body)
}

/// Returns a peer's message in a form that is safe to print.
#[must_use]
pub fn printable(message: &str) -> String {
    message.chars().filter(|c| !c.is_control()).take(MESSAGE_CHARS_MAX).collect()
}

/// A [`RequestError`] as it is sent between datacenters. Unlike that type, it is not recursive, so a
/// peer cannot exhaust the decoder's stack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RemoteError {
    Invalid(String),
    Denied(String),
    TooLarge(String),
    Quota(String),
    Unavailable(String),
    /// The position and message of each operation whose condition is false.
    Conditions(Vec<(usize, String)>),
}

impl From<RequestError> for RemoteError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Denied(Denied::Forbidden(message)) => Self::Denied(message),
            RequestError::Denied(_) => Self::Denied("the peering was removed".into()),
            RequestError::TooLarge(message) => Self::TooLarge(message),
            RequestError::Quota(message) | RequestError::Kv(KvError::Quota(message)) => Self::Quota(message),
            RequestError::Kv(error) => Self::Conditions(error.failures()),
            RequestError::Unavailable(message) => Self::Unavailable(message),
            error => Self::Invalid(error.to_string()),
        }
    }
}

fn accept_error(datacenter: &str, operation: &Operation, error: RemoteError) -> RequestError {
    let ops = match operation {
        Operation::Write(Mutation::Transaction(ops)) => ops.len(),
        Operation::Write(_) => 1,
        Operation::Read { .. } => 0,
    };
    let text = |message: &str| format!("datacenter {datacenter}: {}", printable(message));
    let condition =
        |(op, message): &(usize, String)| KvError::Condition { op: *op, message: printable(message) };
    match error {
        RemoteError::Invalid(message) => RequestError::Invalid(text(&message)),
        RemoteError::Denied(message) => Denied::Forbidden(text(&message)).into(),
        RemoteError::TooLarge(message) => RequestError::TooLarge(text(&message)),
        RemoteError::Quota(message) => RequestError::Quota(text(&message)),
        RemoteError::Unavailable(message) => RequestError::Unavailable(text(&message)),
        RemoteError::Conditions(failed) => {
            if !(1..=ops).contains(&failed.len()) || failed.iter().any(|(op, _)| *op >= ops) {
                return invalid_response(datacenter);
            }
            match &failed[..] {
                [one] => condition(one).into(),
                several => KvError::Several(several.iter().map(condition).collect()).into(),
            }
        }
    }
}

fn invalid_response(datacenter: &str) -> RequestError {
    RequestError::Unavailable(format!("datacenter {datacenter} sent an invalid response"))
}

//! Sends requests to the cluster's Docker engines, ordered from most to least trusted.
//!
//! Nodes can share an engine, as they do in `shoal demo up`. Such an engine must be asked only once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use hyper::{Method, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use shoal_model::{Node, NodeId};
use shoal_state::store::State;
use tokio::time::Instant;

use super::engines::{self, LIST_TIMEOUT, Reply};
use super::remote;
use crate::context::Context;
use crate::context::engine_facts::{Entry, Facts};
use crate::http::body::ENGINE_BYTES_MAX;
use crate::http::error::HttpError;
use crate::http::path::ApiVersion;
use crate::http::query::Filters;

/// How long the [`Facts`] of an engine are cached.
const FACTS_TTL: Duration = Duration::from_secs(600);
/// Time until an engine that did not respond is asked again.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// Maximum number of JSON values in one engine's response.
const VALUES_MAX: usize = 400_000;
const MESSAGE_CHARS_MAX: usize = 500;
/// Number of times that [`settle`] asks nodes for a report, and the amount by which the pause grows
/// with each attempt.
const SETTLE_ATTEMPTS: u32 = 3;
const SETTLE_PAUSE: Duration = Duration::from_millis(150);

/// A JSON object.
pub(crate) type Object = Map<String, Value>;

fn engine_version(node: &Node) -> &str {
    node.description.as_ref().map_or("", |description| &description.engine.version)
}

async fn refresh(context: &Context, node: &Node) {
    let version = engine_version(node);
    let is_current = |entry: &Entry| entry.version == version && entry.expires_at > Instant::now();
    if node.is_down() || context.server.engine_facts.entries.lock().get(&node.id).is_some_and(is_current) {
        return;
    }
    let get = async |target| parse::<Value>(call(context, node.id, Method::GET, target, LIST_TIMEOUT).await);
    let (facts, ttl) = match tokio::join!(get("/info"), get("/version")) {
        (Ok(info), Ok(versions)) => {
            let identity = format!("{} {} {}", info["ID"], info["Name"], info["DockerRootDir"]);
            let digest = ring::digest::digest(&ring::digest::SHA256, identity.as_bytes());
            let api = |field: &str| ApiVersion::parse(versions[field].as_str()?);
            let fingerprint = info["ID"].is_string().then(|| digest.as_ref().to_vec());
            (Facts { fingerprint, api_max: api("ApiVersion"), api_min: api("MinAPIVersion") }, FACTS_TTL)
        }
        _ => (context.server.engine_facts.get(node.id), RETRY_DELAY),
    };
    let entry = Entry { facts, version: version.to_owned(), expires_at: Instant::now() + ttl };
    context.server.engine_facts.entries.lock().insert(node.id, entry);
}

/// Returns whether two nodes are known to use the same engine.
pub(crate) fn shares_engine(context: &Context, a: NodeId, b: NodeId) -> bool {
    let entries = context.server.engine_facts.entries.lock();
    let fingerprint = |node| entries.get(&node)?.facts.fingerprint.as_ref();
    a == b || fingerprint(a).is_some_and(|first| Some(first) == fingerprint(b))
}

/// Returns those of the `leaving` nodes whose engine this node continues to use. The nodes of a demo
/// share one engine, which keeps their volumes.
pub(crate) async fn nodes_whose_engine_stays(
    context: &Context,
    state: &State,
    leaving: &[NodeId],
) -> BTreeSet<NodeId> {
    // This identifies the engines.
    Fleet::of(context, state).await;

    let own = context.api.local().node_id.filter(|own| !leaving.contains(own));
    leaving.iter().copied().filter(|node| own.is_some_and(|own| shares_engine(context, own, *node))).collect()
}

pub(crate) fn is_manager(node: &Node) -> bool {
    node.manager.is_some()
}

/// Returns a manager whose engine failed to respond to a lookup. It may have the object, so a
/// worker's claim to the name must not be accepted.
pub(crate) fn silent_manager(replies: &[(Arc<Node>, Reply)]) -> Option<&Arc<Node>> {
    let is_silent = |reply: &Reply| !reply.as_ref().is_ok_and(|(status, _)| !status.is_server_error());
    replies.iter().find(|(node, reply)| is_manager(node) && is_silent(reply)).map(|(node, _)| node)
}

/// One node for each engine: this manager, then the other managers, then the workers.
pub(crate) struct Fleet<'a> {
    pub(crate) context: &'a Context,
    pub(crate) state: State,
    pub(crate) nodes: Vec<Arc<Node>>,
}

impl<'a> Fleet<'a> {
    pub(crate) async fn of(context: &'a Context, state: &State) -> Self {
        let own = context.api.local().node_id;
        let mut nodes: Vec<_> = state.nodes().filter(|node| !node.runs_processes()).cloned().collect();
        join_all(nodes.iter().map(|node| refresh(context, node))).await;
        context.server.engine_facts.entries.lock().retain(|id, _| state.node(*id).is_some());
        nodes.sort_by_key(|node| (Some(node.id) != own, node.is_down(), !is_manager(node)));
        let mut seen = BTreeSet::new();
        nodes.retain(|node| {
            context.server.engine_facts.get(node.id).fingerprint.is_none_or(|it| seen.insert(it))
        });
        Self { context, state: state.clone(), nodes }
    }

    /// Builds the fleet from the local copy of the cluster state. The copy may be stale, which is
    /// enough for requests that only concern engines.
    pub(crate) async fn current(context: &'a Context) -> Result<Self, HttpError> {
        Ok(Self::of(context, &context.api.state()?).await)
    }

    /// Returns the engines of the nodes that satisfy `keep`.
    pub(crate) fn only(&self, keep: impl Fn(&Node) -> bool) -> Self {
        let nodes = self.nodes.iter().filter(|node| keep(node)).cloned().collect();
        Self { context: self.context, state: self.state.clone(), nodes }
    }

    /// Returns all nodes that use the engine of `node`.
    pub(crate) fn users_of(&self, node: NodeId) -> impl Iterator<Item = &Arc<Node>> {
        self.state.nodes().filter(move |other| shares_engine(self.context, node, other.id))
    }

    /// Returns whether the engine of `node` passes the `node` filter.
    pub(crate) fn passes(&self, filters: &Filters, node: NodeId) -> bool {
        filters.any("node", |wanted| self.users_of(node).any(|node| is_named(node, wanted)))
    }

    /// Sends a request without a body to all engines concurrently.
    pub(crate) async fn ask(
        &self,
        method: Method,
        target: &str,
        timeout: Duration,
    ) -> Vec<(Arc<Node>, Reply)> {
        engines::gather_from(self.context, &self.state, self.nodes.clone(), method, target, timeout).await
    }

    /// Returns the parsed responses of the engines that respond successfully to a `GET` request.
    pub(crate) async fn get<T: DeserializeOwned>(&self, target: &str) -> Vec<(Arc<Node>, T)> {
        self.get_within(target, LIST_TIMEOUT).await
    }

    /// Like [`Self::get`], with the caller's timeout.
    pub(crate) async fn get_within<T: DeserializeOwned>(
        &self,
        target: &str,
        timeout: Duration,
    ) -> Vec<(Arc<Node>, T)> {
        let replies = self.ask(Method::GET, target, timeout).await;
        replies.into_iter().filter_map(|(node, reply)| Some((node, parse(reply).ok()?))).collect()
    }

    /// Like [`Self::get`], but fails if the local engine rejects the request as invalid.
    pub(crate) async fn list<T: DeserializeOwned>(
        &self,
        target: &str,
    ) -> Result<Vec<(Arc<Node>, T)>, HttpError> {
        let (own, mut lists) = (self.context.api.local().node_id, Vec::new());
        for (node, reply) in self.ask(Method::GET, target, LIST_TIMEOUT).await {
            let is_verdict = Some(node.id) == own && reply.is_ok();
            match parse(reply) {
                Ok(list) => lists.push((node, list)),
                Err(error) if is_verdict => return Err(error),
                Err(_) => {}
            }
        }
        Ok(lists)
    }
}

pub(crate) fn is_named(node: &Node, wanted: &str) -> bool {
    node.name() == wanted || node.hostname() == wanted || node.id.to_string() == wanted
}

/// Sends a request without a body to one engine.
pub(crate) async fn call(
    context: &Context,
    node: NodeId,
    method: Method,
    target: &str,
    timeout: Duration,
) -> Reply {
    let request = engines::request(method, target, Bytes::new())?;
    engines::fetch_within(context, node, request, timeout, ENGINE_BYTES_MAX).await
}

/// Returns the body of a successful response, or else the engine's error.
pub(crate) fn success(reply: Reply) -> Result<Bytes, HttpError> {
    let (status, bytes) = reply?;
    if status.is_success() {
        return Ok(bytes);
    }
    let message = remote::field(&bytes, "message").unwrap_or_else(|_| status.as_str().to_owned());
    let message = message.chars().filter(|it| !it.is_control()).take(MESSAGE_CHARS_MAX).collect();
    Err(HttpError { status: if status.as_u16() < 400 { StatusCode::BAD_GATEWAY } else { status }, message })
}

/// Parses the body of a successful response.
pub(crate) fn parse<T: DeserializeOwned>(reply: Reply) -> Result<T, HttpError> {
    remote::parse(&success(reply)?, VALUES_MAX)
}

/// Removes non-ASCII keys, and keys that differ from one of `fields` only in case. Go clients match
/// keys case-insensitively, so they could otherwise read a value that was not checked.
pub(crate) fn remove_respellings(object: &mut Object, fields: &[&str]) {
    object.retain(|key, _| {
        key.is_ascii() && !fields.iter().any(|field| key != field && key.eq_ignore_ascii_case(field))
    });
}

/// Returns a string field, or an empty string.
pub(crate) fn text<'a>(object: &'a Object, field: &str) -> &'a str {
    object.get(field).and_then(Value::as_str).unwrap_or_default()
}

/// Returns a field that maps strings to strings, such as `Labels`.
pub(crate) fn string_map(object: &Object, field: &str) -> BTreeMap<String, String> {
    let pairs = object.get(field).and_then(Value::as_object).into_iter().flatten();
    pairs.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect()
}

/// The errors of an operation on several engines.
#[derive(Default)]
pub(crate) struct Failures(Vec<HttpError>);

impl Failures {
    pub(crate) fn add(&mut self, node: &Node, error: HttpError) {
        self.0.push(HttpError { message: format!("node {}: {}", node.name(), error.message), ..error });
    }

    /// Fails with the status of the first error, if there is one. `action` completes "failed to".
    pub(crate) fn check(self, action: &str) -> Result<(), HttpError> {
        let Some(first) = self.0.first() else { return Ok(()) };
        let causes: Vec<_> = self.0.iter().take(8).map(|error| error.message.as_str()).collect();
        Err(HttpError { status: first.status, message: format!("failed to {action}: {}", causes.join("; ")) })
    }
}

/// Asks the nodes that `users` returns to report their containers, until it returns none or about
/// half a second has passed. Returns the resulting cluster state.
///
/// A container that was started with `--rm` keeps its record until its node reports the removal.
/// That stale record must not block the removal of the container's network, volume or image.
pub(crate) async fn settle(
    context: &Context,
    users: impl Fn(&State) -> BTreeSet<NodeId>,
) -> Result<State, HttpError> {
    let mut state = context.read().await?.state;
    for attempt in 0..SETTLE_ATTEMPTS {
        let nodes = users(&state);
        if nodes.is_empty() {
            break;
        }
        tokio::time::sleep(SETTLE_PAUSE * attempt).await;
        let reports = join_all(nodes.into_iter().map(|node| context.api.sync_containers(node)));
        let is_late = tokio::time::timeout(LIST_TIMEOUT, reports).await.is_err();
        state = context.api.state()?;
        if is_late {
            break;
        }
    }
    Ok(state)
}

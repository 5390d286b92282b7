//! From an address to its handler. What is not the swarm's goes to the engine.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::{Method, Request};
use shoal_core::model::ContentKind;

use super::body::{self, Answer, BODY_BYTES_MAX, CONTENT_BYTES_MAX};
use super::context::Context;
use super::cross_site::is_foreign_call;
use super::error::HttpError;
use super::handlers::{
    anywhere, containers, contents, events, explain, history, logs, names, networks, nodes, overview, plans,
    ports, prune, schedules, services, swarm, system, tasks, volumes,
};
use super::page;
use super::proxy;
use super::query::{Query, unescape};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ApiVersion {
    major: u16,
    minor: u16,
}

/// The oldest version that is spoken here.
pub(super) const API_MIN: ApiVersion = ApiVersion { major: 1, minor: 24 };
pub(super) const API_MAX: ApiVersion = ApiVersion { major: 1, minor: 56 };

impl ApiVersion {
    pub(super) const fn of(major: u16, minor: u16) -> Self {
        Self { major, minor }
    }

    /// Read `1.41`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (major, minor) = text.split_once('.')?;
        let number = |digits: &str| {
            let plain = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
            plain.then(|| digits.parse::<u16>().unwrap_or(u16::MAX))
        };
        Some(Self { major: number(major)?, minor: number(minor)? })
    }
}

impl fmt::Display for ApiVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

/// Nouns whose addresses are all answered here.
const OURS: [&str; 7] = ["swarm", "nodes", "services", "tasks", "secrets", "configs", "shoal"];

pub(super) async fn answer(context: Arc<Context>, request: Request<Incoming>) -> Answer {
    let (method, path) = (request.method().clone(), request.uri().path().to_owned());
    let answer = dispatch(&context, request).await.unwrap_or_else(|error| {
        context.refusals.count(error.status);
        body::error(&error)
    });
    tracing::debug!(%method, path, status = answer.status().as_u16(), "answered");
    answer
}

/// The version that an address names, and the segments after it.
pub(super) fn split(path: &str) -> Result<(Option<ApiVersion>, Vec<String>), HttpError> {
    let mut segments =
        path.split('/').skip(1).map(|segment| unescape(segment, false)).collect::<Result<Vec<_>, _>>()?;
    let version = segments.first().and_then(|segment| segment.strip_prefix('v')).and_then(ApiVersion::parse);
    if version.is_some() {
        segments.remove(0);
    }
    Ok((version, segments))
}

/// The version that an address names.
pub(super) fn version_of(path: &str) -> Option<ApiVersion> {
    ApiVersion::parse(path.split('/').nth(1)?.strip_prefix('v')?)
}

fn check(version: ApiVersion) -> Result<(), HttpError> {
    if version < API_MIN {
        return Err(HttpError::invalid(format!(
            "client version {version} is too old. Minimum supported API version is {API_MIN}, please upgrade \
             your client to a newer version"
        )));
    }
    if version > API_MAX {
        return Err(HttpError::invalid(format!(
            "client version {version} is too new. Maximum supported API version is {API_MAX}"
        )));
    }
    Ok(())
}

async fn dispatch(context: &Arc<Context>, request: Request<Incoming>) -> Result<Answer, HttpError> {
    let (version, segments) = split(request.uri().path())?;
    version.map_or(Ok(()), check)?;
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
    let method = request.method().clone();
    match (method.as_str(), segments.as_slice()) {
        (_, ["ui", rest @ ..]) => Ok(page::answer(context, request, rest).await),
        ("GET", [] | [""]) if context.is_for_page => Ok(page::see("/ui/")),
        _ if context.is_for_page => {
            Err(HttpError::forbidden("this address shows the page, at /ui/, and does not answer the API"))
        }
        _ if is_foreign_call(request.headers()) => Err(HttpError::forbidden(
            "the page of another site sent this through a browser: it may not use this API",
        )),
        ("GET" | "HEAD", ["_ping"]) => Ok(system::ping(context, &method).await),
        ("GET", ["version"]) => Ok(system::version(context, &whole_path(&request)).await),
        ("GET", ["info"]) => system::info(context, &whole_path(&request)).await,
        ("GET", ["events"]) => events::stream(context, request).await,
        ("GET", ["networks"]) => {
            let query = Query::parse(request.uri().query())?;
            networks::list(context, &whole_path(&request), &query).await
        }
        ("POST", ["networks", "prune"]) => {
            prune::networks(context, &Query::parse(request.uri().query())?).await
        }
        ("POST", ["networks", "create"]) => networks::create(context, request).await,
        ("GET", ["networks", id]) => networks::inspect(context, request, id).await,
        ("DELETE", ["networks", id]) => networks::remove(context, request, id).await,
        ("POST", ["networks", id, "connect"]) => containers::connect(context, request, id).await,
        ("POST", ["networks", id, "disconnect"]) => containers::disconnect(context, request, id).await,
        ("POST", ["containers", "create"]) => containers::create(context, request).await,
        ("POST", ["containers", id, "rename"]) => containers::rename(context, request, id).await,
        (_, ["containers", id, _, ..]) => anywhere::container(context, request, id).await,
        ("DELETE", ["containers", id]) => anywhere::container(context, request, id).await,
        (_, ["exec", id, ..]) => anywhere::exec(context, request, id).await,
        ("GET", ["services", id, "logs"]) => logs::of_service(context, id, &request).await,
        ("GET", ["tasks", id, "logs"]) => logs::of_task(context, id, &request).await,
        ("POST", ["shoal", "v1", "plan"]) => plans::make(context, request).await,
        ("POST", ["shoal", "v1", "apply"]) => plans::apply(context, request).await,
        (_, [noun, ..]) if OURS.contains(noun) => ours(context, request, &segments).await,
        _ => proxy::forward(context, request).await,
    }
}

/// The request's path and query, as they came.
fn whole_path(request: &Request<Incoming>) -> String {
    request.uri().path_and_query().map_or_else(|| "/".to_owned(), ToString::to_string)
}

async fn ours(context: &Context, request: Request<Incoming>, segments: &[&str]) -> Result<Answer, HttpError> {
    let (head, incoming) = request.into_parts();
    let query = Query::parse(head.uri.query())?;
    let most =
        if matches!(segments, ["secrets" | "configs", ..]) { CONTENT_BYTES_MAX } else { BODY_BYTES_MAX };
    let bytes = body::read_within(incoming, most).await?;
    call(context, &head, query, segments, bytes).await
}

/// Answer a request that is planned, not made: `context` is that of a planned cluster.
pub(super) async fn planned(context: &Context, head: &Parts, bytes: Bytes) -> Result<Answer, HttpError> {
    let (version, segments) = split(head.uri.path())?;
    version.map_or(Ok(()), check)?;
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
    match (head.method.as_str(), segments.as_slice()) {
        ("POST", ["networks", "create"]) => networks::create_spanning(context, &bytes).await,
        ("DELETE", ["networks", id]) => {
            let removed = networks::remove_spanning(context, id).await?;
            removed.ok_or_else(|| HttpError::not_found(format!("network {id} not found")))
        }
        (_, ["services" | "nodes" | "tasks" | "secrets" | "configs", ..])
        | ("GET", ["shoal", "v1", "schedules"]) => {
            call(context, head, Query::parse(head.uri.query())?, &segments, bytes).await
        }
        _ => Err(HttpError::invalid(format!(
            "{} {} cannot be planned: changes of services, nodes, networks, secrets and configs can",
            head.method,
            head.uri.path()
        ))),
    }
}

/// Answer a request whose body is there.
async fn call(
    context: &Context,
    head: &Parts,
    query: Query,
    segments: &[&str],
    bytes: Bytes,
) -> Result<Answer, HttpError> {
    match (&head.method, segments) {
        (&Method::GET, ["swarm"]) => swarm::inspect(context).await,
        (&Method::POST, ["swarm", "init"]) => swarm::init(context, &bytes).await,
        (&Method::POST, ["swarm", "join"]) => swarm::join(context, &bytes).await,
        (&Method::POST, ["swarm", "leave"]) => swarm::leave(context, &query).await,
        (&Method::POST, ["swarm", "update"]) => swarm::update(context, &query, &bytes).await,
        (&Method::GET, ["swarm", "unlockkey"]) => swarm::unlock_key(context).await,
        (&Method::POST, ["swarm", "unlock"]) => swarm::unlock(context, &bytes).await,
        (&Method::POST, ["shoal", "v1", "managers"]) => swarm::set_managers(context, &bytes).await,

        (&Method::GET, ["nodes"]) => nodes::list(context, &query).await,
        (&Method::GET, ["nodes", id]) => nodes::inspect(context, id).await,
        (&Method::DELETE, ["nodes", id]) => nodes::remove(context, id, &query).await,
        (&Method::POST, ["nodes", id, "update"]) => nodes::update(context, id, &query, &bytes).await,

        (&Method::GET, ["services"]) => services::list(context, &query).await,
        (&Method::POST, ["services", "create"]) => services::create(context, &head.headers, &bytes).await,
        (&Method::GET, ["services", id]) => services::inspect(context, id, &query).await,
        (&Method::DELETE, ["services", id]) => services::remove(context, id).await,
        (&Method::POST, ["services", id, "update"]) => {
            services::update(context, id, &query, &head.headers, &bytes).await
        }
        (&Method::GET, ["tasks"]) => tasks::list(context, &query).await,
        (&Method::GET, ["tasks", id]) => tasks::inspect(context, id).await,

        (&Method::GET, ["shoal", "v1", "ports"]) => Ok(ports::list(context, &query)),
        (&Method::GET, ["shoal", "v1", "explain"]) => explain::service(context, &query).await,
        (&Method::GET, ["shoal", "v1", "schedules"]) => schedules::list(context, &query).await,
        (&Method::GET, ["shoal", "v1", "history"]) => history::list(context, &query).await,
        (&Method::GET, ["shoal", "v1", "overview"]) => overview::show(context),
        (&Method::GET, ["shoal", "v1", "names"]) => names::list(context, &query).await,

        (&Method::GET, ["shoal", "v1", "volumes"]) => volumes::list(context).await,
        (&Method::GET, ["shoal", "v1", "volumes", name]) => volumes::inspect(context, name).await,
        (&Method::POST, ["shoal", "v1", "volumes", name, "pin"]) => volumes::pin(context, name, &bytes).await,
        (&Method::POST, ["shoal", "v1", "volumes", name, "unpin"]) => volumes::unpin(context, name).await,

        (method, [noun @ ("secrets" | "configs"), rest @ ..]) => {
            let kind = if *noun == "secrets" { ContentKind::Secret } else { ContentKind::Config };
            match (method, rest) {
                (&Method::GET, []) => contents::list(context, kind, &query).await,
                (&Method::POST, ["create"]) => contents::create(context, kind, &bytes).await,
                (&Method::GET, [id]) => contents::inspect(context, kind, id).await,
                (&Method::POST, [id, "update"]) => contents::update(context, kind, id, &query, &bytes).await,
                (&Method::DELETE, [id]) => contents::remove(context, kind, id).await,
                _ => Err(HttpError::no_page()),
            }
        }
        _ => Err(HttpError::no_page()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn versions_are_taken_off_the_path_and_compared_as_numbers() {
        let (version, segments) = split("/v1.41/services/a%2Fb/logs").unwrap();
        assert_eq!(
            (version, segments),
            (ApiVersion::parse("1.41"), vec!["services".to_owned(), "a/b".to_owned(), "logs".to_owned()])
        );
        assert_eq!(split("/volumes").unwrap(), (None, vec!["volumes".to_owned()]));
        assert_eq!(split("/vile/1").unwrap().0, None);
        assert!(ApiVersion::parse("1.9") < ApiVersion::parse("1.24"));
        for text in ["1", "1.", ".1", "1.x", "1.2.3", "+1.4"] {
            assert_eq!(ApiVersion::parse(text), None, "{text}");
        }
    }

    #[test]
    fn too_old_and_too_new_clients_are_told_what_is_spoken() {
        let refusal = |text| check(ApiVersion::parse(text).unwrap()).map_err(|e| e.message);
        assert!(refusal("1.23").unwrap_err().contains("Minimum supported API version is 1.24"));
        assert!(refusal("1.57").unwrap_err().contains("Maximum supported API version is 1.56"));
        assert!(refusal("99999999.1").is_err());
        assert_eq!((refusal("1.24"), refusal("1.56")), (Ok(()), Ok(())));
    }

    proptest! {
        #[test]
        fn splitting_never_panics(path: String) {
            let _ = split(&path);
        }
    }
}

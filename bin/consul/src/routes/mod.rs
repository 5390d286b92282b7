//! Selects the handler for a request.
//!
//! Consul's routes are plain prefixes of the decoded path, and keys and IDs can contain slashes. A
//! table is therefore simpler than a router, and it allocates nothing.

mod agent;
mod catalog;
mod kv;
mod node;
mod session;
mod txn;

use std::net::IpAddr;

use axum::extract::Request;
use bytes::Bytes;
use hyper::body::Body as _;
use hyper::header::HOST;
use hyper::http::uri::Authority;
use hyper::{HeaderMap, Method, StatusCode};
use shoal_api::extension::{discard_body, escape, is_cross_site_call, read_body, unescape};
use shoal_model::NetworkId;
use shoal_state::auth::Credential;
use shoal_state::catalog::Health;
use shoal_state::discovery::Source;
use shoal_state::kv::VALUE_BYTES_MAX;
use tokio::sync::OwnedSemaphorePermit;

use crate::ConsulApi;
use crate::call::{Call, Client, Outcome};
use crate::error::Error;
use crate::params::Params;
use crate::reply::{Reply, TEXT, empty, reply, set_text};

/// Size above which a request body needs a permit.
const SMALL_BODY_BYTES: u64 = 16 << 10;

#[derive(Clone, Copy)]
enum Route {
    Kv,
    Txn,
    Session(session::Route),
    Catalog(catalog::Route),
    Agent(agent::Route),
    Node(node::Route),
}

/// Paths below `/v1/`, with their methods. A path that ends in a slash is a prefix. The first match
/// applies.
const ROUTES: &[(&str, &str, Route)] = {
    use self::{agent::Route as A, catalog::Route as C, node::Route as N, session::Route as S};
    use Route::{Agent, Catalog, Kv, Node, Session, Txn};
    &[
        ("kv/", "GET,PUT,DELETE", Kv),
        ("txn", "PUT", Txn),
        ("health/service/", "GET", Catalog(C::HealthyService)),
        ("health/checks/", "GET", Catalog(C::ServiceChecks)),
        ("health/node/", "GET", Catalog(C::NodeChecks)),
        ("health/state/", "GET", Catalog(C::StateChecks)),
        ("catalog/services", "GET", Catalog(C::Services)),
        ("catalog/service/", "GET", Catalog(C::Service)),
        ("catalog/nodes", "GET", Catalog(C::Nodes)),
        ("catalog/node/", "GET", Catalog(C::Node)),
        ("catalog/node-services/", "GET", Catalog(C::NodeServices)),
        ("catalog/register", "PUT", Catalog(C::Register)),
        ("catalog/deregister", "PUT", Catalog(C::Deregister)),
        ("catalog/datacenters", "GET", Node(N::Datacenters)),
        ("session/create", "PUT", Session(S::Create)),
        ("session/renew/", "PUT", Session(S::Renew)),
        ("session/destroy/", "PUT", Session(S::Destroy)),
        ("session/info/", "GET", Session(S::Info)),
        ("session/node/", "GET", Session(S::Node)),
        ("session/list", "GET", Session(S::List)),
        ("agent/services", "GET", Agent(A::Services)),
        ("agent/service/register", "PUT", Agent(A::RegisterService)),
        ("agent/service/deregister/", "PUT", Agent(A::DeregisterService)),
        ("agent/service/maintenance/", "PUT", Agent(A::ServiceMaintenance)),
        ("agent/service/", "GET", Agent(A::Service)),
        ("agent/checks", "GET", Agent(A::Checks)),
        ("agent/check/register", "PUT", Agent(A::RegisterCheck)),
        ("agent/check/deregister/", "PUT", Agent(A::DeregisterCheck)),
        ("agent/check/pass/", "PUT", Agent(A::SetCheck(Health::Passing))),
        ("agent/check/warn/", "PUT", Agent(A::SetCheck(Health::Warning))),
        ("agent/check/fail/", "PUT", Agent(A::SetCheck(Health::Critical))),
        ("agent/check/update/", "PUT", Agent(A::UpdateCheck)),
        ("agent/maintenance", "PUT", Agent(A::NodeMaintenance)),
        ("agent/health/service/id/", "GET", Agent(A::HealthById)),
        ("agent/health/service/name/", "GET", Agent(A::HealthByName)),
        ("agent/self", "GET", Node(N::Describe)),
        ("agent/members", "GET", Node(N::Members)),
        ("status/leader", "GET", Node(N::Leader)),
        ("status/peers", "GET", Node(N::Peers)),
    ]
};

/// Features that Shoal does not have, with the prefixes of their paths.
const UNSUPPORTED: [(&str, &[&str]); 10] = [
    (
        "Connect is not supported",
        &[
            "connect",
            "agent/connect",
            "catalog/connect",
            "catalog/gateway-",
            "health/connect",
            "health/ingress",
            "discovery-chain",
            "config",
        ],
    ),
    ("events are not supported: watch a key instead", &["event"]),
    ("prepared queries are not supported: use the label shoal.failover", &["query"]),
    ("namespaces and admin partitions are not supported", &["namespace", "partition"]),
    ("snapshots are not supported: back up a manager instead", &["snapshot"]),
    ("the operator API is not supported: use `shoal node`", &["operator"]),
    ("network coordinates are not supported", &["coordinate"]),
    ("the peering API is not supported: use `shoal peer`", &["peering", "exported-services"]),
    ("the internal API is not supported", &["internal"]),
    (
        "agent management is not supported: use `shoal node` and the daemon's logs and metrics",
        &[
            "agent/join",
            "agent/leave",
            "agent/force-leave",
            "agent/reload",
            "agent/token",
            "agent/monitor",
            "agent/metrics",
            "agent/host",
        ],
    ),
];

/// Handles a request on one of the API's own listeners.
pub(crate) async fn handle(api: &ConsulApi, source: Source, request: Request) -> Reply {
    let path = match unescape(request.uri().path(), false) {
        Ok(path) => path,
        Err(error) => return Error::from(error).into_reply(),
    };
    let Some(mut location) = canonical_path(&path) else {
        return dispatch(api, Client::At(source), &path, request).await;
    };
    location.extend(request.uri().query().into_iter().flat_map(|query| ["?", query]));
    let mut reply = empty(StatusCode::MOVED_PERMANENTLY);
    set_text(&mut reply, "location", &location);
    reply
}

/// Returns the path to redirect to if `path` has empty or relative segments, or lacks the slash of
/// its route.
fn canonical_path(path: &str) -> Option<String> {
    if path == "/v1/kv" {
        return Some("/v1/kv/".to_owned());
    }
    if !path.contains("//") && !path.split('/').any(|segment| matches!(segment, "." | "..")) {
        return None;
    }
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            _ => segments.push(escape(segment)),
        }
    }
    segments.extend(path.ends_with('/').then(String::new));
    Some(format!("/{}", segments.join("/")))
}

/// Handles a request for the decoded `path`, which starts with `/v1/`.
pub(crate) async fn dispatch(api: &ConsulApi, client: Client, path: &str, request: Request) -> Reply {
    try_dispatch(api, client, path, request).await.unwrap_or_else(Error::into_reply)
}

async fn try_dispatch(api: &ConsulApi, client: Client, path: &str, request: Request) -> Outcome {
    let (head, body) = request.into_parts();
    // Read the body first, or a client that is still sending would see a broken pipe instead of an
    // error.
    let received = read(api, client, body).await?;
    // A blocking query must not hold a body and its permits for minutes.
    let kept = (head.method != Method::GET).then_some(received);
    let (body, _permits) = kept.unwrap_or_default();
    if is_cross_site_call(&head.headers) {
        return Err(Error::new(StatusCode::FORBIDDEN, "cross-site browser requests are not allowed"));
    }
    if path == "/" {
        // Load balancers and HTTP checks use this path to probe the agent.
        return Ok(reply(StatusCode::OK, TEXT, "Consul Agent"));
    }
    let relative = path.strip_prefix("/v1/").unwrap_or_default();
    let Some((name, methods, route)) = find(relative) else { return unmatched(relative) };
    if !methods.split(',').any(|method| method == head.method) {
        return Ok(other_method(&head.method, methods));
    }
    let params = Params::parse(head.uri.query().unwrap_or_default())?;
    let (credential, source) = client.identify(&params, &head.headers)?;
    if let (Credential::Anonymous, Source::Overlay(network, _)) = (&credential, source)
        && !names_gateway(api, network, &head.headers)
    {
        let message = "invalid Host header: without a token, use the gateway's address or the \
                       network's shoal.consul-host name";
        return Err(Error::new(StatusCode::FORBIDDEN, message));
    }
    let datacenter = params.text("dc").filter(|_| !relative.starts_with("agent/")).map(str::to_owned);
    let mut call =
        Call { api, method: head.method, path, name, params, credential, source, datacenter, body };
    match route {
        Route::Kv => kv::handle(&call).await,
        Route::Txn => txn::handle(&call).await,
        Route::Session(route) => session::handle(&call, route).await,
        Route::Catalog(route) => catalog::handle(&mut call, route).await,
        Route::Agent(route) => agent::handle(&call, route, &head.headers).await,
        Route::Node(route) => node::handle(&call, route).await,
    }
}

/// Returns whether the `Host` header is not a public name. A web page in a container's browser could
/// otherwise point its own name at the gateway (DNS rebinding), and use the network's grants.
fn names_gateway(api: &ConsulApi, network: NetworkId, headers: &HeaderMap) -> bool {
    let Some(header) = headers.get(HOST) else { return true };
    let Ok(authority) = Authority::try_from(header.as_bytes()) else { return false };
    let host = authority.host().trim_matches(['[', ']', '.']);
    let agent = api.agent.borrow();
    let mut names =
        agent.networks.iter().filter(|it| it.id == network).filter_map(|it| it.host_name.as_ref());
    !host.contains('.') || host.parse::<IpAddr>().is_ok() || names.any(|name| name.eq_ignore_ascii_case(host))
}

/// Returns the rest of the path, the allowed methods and the route.
fn find(path: &str) -> Option<(&str, &'static str, Route)> {
    ROUTES.iter().find_map(|&(prefix, methods, route)| {
        let name = path.strip_prefix(prefix).filter(|name| name.is_empty() || prefix.ends_with('/'))?;
        Some((name, methods, route))
    })
}

fn unmatched(path: &str) -> Outcome {
    if path.starts_with("acl/") {
        // Clients recognize this status and these first words.
        let message = "ACL support disabled: manage tokens with `shoal consul-token`";
        return Err(Error::new(StatusCode::UNAUTHORIZED, message));
    }
    match UNSUPPORTED.iter().find(|(_, prefixes)| prefixes.iter().any(|prefix| path.starts_with(prefix))) {
        Some((message, _)) => Err(Error::new(StatusCode::NOT_IMPLEMENTED, *message)),
        None => Ok(empty(StatusCode::NOT_FOUND)),
    }
}

fn other_method(method: &Method, allowed: &str) -> Reply {
    let mut reply = match *method {
        Method::OPTIONS => empty(StatusCode::OK),
        _ => Error::new(StatusCode::METHOD_NOT_ALLOWED, format!("method {method} not allowed")).into_reply(),
    };
    set_text(&mut reply, "allow", &format!("OPTIONS,{allowed}"));
    reply
}

/// Reads a request body. Only administrators are authenticated yet, so other large bodies
/// need a permit.
async fn read(
    api: &ConsulApi,
    client: Client,
    body: axum::body::Body,
) -> Result<(Bytes, Vec<OwnedSemaphorePermit>), Error> {
    let size = body.size_hint();
    if body.is_end_stream() {
        return Ok((Bytes::new(), Vec::new()));
    }
    if size.lower() > VALUE_BYTES_MAX as u64 {
        discard_body(body).await;
        let message =
            format!("Request body({} bytes) too large, max size: {VALUE_BYTES_MAX} bytes", size.lower());
        return Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, message));
    }
    let is_small = size.upper().is_some_and(|bytes| bytes <= SMALL_BODY_BYTES);
    let permits = match client {
        Client::At(source) if !is_small => api.budgets.large_body(source).await,
        _ => Vec::new(),
    };
    let body = read_body(body, VALUE_BYTES_MAX).await?;
    Ok((body, permits))
}

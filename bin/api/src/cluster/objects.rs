//! Routes the cluster endpoint's requests that do not concern one container. Image names contain
//! slashes, so these routes match on path segments.

use std::sync::Arc;

use axum::extract::Request;
use hyper::Uri;
use shoal_model::Node;
use shoal_state::store::State;
use tower::ServiceExt as _;

use super::{build, events, images, networks, system, volumes};
use crate::context::Context;
use crate::context::extract::Ctx;
use crate::handlers::nodes;
use crate::http::body::HttpResponse;
use crate::http::error::HttpError;
use crate::http::path::{ApiVersion, RequestPath, version_of};
use crate::http::query::{Filters, Query, escape, unescape};

/// Handles a request, or passes it to the node endpoint's routes.
pub(super) async fn dispatch(
    context: Ctx,
    path: RequestPath,
    request: Request,
) -> Result<HttpResponse, HttpError> {
    let (context, method) = (&context.0, request.method().clone());
    let target = &Target(request.uri().clone());
    match (method.as_str(), &path.segments()[..]) {
        ("GET" | "HEAD", ["_ping"]) => system::ping(context, &method).await,
        ("GET", ["version"]) => system::version(context, target).await,
        ("GET", ["info"]) => system::info(context, target).await,
        ("GET", ["system", "df"]) => system::disk_usage(context, target).await,
        ("GET", ["events"]) => events::stream(context, target).await,

        ("POST", ["build"]) => build::run(context, target, request).await,
        ("POST", ["grpc"]) => images::tags::forward_session(context, request).await,
        ("GET", ["images", "json"]) => images::list(context, target).await,
        ("GET", ["images", "get"]) => images::save(context, target.all("names"), request).await,
        ("POST", ["images", "create" | "load"]) => images::receive(context, target, request).await,
        ("POST", ["images", "prune"]) => images::removal::prune(context, target).await,
        ("GET", ["images", name @ .., "json" | "history"]) => {
            images::show(context, &name.join("/"), request).await
        }
        ("GET", ["images", name @ .., "get"]) => images::save(context, vec![name.join("/")], request).await,
        ("POST", ["images", name @ .., "push"]) => {
            images::push(context, &name.join("/"), target, request).await
        }
        ("POST", ["images", name @ .., "tag"]) => {
            images::tag(context, &name.join("/"), target, request).await
        }
        ("DELETE", ["images", name @ ..]) => images::removal::remove(context, &name.join("/"), target).await,

        ("GET", ["volumes"]) => volumes::list(context, target).await,
        ("POST", ["volumes", "create"]) => volumes::create(context, request).await,
        ("POST", ["volumes", "prune"]) => volumes::removal::prune(context, target).await,
        ("GET", ["volumes", name @ ..]) => volumes::inspect(context, &name.join("/")).await,
        ("DELETE", ["volumes", name @ ..]) => {
            volumes::removal::remove(context, &name.join("/"), target).await
        }

        ("GET", ["networks"] | ["networks", ""]) => networks::list(context, target).await,
        ("POST", ["networks", "create"]) => networks::create(context, target, request).await,
        ("POST", ["networks", "prune"]) => networks::prune(context, target).await,
        ("GET", ["networks", name @ ..]) => {
            networks::inspect(context, &name.join("/"), target, request).await
        }
        ("DELETE", ["networks", name @ ..]) => networks::remove(context, &name.join("/"), request).await,
        _ => as_node(context, &path, request).await,
    }
}

/// The URI of a client's request, from which the requests to engines are derived.
#[derive(Clone)]
pub(super) struct Target(pub(super) Uri);

impl Target {
    pub(super) fn as_str(&self) -> &str {
        crate::http::path::target(&self.0)
    }

    pub(super) fn query(&self) -> Result<Query, HttpError> {
        Query::parse(self.0.query())
    }

    pub(super) fn filters(&self) -> Result<Filters, HttpError> {
        Filters::parse(self.query()?.get("filters"))
    }

    pub(super) fn version(&self) -> Option<ApiVersion> {
        version_of(self.0.path())
    }

    /// Prefixes `path` with the client's API version.
    pub(super) fn versioned(&self, path: &str) -> String {
        self.version().map_or_else(|| path.to_owned(), |version| format!("/v{version}{path}"))
    }

    fn pairs(&self) -> impl Iterator<Item = (String, String)> {
        let pairs = self.0.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
        pairs.filter_map(|(name, value)| Some((unescape(name, true).ok()?, unescape(value, true).ok()?)))
    }

    /// Returns all values of a repeated parameter, except empty ones.
    pub(super) fn all(&self, wanted: &str) -> Vec<String> {
        self.pairs().filter(|(name, value)| name == wanted && !value.is_empty()).map(|pair| pair.1).collect()
    }

    /// Returns the path and query with some parameters replaced. An empty value removes one.
    pub(super) fn with(&self, changes: &[(&str, &str)]) -> String {
        let kept = self.pairs().filter(|(name, _)| changes.iter().all(|change| change.0 != name));
        let added = changes.iter().filter(|(_, value)| !value.is_empty());
        let pairs = kept.chain(added.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
        let pairs: Vec<_> =
            pairs.map(|(name, value)| format!("{}={}", escape(&name), escape(&value))).collect();
        format!("{}?{}", self.0.path(), pairs.join("&"))
    }
}

/// Replaces the path and query of a request.
pub(super) fn retarget(request: &mut Request, target: &str) -> Result<(), HttpError> {
    *request.uri_mut() = target.parse().map_err(|_| HttpError::invalid("invalid request path"))?;
    Ok(())
}

/// Splits a volume or network name of the form `NODE/NAME`.
///
/// # Errors
/// 404 if the node does not exist.
pub(super) fn split_node<'a>(
    context: &Context,
    state: &State,
    name: &'a str,
) -> Result<(Option<Arc<Node>>, &'a str), HttpError> {
    match name.split_once('/') {
        Some((node, name)) => Ok((Some(nodes::resolve(context, state, node)?), name)),
        None => Ok((None, name)),
    }
}

/// Handles a request of the cluster endpoint as the node endpoint does.
async fn as_node(
    context: &Context,
    path: &RequestPath,
    mut request: Request,
) -> Result<HttpResponse, HttpError> {
    let original = std::mem::replace(request.uri_mut(), path.routing_uri()?);
    request.extensions_mut().insert(axum::extract::OriginalUri(original));
    let Ok(response) = context.server.routers.node.clone().oneshot(request).await;
    Ok(response)
}

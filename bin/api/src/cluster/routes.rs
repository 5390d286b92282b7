//! The routes of the cluster endpoint. Swarm and Shoal paths are handled as on the node endpoint.

use axum::extract::Request;

use super::{containers, objects};
use crate::context::extract::Ctx;
use crate::http::body::HttpResponse;
use crate::http::error::HttpError;
use crate::http::path::RequestPath;
use crate::http::routes::Routes;

/// The allowed first segments of engine paths that are not about containers. An unknown path is not
/// forwarded, because the engine also reads `/v1.41.0/containers/create` or `/containers%2Fcreate`
/// as a create request, which would then skip the host access policy.
const OTHER_ROOTS: &str =
    "_ping auth build distribution events grpc images info networks plugins session system version volumes";

/// Returns the routes that differ from those of the node endpoint.
pub(crate) fn all() -> Routes {
    Routes::new(dispatch)
}

/// Matches segments instead of route patterns, because a name such as `NODE/NAME` contains slashes.
async fn dispatch(context: Ctx, path: RequestPath, request: Request) -> Result<HttpResponse, HttpError> {
    match (request.method().as_str(), &path.segments()[..]) {
        (_, ["containers", ..]) => containers::dispatch(&context, &path, request).await,
        (_, ["exec", _, ..]) => containers::exec(&context, &path, request).await,
        ("POST", ["commit"]) => containers::commit(&context, &path, request).await,
        ("POST", ["networks", name @ .., action @ ("connect" | "disconnect")]) => {
            Box::pin(containers::connection(&context, &path, request, &name.join("/"), action)).await
        }
        (_, [first, ..]) if OTHER_ROOTS.split(' ').any(|root| root == *first) => {
            objects::dispatch(context, path.clone(), request).await
        }
        _ => Err(HttpError::no_route()),
    }
}

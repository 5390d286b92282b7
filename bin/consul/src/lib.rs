//! Consul's HTTP API for the catalog, health checks, the key-value store and sessions.
//!
//! This package only translates. Each HTTP request becomes a [`shoal_state::discovery::Request`],
//! which a manager authorizes and evaluates behind the
//! [`Discovery`](shoal_actors::discovery::Discovery) trait. Status codes, headers and JSON are
//! those of Consul 1.7.3. Unsupported features cause an error that names them.
//!
//! [`serve`] runs the API's own listeners, and [`ConsulApi::router`] mounts it in the Docker API.
//!
//! # Layers
//!
//! A module imports only from its own layer, without cycles, and from the layers before it:
//!
//! 1. `reply` and `error` build responses.
//! 2. `params`, `input`, `registration`, `filter` and `json` convert requests and results.
//! 3. `api` holds the shared state, with its `cache` and `budget`, and `call` is one request.
//! 4. `routes` has the handlers, and `server` the listeners.

#![forbid(unsafe_code)]

mod api;
mod budget;
mod cache;
mod call;
mod error;
mod filter;
mod input;
mod json;
mod params;
mod registration;
mod reply;
mod routes;
mod server;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use axum::routing::any;
use axum::{Extension, Router};
use shoal_api::extension::{Context, Permission, RequestPath, WriteLimit};

pub use self::api::ConsulApi;
use self::call::Client;
use self::error::Error;
pub use self::server::{HostListener, serve};

impl ConsulApi {
    /// Returns the routes for [`shoal_api::ServeOptions::extensions`]. They serve `/v1/kv/KEY` as
    /// `/shoal/v1/consul/v1/kv/KEY`, and so on, with the rights of the API's client. They work only
    /// on managers, and also while the Consul API is turned off.
    pub fn router(self: &Arc<Self>) -> Router {
        let api = Arc::clone(self);
        let handler = move |context: Extension<Arc<Context>>, path: RequestPath, request: Request| {
            let api = Arc::clone(&api);
            async move {
                if let Err(error) = context.api.state() {
                    return Error::from(shoal_api::extension::HttpError::from(error)).into_reply();
                }
                let path = format!("/{}", path.segments().get(3..).unwrap_or_default().join("/"));
                let client = match context.user() {
                    _ if context.allows(Permission::Administer) => Client::Administrator,
                    Some(user) => Client::User(user.token),
                    None => return StatusCode::UNAUTHORIZED.into_response(),
                };
                let mut reply = routes::dispatch(&api, client, &path, request).await;
                reply.extensions_mut().insert(WriteLimit(server::WRITE_TIMEOUT));
                reply
            }
        };
        Router::new().route("/shoal/v1/consul/{*path}", any(handler))
    }
}

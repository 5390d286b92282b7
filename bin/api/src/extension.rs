//! The interface for routes that are defined outside this package, such as the dashboard's and
//! the Consul API's.
//!
//! Routes in [`ServeOptions::extensions`](crate::ServeOptions::extensions) run behind the same
//! path decoding and authorization as the API. Every role may use the routes under `/ui`, so these
//! must make their changes and read confidential values through [`Context::call`]. They must reject cross-site requests themselves, with
//! [`is_same_origin_form`]. Handlers can extract `Extension<Arc<Context>>`, [`RequestPath`] and [`Query`].
//!
//! ```
//! use std::sync::Arc;
//!
//! use axum::{Extension, Router, routing::get};
//! use shoal_api::ServeOptions;
//! use shoal_api::extension::{Context, HttpError};
//!
//! async fn count(context: Extension<Arc<Context>>) -> Result<String, HttpError> {
//!     Ok(context.api.state()?.services().len().to_string())
//! }
//!
//! let extensions = Router::new().route("/ui/count", get(count));
//! let options = ServeOptions { extensions, ..ServeOptions::default() };
//! ```

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use hyper::header::CONTENT_TYPE;
use hyper::{Method, Request};
use serde::de::DeserializeOwned;
use serde_json::Value;
use shoal_api_types::ServiceUpdated;
use shoal_api_types::v1::ErrorResponse;
pub use shoal_model::labels::{STACK_LABEL, stack_of};
use shoal_model::{Node, Service, ServiceSpec};
pub use shoal_state::auth::{HIDDEN, Permission, Role, User};
use shoal_state::store::State;
use tower::ServiceExt as _;

use crate::access::redact;
pub use crate::clock::now;
pub use crate::context::Context;
use crate::convert::{NodeView, node_json, service_json, written_spec_json};
pub use crate::engine::proxy::{EngineOf, send_to};
pub use crate::engine::remote::read_field;
pub use crate::handlers::history::{object as history_object, subject as history_subject};
pub use crate::handlers::log_search::{last_lines, search as search_logs};
pub use crate::handlers::nodes::resolve as resolve_node;
pub use crate::handlers::services::resolve as resolve_service;
pub use crate::handlers::tasks::resolve as resolve_task;
pub use crate::http::body::{
    Buffered, discard as discard_body, queued as streaming_body, read_within as read_body,
};
pub use crate::http::cross_site::{is_cross_site_call, is_same_origin_form};
pub use crate::http::decode::{decode, is_neutral};
pub use crate::http::error::HttpError;
pub use crate::http::path::RequestPath;
pub use crate::http::query::{Query, escape, unescape};
pub use crate::http::unread::UnreadBudget;
pub use crate::http::write_timeout::{WriteLimit, WriteTimeout};
use crate::route::authorize::InProcess;

/// Maximum size of a response that [`Context::call`] decodes.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

impl Context {
    /// Sends a request to the node endpoint's API as this client. It is authorized, redacted and
    /// audited like a request from the network.
    pub async fn send(&self, mut request: Request<Body>) -> Response {
        request.extensions_mut().insert(Arc::new(self.with_full_access()));
        request.extensions_mut().insert(InProcess);
        let Ok(response) = self.server.routers.api.clone().oneshot(request).await;
        response
    }

    /// Like [`Self::send`], with JSON in both directions. An empty response decodes as `null`.
    ///
    /// # Errors
    /// The status and message of the response, or 500 if it cannot be decoded.
    pub async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, HttpError> {
        let body = body.map_or_else(Body::empty, |body| body.to_string().into());
        let request =
            Request::builder().method(method).uri(path).header(CONTENT_TYPE, "application/json").body(body);
        let request = request.map_err(|error| HttpError::invalid(format!("invalid request: {error}")))?;
        let response = self.send(request).await;
        let status = response.status();
        let bytes = crate::http::body::collect(response.into_body(), RESPONSE_BYTES_MAX).await?;
        if !status.is_success() {
            let message = serde_json::from_slice(&bytes).map_or_else(
                |_| String::from_utf8_lossy(&bytes).trim().to_owned(),
                |it: ErrorResponse| it.message,
            );
            return Err(HttpError { status, message });
        }
        let json = if bytes.trim_ascii().is_empty() { b"null" } else { &bytes[..] };
        serde_json::from_slice(json)
            .map_err(|error| HttpError::internal(format!("failed to decode a response: {error}")))
    }

    /// Returns a spec in Docker's JSON format, without the values that the client may not see.
    #[must_use]
    pub fn visible_spec(&self, spec: &ServiceSpec) -> Value {
        let mut json = written_spec_json(spec);
        if redact::is_needed(self) {
            let state = self.api.state().unwrap_or_default();
            crate::convert::redact::service_spec(&mut json, state.service_named(&spec.name));
        }
        serde_json::to_value(json).unwrap_or_default()
    }

    /// Reads the state with linearizable consistency if possible, and otherwise the local copy.
    ///
    /// # Errors
    /// 503 if this node is not a manager.
    pub async fn read_state(&self) -> Result<State, HttpError> {
        Ok(self.read().await?.state)
    }

    /// Applies `edit` to a service's spec in Docker's JSON format, and submits the result like
    /// `POST /services/{id}/update?{options}`. Returns the warnings.
    ///
    /// # Errors
    /// Same as that endpoint.
    pub async fn update_service(
        &self,
        state: &State,
        service: &Service,
        options: &str,
        edit: impl FnOnce(&mut Value),
    ) -> Result<Vec<String>, HttpError> {
        let spec = edited_spec(&service_json(service, state, None), edit)?;
        let path = format!("/services/{}/update?version={}&{options}", service.id, service.meta.spec_version);
        let updated: ServiceUpdated = self.call(Method::POST, &path, Some(&spec)).await?;
        Ok(updated.warnings.unwrap_or_default())
    }

    /// Removes a service like `DELETE /services/{id}`.
    ///
    /// # Errors
    /// Same as that endpoint.
    pub async fn remove_service(&self, service: &Service) -> Result<(), HttpError> {
        self.call::<Value>(Method::DELETE, &format!("/services/{}", service.id), None).await.map(drop)
    }

    /// Applies `edit` to a node's spec in Docker's JSON format, and submits the result like
    /// `POST /nodes/{id}/update`.
    ///
    /// # Errors
    /// Same as that endpoint.
    pub async fn update_node(&self, node: &Node, edit: impl FnOnce(&mut Value)) -> Result<(), HttpError> {
        let spec = edited_spec(&node_json(node, &NodeView::default()), edit)?;
        let path = format!("/nodes/{}/update?version={}", node.id, node.meta.spec_version);
        self.call::<Value>(Method::POST, &path, Some(&spec)).await.map(drop)
    }
}

/// Returns the `Spec` field of `object`, after applying `edit`.
fn edited_spec(object: &impl serde::Serialize, edit: impl FnOnce(&mut Value)) -> Result<Value, HttpError> {
    let mut object = serde_json::to_value(object).map_err(|error| HttpError::internal(error.to_string()))?;
    edit(&mut object["Spec"]);
    Ok(object["Spec"].take())
}

//! The interface for routes that are defined outside this package, such as the dashboard's and
//! the Consul API's.
//!
//! Routes in [`ServeOptions::extensions`](crate::ServeOptions::extensions) run behind the same
//! path decoding and access checks as the API. They must reject cross-site requests themselves, with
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

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::HeaderMap;
use serde_json::Value;
use shoal_api_types::ServiceUpdated;
use shoal_core::model::{Node, Service, Timestamp};
use shoal_core::store::State;

pub use crate::body::{discard as discard_body, queued as streaming_body, read_within as read_body};
pub use crate::clock::now;
pub use crate::context::Context;
use crate::convert::{NodeView, node_json, service_json};
pub use crate::cross_site::{is_cross_site_call, is_same_origin_form};
pub use crate::decode::{decode, is_neutral};
pub use crate::error::HttpError;
pub use crate::handlers::history::{object as history_object, subject as history_subject};
pub use crate::handlers::logs::follow as follow_logs;
pub use crate::handlers::nodes::resolve as resolve_node;
pub use crate::handlers::services::resolve as resolve_service;
pub use crate::handlers::tasks::resolve as resolve_task;
use crate::handlers::{nodes, services};
pub use crate::proxy::{EngineOf, send_to};
pub use crate::query::{Query, escape, unescape};
pub use crate::remote::read_field;
pub use crate::route::RequestPath;
pub use crate::write_timeout::{WriteLimit, WriteTimeout};

impl Context {
    /// Resolves when the server stops.
    pub async fn stopped(&self) {
        crate::server::stopped(&mut self.stop.clone()).await;
    }

    /// Reads the state with linearizable consistency if possible, and otherwise the local copy.
    ///
    /// # Errors
    /// 503 if this node is not a manager.
    pub async fn read_state(&self) -> Result<State, HttpError> {
        Ok(self.read().await?.state)
    }

    /// Starts recording cluster events, if this node is a manager and does not record them yet.
    pub fn record_events(&self) {
        self.journal.attach(&self.api);
    }

    /// Returns the time and the Docker-format JSON of each event that was recorded since `since`.
    pub fn events_since(&self, since: Timestamp) -> Vec<(Timestamp, Bytes)> {
        let (entries, _) = self.journal.read(Some(since));
        entries.iter().map(|entry| (entry.at, entry.line.clone())).collect()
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
        let query = Query::parse(Some(&format!("version={}&{options}", service.meta.spec_version)))?;
        let response =
            services::update(self, &service.id.to_string(), &query, &HeaderMap::new(), spec.as_bytes())
                .await?;
        let body =
            response.into_body().collect().await.map_err(|error| HttpError::internal(error.to_string()))?;
        let updated: ServiceUpdated = serde_json::from_slice(&body.to_bytes()).unwrap_or_default();
        Ok(updated.warnings.unwrap_or_default())
    }

    /// Removes a service like `DELETE /services/{id}`.
    ///
    /// # Errors
    /// Same as that endpoint.
    pub async fn remove_service(&self, service: &Service) -> Result<(), HttpError> {
        services::remove(self, &service.id.to_string()).await.map(drop)
    }

    /// Applies `edit` to a node's spec in Docker's JSON format, and submits the result like
    /// `POST /nodes/{id}/update`.
    ///
    /// # Errors
    /// Same as that endpoint.
    pub async fn update_node(&self, node: &Node, edit: impl FnOnce(&mut Value)) -> Result<(), HttpError> {
        let spec = edited_spec(&node_json(node, &NodeView::default()), edit)?;
        let query = Query::parse(Some(&format!("version={}", node.meta.spec_version)))?;
        nodes::update(self, &node.id.to_string(), &query, spec.as_bytes()).await.map(drop)
    }
}

/// Returns the `Spec` field of `object` as JSON text, after applying `edit`.
fn edited_spec(object: &impl serde::Serialize, edit: impl FnOnce(&mut Value)) -> Result<String, HttpError> {
    let mut object = serde_json::to_value(object).map_err(|error| HttpError::internal(error.to_string()))?;
    edit(&mut object["Spec"]);
    Ok(object["Spec"].to_string())
}

//! Dry-run mode of the client. The node responds to each request as if it had been applied, but
//! changes nothing. Commands can therefore be planned by running their normal code.

use bytes::Bytes;
use hyper::{Method, StatusCode};
use serde_json::Value;
use shoal_api_types::v1::operations::{CreatePlan, ListSchedules};
use shoal_api_types::v1::{
    CallResponse, Encoded, Operation as _, Plan, PlanRequest, PlanResponse, PlannedCall,
};
use shoal_stack::api::http_method;
use tokio::sync::Mutex;

use crate::client::{ApiResponse, Client, json_bytes};
use crate::error::{ClientError, rejected};

/// Path prefixes whose reads can be affected by planned changes. Other reads bypass the dry run.
const PLANNED_PATH_PREFIXES: [&str; 6] =
    ["/services", "/nodes", "/tasks", "/secrets", "/configs", ListSchedules::DECLARATION.path];

fn request(calls: Vec<PlannedCall>) -> PlanRequest {
    PlanRequest { calls: Some(calls), ..PlanRequest::default() }
}

fn call(method: &Method, path: &str, headers: &[(&str, String)], body: Value) -> PlannedCall {
    let auth = headers.iter().find(|(name, _)| *name == "x-registry-auth");
    PlannedCall {
        method: Some(method.to_string()),
        path: Some(path.to_owned()),
        registry_auth: auth.map(|(_, auth)| auth.clone()),
        body: Some(body),
    }
}

#[derive(Debug)]
pub(crate) struct Planning {
    /// Seed for object IDs, so that the node assigns the same IDs each time it replays the calls.
    seed: u64,
    /// The write requests so far.
    calls: Mutex<Vec<PlannedCall>>,
}

impl Planning {
    pub(crate) fn new(seed: u64) -> Self {
        Self { seed, calls: Mutex::default() }
    }

    pub(crate) async fn send(
        &self,
        client: &Client,
        method: Method,
        path: &str,
        headers: &[(&str, String)],
        body: Bytes,
    ) -> Result<ApiResponse, ClientError> {
        let mut calls = self.calls.lock().await;
        let is_read = method == Method::GET;
        let is_affected = !calls.is_empty() && PLANNED_PATH_PREFIXES.iter().any(|it| path.starts_with(it));
        // A command's own dry run changes nothing, so it is not a part of the plan.
        if is_read && !is_affected || path.starts_with(CreatePlan::DECLARATION.path) {
            drop(calls);
            return client.send_direct(method, path, headers, body).await;
        }
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        calls.push(call(&method, path, headers, body));
        let response = self
            .post_plan(client, CreatePlan { request: request(calls.clone()), ..CreatePlan::default() })
            .await;
        let response = response.and_then(|plan_response| last_response(&plan_response));
        if is_read || response.is_err() {
            calls.pop();
        }
        response
    }

    /// Returns the predicted outcome of the recorded calls or of a saved `plan`, assuming that the
    /// nodes in `lost` fail.
    pub(crate) async fn predict(
        &self,
        client: &Client,
        lost: &[String],
        plan: Option<Plan>,
    ) -> Result<PlanResponse, ClientError> {
        let calls = self.calls.lock().await;
        let body = PlanRequest { lost: Some(lost.to_vec()), plan, ..request(calls.clone()) };
        let plan_response =
            self.post_plan(client, CreatePlan { forecast: true, validate: false, request: body }).await?;
        // Check the responses again: the cluster may have changed since each call was first
        // planned.
        plan_response.responses.iter().map(parse_response).collect::<Result<Vec<_>, _>>()?;
        Ok(plan_response)
    }

    async fn post_plan(&self, client: &Client, mut plan: CreatePlan) -> Result<PlanResponse, ClientError> {
        plan.request.seed = Some(self.seed);

        let Encoded { method, target, headers, body } = plan.encode();
        let response = client.send_direct(http_method(method), &target, &headers, json_bytes(&body)).await?;
        client.json(&response)
    }
}

fn last_response(plan_response: &PlanResponse) -> Result<ApiResponse, ClientError> {
    plan_response.responses.last().map_or_else(|| Ok(ApiResponse { body: Bytes::new() }), parse_response)
}

fn parse_response(response: &CallResponse) -> Result<ApiResponse, ClientError> {
    let body = json_bytes(&response.body);
    match StatusCode::from_u16(response.status).ok() {
        Some(status) if status.is_success() => Ok(ApiResponse { body }),
        status => Err(rejected(status.unwrap_or_default(), &body)),
    }
}

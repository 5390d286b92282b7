//! Requests to a node's API, and their dry runs.

use std::ops::Deref;

use async_trait::async_trait;
use hyper::{Method, StatusCode};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use shoal_api_types::v1::operations::CreatePlan;
pub use shoal_api_types::v1::percent_encode as encode;
use shoal_api_types::v1::{self, CallResponse, Encoded, Operation, PlanRequest, PlanResponse, PlannedCall};

use crate::{Error, Result};

/// Connects this package to a cluster and to the user.
#[async_trait]
pub trait Transport: Sync {
    /// Sends a request and returns the JSON of the response, which is null for an empty body. An
    /// error status is an [`Error::Rejected`].
    async fn request(&self, request: &Request) -> Result<Value>;

    /// Reports a problem that does not stop the operation.
    fn warn(&self, warning: String);

    /// Runs work that can take seconds. A server moves it off its event threads.
    async fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
}

/// Returns the result of [`Transport::run_blocking`].
pub(crate) async fn compute<T: Send + 'static>(
    api: &dyn Transport,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    let (sender, result) = std::sync::mpsc::sync_channel(1);
    api.run_blocking(Box::new(move || drop(sender.send(work())))).await;

    result.try_recv().map_err(|_| Error::Failed("failed to process the stack's files".to_owned()))
}

/// An API request. A write request can be checked with [`dry_run`] before it is sent.
#[derive(Clone)]
pub struct Request {
    pub method: Method,
    pub path: String,
    /// Null for a request without a body.
    pub body: Value,
}

impl Request {
    /// Returns the request for one of Shoal's operations, which must not have header parameters.
    pub fn of(operation: &impl Operation<Upload = ()>) -> Self {
        let Encoded { method, target, body, .. } = operation.encode();
        Self { method: http_method(method), path: target, body }
    }

    pub fn post(path: impl Into<String>, body: Value) -> Self {
        Self { method: Method::POST, path: path.into(), body }
    }

    pub fn get(path: impl Into<String>) -> Self {
        Self { method: Method::GET, ..Self::post(path, Value::Null) }
    }

    pub fn delete(path: impl Into<String>) -> Self {
        Self { method: Method::DELETE, ..Self::post(path, Value::Null) }
    }

    pub async fn send(&self, api: &dyn Transport) -> Result<Value> {
        api.request(self).await
    }

    /// Converts the request into a call of a dry run.
    pub fn planned(&self) -> PlannedCall {
        PlannedCall {
            method: Some(self.method.to_string()),
            path: Some(self.path.clone()),
            registry_auth: None,
            body: Some(self.body.clone()),
        }
    }
}

/// Converts the method of an operation.
pub fn http_method(method: v1::Method) -> Method {
    match method {
        v1::Method::Get => Method::GET,
        v1::Method::Post => Method::POST,
        v1::Method::Put => Method::PUT,
        v1::Method::Delete => Method::DELETE,
    }
}

/// Calls one of Shoal's operations.
pub async fn call<O>(api: &dyn Transport, operation: O) -> Result<O::Response>
where
    O: Operation<Upload = (), Response: DeserializeOwned>,
{
    decode(&Request::of(&operation).send(api).await?)
}

/// Fetches an object.
pub async fn get<T: DeserializeOwned>(api: &dyn Transport, path: &str) -> Result<T> {
    decode(&Request::get(path).send(api).await?)
}

/// Fetches a list. Docker may encode an empty list as `null`.
pub async fn get_list<T: DeserializeOwned>(api: &dyn Transport, path: &str) -> Result<Vec<T>> {
    Ok(get::<Option<Vec<T>>>(api, path).await?.unwrap_or_default())
}

/// Decodes a response body or a specification.
pub fn decode<T: DeserializeOwned>(json: &Value) -> Result<T> {
    T::deserialize(json).map_err(|error| Error::Failed(format!("failed to decode an API object: {error}")))
}

/// Returns the response that each request would get if they were sent in order, without changing
/// anything. With the same `seed`, the same requests create objects with the same IDs.
pub async fn dry_run(api: &dyn Transport, seed: u64, requests: &[Request]) -> Result<Vec<Result<Value>>> {
    let plan =
        call(api, CreatePlan { validate: true, forecast: false, request: plan_request(seed, requests) })
            .await?;
    Ok(plan.responses.into_iter().map(outcome).collect())
}

/// Predicts the effects of a request, and returns a plan that applies it. The caller checks the
/// request's response.
pub(crate) async fn forecast(api: &dyn Transport, request: Request) -> Result<PlanResponse> {
    let request = plan_request(rand::random(), &[request]);
    call(api, CreatePlan { validate: false, forecast: true, request }).await
}

fn plan_request(seed: u64, requests: &[Request]) -> PlanRequest {
    let calls = requests.iter().map(Request::planned).collect();
    PlanRequest { seed: Some(seed), calls: Some(calls), ..PlanRequest::default() }
}

pub(crate) fn outcome(CallResponse { status, body }: CallResponse) -> Result<Value> {
    if StatusCode::from_u16(status).is_ok_and(|status| status.is_success()) {
        return Ok(body);
    }
    let message = body["message"].as_str().map(|message| plain(message).to_owned());
    Err(Error::Rejected { status, message: message.unwrap_or_else(|| format!("the node returned {status}")) })
}

/// Returns the warnings in the response to a write request. Omits those that are only there for
/// the Docker CLI: the time of a scheduled job's first run, and the expiry of the credentials.
pub fn warnings(response: &Value) -> impl Iterator<Item = String> + use<> {
    let all = decode::<shoal_api_types::ServiceUpdated>(response).unwrap_or_default().warnings;
    let for_docker = ["the first run is due", "the credentials of user"];
    all.into_iter()
        .flatten()
        .filter(move |warning| !for_docker.iter().any(|it| warning.starts_with(it)))
        .map(|warning| shoal_api_types::terms::reword(&warning))
}

/// Strips the gRPC prefix that the API adds to error messages for Docker clients.
pub fn plain(message: &str) -> &str {
    message
        .strip_prefix("rpc error: code = ")
        .and_then(|rest| Some(rest.split_once(" desc = ")?.1))
        .unwrap_or(message)
}

/// Builds Docker's `filters=` query parameter from filter names and their values.
pub fn filters(pairs: &[(&str, &[&str])]) -> String {
    let map: serde_json::Map<String, Value> =
        pairs.iter().map(|(k, v)| ((*k).to_owned(), Value::from(v.to_vec()))).collect();
    format!("filters={}", encode(&Value::Object(map).to_string()))
}

/// An API object together with the JSON that it was decoded from.
///
/// The JSON includes fields that this version does not know. JSON output and updates use
/// it, so that those fields are preserved.
#[derive(Debug, Clone)]
pub struct WithJson<T> {
    object: T,
    json: Value,
}

impl<T> WithJson<T> {
    /// Returns the JSON of the object's specification.
    pub fn spec_json(&self) -> &Value {
        &self.json["Spec"]
    }
}

impl<T> Deref for WithJson<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.object
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for WithJson<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Value::deserialize(deserializer)?;
        Ok(Self { object: T::deserialize(&json).map_err(D::Error::custom)?, json })
    }
}

impl<T> Serialize for WithJson<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.json.serialize(serializer)
    }
}

/// Discards the JSON of the objects.
pub fn without_json<T>(objects: Vec<WithJson<T>>) -> Vec<T> {
    objects.into_iter().map(|it| it.object).collect()
}

//! Calls Shoal's own operations. Each generic method only converts its types, and leaves the work
//! to a method that is compiled once.

use std::io::Read;

use bytes::Bytes;
use hyper::Method;
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use serde_json::Value;
use shoal_api_types::v1::{Binary, Encoded, Lines, Operation, Streamed, Tunnel};
use shoal_stack::api::{WithJson, http_method};

use super::{ApiResponse, Client, json_bytes};
use crate::error::{ClientError, Outcome};

impl Client {
    /// Calls an operation and decodes its response.
    pub(crate) async fn call<O>(&self, operation: O) -> Outcome<O::Response>
    where
        O: Operation<Upload = (), Response: DeserializeOwned>,
    {
        self.call_as(operation.encode()).await
    }

    /// Returns the response as the node has sent it, with the fields that this version does not
    /// know.
    pub(crate) async fn call_json(&self, operation: impl Operation<Upload = ()>) -> Outcome<Value> {
        self.call_as(operation.encode()).await
    }

    /// Like [`Self::call`], but also keeps the JSON of the response.
    pub(crate) async fn call_with_json<O>(&self, operation: O) -> Outcome<WithJson<O::Response>>
    where
        O: Operation<Upload = (), Response: DeserializeOwned>,
    {
        self.call_as(operation.encode()).await
    }

    /// Like [`Self::call`], but also keeps the JSON of each item.
    pub(crate) async fn list_with_json<T: DeserializeOwned>(
        &self,
        operation: impl Operation<Upload = (), Response = Vec<T>>,
    ) -> Outcome<Vec<WithJson<T>>> {
        self.call_as(operation.encode()).await
    }

    /// Like [`Self::call`], for a stream of lines that has only one, such as that of a dry run.
    pub(crate) async fn call_for_line<T: DeserializeOwned>(
        &self,
        operation: impl Operation<Upload = (), Response = Lines<T>>,
    ) -> Outcome<T> {
        self.call_as(operation.encode()).await
    }

    /// Calls an operation and returns the unread body of its response.
    pub(crate) async fn call_for_stream(
        &self,
        operation: impl Operation<Upload = (), Response: Streamed>,
    ) -> Outcome<Incoming> {
        Ok(self.open_encoded(operation.encode()).await?)
    }

    /// Calls an operation that upgrades its connection, and returns that connection.
    pub(crate) async fn call_for_tunnel(
        &self,
        operation: impl Operation<Upload = (), Response = Tunnel>,
    ) -> Outcome<TokioIo<Upgraded>> {
        let Encoded { method, target, headers, body } = operation.encode();
        Ok(self.upgrade(http_method(method), &target, headers, &body).await?)
    }

    /// Sends a request that turns its connection into a stream of bytes.
    pub(crate) async fn upgrade(
        &self,
        method: Method,
        target: &str,
        mut headers: Vec<(&str, String)>,
        body: &Value,
    ) -> Result<TokioIo<Upgraded>, ClientError> {
        headers.extend([("connection", "Upgrade".to_owned()), ("upgrade", "tcp".to_owned())]);

        let response = self.open(method, target, &headers, json_bytes(body)).await?;
        Ok(TokioIo::new(hyper::upgrade::on(response).await.map_err(|error| self.invalid_response(error))?))
    }

    /// Calls an operation whose body is read from `input`, and decodes its response.
    pub(crate) async fn call_with_upload<O>(
        &self,
        operation: O,
        input: Box<dyn Read + Send>,
    ) -> Outcome<O::Response>
    where
        O: Operation<Upload: Binary, Response: DeserializeOwned>,
    {
        let response = self.upload_encoded(operation.encode_upload(), input).await?;
        // A response without a body stands for null.
        let body = if response.body.is_empty() { Bytes::from("null") } else { response.body };
        Ok(self.json(&ApiResponse { body })?)
    }

    async fn call_as<T: DeserializeOwned>(&self, request: Encoded) -> Outcome<T> {
        let response = self.send_encoded(request).await?;
        Ok(self.json(&response)?)
    }

    async fn send_encoded(&self, request: Encoded) -> Result<ApiResponse, ClientError> {
        let Encoded { method, target, headers, body } = request;
        self.send(http_method(method), &target, &headers, json_bytes(&body)).await
    }

    async fn open_encoded(&self, request: Encoded) -> Result<Incoming, ClientError> {
        let Encoded { method, target, headers, body } = request;
        Ok(self.open(http_method(method), &target, &headers, json_bytes(&body)).await?.into_body())
    }

    async fn upload_encoded(
        &self,
        request: Encoded,
        input: Box<dyn Read + Send>,
    ) -> Result<ApiResponse, ClientError> {
        self.upload(http_method(request.method), &request.target, &request.headers, input).await
    }
}

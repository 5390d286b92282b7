//! Connects `shoal-stack` to the client and the terminal.

use async_trait::async_trait;
use hyper::Method;
use serde_json::Value;
use shoal_stack::api::{Request, Transport};
use shoal_stack::{Cause, Error};

use crate::client::Client;
use crate::error::{CliError, ClientError};

#[async_trait]
impl Transport for Client {
    async fn request(&self, request: &Request) -> Result<Value, Error> {
        let Request { method, path, body } = request;
        let response = match *method {
            Method::GET => self.get(path).await,
            Method::DELETE => self.delete(path).await.map(|()| Value::Null),
            _ => self.post(path, body).await,
        };
        response.map_err(|error| match error {
            ClientError::Rejected { status, message } => Error::Rejected { status, message },
            other => Error::Transport(other.into()),
        })
    }

    fn warn(&self, warning: String) {
        self.warn_once(&warning);
    }
}

/// A client for a preliminary check, whose warnings a later one replaces.
pub(crate) struct WithoutWarnings<'a>(pub(crate) &'a Client);

#[async_trait]
impl Transport for WithoutWarnings<'_> {
    async fn request(&self, request: &Request) -> Result<Value, Error> {
        Transport::request(self.0, request).await
    }

    fn warn(&self, _: String) {}
}

impl From<Error> for CliError {
    fn from(error: Error) -> Self {
        match error {
            Error::Rejected { status, message } => ClientError::Rejected { status, message }.into(),
            Error::Transport(cause) => cause.downcast().map_or_else(Self::failed, |it| Self::Client(*it)),
            Error::File { cause: Cause::Invalid, .. } => Self::Usage(error.to_string()),
            Error::File { .. } | Error::Failed(_) => Self::failed(error),
        }
    }
}

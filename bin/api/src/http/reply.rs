//! Responses with a type, which the compiler compares with the declaration of their operation.

use std::borrow::{Borrow, BorrowMut};
use std::marker::PhantomData;

use hyper::header::{CONNECTION, HeaderValue, UPGRADE};
use hyper::{HeaderMap, StatusCode};
use serde::Serialize;
use shoal_api_types::Empty;
use shoal_api_types::v1::{
    Created, ErrorResponse, Lines, OneOf, Rejection, ReleaseAccepted, Streamed, Tunnel,
};

use super::body::{self, HttpResponse};
use super::error::HttpError;

/// The result of the handler of an operation whose response is a `T`.
pub(crate) type Handled<T> = Result<Reply<T>, HttpError>;

/// A successful response whose body is a `T`.
pub(crate) struct Reply<T> {
    response: HttpResponse,
    body: PhantomData<fn() -> T>,
}

impl<T> Reply<T> {
    fn new(response: HttpResponse) -> Self {
        Self { response, body: PhantomData }
    }

    pub(crate) fn into_response(self) -> HttpResponse {
        self.response
    }

    pub(crate) fn headers_mut(&mut self) -> &mut HeaderMap {
        self.response.headers_mut()
    }

    pub(crate) fn into_first<B>(self) -> Reply<OneOf<T, B>> {
        Reply::new(self.response)
    }

    pub(crate) fn into_second<A>(self) -> Reply<OneOf<A, T>> {
        Reply::new(self.response)
    }
}

impl<T: Serialize> Reply<T> {
    /// Encodes the value in memory. Use [`Reply::list`] for lists of the state's objects.
    pub(crate) fn json(value: &T) -> Self {
        Self::new(body::json(StatusCode::OK, value))
    }
}

impl<T: Serialize + 'static> Reply<Vec<T>> {
    /// Streams a JSON array, like [`body::list`].
    pub(crate) fn list(items: impl Iterator<Item = T> + Send + 'static) -> Self {
        Self::new(body::list(items))
    }
}

impl<T: Serialize> Reply<Lines<T>> {
    pub(crate) fn single_line(value: &T) -> Self {
        Self::new(body::json(StatusCode::OK, value))
    }
}

impl<T: Streamed> Reply<T> {
    /// Wraps a response whose body is still being produced. Its content is not checked.
    pub(crate) fn stream(response: HttpResponse) -> Self {
        Self::new(response)
    }
}

impl Reply<Empty> {
    pub(crate) fn empty_object() -> Self {
        Self::json(&Empty {})
    }
}

impl Reply<ReleaseAccepted> {
    /// Returns the response of `error`, with the reason for each object.
    pub(crate) fn rejected(error: HttpError, rejections: Vec<Rejection>) -> Self {
        let mut response =
            body::json(error.status, &ErrorResponse { message: error.message.clone(), rejections });
        response.extensions_mut().insert(error);
        Self::new(response)
    }
}

impl Reply<Created> {
    pub(crate) fn created() -> Self {
        Self::new(body::empty(StatusCode::CREATED))
    }
}

impl Reply<Tunnel> {
    pub(crate) fn upgraded() -> Self {
        let mut response = body::empty(StatusCode::SWITCHING_PROTOCOLS);
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        response.headers_mut().insert(UPGRADE, HeaderValue::from_static("tcp"));
        Self::new(response)
    }
}

impl<T> Borrow<HttpResponse> for Reply<T> {
    fn borrow(&self) -> &HttpResponse {
        &self.response
    }
}

impl<T> BorrowMut<HttpResponse> for Reply<T> {
    fn borrow_mut(&mut self) -> &mut HttpResponse {
        &mut self.response
    }
}

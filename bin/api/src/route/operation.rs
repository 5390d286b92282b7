//! Routes one of Shoal's operations to its handler, as its declaration specifies.

use std::sync::Arc;

use axum::extract::Request;
use futures_util::future::BoxFuture;
use shoal_api_types::v1::{Declaration, Method, Operation};

use crate::context::Context;
use crate::context::extract::Ctx;
use crate::http::body::HttpResponse;
use crate::http::error::HttpError;
use crate::http::input::{Input, Received};
use crate::http::path::RequestPath;
use crate::http::reply::Handled;
use crate::http::routes::{Methods, Routes};

/// The response that is declared for the operation of an [`Input`].
type ResponseTo<I> = <<I as Input>::Operation as Operation>::Response;

/// An `async fn(&Context, I)` that returns the declared response. `AsyncFn` cannot require that its
/// future is `Send`.
pub(super) trait Handler<'a, I: Input>: Copy + Send + Sync + 'static {
    type Future: Future<Output = Handled<ResponseTo<I>>> + Send + 'a;

    fn handle(self, context: &'a Context, input: I) -> Self::Future;
}

impl<'a, I, F, R> Handler<'a, I> for F
where
    I: Input,
    F: Fn(&'a Context, I) -> R + Copy + Send + Sync + 'static,
    R: Future<Output = Handled<ResponseTo<I>>> + Send + 'a,
{
    type Future = R;

    fn handle(self, context: &'a Context, input: I) -> R {
        self(context, input)
    }
}

/// Decodes a request and runs its handler. Only this part is compiled for each operation.
type Run =
    dyn Fn(Arc<Context>, Received) -> BoxFuture<'static, Result<HttpResponse, HttpError>> + Send + Sync;

impl Routes {
    /// Adds the route of the operation that `handler` takes as its second argument.
    pub(super) fn operation<I: Input>(self, handler: impl for<'a> Handler<'a, I>) -> Self {
        let run: Arc<Run> = Arc::new(move |context, received| {
            Box::pin(async move {
                let input = I::new(received)?;
                Ok(handler.handle(&context, input).await?.into_response())
            })
        });

        self.declared(I::Operation::DECLARATION, I::IS_BUFFERED, run)
    }

    fn declared(self, declaration: &'static Declaration, is_buffered: bool, run: Arc<Run>) -> Self {
        let handler = move |context: Ctx, path: RequestPath, request: Request| async move {
            let received = Received::new(declaration, is_buffered, path, request).await?;
            run(context.0, received).await
        };

        let methods = match declaration.method {
            Method::Get => Methods::default().get(handler),
            Method::Post => Methods::default().post(handler),
            Method::Put => Methods::default().put(handler),
            Method::Delete => Methods::default().delete(handler),
        };
        self.route(declaration.path, methods)
    }
}

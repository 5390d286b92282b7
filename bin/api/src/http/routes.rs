//! A router that lists its routes, so that a test can check that each has an authorization rule.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::handler::Handler;
use axum::routing::{MethodFilter, MethodRouter, any};
use futures_util::future::BoxFuture;
use hyper::Method;

use super::body::HttpResponse;

/// A handler without its type. axum would otherwise compile its services again for each route.
#[derive(Clone)]
struct Endpoint(Arc<dyn Fn(Request) -> BoxFuture<'static, HttpResponse> + Send + Sync>);

impl Endpoint {
    fn new<T: 'static>(handler: impl Handler<T, ()>) -> Self {
        Self(Arc::new(move |request| Box::pin(handler.clone().call(request, ()))))
    }
}

impl Handler<Self, ()> for Endpoint {
    type Future = BoxFuture<'static, HttpResponse>;

    fn call(self, request: Request, (): ()) -> Self::Future {
        (self.0)(request)
    }
}

#[derive(Clone)]
struct Entry {
    method: Method,
    filter: MethodFilter,
    endpoint: Endpoint,
}

/// The handlers of one path.
#[derive(Clone, Default)]
pub(crate) struct Methods(Vec<Entry>);

macro_rules! methods {
    ($($name:ident => $method:ident),*) => {
        impl Methods {$(
            pub(crate) fn $name<T: 'static>(mut self, handler: impl Handler<T, ()>) -> Self {
                let endpoint = Endpoint::new(handler);
                self.0.push(Entry { method: Method::$method, filter: MethodFilter::$method, endpoint });
                self
            }
        )*}
    };
}
methods!(get => GET, head => HEAD, post => POST, put => PUT, delete => DELETE);

pub(crate) fn get<T: 'static>(handler: impl Handler<T, ()>) -> Methods {
    Methods::default().get(handler)
}

pub(crate) fn post<T: 'static>(handler: impl Handler<T, ()>) -> Methods {
    Methods::default().post(handler)
}

pub(crate) fn delete<T: 'static>(handler: impl Handler<T, ()>) -> Methods {
    Methods::default().delete(handler)
}

/// Builds a [`Router`] that matches methods like Docker. A request with an unlisted method is
/// treated like one with an unknown path. By default, axum would respond with 405, and would pass
/// `HEAD` to the `GET` handler.
pub(crate) struct Routes {
    paths: BTreeMap<String, Methods>,
    fallback: Endpoint,
}

impl Routes {
    pub(crate) fn new<T: 'static>(fallback: impl Handler<T, ()>) -> Self {
        Self { paths: BTreeMap::new(), fallback: Endpoint::new(fallback) }
    }

    /// Adds handlers to a path, which may already have some for other methods.
    pub(crate) fn route(mut self, path: &str, methods: Methods) -> Self {
        self.paths.entry(path.to_owned()).or_default().0.extend(methods.0);
        self
    }

    /// Returns each route as its method and its path pattern, such as `GET /nodes/{id}`.
    #[cfg(test)]
    pub(crate) fn list(&self) -> Vec<String> {
        let mut listed = Vec::new();
        for (path, Methods(entries)) in &self.paths {
            listed.extend(entries.iter().map(|entry| format!("{} {path}", entry.method)));
        }
        listed
    }

    pub(crate) fn into_router(self) -> Router {
        let mut router = Router::new().fallback(self.fallback.clone());

        for (path, Methods(entries)) in self.paths {
            let mut methods = MethodRouter::new();
            if entries.iter().all(|entry| entry.method != Method::HEAD) {
                methods = methods.head(self.fallback.clone());
            }
            for Entry { filter, endpoint, .. } in entries {
                methods = methods.on(filter, endpoint);
            }

            router = router.route(&path, methods.merge(any(self.fallback.clone())));
        }

        router
    }
}

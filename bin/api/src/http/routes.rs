//! A router that lists its routes, so that a test can check that each has an authorization rule.

use axum::Router;
use axum::handler::Handler;
use axum::routing::{MethodFilter, MethodRouter, any};
use hyper::Method;

/// The handlers of one path.
#[derive(Clone, Default)]
pub(crate) struct Methods {
    router: MethodRouter,
    methods: Vec<Method>,
}

macro_rules! methods {
    ($($name:ident => $method:ident),*) => {
        impl Methods {$(
            pub(crate) fn $name<T: 'static>(mut self, handler: impl Handler<T, ()>) -> Self {
                self.methods.push(Method::$method);
                Self { router: self.router.on(MethodFilter::$method, handler), methods: self.methods }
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
    pub(crate) router: Router,
    /// The method and path pattern of each route.
    pub(crate) listed: Vec<(Method, String)>,
    other_methods: MethodRouter,
    head: MethodRouter,
}

impl Routes {
    pub(crate) fn new<T: 'static>(fallback: impl Handler<T, ()>) -> Self {
        let (other_methods, head) = (any(fallback.clone()), axum::routing::head(fallback.clone()));
        Self { router: Router::new().fallback(fallback), listed: Vec::new(), other_methods, head }
    }

    pub(crate) fn route(mut self, path: &str, Methods { router, methods }: Methods) -> Self {
        let router = if methods.contains(&Method::HEAD) { router } else { router.merge(self.head.clone()) };
        self.router = self.router.route(path, router.merge(self.other_methods.clone()));
        self.listed.extend(methods.into_iter().map(|method| (method, path.to_owned())));
        self
    }
}

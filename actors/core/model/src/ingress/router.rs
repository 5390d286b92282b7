//! A route as one service declares it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Rule;
use crate::labels::LabelError;
use crate::objects::HttpServer;

/// How a route treats requests over plain HTTP. Among equal routes, the first variant wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Plain {
    Serve,
    /// Redirects them to HTTPS.
    Redirect,
    /// Serves those that no other route redirects. Such a router often lacks the middlewares of its
    /// HTTPS twin, because Traefik's entry point has redirected its requests.
    Fallback,
    /// Does not match them.
    Skip,
}

/// The protocol of a backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scheme {
    /// HTTP/1.1, or HTTP/2 without TLS for gRPC requests.
    #[default]
    Http,
    /// HTTP/2 without TLS.
    H2c,
    Https,
}

/// The cookie that keeps a client with one task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StickyCookie {
    pub name: String,
    /// The text that follows the value, such as `; Path=/`.
    pub attributes: String,
}

/// How requests are sent to a service's tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    pub port: u16,
    pub scheme: Scheme,
    /// Whether the `Host` header is replaced with `localhost` and the port.
    pub replaces_host: bool,
    pub sticky: Option<StickyCookie>,
    /// Whether the new revision of a blue-green update gets the requests before its promotion.
    pub is_preview: bool,
}

/// Servers outside the cluster, which get requests in turn.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct External {
    pub servers: Vec<HttpServer>,
    /// Whether the `Host` header is replaced with the server's name.
    pub replaces_host: bool,
    /// Whether a server's certificate must be valid for its name.
    pub verifies: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackendRef {
    Own(Backend),
    External(External),
    /// A Traefik service that another service defines.
    Named(String),
    /// The route's middlewares respond to every request.
    None,
}

/// A route whose references are not resolved yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Router {
    pub name: String,
    /// The key of the label that has the rule.
    pub label: String,
    pub rule: Rule,
    /// The matching route with the highest priority gets a request.
    pub priority: i64,
    /// Whether a label has set `priority`.
    pub has_own_priority: bool,
    pub is_https: bool,
    pub plain: Plain,
    /// Whether the route gets whole TLS connections by their server name, instead of requests.
    pub is_passthrough: bool,
    /// Wildcard names whose certificates the route should use.
    pub wildcards: Vec<String>,
    /// The middlewares of its entry points, which come first. Its service cannot redefine them.
    pub entry_middlewares: Vec<String>,
    pub middlewares: Vec<String>,
    /// The backend, or why the route rejects its requests.
    pub backend: Result<BackendRef, LabelError>,
}

impl Router {
    /// Returns a host on which both routes match the same requests with the same priority, so that
    /// one of them would never get any.
    fn conflict_with(&self, other: &Self) -> Option<&str> {
        // The ingress decrypts either all connections for a name or none.
        if self.is_passthrough && other.is_https || self.is_https && other.is_passthrough {
            let others = other.rule.hosts();
            return self.rule.hosts().into_iter().find(|host| others.contains(host));
        }

        let shares_scheme = self.is_passthrough && other.is_passthrough
            || self.is_https && other.is_https
            || self.serves_plain() && other.serves_plain();
        let is_tie = self.priority == other.priority || !self.has_own_priority && !other.has_own_priority;
        if !shares_scheme || !is_tie {
            return None;
        }

        let others = other.rule.claims()?;
        let shared = self.rule.claims()?.into_iter().find(|claim| others.contains(claim))?;
        Some(shared.host)
    }

    const fn serves_plain(&self) -> bool {
        matches!(self.plain, Plain::Serve | Plain::Fallback)
    }
}

/// Finds conflicts between routers without comparing all pairs.
#[derive(Debug)]
pub struct RouterIndex<'a> {
    routers: &'a [Router],
    positions: BTreeMap<&'a str, Vec<usize>>,
}

impl<'a> RouterIndex<'a> {
    #[must_use]
    pub fn new(routers: &'a [Router]) -> Self {
        let mut positions = BTreeMap::<_, Vec<_>>::new();
        for (position, router) in routers.iter().enumerate() {
            for host in router.rule.hosts() {
                positions.entry(host).or_default().push(position);
            }
        }
        Self { routers, positions }
    }

    /// Returns the routers that name one of the hosts of `router`.
    #[must_use]
    pub fn sharing_host(&self, router: &Router) -> Vec<&'a Router> {
        let lists = router.rule.hosts().into_iter().filter_map(|host| self.positions.get(host));
        let positions: BTreeSet<usize> = lists.flatten().copied().collect();
        positions.into_iter().map(|position| &self.routers[position]).collect()
    }

    /// Returns a host on which `router` or one of these routers would never get a request.
    #[must_use]
    pub fn conflict_with<'b>(&self, router: &'b Router) -> Option<&'b str> {
        self.sharing_host(router).into_iter().find_map(|other| router.conflict_with(other))
    }
}

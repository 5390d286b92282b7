//! Middlewares, which check or change requests and responses. They have the names and options of
//! Traefik's.

use std::ops::RangeInclusive;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{Backend, External, Regex};
use crate::fields::{InfoSince, VariantSince};
use crate::objects::{Secret, ServiceId};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Middleware {
    BasicAuth {
        /// Names with their bcrypt, `$apr1$` or `{SHA}` hashes.
        users: Vec<(String, Secret)>,
        realm: String,
        removes_header: bool,
        /// The request header that gets the user's name.
        user_header: Option<String>,
    },
    ForwardAuth(Box<ForwardAuth>),
    IpAllowList {
        ranges: Vec<IpNet>,
        /// The position of the client in `X-Forwarded-For`, counted from the right. With 0, the
        /// client is the first address from the right that is not in `excluded`, or else the peer.
        depth: usize,
        excluded: Vec<IpNet>,
    },
    Headers(Box<Headers>),
    RedirectScheme {
        scheme: String,
        port: Option<u16>,
        is_permanent: bool,
    },
    RedirectRegex {
        regex: Regex,
        replacement: String,
        is_permanent: bool,
    },
    StripPrefix(Vec<String>),
    AddPrefix(String),
    ReplacePath {
        regex: Regex,
        replacement: String,
    },
    Compress {
        bytes_min: u64,
        included_types: Vec<String>,
        excluded_types: Vec<String>,
    },
    RateLimit(#[serde(with = "VariantSince::<4>")] RateLimit),
    InFlight(#[serde(with = "VariantSince::<4>")] InFlight),
    BodyLimit(#[serde(with = "VariantSince::<4>")] BodyLimit),
    Errors(#[serde(with = "VariantSince::<4>")] Box<ErrorPages>),
}

/// The key by which a limit counts requests.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Criterion {
    /// The client, which `depth` and `excluded` select as for an allowlist.
    Client {
        depth: usize,
        excluded: Vec<IpNet>,
        ipv6_prefix: u8,
    },
    Header(String),
    Host,
}

/// A token bucket.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RateLimit {
    /// The average time between two requests.
    pub interval: Duration,
    pub burst: u32,
    pub criterion: Criterion,
}

/// A limit for the requests in progress.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct InFlight {
    pub amount: u32,
    pub criterion: Criterion,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BodyLimit {
    pub request_bytes: Option<u64>,
    pub response_bytes: Option<u64>,
    /// Whether a request of unknown length is read ahead, so that its task gets a `Content-Length`.
    pub measures_request: bool,
}

/// Replaces the bodies of error responses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorPages {
    pub statuses: Vec<RangeInclusive<u16>>,
    /// The page's path and query, in which `{status}` and `{url}` are replaced.
    pub target: String,
    pub server: PageServer,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PageServer {
    /// A Traefik service. The state replaces it with one of the other variants if it exists.
    Named(String),
    Service(ServiceId, Backend),
    External(External),
}

/// Asks another server whether a request is allowed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardAuth {
    pub is_https: bool,
    pub host: String,
    pub port: u16,
    /// The path and query.
    pub target: String,
    /// The service that `host` names. The state sets it.
    pub service: Option<ServiceId>,
    /// The request headers that the server gets. Empty for all.
    pub request_headers: Vec<String>,
    /// The server's headers that replace those of the request.
    pub response_headers: Vec<String>,
    pub response_headers_regex: Option<Regex>,
    /// The server's cookies that are added to the response.
    pub cookies: Vec<String>,
    /// Whether the server gets the forwarding headers of trusted proxies and earlier middlewares.
    #[serde(with = "InfoSince::<4>")]
    pub trusts_forwarding: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Headers {
    /// Lowercase names with their values. An empty value removes the header.
    pub request: Vec<(String, String)>,
    pub response: Vec<(String, String)>,
    /// The value of `Strict-Transport-Security` in responses over HTTPS.
    pub strict_transport: Option<String>,
    pub cors: Option<Cors>,
}

/// The response to cross-origin requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cors {
    pub origins: Vec<String>,
    pub origin_patterns: Vec<Regex>,
    /// The headers of the response to a preflight request.
    pub preflight: Vec<(String, String)>,
    pub adds_vary: bool,
}

/// The meaning of a middleware's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Definition {
    Steps(Vec<Middleware>),
    /// The names of other middlewares.
    Chain(Vec<String>),
    /// A [`Middleware::BasicAuth`] that also has the users in a secret or config.
    UsersFile {
        path: String,
        auth: Box<Middleware>,
    },
}

//! The errors of routes and of the secrets that the ingress reads.

use shoal_model::labels::LabelError;

use super::scope::{MIDDLEWARE_BYTES_MAX, MIDDLEWARES_MAX};

/// Why the ingress cannot read a secret. Each variant has the secret's name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    #[error("secret {0} not found")]
    NotFound(String),
    #[error("secret {0} belongs to a tenant: use one with another name")]
    OwnedByTenant(String),
}

/// Why a route rejects its requests. Nodes and clients get it as text, next to the route's name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum RouteError {
    #[error(transparent)]
    Label(#[from] LabelError),
    #[error("remote access is off: run `shoal remote enable`")]
    RemoteAccessOff,
    #[error("service {winner} has the same hosts and paths, and gets the requests")]
    Duplicate { winner: String },
    #[error("an administrator's route also uses {host}")]
    HostTaken { host: String },
    #[error("an HTTPS route also uses {host}, so its connections are not passed through")]
    HostDecrypted { host: String },
    #[error("a middleware needs to read requests: TLS passthrough supports only ipallowlist.sourcerange")]
    MiddlewareNeedsRequests,
    #[error("{label}: the rule matches hosts that are not granted")]
    HostNotGranted { label: String },
    #[error("the Traefik service {name} is not defined")]
    UnknownBackend { name: String },
    #[error(transparent)]
    Ambiguous(#[from] AmbiguousName),
    #[error(
        "middleware {reference:.100} is not defined: an administrator can add it with `shoal ingress update \
         --middleware {name:.100}.KIND.OPTION=VALUE`"
    )]
    UnknownMiddleware { reference: String, name: String },
    #[error(
        "too many middlewares: expected at most {max}, and no chain that contains itself",
        max = MIDDLEWARES_MAX
    )]
    TooManyMiddlewares,
    #[error("the middlewares are too large: expected at most {max} bytes", max = MIDDLEWARE_BYTES_MAX)]
    MiddlewaresTooLarge,
    #[error("middleware {name}: {cause}")]
    Middleware { name: String, cause: MiddlewareError },
    #[error("a tenant cannot use servers outside the cluster: name one of its services")]
    ExternalServer,
    #[error("{0} is a service, and cannot be one of several servers: use its replicas instead")]
    ServiceAmongServers(String),
}

/// Why a route cannot use a middleware that is valid by itself.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum MiddlewareError {
    #[error("a tenant cannot use a shared middleware that sets request headers")]
    SetsRequestHeaders,
    #[error("{0} is not a service of the tenant")]
    ForeignServer(String),
    #[error("service {0} not found")]
    UnknownServer(String),
    #[error("secret or config {0:.100} not found: create it from the users file with `shoal secret create`")]
    UnknownUsersFile(String),
    #[error("invalid line {0} in the users file: expected NAME:HASH from `htpasswd -nB` or `htpasswd -nm`")]
    InvalidUser(usize),
    #[error("the users file is too large: expected at most {max} bytes", max = MIDDLEWARE_BYTES_MAX)]
    UsersFileTooLarge,
    #[error(transparent)]
    Ambiguous(#[from] AmbiguousName),
}

/// A name that two equally near services define differently.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{subject} has different meanings in the services {first} and {second}")]
pub(super) struct AmbiguousName {
    pub(super) subject: String,
    pub(super) first: String,
    pub(super) second: String,
}

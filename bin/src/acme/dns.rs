//! The types that the DNS providers share.

use hickory_proto::op::ResponseCode;
use hyper::StatusCode;

/// The lifetime of a challenge's record in caches, in seconds.
pub(super) const RECORD_TTL: u32 = 60;

/// Adds or removes one value of a TXT record. A name and its wildcard share the record.
#[derive(Clone, Copy)]
pub(super) struct Change<'a> {
    pub(super) zone: &'a str,
    pub(super) name: &'a str,
    pub(super) value: &'a str,
    pub(super) credentials: &'a str,
    pub(super) is_present: bool,
}

/// Why a provider has not applied a [`Change`]. No variant has the credentials.
#[derive(Debug, thiserror::Error)]
pub(super) enum UpdateError {
    #[error("the request timed out")]
    TimedOut,
    #[error("invalid secret: expected an API token of Cloudflare")]
    InvalidToken,
    /// Holds the HTTP client's description.
    #[error("{0}")]
    ApiUnreachable(String),
    #[error("Cloudflare responds with {status}: {message:.200}")]
    ApiRejected { status: StatusCode, message: String },
    #[error("the token cannot read the zone: give it Zone:Read and DNS:Edit")]
    ZoneHidden,
    #[error("invalid TSIG key: expected hmac-sha256:NAME:SECRET in the secret")]
    InvalidKey,
    #[error("{server}: {cause}")]
    ServerUnreachable { server: String, cause: anyhow::Error },
    #[error("{server} responds with \"{code}\": check the TSIG key and the zone's update policy")]
    ServerRejected { server: String, code: ResponseCode },
}

//! Types for `/shoal/v1/tokens`.

use super::responses;
use crate::object;

responses! {
    /// A token for the Consul API, without its secret.
    pub struct ApiToken {
        /// The token's name.
        pub name: String,
        /// The token's grants, such as `key:app/*:write`.
        pub grants: Vec<String>,
        /// When the token was created.
        pub created_at: String,
        /// When the token expires. Null if it never does.
        pub expires_at: Option<String>,
        /// Whether the token has expired.
        pub expired: bool,
    }

    /// A new token.
    pub struct CreateTokenResponse {
        /// The token's name.
        pub name: String,
        /// The value that clients send. It cannot be shown again.
        pub secret: String,
        /// When the token expires. Null if it never does.
        pub expires_at: Option<String>,
    }
}

object! {
    /// The settings of a new token.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    CreateTokenRequest {
        /// A name that is unique in the cluster.
        name: String,
        /// From 1 to 64 grants of the form `KIND:PATTERN:ACCESS`.
        grants: Vec<String>,
        /// The token's lifetime, such as `12h` or `30d`. By default, it never expires.
        expires_in: String,
    }
}

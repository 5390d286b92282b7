//! Secrets and configs.

use serde_json::Value;

use super::{Driver, Map, Version, object};

object! {
    /// The spec of a secret or config, as used in create requests and in responses.
    ContentSpec {
        name: String,
        labels: Map,
        /// The contents, base64-encoded. Never returned for secrets.
        data: String,
        driver: Value,
        templating: Driver,
    }
}

object! {
    Content {
        #[serde(rename = "ID")]
        id: String,
        version: Version,
        created_at: String,
        updated_at: String,
        spec: ContentSpec,
    }
}

/// Response to `POST /secrets/create` and `POST /configs/create`.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ContentCreated {
    #[serde(rename = "ID")]
    pub id: String,
    /// Fields that were ignored. A Shoal extension.
    #[serde(rename = "Warnings", default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

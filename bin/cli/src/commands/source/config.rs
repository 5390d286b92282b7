//! The settings and credentials that `source add` passes to `source run`, as one secret.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The path of the secret in the source's container.
pub(super) const PATH: &str = "/run/secrets/source";
pub(super) const WEBHOOK_PORT: u16 = 8080;

/// An upgrade keeps the secret, so the default of a new field must preserve the old behavior.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Config {
    /// The source's name in the API.
    pub(super) name: String,
    /// The stack to deploy, or the parent of the previews.
    pub(super) stack: String,
    pub(super) url: String,
    /// A branch, or for previews a pattern in which `*` also matches slashes.
    pub(super) branch: String,
    pub(super) is_previews: bool,
    /// The project's directory, relative to the checkout.
    pub(super) directory: String,
    /// Additional flags for `shoal deploy`.
    pub(super) deploy_args: Vec<String>,
    /// Only version 0.4 sets these. The next deployment stores them with the stack.
    pub(super) variables: BTreeMap<String, String>,
    pub(super) username: Option<String>,
    pub(super) token: Option<String>,
    pub(super) ca_certificate: Option<String>,
    pub(super) ssh_key: Option<String>,
    pub(super) known_hosts: Option<String>,
    pub(super) age_key: Option<String>,
    /// Docker's `config.json`, with the logins of private registries.
    pub(super) docker_config: Option<String>,
    pub(super) webhook_secret: Option<String>,
}

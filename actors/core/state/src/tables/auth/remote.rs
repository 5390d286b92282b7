//! The settings of the TLS API that managers serve to users.

use serde::{Deserialize, Serialize};
use shoal_model::RootCa;

/// The TLS API's settings. They are kept while it is disabled, so that credentials stay valid.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteApi {
    pub is_enabled: bool,
    /// TCP port of the node endpoint and the dashboard.
    pub port: u16,
    /// TCP port of the cluster endpoint, if it is served.
    pub cluster_port: Option<u16>,
    /// Host names and addresses that every manager's certificate has in addition to its own.
    pub names: Vec<String>,
    /// Signs the certificates of this API. It is unrelated to the nodes' CA, so that a user's
    /// certificate is never valid for a node.
    pub ca: RootCa,
}

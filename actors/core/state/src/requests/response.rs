//! Responses and errors, independent of the protocol that carries them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::tables::auth::Denied;
use crate::tables::catalog::{CatalogError, CatalogNode, Check, Instance, ServiceEntry};
use crate::tables::kv::{Entry, KvError, Session};

/// The result of a successful request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// The discovery index at which the result of a read last changed. At least 1.
    pub index: u64,
    /// Whether the manager that evaluated the request knows a leader.
    pub has_leader: bool,
    /// Time since that manager was last in contact with a leader. Zero for a linearizable read.
    pub last_contact: Duration,
    /// The name of the datacenter that evaluated the request.
    pub datacenter: String,
    /// Shared by all clients that watch the same query with the same grants.
    pub body: Arc<Body>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    None,
    Entries(Vec<Arc<Entry>>),
    Names(Vec<String>),
    Sessions(Vec<Arc<Session>>),
    Nodes(Vec<Arc<CatalogNode>>),
    /// A node with its instances and all its checks. `node` is `None` if it does not exist.
    Node {
        node: Option<Arc<CatalogNode>>,
        instances: Vec<Arc<Instance>>,
        checks: Vec<Arc<Check>>,
    },
    /// The tags of each service.
    Services(BTreeMap<String, Vec<String>>),
    Service(Vec<ServiceEntry>),
    /// Each node with its checks. A node is listed once, so that the result is no larger than the
    /// catalog.
    Checks(Vec<(Arc<CatalogNode>, Vec<Arc<Check>>)>),
    /// The addresses of the leader, if there is one, and of all managers, as `ip:port`.
    Status {
        leader: Option<String>,
        managers: Vec<String>,
    },
}

/// The reason that a request failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RequestError {
    /// The message names the invalid field.
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Denied(#[from] Denied),
    /// The instance or check does not exist.
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    TooLarge(String),
    /// A limit on the rate of writes, or on the number of requests or objects, is reached.
    #[error("{0}")]
    Quota(String),
    #[error(transparent)]
    Kv(#[from] KvError),
    #[error("No path to datacenter {0:?}")]
    NoDatacenter(String),
    /// There is no leader, or no manager is reachable. A write may still take effect.
    #[error("No cluster leader: {0}")]
    Unavailable(String),
}

impl From<CatalogError> for RequestError {
    fn from(error: CatalogError) -> Self {
        match error {
            CatalogError::Managed(_) => Denied::Forbidden(error.to_string()).into(),
            CatalogError::Full | CatalogError::OwnerFull => Self::Quota(error.to_string()),
            _ => Self::NotFound(error.to_string()),
        }
    }
}

//! The declarations of all operations under `/shoal/v1`.
//!
//! The server's routes and access rules, the OpenAPI description and the requests of clients are
//! derived from them. `CONTRIBUTING.md` describes how to add one.
//!
//! ```
//! use shoal_api_types::v1::Operation as _;
//! use shoal_api_types::v1::operations::CancelVolumeMoves;
//!
//! let request = CancelVolumeMoves { name: "shop_db".to_owned(), force: true }.encode();
//! assert_eq!(request.target, "/shoal/v1/volumes/shop_db/cancel?force=true");
//! ```

mod access;
mod backups;
mod cluster;
mod ingress;
mod maintenance;
mod monitoring;
mod peers;
mod protection;
mod releases;
mod runs;
mod sources;
#[cfg(test)]
mod tests;
mod uploads;
mod volumes;

pub use access::*;
pub use backups::*;
pub use cluster::*;
pub use ingress::*;
pub use maintenance::*;
pub use monitoring::*;
pub use peers::*;
pub use protection::*;
pub use releases::*;
pub use runs::*;
pub use sources::*;
pub use uploads::*;
pub use volumes::*;

use super::declaration::{Declaration, Failure};
use super::operation::Group;

/// The path under which the API also serves the Consul API, whose requests are not operations.
pub const CONSUL_PATH: &str = "/shoal/v1/consul";

const INVALID: Failure = failure(400, "The request is invalid.");
const NOT_A_MANAGER: Failure = failure(503, "The node is not a manager, or the cluster is unavailable.");

pub(super) const GROUPS: &[Group] = &[
    ACCESS,
    BACKUPS,
    CLUSTER,
    INGRESS,
    MAINTENANCE,
    MONITORING,
    PEERS,
    PROTECTION,
    RELEASES,
    RUNS,
    SOURCES,
    UPLOADS,
    VOLUMES,
];

/// Returns the declarations of all operations.
pub fn all() -> impl Iterator<Item = &'static Declaration> {
    GROUPS.iter().flat_map(|group| group.declarations).copied()
}

/// Returns the operation that a request is for. `segments` is its decoded path, without the API
/// version.
#[must_use]
pub fn find(method: &str, segments: &[&str]) -> Option<&'static Declaration> {
    all().find(|operation| operation.matches(method, segments))
}

const fn failure(status: u16, description: &'static str) -> Failure {
    Failure { status, description }
}

//! The node's role as a Consul agent: it follows the feed, passes it to DNS, and runs its checks.

mod cache;
mod checks;
mod feed;
mod follower;

pub(crate) use cache::{CATALOG_FILE, CatalogCache};
pub(crate) use checks::Checks;
pub use checks::ProbeCheck;
pub(crate) use feed::Feed;
pub(crate) use follower::Follower;

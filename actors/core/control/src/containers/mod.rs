//! The I/O-free logic for cluster containers, which are the containers that Docker clients create
//! through the cluster endpoint.

mod jobs;
#[cfg(test)]
mod lifecycle_tests;
mod reconcile;
mod response;

pub use jobs::{Job, JobKind, JobQueue};
pub use reconcile::{CREATE_EXPIRY, ContainerReconciler, RENEW_INTERVAL};
pub use response::sanitize_response;

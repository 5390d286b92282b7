//! The I/O-free logic for cluster containers, which are the containers that Docker clients create
//! through the cluster endpoint.

mod directives;
mod jobs;
#[cfg(test)]
mod lifecycle_tests;
mod reconcile;
mod report;
mod response;
mod string_list;

pub use directives::{AFFINITIES_LABEL, CONSTRAINTS_LABEL, DirectiveError, Directives, RESCHEDULE_LABEL};
pub use jobs::{Job, JobKind, JobQueue};
pub use reconcile::{CREATE_EXPIRY, ContainerReconciler, RENEW_INTERVAL};
pub use report::{ContainerCopy, ContainerReport, REPORTS_MAX, accept_reports, differences};
pub use response::sanitize_response;

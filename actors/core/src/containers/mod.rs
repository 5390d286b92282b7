//! Decisions about cluster containers.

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
pub use response::{sanitize_response, sanitize_text};

//! The leader's session logic: tracks each node's session, sends task assignments, validates status
//! reports and marks failed nodes down.
//!
//! This module takes events and produces messages and commands. The dispatcher actor does the I/O.

mod announce;
mod assignments;
mod changes;
mod cold_start;
#[cfg(any(test, fuzzing))]
pub mod compromised_worker;
mod conditions;
mod descriptions;
mod duplicates;
mod heartbeats;
mod leader;
mod leases;
mod message;
mod node_status;
mod outdated;
mod pending;
mod reachability;
mod renewals;
mod reports;
mod session;
mod volumes;

#[cfg(test)]
mod condition_tests;
#[cfg(test)]
mod storage_tests;
#[cfg(test)]
mod tests;

pub use assignments::{AssignmentSet, Assignments, INCREMENT_MAX};
pub use changes::Change;
pub use heartbeats::{USUAL_PERIOD, message_interval};
pub use leader::{Dispatcher, ReportsOverflow};
pub use message::{ClusterView, Incoming, Message, Output};
pub use node_status::DeclaredNode;
pub use pending::Batch;
pub use reports::{ReportRejection, Reports, TEXT_BYTES_MAX, shorten};
pub use session::{Hello, SessionError, SessionId};
pub use volumes::{VolumeList, truncate_volumes};

//! Between the leader and every node: which session of a node counts, which tasks it is sent, which of its reports are
//! accepted, and which nodes are down. Rules alone: events in, messages and commands out; the dispatcher's actor sends and receives.

mod announce;
mod assignments;
#[cfg(any(test, fuzzing))]
pub mod broken_in;
mod changes;
mod cold_start;
mod conditions;
mod descriptions;
mod duplicates;
mod leader;
mod leases;
mod message;
mod node_status;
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

pub use assignments::{AssignmentSet, Assignments, INCREMENT_MAX, is_assigned_to_node};
pub use changes::Change;
pub use leader::{Dispatcher, ReportsOverflow};
pub use message::{ClusterView, Incoming, Message, Output};
pub use node_status::Declared;
pub use pending::Batch;
pub use reports::{Refusal, Reports, TEXT_BYTES_MAX, shorten};
pub use session::{Hello, SessionError, SessionId};
pub use volumes::{VolumeList, bound_volumes};

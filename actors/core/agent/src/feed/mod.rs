//! The part of the catalog that every node keeps in memory, and the checks that it runs from it.
//!
//! A manager derives a [`View`] from its state with a [`Publisher`], and streams it to nodes as
//! [`Update`]s. Nodes serve DNS from their copy, so they need neither quorum nor a manager.

mod checks;
mod publisher;
#[cfg(test)]
mod tests;
mod view;

pub use checks::{CheckAction, CheckRunner, RunId};
pub use publisher::Publisher;
pub use view::{GrantedNetwork, InstanceKey, InstanceRecord, Key, Record, Subscriber, Update, View};

//! The key-value store, with transactions, sessions and locks. The semantics are those of Consul.
//!
//! All conditions are decided when a write is applied. Only the timers of sessions and lock delays
//! are outside the replicated state, in the leader's memory.

mod limits;
#[cfg(test)]
mod tests;
mod timers;

pub use limits::{KEY_BYTES_MAX, OPS_MAX, VALUE_BYTES_MAX, validate_ops, validate_session};
pub use timers::{NODE_GRACE, Timers};

pub use crate::tables::kv::*;

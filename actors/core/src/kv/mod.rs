//! The key-value store, with transactions, sessions and locks. The semantics are those of Consul.
//!
//! All conditions are decided when a write is applied. Only the timers of sessions and lock delays
//! are outside the replicated state, in the leader's memory.

mod limits;
mod model;
mod query;
mod sessions;
mod store;
#[cfg(test)]
mod tests;
mod timers;
mod transaction;

pub use limits::{KEY_BYTES_MAX, OPS_MAX, Usage, VALUE_BYTES_MAX, validate_ops, validate_session};
pub use model::{Behavior, Entry, KvError, KvWrite, Op, Session, SessionId, SessionSpec, Value, Verb};
pub use query::{Changes, key_names};
pub(crate) use sessions::Tie;
pub use store::{Kv, Record};
pub use timers::{NODE_GRACE, Timers};
pub use transaction::Results;

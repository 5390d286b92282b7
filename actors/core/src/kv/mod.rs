//! The key-value store, with transactions, sessions and locks. The semantics are those of Consul.

mod model;

pub use model::{Behavior, Entry, KvError, KvWrite, Op, Session, SessionId, SessionSpec, Value, Verb};

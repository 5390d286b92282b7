//! The entries, sessions and locks of the key-value store.

mod model;
mod query;
pub(crate) mod quota;
mod sessions;
pub(crate) mod store;
pub(crate) mod transaction;

pub use model::{Behavior, Entry, KvError, KvWrite, Op, Session, SessionId, SessionSpec, Value, Verb};
pub use query::{Changes, key_names};
pub use quota::Usage;
pub(crate) use sessions::Tie;
pub use store::{Kv, Record};
pub use transaction::Results;

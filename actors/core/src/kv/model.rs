//! Entries, sessions and the operations on them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::auth::Principal;
use crate::model::Secret;

/// Identifies a session. Written as a UUID. Whoever knows it can renew or destroy the session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId(pub u128);

/// The data that a client stores under a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Value {
    pub bytes: Secret,
    /// An opaque number for the client's use.
    pub flags: u64,
}

/// A key with its value and lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub key: String,
    pub value: Value,
    pub create_index: u64,
    pub modify_index: u64,
    /// Number of times that the lock was acquired.
    pub lock_index: u64,
    /// The holder of the lock.
    pub session: Option<SessionId>,
}

/// One step of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Op {
    /// The key, or the prefix for [`Verb::GetTree`] and [`Verb::DeleteTree`].
    pub key: String,
    pub verb: Verb,
}

/// The action of an [`Op`]. An action whose condition is false fails the whole transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verb {
    Set(Value),
    /// Sets the key if it has this modify index. Index 0 requires that the key does not exist.
    Cas(Value, u64),
    /// Sets the key and acquires its lock.
    Lock(Value, SessionId),
    /// Sets the key and releases its lock.
    Unlock(Value, SessionId),
    /// Reads the key, which must exist.
    Get,
    GetTree,
    CheckIndex(u64),
    CheckSession(SessionId),
    CheckNotExists,
    Delete,
    DeleteTree,
    /// Deletes the key if it has this modify index.
    DeleteCas(u64),
}

/// The effect that the end of a session has on its locked keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Behavior {
    #[default]
    Release,
    Delete,
}

/// The settings of a session.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionSpec {
    pub name: String,
    /// Name of the catalog node. In a request, an empty name means the node that received it.
    pub node: String,
    /// IDs of the node's checks. The session ends when one of them is critical or removed.
    pub checks: Vec<String>,
    /// The session ends if it is not renewed for twice this duration.
    pub ttl: Option<Duration>,
    /// The TTL as the client wrote it, such as `10.0s`. Responses repeat it.
    pub ttl_text: String,
    /// How long the session's keys cannot be locked after it has ended.
    pub lock_delay: Duration,
    pub behavior: Behavior,
}

/// A client's lease, which can hold locks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub id: SessionId,
    pub spec: SessionSpec,
    /// The creator. Only it and administrators can use the session.
    pub owner: Principal,
    pub create_index: u64,
}

/// A change to the key-value store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvWrite {
    /// Applies all operations or none.
    Transaction(Vec<Op>),
    SessionCreate {
        id: SessionId,
        spec: Box<SessionSpec>,
        owner: Principal,
    },
    /// Ends a session and starts the lock delay of its keys. Ignored if it does not exist.
    SessionEnd(SessionId),
    /// Ends the lock delay that the end of this session started.
    LockDelayEnd(SessionId),
}

/// The reason that a [`KvWrite`] was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum KvError {
    /// The condition of the operation at position `op` is false. The message is Consul's.
    #[error("{message}")]
    Condition { op: usize, message: String },
    /// The operation at position `op` names a session that does not exist.
    #[error("invalid session \"{session:?}\"")]
    InvalidSession { op: usize, session: SessionId },
    /// A limit on bytes, keys or sessions is reached.
    #[error("{0}")]
    Quota(String),
    /// A session's node or check does not exist, or the check is critical.
    #[error("{0}")]
    SessionCheck(String),
}

//! Entries, sessions and the operations on them.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_model::{NodeId, Secret};

use crate::tables::auth::Principal;

/// Identifies a session. Written as a UUID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId(pub u128);

impl SessionId {
    /// The ID in an operation that names no session. Written as an empty string.
    pub const NONE: Self = Self(0);
}

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::NONE {
            return Ok(());
        }
        let hex = format!("{:032x}", self.0);
        write!(f, "{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
    }
}

impl FromStr for SessionId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_uuid = text.split('-').map(str::len).eq([8, 4, 4, 4, 12]);
        let mut digits = text.chars().filter(|it| *it != '-');
        is_uuid
            .then(|| digits.try_fold(0, |id: u128, digit| Some(id << 4 | u128::from(digit.to_digit(16)?))))
            .flatten()
            .map(Self)
            .ok_or_else(|| format!("invalid session {text:?}: expected a UUID"))
    }
}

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

impl Op {
    /// Returns whether the operation applies to `key`.
    #[must_use]
    pub fn covers(&self, key: &str) -> bool {
        self.key == key || self.verb.is_tree() && key.starts_with(&self.key)
    }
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

impl Verb {
    /// Returns whether the action can change the store.
    #[must_use]
    pub fn is_write(&self) -> bool {
        !matches!(
            self,
            Self::Get | Self::GetTree | Self::CheckIndex(_) | Self::CheckSession(_) | Self::CheckNotExists
        )
    }

    /// Returns the size of the value that the action writes, in bytes.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        match self {
            Self::Set(value) | Self::Cas(value, _) | Self::Lock(value, _) | Self::Unlock(value, _) => {
                value.bytes.0.len()
            }
            _ => 0,
        }
    }

    /// Returns whether the action applies to a prefix instead of a key.
    #[must_use]
    pub fn is_tree(&self) -> bool {
        matches!(self, Self::GetTree | Self::DeleteTree)
    }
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
    /// The session's node, if it is a member of the cluster.
    pub member: Option<NodeId>,
    pub create_index: u64,
}

impl Session {
    /// Returns whether `principal` may renew or destroy the session, and use it for locks.
    #[must_use]
    pub fn is_usable_by(&self, principal: &Principal) -> bool {
        self.owner == *principal || *principal == Principal::Administrator
    }
}

/// A change to the key-value store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvWrite {
    /// Applies all operations or none. The written keys count against the quota of `owner`.
    Transaction {
        ops: Vec<Op>,
        owner: Principal,
    },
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
    /// The operation at position `op` names no session, one that does not exist, or one of another
    /// principal.
    #[error("{}", invalid_session(*.session))]
    InvalidSession { op: usize, session: SessionId },
    /// A limit on bytes, keys or sessions is reached.
    #[error("{0}")]
    Quota(String),
    /// A session's node or check does not exist, or the check is critical.
    #[error("{0}")]
    SessionCheck(String),
    /// More than one operation has failed. Holds the first few errors.
    #[error("{} operations of the transaction failed", .0.len())]
    Several(Vec<KvError>),
}

fn invalid_session(id: SessionId) -> String {
    if id == SessionId::NONE { "missing session".into() } else { format!("invalid session \"{id}\"") }
}

impl KvError {
    /// Returns the position and the message of each failed operation. The list is empty if the
    /// error is not about operations.
    #[must_use]
    pub fn failures(&self) -> Vec<(usize, String)> {
        match self {
            Self::Condition { op, .. } | Self::InvalidSession { op, .. } => vec![(*op, self.to_string())],
            Self::Several(errors) => errors.iter().flat_map(Self::failures).collect(),
            Self::Quota(_) | Self::SessionCheck(_) => Vec::new(),
        }
    }
}

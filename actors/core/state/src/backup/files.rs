//! The names and the retention of backup files.

use std::fmt;
use std::str::FromStr;

use shoal_model::{NodeId, RootDigest, RotationStage, Timestamp, UnlockKey};

use super::BackupKey;
use crate::store::State;

/// The basic format of ISO 8601.
const TIME: &str = "%Y%m%dT%H%M%SZ";
const EXTENSION: &str = ".backup";

/// The name of a backup file, such as `20260102T030405Z-1234-NODE-auto.backup`. Names are ordered
/// by index first, so that a wrong clock does not affect the retention.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupName {
    /// The Raft index of the state.
    pub index: u64,
    /// The time of the backup. The name has only whole seconds.
    pub created_at: Timestamp,
    /// The manager that wrote the file.
    pub node: NodeId,
    pub is_automatic: bool,
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = i64::try_from(self.created_at.0 / 1000).unwrap_or_default();
        let time = jiff::Timestamp::from_second(seconds).unwrap_or_default();
        let kind = if self.is_automatic { "auto" } else { "manual" };
        write!(f, "{}-{}-{}-{kind}{EXTENSION}", time.strftime(TIME), self.index, self.node)
    }
}

impl FromStr for BackupName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let mut parts = text.strip_suffix(EXTENSION)?.split('-');
            let time: jiff::Timestamp = parts.next()?.parse().ok()?;
            Some(Self {
                created_at: Timestamp(time.as_millisecond().try_into().ok()?),
                index: parts.next()?.parse().ok()?,
                node: parts.next()?.parse().ok()?,
                is_automatic: parts.next()? == "auto",
            })
        };
        parse().filter(|name| name.to_string() == text).ok_or_else(|| {
            format!("invalid backup name {text:?}: expected a name from `shoal cluster backup ls`")
        })
    }
}

/// Returns the automatic backups of `node` other than the newest `keep`. The newest one never
/// expires, nor do manual backups and those of other managers.
#[must_use]
pub fn expired(names: &[BackupName], node: NodeId, keep: usize) -> Vec<BackupName> {
    let mut own: Vec<_> = names.iter().copied().filter(|it| it.node == node && it.is_automatic).collect();
    own.sort();
    own.truncate(own.len().saturating_sub(keep.max(1)));
    own
}

/// The parts of the state whose change makes earlier backups hard or impossible to restore. Such a
/// change starts an automatic backup at once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credentials {
    backup_key: Option<BackupKey>,
    unlock_key: Option<UnlockKey>,
    /// The root that issues certificates, if it was ever rotated.
    issuer: Option<RootDigest>,
    /// A backup from the middle of a rotation would make the nodes trust the old root again.
    is_rotating: bool,
    epoch: Option<u64>,
}

impl Credentials {
    #[must_use]
    pub fn of(state: &State) -> Self {
        Self {
            backup_key: state.backup_key().cloned(),
            unlock_key: state.unlock_key().cloned(),
            issuer: state.root_rotation().map(|rotation| rotation.wanted().issuer),
            is_rotating: state.root_rotation().is_some_and(|it| it.stage() != RotationStage::Finished),
            epoch: state.recovery().map(|recovery| recovery.epoch),
        }
    }
}

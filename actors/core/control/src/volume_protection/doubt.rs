//! Decides whether a backup may replace data without `--force`.

use shoal_state::protection::{INCONSISTENT, is_inconsistent};
use shoal_state::store::State;

use super::snapshot::Snapshot;

/// A reason not to rely on a backup.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    #[error("backup {id:.8} of volume {volume} has no files")]
    Empty { id: String, volume: String },
    #[error("backup {id:.8} {INCONSISTENT}")]
    Inconsistent { id: String },
}

impl Doubt {
    /// Returns the reason not to rely on the backup of a volume, if there is one.
    #[must_use]
    pub fn about(state: &State, snapshot: &Snapshot) -> Option<Self> {
        let id = snapshot.id.clone();
        let volume = snapshot.volume.clone()?;
        if snapshot.is_empty {
            return Some(Self::Empty { id, volume });
        }
        is_inconsistent(state, &volume, snapshot.consistency).then_some(Self::Inconsistent { id })
    }

    /// Returns the reason why the backups of a group need `--force` to replace data. `all` has every
    /// backup at the destination.
    ///
    /// Some of the volumes may be empty if no backup of them has files. Otherwise one unused volume
    /// would make `--force` a habit.
    #[must_use]
    pub fn about_replacement(state: &State, selected: &[Snapshot], all: &[Snapshot]) -> Option<Self> {
        let has_no_files = selected.iter().all(|snapshot| snapshot.is_empty);
        let was_used =
            |snapshot: &Snapshot| all.iter().any(|it| it.volume == snapshot.volume && !it.is_empty);

        let mut judged = selected.iter().filter(|it| has_no_files || !it.is_empty || was_used(it));
        judged.find_map(|snapshot| Self::about(state, snapshot))
    }

    /// Returns the safe alternative to `--force`.
    #[must_use]
    pub const fn remedy(&self) -> &'static str {
        match self {
            Self::Empty { .. } => "choose another ID from `shoal volume backups`",
            Self::Inconsistent { .. } => "restore it without --replace and load the dump",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup(volume: &str, is_empty: bool) -> Snapshot {
        Snapshot { volume: Some(volume.into()), is_empty, ..Snapshot::default() }
    }

    #[test]
    fn empty_backup_needs_force_unless_it_is_of_an_unused_volume_of_the_group() {
        let all = [
            backup("data", false),
            backup("emptied", false),
            backup("emptied", true),
            backup("unused", true),
        ];
        let needs_force =
            |selected: &[Snapshot]| Doubt::about_replacement(&State::default(), selected, &all).is_some();

        assert!(needs_force(&[backup("emptied", true)]));
        assert!(needs_force(&[backup("unused", true)]));
        assert!(needs_force(&[backup("data", false), backup("emptied", true)]));
        assert!(!needs_force(&[backup("data", false), backup("unused", true)]));
        assert!(!needs_force(&[backup("unused", true), backup("data", false)]));
    }
}

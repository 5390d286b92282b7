//! The operations on backups, and the check that each backup has the rows of its time.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};

use super::cluster::Backup;
use super::health::parse_rows;
use super::ledger::{acknowledged, describe_missing};
use super::project::MISTAKEN_NAME;
use super::run::Operator;
use super::violation::Rule;
use crate::sh;

const READ_ROWS: &str = include_str!("app/read-rows.sh");
const READ_MAX: Duration = Duration::from_secs(120);
/// A backup has no row that was sent this long after its time.
const SNAPSHOT_MAX: Duration = Duration::from_secs(15);

impl Operator<'_> {
    pub(super) fn back_up(&mut self) -> Result<()> {
        let (volume, began) = (self.pinned_data()?, SystemTime::now());
        self.insist(&format!("shoal volume backup {}", volume.name))?;

        let newest = self.good_backups(&volume.name)?.into_iter().next();
        let backup =
            newest.ok_or_else(|| Rule::Truth.violated("the command succeeded, but no backup is listed"))?;
        self.check_backup(&backup, began.max(backup.created_at.0))
    }

    pub(super) fn drill(&mut self) -> Result<()> {
        self.insist(&format!("shoal volume drill --command true {}", self.pinned_data()?.name)).map(drop)
    }

    pub(super) fn restore(&mut self, distance: usize) -> Result<()> {
        let (volume, began) = (self.pinned_data()?, SystemTime::now());
        let backups = self.good_backups(&volume.name)?;
        let backup = backups.get(distance).or_else(|| backups.last());
        let backup = backup.ok_or_else(|| Rule::Backups.violated("the backups are no longer listed"))?;

        self.insist(&format!("shoal volume restore --replace --yes {} {}", volume.name, backup.id))?;
        self.ledger.announce_loss(backup.created_at.0, SystemTime::now());
        self.await_health()?;

        let visits = self.visitors.since(backup.created_at.0 + SNAPSHOT_MAX);
        let later = acknowledged(&visits, |visit| visit.ended < began);
        let is_restored = self.stored_rows()?.iter().all(|stored| stored.is_disjoint(&later));
        Rule::Truth
            .require(is_restored, || "the application has rows that are newer than the backup".to_owned())
    }

    /// Only the rows that were written after the start may be lost.
    pub(super) fn restore_and_undo(&mut self) -> Result<()> {
        let (volume, began) = (self.pinned_data()?.name, SystemTime::now());
        let copies = |operator: &Self| -> Result<BTreeSet<String>> {
            let names = operator.api().all_volumes()?.into_iter().map(|it| it.name);
            Ok(names.filter(|name| name.starts_with(&format!("{volume}.replaced-"))).collect())
        };
        let earlier = copies(self)?;

        let newest = self.good_backups(&volume)?.into_iter().next();
        let backup = newest.ok_or_else(|| Rule::Backups.violated("the backups are no longer listed"))?;
        self.insist(&format!("shoal volume restore --replace --yes {volume} {}", backup.id))?;

        // A repeated command can have restored the backup twice.
        let first_new = || copies(self)?.difference(&earlier).next().cloned().context("nothing is set aside");
        let copy = crate::life::until("the set-aside copy", first_new)?;

        let is_undone = |operator: &Self| Ok(!copies(operator)?.contains(&copy));
        let node = self.node_flag_for_copy(&copy)?;
        self.insist_until(&format!("shoal volume restore --replace --yes {volume} {copy}{node}"), is_undone)?;
        self.ledger.announce_undone_restore(backup.created_at.0, began..SystemTime::now());
        Ok(())
    }

    /// A restore can move the volume away from its earlier data. The printed undo then names that node.
    fn node_flag_for_copy(&self, copy: &str) -> Result<String> {
        let (pins, volumes) = (self.pinned_data()?.pins, self.api().all_volumes()?);

        let mut places = volumes.iter().filter(|it| it.name == copy).flat_map(|it| &it.copies);
        let other = places.find(|place| pins.iter().all(|pin| pin.node != place.node));
        Ok(other.map(|place| format!(" --node {}", place.node)).unwrap_or_default())
    }

    /// Returns the backups that are listed as consistent and are newer than the first row, newest first.
    pub(super) fn good_backups(&self, volume: &str) -> Result<Vec<Backup>> {
        let since = self.backups_since - Duration::from_secs(1);

        let mut backups = self.api().backups(volume)?;
        backups.retain(|backup| backup.is_consistent && backup.created_at.0 >= since);
        Ok(backups)
    }

    pub(super) fn check_backups(&mut self) -> Result<()> {
        // The volume of a mistake has never had the rows, and perhaps not even a database.
        for volume in self.api().volumes()?.into_iter().filter(|it| !it.name.ends_with(MISTAKEN_NAME)) {
            for backup in self.good_backups(&volume.name)? {
                if !self.checked_backups.contains(&backup_key(&backup)) && !self.has_expired(&backup)? {
                    self.check_backup(&backup, backup.created_at.0)?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether the retention has replaced a backup with a newer one since it was listed.
    fn has_expired(&self, backup: &Backup) -> Result<bool> {
        let listed = self.good_backups(&backup.volume)?;

        Ok(listed.iter().all(|it| it.id != backup.id)
            && listed.iter().any(|it| it.created_at > backup.created_at))
    }

    /// Checks that a backup has the rows that were acknowledged before `time`.
    fn check_backup(&mut self, backup: &Backup, time: SystemTime) -> Result<()> {
        let stored =
            self.read_backup(backup).map_err(|error| Rule::Backups.violated(format!("{error:#}")))?;
        let required = self.ledger.required_at(&self.visitors.since(SystemTime::UNIX_EPOCH), time);

        if let Some(missing) = describe_missing(&required, &stored) {
            return Err(Rule::Backups.violated(format!("in the backup {}, {missing}", backup_key(backup))));
        }
        self.note(&format!("the backup has all {} rows", required.len()));
        self.checked_backups.insert(backup_key(backup));
        Ok(())
    }

    fn read_backup(&mut self, backup: &Backup) -> Result<BTreeSet<u64>> {
        let name = format!("check-{}", self.next_edit());
        self.insist(&format!("shoal volume restore --name {name} {} {}", backup.volume, backup.id))?;
        self.insist(&format!("shoal volume export {name} >backup.tar"))?;
        self.insist(&format!("shoal volume rm --yes {name}"))?;

        let mut read = sh::command("bash");
        read.args(["-c", READ_ROWS, "read-rows"]).arg(self.stage.site.home().join("backup.tar"));
        let output = sh::run(&mut read, READ_MAX)?;

        let rows = output.ok().then_some(&output.stdout);
        parse_rows(rows.with_context(|| format!("failed to read {}: {}", backup_key(backup), output.stderr))?)
    }
}

/// Volumes that were backed up together may share an ID.
fn backup_key(backup: &Backup) -> String {
    format!("{} of {}", backup.id, backup.volume)
}

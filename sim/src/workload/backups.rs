//! Writes to the volumes that are backed up, requests backups, and disturbs their destination.

use std::time::Duration;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use shoal_control::volume_protection::{Snapshot, SnapshotGroup};
use shoal_model::Timestamp;

use crate::hooks::wall_ms;
use crate::storage::repository::DestinationFault;
use crate::workload::apps::App;
use crate::workload::clients::{Workload, any_manager};

/// The lineage of the backups that are at the destination before the cluster uses it. They have the
/// names of the cluster's volumes, but belong to services that no longer exist.
pub const FOREIGN_LINEAGE: &str = "foreign";
/// More than any application keeps.
const FOREIGN_BACKUPS: u64 = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupAction {
    /// Each running application writes a row to each of its volumes.
    Write,
    /// Requests a backup of all volumes and of the cluster.
    Request,
    /// Replaces the backup key.
    RotateKey,
    /// Starts a fault of the destination.
    Disturb { fault: DestinationFault, duration_ms: u64 },
}

impl Workload {
    /// Sets the backup key and the destination, which already has the backups of other services.
    ///
    /// # Errors
    /// Returns an error if the cluster does not accept either.
    pub async fn set_up_backups(&self) -> anyhow::Result<()> {
        for backups in App::BACKED_UP.into_iter().filter_map(App::backups) {
            for volume in backups.volumes {
                self.insert_foreign_backups(volume);
            }
        }

        let node = any_manager(&self.nodes, 0).context("no manager is running")?;
        self.client.set_backup_destination(&node).await
    }

    fn insert_foreign_backups(&self, volume: &str) {
        for age in 1..=FOREIGN_BACKUPS {
            let snapshot = Snapshot {
                volume: Some(volume.to_owned()),
                at: Timestamp(wall_ms()).minus(Duration::from_secs(age * 60)),
                lineage: FOREIGN_LINEAGE.to_owned(),
                group: SnapshotGroup { first_volume: volume.to_owned(), volume_count: 1 },
                ..Snapshot::default()
            };
            self.repository.insert(snapshot, Vec::new());
        }
    }

    pub(super) async fn use_backups(&self, action: BackupAction, manager_pick: u64) {
        match (action, any_manager(&self.nodes, manager_pick)) {
            (BackupAction::Write, _) => self.write_rows(),
            (BackupAction::Disturb { fault, duration_ms }, _) => {
                self.repository.inject(fault, Duration::from_millis(duration_ms));
            }
            (BackupAction::Request, Some(node)) => _ = self.client.request_backups(&node).await,
            (BackupAction::RotateKey, Some(node)) => _ = self.client.set_backup_key(&node).await,
            (BackupAction::Request | BackupAction::RotateKey, None) => {}
        }
    }

    /// The number of a row is the true time of its write, so newer data has a higher last row.
    fn write_rows(&self) {
        for backups in App::BACKED_UP.into_iter().filter_map(App::backups) {
            for volume in backups.volumes {
                for engine in self.engines.iter().filter(|engine| engine.users_of(volume) > 0) {
                    engine.volumes.append(volume, wall_ms());
                }
            }
        }
    }
}

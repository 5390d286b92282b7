//! Operations on the backup key, the backup destination and the backups of volumes.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use rand::RngExt as _;
use shoal_actors::api::{BackupApi as _, NodeApi as _};
use shoal_actors::node::Node;
use shoal_state::backup::{BackupKey, BackupWrite};
use shoal_state::protection::{Destination, ProtectionWrite, Work, WorkChange, groups};
use shoal_state::store::{State, Write};

use super::Client;
use super::expectation::Outcome;

const VERIFY_INTERVAL: Duration = Duration::from_secs(45);

/// Returns the volumes for which the API accepts a request for a backup.
#[must_use]
pub fn backed_up_volumes(state: &State) -> Vec<String> {
    let mut groups = groups(state);
    groups.retain(|group| group.policy.backup.is_some() && group.round(group.source).is_some());
    groups.into_iter().flat_map(|group| group.volumes).collect()
}

impl Client {
    /// Creates or replaces the backup key. Returns the new one if the change is acknowledged.
    pub(crate) async fn set_backup_key(&self, node: &Node) -> Option<BackupKey> {
        let key = BackupKey(self.rng.borrow_mut().random());
        let write = Write::Backup(Box::new(BackupWrite::Key { key: key.clone(), replaces: true }));

        let outcome = self.propose(node, "set the backup key", Vec::new(), vec![write]).await;
        matches!(outcome, Outcome::Done(_)).then_some(key)
    }

    pub(crate) async fn set_backup_destination(&self, node: &Node) -> anyhow::Result<()> {
        let key = self.set_backup_key(node).await.context("failed to set the backup key")?;
        let destination = Destination { url: "/backups".into(), ..Destination::default() };
        node.check_destination(destination.clone(), key.clone()).await?;

        let write = ProtectionWrite::SetDestination { destination, key, verify_interval: VERIFY_INTERVAL };
        let outcome = self.propose(node, "set the backup destination", Vec::new(), vec![write.into()]).await;
        ensure!(matches!(outcome, Outcome::Done(_)), "failed to set the backup destination: {outcome:?}");
        Ok(())
    }

    /// Requests a backup of all volumes and of the cluster. Returns whether that is acknowledged.
    pub(crate) async fn request_backups(&self, node: &Node) -> bool {
        let Ok(state) = node.state() else { return false };
        let work = backed_up_volumes(&state).into_iter().map(Work::Backup).chain([Work::Upload]);
        let writes = work.map(|work| work.write(WorkChange::Requested)).collect();

        matches!(self.propose(node, "request backups", Vec::new(), writes).await, Outcome::Done(_))
    }
}

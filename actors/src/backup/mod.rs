//! A manager's backup directory: writes, verifies, lists and prunes its files.

pub(crate) mod checkpoint;
pub(crate) mod fence;
pub(crate) mod images;
pub(crate) mod offsite;
pub(crate) mod report;
pub(crate) mod schedule;
pub(crate) mod verification;
mod volume_restores;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_model::{NodeId, Timestamp};
pub use shoal_raft::backup::Backup;
pub use shoal_raft::disk::FileStream;
use shoal_raft::disk::{Disk, FileDisk};
use shoal_state::backup::{BackupName, expired};
use shoal_state::store::State;

use crate::error::ApiError;

const NO_KEY: &str = "the cluster has no backup key: run `shoal cluster backup key` and store the key";

/// The settings of a manager's backups.
#[derive(Clone)]
pub struct BackupConfig {
    /// The parent of each cluster's directory. Defaults to `backups` in the data directory.
    pub dir: Option<PathBuf>,
    /// The interval between automatic backups. Zero disables them.
    pub interval: Duration,
    /// The number of automatic backups to keep.
    pub keep: usize,
    /// Replacement for the directory.
    pub disk: Option<Arc<dyn Disk>>,
}

impl Default for BackupConfig {
    fn default() -> Self {
        Self { dir: None, interval: Duration::from_secs(3600), keep: 24, disk: None }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupFile {
    pub name: BackupName,
    /// The size in bytes.
    pub size: u64,
}

/// The results of a manager's latest backups.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LastBackup {
    pub success: Option<BackupFile>,
    /// The time of the last attempt since the manager started.
    pub attempt: Option<Timestamp>,
    /// The error of the last attempt, if it failed.
    pub error: Option<String>,
}

/// A manager's backups and their settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupStatus {
    /// Whether the cluster has a backup key, without which no backups are taken.
    pub has_key: bool,
    pub directory: PathBuf,
    /// Zero if automatic backups are disabled.
    pub interval: Duration,
    pub keep: usize,
    pub last: LastBackup,
    /// The newest first.
    pub files: Vec<BackupFile>,
}

pub(crate) struct Backups {
    config: BackupConfig,
    root: PathBuf,
    last: Mutex<LastBackup>,
    /// Held while a backup is written.
    writing: tokio::sync::Mutex<()>,
}

impl Backups {
    pub(crate) fn new(config: BackupConfig, data_dir: &Path) -> Self {
        let root = config.dir.clone().unwrap_or_else(|| data_dir.join("backups"));
        Self { config, root, last: Mutex::default(), writing: tokio::sync::Mutex::default() }
    }

    pub(crate) fn config(&self) -> &BackupConfig {
        &self.config
    }

    pub(crate) fn last(&self) -> LastBackup {
        self.last.lock().clone()
    }

    /// Records the outcome of an attempt.
    pub(crate) fn record(&self, at: Timestamp, result: &Result<BackupFile, ApiError>) {
        let mut last = self.last.lock();
        last.success = result.as_ref().ok().copied().or(last.success);
        (last.attempt, last.error) = (Some(at), result.as_ref().err().map(ToString::to_string));
    }

    /// Each cluster has its own directory, which is restricted to its owner.
    fn dir(&self, state: &State) -> PathBuf {
        self.root.join(state.cluster().map(|cluster| cluster.id).unwrap_or_default().to_string())
    }

    /// Opens the directory for each operation, because it may be on a file system that comes and goes.
    async fn open(&self, state: &State) -> io::Result<Arc<dyn Disk>> {
        if let Some(disk) = &self.config.disk {
            return Ok(Arc::clone(disk));
        }
        let dir = self.dir(state);
        Ok(Arc::new(tokio::task::spawn_blocking(move || FileDisk::open(&dir)).await??))
    }

    fn failed(&self, state: &State, action: &str, error: &io::Error) -> ApiError {
        ApiError::Internal(format!("failed to {action} in {}: {error}", self.dir(state).display()))
    }

    async fn files(&self, state: &State) -> io::Result<Vec<BackupFile>> {
        if state.backup_key().is_none() {
            return Ok(Vec::new());
        }
        let (disk, mut files) = (self.open(state).await?, Vec::new());
        for name in names(&*disk).await? {
            match disk.size(&name.to_string()).await {
                Ok(size) => files.push(BackupFile { name, size }),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(files)
    }

    pub(crate) async fn status(&self, state: &State) -> Result<BackupStatus, ApiError> {
        Ok(BackupStatus {
            files: self.files(state).await.map_err(|error| self.failed(state, "list the backups", &error))?,
            has_key: state.backup_key().is_some(),
            directory: self.dir(state),
            interval: self.config.interval,
            keep: self.config.keep,
            last: self.last(),
        })
    }

    /// Returns the size and the content of a backup, or `None` if it does not exist.
    pub(crate) async fn read(
        &self,
        state: &State,
        name: BackupName,
    ) -> Result<Option<(u64, FileStream)>, ApiError> {
        let opened = async {
            let (disk, name) = (self.open(state).await?, name.to_string());
            let size = disk.size(&name).await?;
            io::Result::Ok((size, disk.stream(&name).await?))
        };
        match opened.await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(|error| self.failed(state, "read the backup", &error)),
        }
    }

    /// Finds the newest backup of `node` after a start. Returns it if the current key can open it.
    pub(crate) async fn resume(&self, state: &State, node: NodeId) -> Option<Backup> {
        let file = self.files(state).await.ok()?.into_iter().find(|file| file.name.node == node)?;
        let backup = self.decode(state, file.name).await?;
        self.last.lock().success.get_or_insert(file);
        Some(backup)
    }

    /// Returns a backup if the current key can open it.
    async fn decode(&self, state: &State, name: BackupName) -> Option<Backup> {
        let (key, disk) = (state.backup_key()?, self.open(state).await.ok()?);
        let content = disk.stream(&name.to_string()).await.ok()?;
        Backup::read(content, key, state.clone()).await.ok()
    }

    /// Forgets the results of an earlier membership.
    pub(crate) fn reset(&self) {
        *self.last.lock() = LastBackup::default();
    }

    /// Writes and verifies a backup. Only then removes the expired ones.
    pub(crate) async fn write(
        &self,
        backup: Backup,
        node: NodeId,
        is_automatic: bool,
    ) -> Result<BackupFile, ApiError> {
        let (state, created_at) = (backup.state.clone(), backup.created_at);
        if state.backup_key().is_none() {
            return Err(ApiError::Conflict(NO_KEY.into()));
        }
        let _writing = self.writing.lock().await;
        let written = async {
            let disk = self.open(&state).await?;
            let file = write_verified(&*disk, backup, node, is_automatic).await?;
            if let Err(error) = self.prune(&*disk, node).await {
                tracing::warn!(%error, "failed to remove expired backups");
            }
            io::Result::Ok(file)
        };
        let result = written.await.map_err(|error| self.failed(&state, "write the backup", &error));
        self.record(created_at, &result);
        result
    }

    async fn prune(&self, disk: &dyn Disk, node: NodeId) -> io::Result<()> {
        for name in expired(&names(disk).await?, node, self.config.keep) {
            disk.remove(&name.to_string()).await?;
        }
        Ok(())
    }
}

/// Writes a backup to `disk`, reads it back and decodes it. A node must write only one backup at a
/// time to the same directory.
pub(crate) async fn write_verified(
    disk: &dyn Disk,
    backup: Backup,
    node: NodeId,
    is_automatic: bool,
) -> io::Result<BackupFile> {
    let key = backup.state.backup_key().cloned().ok_or_else(|| io::Error::other(NO_KEY))?;
    let name =
        BackupName { index: backup.state.applied(), created_at: backup.created_at, node, is_automatic };
    if let Err(error) = remove_leftovers(disk, node).await {
        tracing::warn!(%error, "failed to remove the files of interrupted backups");
    }
    let size = Box::pin(backup.write(disk, &name.to_string(), &key)).await?;
    Ok(BackupFile { name, size })
}

/// Removes the files of interrupted backups of `node`, which may occupy the space for the next one.
/// Other managers may share the directory and still be writing theirs.
async fn remove_leftovers(disk: &dyn Disk, node: NodeId) -> io::Result<()> {
    for file in disk.list().await? {
        let interrupted = file.strip_suffix(".tmp").and_then(|name| name.parse::<BackupName>().ok());
        if interrupted.is_some_and(|name| name.node == node) {
            disk.remove(&file).await?;
        }
    }
    Ok(())
}

/// Returns the names of the backups, the newest first.
async fn names(disk: &dyn Disk) -> io::Result<Vec<BackupName>> {
    let mut names: Vec<BackupName> = disk.list().await?.iter().filter_map(|name| name.parse().ok()).collect();
    names.sort_by(|a, b| b.cmp(a));
    Ok(names)
}

#[cfg(test)]
mod tests {
    use shoal_state::backup::{BackupKey, BackupWrite};
    use shoal_state::store::{Command, Write};

    use super::*;

    #[tokio::test]
    async fn own_leftovers_are_removed_even_if_the_backup_fails() {
        let mut state = State::default();
        let key = BackupWrite::Key { key: BackupKey([7; 32]), replaces: false };
        let writes = vec![Write::Backup(Box::new(key))];
        state.apply(2, 1, Command { writes, ..Command::default() }).unwrap();
        let (own, other, created_at) = (NodeId::from_u128(1), NodeId::from_u128(2), Timestamp(5000));
        let name = |index, node| BackupName { index, created_at, node, is_automatic: true };

        let dir = tempfile::tempdir().unwrap();
        let disk = FileDisk::open(dir.path()).unwrap();
        let files =
            [format!("{}.tmp", name(1, own)), format!("{}.tmp", name(1, other)), name(1, own).to_string()];
        for file in &files {
            std::fs::write(dir.path().join(file), b"old").unwrap();
        }
        // A directory with the name of the new file makes the backup fail.
        std::fs::create_dir(dir.path().join(name(2, own).to_string())).unwrap();
        assert!(write_verified(&disk, Backup { created_at, term: 1, state }, own, true).await.is_err());
        assert_eq!(files.map(|file| dir.path().join(file).exists()), [false, true, true]);
    }
}

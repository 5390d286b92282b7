//! Creates a volume from an archive, with all of its data or not at all.
//!
//! The data is unpacked into a staging volume. The commit point is the creation of the volume
//! itself, whose label names the staging volume. The engine creates it empty, so every lookup first
//! moves the data in if the daemon has been interrupted in between.
//!
//! The leader discards the staging volumes of moves, but only the daemon knows about an import.
//! The name of its staging volume therefore tells which node has created it, and in which run.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use bollard::Docker;
use bollard::models::Volume;
use bollard::query_parameters::ListVolumesOptions;
use parking_lot::Mutex;
use shoal_model::labels::VOLUME_IMPORT;
use shoal_model::{MoveId, NodeId};
use shoal_state::storage::{DataReader, VolumeError};

use super::{
    Labels, Root, STAGING_PREFIX, VolumeData, already_exists, archive, blocking, directory, engine_error,
    find, inspect_volume, io_error, pipe, staging_name, staging_suffix,
};
use crate::call::{CHANGE_TIMEOUT, within};
use crate::durable::sync_path;

/// Time that the threads of a cancelled import get to stop writing.
const CANCEL_TIME: Duration = Duration::from_secs(5);

pub(super) struct Imports {
    /// Several nodes can share an engine.
    node_prefix: String,
    run_prefix: String,
    is_swept: AtomicBool,
    /// The staging volumes that imports of this run have failed to remove.
    leftovers: Mutex<BTreeSet<String>>,
}

impl Imports {
    pub(super) fn new(node: NodeId, started_at: SystemTime) -> Self {
        let node_prefix = format!("{STAGING_PREFIX}import-{node}-");
        let run = started_at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_nanos();

        Self {
            run_prefix: format!("{node_prefix}{run:x}-"),
            node_prefix,
            is_swept: AtomicBool::default(),
            leftovers: Mutex::default(),
        }
    }

    fn staging_name(&self, id: MoveId, volume: &str) -> String {
        staging_name(id, volume).replacen(STAGING_PREFIX, &self.run_prefix, 1)
    }

    fn is_abandoned(&self, name: &str) -> bool {
        name.starts_with(&self.node_prefix) && !name.starts_with(&self.run_prefix)
    }
}

/// Returns the staging volume from which a volume was imported. Anyone can set the label, so it
/// counts only if that data was meant for this name.
fn staging_of(volume: &Volume) -> Option<&str> {
    let staging = volume.labels.get(VOLUME_IMPORT.key)?;
    let is_import = staging.strip_prefix(STAGING_PREFIX).is_some_and(|rest| rest.starts_with("import-"));

    (is_import && staging.ends_with(&staging_suffix(&volume.name))).then_some(staging)
}

/// Gives a volume its data, if its import has been committed but not finished.
pub(super) async fn finish(docker: &Docker, volume: &Volume) -> Result<(), VolumeError> {
    let (Some(staging), Ok(target)) = (staging_of(volume), directory(volume)) else { return Ok(()) };
    match target.has_entries() {
        Ok(false) => {}
        Ok(true) => return Ok(()),
        // The volume is being renamed, or this daemon has no access to the engine's files.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
            return Ok(());
        }
        Err(error) => return Err(io_error("open", &volume.name, error)),
    }

    let Some(staging) = inspect_volume(docker, staging).await? else { return Ok(()) };
    let data = directory(&staging)?;
    blocking("create", &volume.name, move || move_data(&data, &target)).await
}

/// Succeeds also if a concurrent lookup has moved the data.
fn move_data(data: &Root, target: &Root) -> io::Result<()> {
    match data.rename_to(target) {
        Err(error) if error.kind() == ErrorKind::NotFound => sync_path(target.home()),
        result => result,
    }
}

/// An import in progress. Dropping it, as a cancellation does, ends it in the background.
struct Import {
    store: VolumeData,
    volume: String,
    staging: String,
    has_ended: bool,
}

impl Import {
    async fn unpack(&self, reader: &mut dyn DataReader) -> Result<Root, VolumeError> {
        let data = self.store.create(&self.staging, Labels::new()).await?;
        let (root, ids) = (data.clone(), self.store.ids().await?);

        let unpacked = pipe::run(Some(reader), None, move |pipe| archive::import(&root, &ids, pipe)).await;
        unpacked.map_err(|error| io_error("import", &self.volume, error))?;
        Ok(data)
    }

    async fn commit(&self, data: Root, mut labels: Labels) -> Result<(), VolumeError> {
        self.store.require_absent(&self.volume).await?;

        // Anyone can prune the staging volume. While its directory is open, no other gets its inode.
        let unpacked = data.open().map_err(|error| io_error("import", &self.volume, error))?;

        labels.insert(VOLUME_IMPORT.key.to_owned(), self.staging.clone());
        let target = self.store.create(&self.volume, labels).await?;

        // The engine also succeeds if someone else has just created the volume.
        let created = inspect_volume(&self.store.docker, &self.volume).await?;
        if created.as_ref().and_then(staging_of) != Some(&self.staging) {
            return Err(already_exists(&self.volume));
        }

        let has_data = blocking("create", &self.volume, move || {
            move_data(&data, &target)?;
            Ok(unpacked.0.metadata()?.ino() == target.open()?.0.metadata()?.ino())
        });
        if has_data.await? {
            return Ok(());
        }

        self.store.remove(&self.volume).await?;
        Err(io_error("import", &self.volume, io::Error::other("its temporary volume was removed")))
    }

    async fn end(mut self) {
        self.store.end_import(&self.volume, &self.staging).await;
        self.has_ended = true;
    }
}

impl Drop for Import {
    fn drop(&mut self) {
        let Some(runtime) = tokio::runtime::Handle::try_current().ok().filter(|_| !self.has_ended) else {
            return;
        };

        let (store, volume, staging) = (self.store.clone(), self.volume.clone(), self.staging.clone());
        runtime.spawn(async move {
            tokio::time::sleep(CANCEL_TIME).await;
            store.end_import(&volume, &staging).await;
        });
    }
}

impl VolumeData {
    pub(super) async fn import_archive(
        &self,
        id: MoveId,
        volume: &str,
        labels: Labels,
        reader: &mut dyn DataReader,
    ) -> Result<(), VolumeError> {
        self.require_absent(volume).await?;

        let staging = self.imports.staging_name(id, volume);
        let import = Import { store: self.clone(), volume: volume.to_owned(), staging, has_ended: false };
        let unpacked = import.unpack(reader).await;

        // A cancellation must not remove the data while the engine is still creating the volume.
        let committing = tokio::spawn(async move {
            let result = async { import.commit(unpacked?, labels).await }.await;
            import.end().await;
            result
        });
        committing.await.map_err(|error| VolumeError::Unavailable(error.to_string()))?
    }

    /// Removes a staging volume, unless it has data that its volume still lacks.
    async fn end_import(&self, volume: &str, staging: &str) {
        let ending = async {
            find(&self.docker, volume).await?;
            self.remove(staging).await
        };

        if let Err(error) = ending.await {
            tracing::warn!(volume, %error, "postponed the cleanup after an import");
            self.imports.leftovers.lock().insert(staging.to_owned());
        }
    }

    /// Finishes or undoes the imports that an earlier daemon or a failure of the engine has left.
    pub(crate) async fn end_abandoned_imports(&self) -> Result<(), VolumeError> {
        // An import that ends after this point may still commit after the volumes have been listed.
        let leftovers = self.imports.leftovers.lock().clone();
        if leftovers.is_empty() && self.imports.is_swept.load(Ordering::Relaxed) {
            return Ok(());
        }

        let listed = within(CHANGE_TIMEOUT, self.docker.list_volumes(None::<ListVolumesOptions>)).await;
        let volumes = listed.map_err(|failure| engine_error(&failure))?.volumes.unwrap_or_default();

        let has_ended = |name| self.imports.is_abandoned(name) || leftovers.contains(name);
        for staging in volumes.iter().filter(|volume| has_ended(volume.name.as_str())) {
            if let Some(volume) = volumes.iter().find(|volume| staging_of(volume) == Some(&staging.name)) {
                finish(&self.docker, volume).await?;
            }
            self.remove_from_engine(&staging.name).await?;
        }

        self.imports.leftovers.lock().retain(|name| !leftovers.contains(name));
        self.imports.is_swept.store(true, Ordering::Relaxed);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use shoal_state::storage::DataWriter as _;
    use tempfile::TempDir;

    use super::super::fake_engine;
    use super::super::tests::stream;
    use super::*;

    struct Node {
        store: VolumeData,
        dir: TempDir,
    }

    impl Node {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            Self { store: fake_engine::start(dir.path()), dir }
        }

        /// Imports the first `length` bytes of an archive with the file `rows`.
        async fn import(&self, content: &str, length: usize) -> Result<(), VolumeError> {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o644);
            header.set_mtime(0);
            header.set_uid(rustix::process::getuid().as_raw().into());
            header.set_gid(rustix::process::getgid().as_raw().into());

            let mut archive = tar::Builder::new(Vec::new());
            archive.append_data(&mut header, "rows", content.as_bytes()).unwrap();
            let mut archive = archive.into_inner().unwrap();
            archive.truncate(length);

            let (mut writer, mut reader) = stream();
            writer.write(archive).await.unwrap();
            drop(writer);
            self.store.import_archive(MoveId::default(), "data", Labels::new(), &mut reader).await
        }

        /// Leaves what an earlier daemon has done until just before or after its commit point.
        async fn crash_during_import(&self, is_committed: bool) {
            let staging = imports(0, 1).staging_name(MoveId::default(), "data");
            self.store.create(&staging, Labels::new()).await.unwrap();
            fs::write(self.dir.path().join(format!("engine/volumes/{staging}/_data/rows")), "1").unwrap();

            if is_committed {
                self.store.create("data", [(VOLUME_IMPORT.key.to_owned(), staging)].into()).await.unwrap();
            }
        }

        fn rows(&self) -> String {
            fs::read_to_string(self.dir.path().join("engine/volumes/data/_data/rows")).unwrap()
        }

        fn volumes(&self) -> Vec<String> {
            let entries = fs::read_dir(self.dir.path().join("engine/volumes")).unwrap();
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
        }
    }

    #[tokio::test]
    async fn failed_import_leaves_nothing_and_replaces_nothing() {
        let node = Node::new();
        node.import("1", 600).await.unwrap_err();
        assert!(node.volumes().is_empty());

        node.import("2", usize::MAX).await.unwrap();
        node.import("3", usize::MAX).await.unwrap_err();
        assert_eq!((node.volumes(), node.rows()), (vec!["data".to_owned()], "2".to_owned()));
    }

    #[tokio::test]
    async fn import_fails_if_its_staging_volume_was_pruned() {
        let node = Node::new();
        let staging = node.store.imports.staging_name(MoveId::default(), "data");
        let data = node.store.create(&staging, Labels::new()).await.unwrap();
        node.store.remove_from_engine(&staging).await.unwrap();

        let import = Import { store: node.store.clone(), volume: "data".into(), staging, has_ended: true };
        import.commit(data, Labels::new()).await.unwrap_err();
        assert!(node.volumes().is_empty());
    }

    #[tokio::test]
    async fn committed_import_has_its_data_before_a_task_mounts_it() {
        let node = Node::new();
        node.crash_during_import(true).await;

        let mount = shoal_model::Mount {
            kind: shoal_model::MountKind::Volume,
            source: "data".into(),
            ..shoal_model::Mount::default()
        };
        node.store.check_mounts(&[mount]).await.unwrap();
        assert_eq!(node.rows(), "1");
    }

    #[tokio::test]
    async fn next_daemon_finishes_a_committed_import_and_undoes_any_other() {
        let (committed, uncommitted) = (Node::new(), Node::new());
        committed.crash_during_import(true).await;
        uncommitted.crash_during_import(false).await;

        for node in [&committed, &uncommitted] {
            node.store.end_abandoned_imports().await.unwrap();
        }

        assert_eq!((committed.volumes(), committed.rows()), (vec!["data".to_owned()], "1".to_owned()));
        assert!(uncommitted.volumes().is_empty());
    }

    #[tokio::test]
    async fn import_that_the_engine_has_interrupted_is_undone_once_it_is_back() {
        let node = Node::new();
        node.store.end_abandoned_imports().await.unwrap();
        let staging = node.store.imports.staging_name(MoveId::default(), "data");
        node.store.create(&staging, Labels::new()).await.unwrap();

        let (socket, hidden) = (node.dir.path().join("socket"), node.dir.path().join("hidden"));
        fs::rename(&socket, &hidden).unwrap();
        node.store.end_import("data", &staging).await;
        node.store.end_abandoned_imports().await.unwrap_err();
        assert_eq!(node.volumes(), [staging]);

        fs::rename(&hidden, &socket).unwrap();
        node.store.end_abandoned_imports().await.unwrap();
        assert!(node.volumes().is_empty());
    }

    fn imports(node: u128, second: u64) -> Imports {
        Imports::new(NodeId::from_u128(node), SystemTime::UNIX_EPOCH + Duration::from_secs(second))
    }

    #[test]
    fn only_imports_of_earlier_runs_of_this_node_are_abandoned() {
        let name = |imports: &Imports| imports.staging_name(MoveId::default(), "data");
        let own = imports(1, 20);

        assert!(own.is_abandoned(&name(&imports(1, 10))));
        for kept in [name(&own), name(&imports(2, 10)), staging_name(MoveId::default(), "data")] {
            assert!(!own.is_abandoned(&kept), "{kept}");
        }
    }

    #[test]
    fn label_claims_only_data_that_was_imported_for_its_volume() {
        let is_claimed = |staging: String| {
            let labels = [(VOLUME_IMPORT.key.to_owned(), staging)].into();
            staging_of(&Volume { name: "data".into(), labels, ..Volume::default() }).is_some()
        };

        assert!(is_claimed(imports(1, 10).staging_name(MoveId::default(), "data")));
        assert!(!is_claimed(imports(1, 10).staging_name(MoveId::default(), "other")));
        assert!(!is_claimed(staging_name(MoveId::default(), "data")));
        assert!(!is_claimed("other".into()));
    }
}

//! Finds the obstacles to a takeover while its tasks still run.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use bollard::models::ContainerSummary;
use rustix::fs::{AtFlags, StatxAttributes, StatxFlags, statx};
use shoal_state::storage::{TargetDirectory, VolumeError};

use super::host_directory::is_empty;
use super::host_path::{DataDirectories, resolve, resolve_real};
use super::index::summarize;
use super::reflink;
use super::reserve::Reserve;
use super::root::Root;
use super::writers::is_running;
use super::{VolumeData, blocking, in_use};
use crate::id_map::IdMap;

/// Returns why a volume's directory cannot be renamed. The text follows its name.
fn obstacle(data: &Root) -> Option<&'static str> {
    [data, &Root::private(data.home())].into_iter().find_map(|directory| {
        let handle = directory.open().ok()?;
        let attributes = statx(&handle.0, "", AtFlags::EMPTY_PATH, StatxFlags::empty()).ok()?.stx_attributes;
        if attributes.contains(StatxAttributes::MOUNT_ROOT) {
            return Some("is a mount point");
        }
        attributes.intersects(StatxAttributes::IMMUTABLE | StatxAttributes::APPEND).then_some("is immutable")
    })
}

/// Requires that a directory can be created and written to. An empty one also needs room for `bytes`.
fn require_room(real: &Path, bytes: u64) -> io::Result<()> {
    let found = resolve_real(real)?;
    found.existing.require_writable()?;

    let is_empty = !found.exists() || is_empty(&Root::of_handle(found.existing.try_clone()?))?;
    if is_empty { Reserve::COPY.require(&found.existing.0, bytes) } else { Ok(()) }
}

/// Returns the bytes that a copy of `directory` needs in the directory `volumes`.
fn bytes_to_keep(directory: &Root, volumes: &Root) -> io::Result<u64> {
    if is_empty(directory)? {
        return Ok(0);
    }

    let device = |root: &Root| root.open()?.0.metadata().map(|status| status.dev());
    let is_free = device(directory)? == device(volumes)? && reflink::directory(directory).is_some();
    if is_free { Ok(0) } else { Ok(summarize(directory, &IdMap::default())?.bytes) }
}

/// Requires that the source of a bind mount exists.
pub(super) async fn require_host_path(path: &str) -> Result<(), VolumeError> {
    let owned = path.to_owned();
    let is_missing = move || match resolve(Path::new(&owned), &DataDirectories::default()) {
        Ok(found) => !found.exists(),
        Err(error) => error.kind() == ErrorKind::NotFound,
    };

    match tokio::task::spawn_blocking(is_missing).await {
        Ok(true) => Err(VolumeError::Conflict(format!("bind source path does not exist: {path}"))),
        _ => Ok(()),
    }
}

impl VolumeData {
    /// Requires that a host directory can get the data of a volume once its tasks have stopped.
    pub(super) async fn require_refillable(
        &self,
        volume: &str,
        target: &TargetDirectory,
    ) -> Result<(), VolumeError> {
        let path = Path::new(&target.path);
        let real = self.check_directory(volume, path).await?;
        let directory = self.require_link(volume).await?.root(real.clone());

        let bytes = target.bytes;
        blocking("prepare the directory of", volume, move || require_room(&real, bytes)).await?;

        if let Some(engine) = self.engine_directory().await? {
            let volumes = Root::private(engine.join("volumes"));
            let checking =
                move || Reserve::COPY.require(&volumes.open()?.0, bytes_to_keep(&directory, &volumes)?);
            blocking("keep the present data of", volume, checking).await?;
        }

        let writers = self.directory_writers(volume, path, false).await?;
        writers.iter().find(|it| !self.is_task(it)).map_or(Ok(()), |other| Err(in_use(volume, other)))
    }

    /// Requires that no container keeps writing to the live data of a host directory, through a mount of a
    /// parent, while `replaced` get other data. Only the tasks that mount one of those are stopped.
    pub(super) async fn require_no_outer_writer(
        &self,
        volume: &str,
        replaced: &BTreeMap<String, TargetDirectory>,
    ) -> Result<(), VolumeError> {
        // A node that does not have the volume now has nothing to lose, and a failover must not wait.
        if self.link_of(volume).await?.and_then(|link| link.directory()).is_none() {
            return Ok(());
        }

        let mut writers = self.writers(volume).await?;
        writers.retain(is_running);

        for (name, target) in replaced {
            let inner = self.directory_writers(name, Path::new(&target.path), false).await?;
            let is_stopped =
                |it: &ContainerSummary| self.is_task(it) && inner.iter().any(|own| own.id == it.id);
            writers.retain(|it| !is_stopped(it));
        }

        writers.first().map_or(Ok(()), |other| {
            let cause = in_use(volume, other);
            Err(VolumeError::Conflict(format!("{cause}, which mounts a parent directory: stop it first")))
        })
    }

    /// Requires that a volume, if it exists, can give up its name once its tasks have stopped.
    pub(super) async fn require_replaceable(&self, volume: &str) -> Result<(), VolumeError> {
        let Some(found) = self.find(volume).await? else { return Ok(()) };
        let data = found.root()?;

        // The engine does not remove a volume that a stopped container mounts.
        if let Some(other) = self.users(volume, true).await?.iter().find(|user| !self.is_task(user)) {
            return Err(VolumeError::Conflict(format!("{}: remove that container", in_use(volume, other))));
        }

        match blocking("check", volume, move || Ok(obstacle(&data))).await? {
            Some(obstacle) => Err(VolumeError::Conflict(format!(
                "the directory of volume {volume} {obstacle}, and cannot be replaced: restore under another name"
            ))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_model::NodeId;

    use super::super::fake_engine;
    use super::*;
    use crate::labels;

    #[tokio::test]
    async fn live_directory_is_not_replaced_under_a_container_that_mounts_its_parent() {
        let dir = tempfile::tempdir().unwrap();
        let data = fake_engine::start(dir.path());
        let (parent, path) = (dir.path().join("srv"), dir.path().join("srv/db"));
        std::fs::create_dir_all(&path).unwrap();

        let task = |name: &str, state: &str, source: &Path| {
            json!({
                "Id": name, "Names": [format!("/{name}")], "State": state, "Mounts": [{"Source": source, "RW": true}],
                "Labels": {labels::TASK_ID: name, labels::NODE_ID: NodeId::default().to_string()},
            })
        };
        let list = |state: &str| {
            let listed = json!([task("db", "running", &path), task("files", state, &parent)]);
            std::fs::write(dir.path().join("engine").join(fake_engine::LISTED_FILE), listed.to_string())
                .unwrap();
        };
        let replaced =
            [("data".to_owned(), TargetDirectory { path: path.display().to_string(), bytes: 0 })].into();

        list("running");
        data.require_no_outer_writer("data", &replaced).await.unwrap();

        let link = data.require_link("data").await.unwrap();
        link.set_retired(&path, &path).unwrap();
        link.activate().unwrap();
        let error = data.require_no_outer_writer("data", &replaced).await.unwrap_err();
        assert!(error.to_string().contains("container files, which mounts a parent"), "{error}");

        list("exited");
        data.require_no_outer_writer("data", &replaced).await.unwrap();
    }

    #[test]
    fn present_files_need_room_on_another_file_system() {
        let dir = tempfile::tempdir().unwrap();
        let other = Path::new("/proc");
        assert_eq!(
            bytes_to_keep(&Root::private(dir.path().join("absent")), &Root::private(other)).unwrap(),
            0
        );

        std::fs::write(dir.path().join("rows"), "1".repeat(1 << 16)).unwrap();
        assert!(bytes_to_keep(&Root::private(dir.path()), &Root::private(other)).unwrap() > 0);
    }

    #[test]
    fn new_directory_needs_room_for_the_data() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/data");

        require_room(&path, 1).unwrap();
        assert_eq!(require_room(&path, u64::MAX).unwrap_err().kind(), ErrorKind::StorageFull);
    }

    #[test]
    fn mount_point_cannot_be_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("_data");
        std::fs::create_dir(&data).unwrap();

        assert_eq!(obstacle(&Root::private(&data)), None);
        assert_eq!(obstacle(&Root::private(Path::new("/proc"))), Some("is a mount point"));
    }
}

//! Finds the writable mounts of a container, and the storage of each.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::Docker;
use bollard::models::{
    ContainerCreateBody, ContainerInspectResponse, Mount, MountBindOptions, MountPoint, MountType,
};
use shoal_agent::task::ControllerError;
use shoal_model::labels::VOLUME_DISPOSABLE;
use shoal_model::{Backing, MountKind, Task, WritableKind, WritableMount, is_anonymous_volume, is_same_path};
use tokio::sync::OnceCell;

use crate::call::{Failure, INSPECT_TIMEOUT, within};

/// Time for examining the sources of one container. A network file system can hang.
const EXAMINE_TIMEOUT: Duration = Duration::from_secs(10);

/// Where a container mounts the volumes of which it binds a part. `/dev` is never read-only.
const WHOLE_VOLUMES: &str = "/dev/.shoal/";

/// The `statfs` types of file systems that several hosts can mount. Any other counts as local,
/// because a task that waits for its node loses nothing.
const SHARED_TYPES: [u32; 14] = [
    0x0000_6969, // NFS
    0xff53_4d42, // CIFS
    0xfe53_4d42, // SMB 2
    0x00c3_6400, // Ceph
    0x6573_5546, // FUSE, including GlusterFS and virtiofs
    0x0bd0_0bd0, // Lustre
    0x0102_1997, // 9P
    0x0116_1970, // GFS2
    0x7461_636f, // OCFS2
    0x4750_4653, // GPFS
    0x1983_0326, // BeeGFS
    0x5346_414f, // OpenAFS
    0x6b41_4653, // kAFS
    0x786f_4256, // VirtualBox
];
/// The `statfs` types of tmpfs, ramfs and hugetlbfs.
const MEMORY_TYPES: [u32; 3] = [0x0102_1994, 0x8584_58f6, 0x9584_58f6];
const KERNEL_TREES: [&str; 3] = ["/dev", "/proc", "/sys"];
/// Directories that no single application owns. It can own one of their subdirectories.
const SYSTEM_DIRECTORIES: [&str; 16] = [
    "/bin",
    "/boot",
    "/etc",
    "/lib",
    "/lib/modules",
    "/run",
    "/tmp",
    "/usr",
    "/usr/bin",
    "/usr/lib",
    "/usr/lib/modules",
    "/usr/share",
    "/var",
    "/var/lib",
    "/var/log",
    "/var/tmp",
];

/// The engine's data directory, which is looked up once.
#[derive(Default)]
pub(crate) struct EngineDirectory(OnceCell<Option<PathBuf>>);

impl EngineDirectory {
    /// Returns `None` if the daemon cannot access the directory.
    pub(crate) async fn get(&self, docker: &Docker) -> Result<Option<&Path>, Failure> {
        let find = || async {
            let info = within(INSPECT_TIMEOUT, docker.info()).await?;
            Ok::<_, Failure>(info.docker_root_dir.map(PathBuf::from))
        };
        let root = Box::pin(self.0.get_or_try_init(find)).await?;
        Ok(root.as_deref().filter(|root| root.join("volumes").is_dir()))
    }
}

/// Returns the volumes and bind mounts among `points` that are writable, sorted by target.
pub(crate) async fn writable(
    docker: &Docker,
    engine: &EngineDirectory,
    points: &[MountPoint],
) -> Result<Vec<WritableMount>, Failure> {
    let mut mounts: Vec<_> = without_part_binds(points).iter().filter_map(unexamined).collect();
    mounts.sort_by(|a, b| a.target.cmp(&b.target));
    if mounts.is_empty() {
        return Ok(mounts);
    }
    // The daemon may see other files than the engine does.
    let Some(engine) = engine.get(docker).await?.map(Path::to_owned) else { return Ok(mounts) };

    let mut examined = mounts.clone();
    let examining = tokio::task::spawn_blocking(move || {
        for mount in examined.iter_mut().filter(|mount| mount.backing == Backing::Unknown) {
            mount.backing = match mount.kind {
                WritableKind::Bind => backing(Path::new(&mount.source), &engine).unwrap_or(Backing::Unknown),
                WritableKind::Named | WritableKind::Anonymous => Backing::Local,
            };
            // A path below another one can lead out of it.
            if mount.kind == WritableKind::Bind
                && let Ok(path) = Path::new(&mount.source).canonicalize()
            {
                mount.source = path.to_string_lossy().into_owned();
            }
        }
        examined
    });
    let examined = tokio::time::timeout(EXAMINE_TIMEOUT, examining).await;
    Ok(examined.ok().and_then(Result::ok).unwrap_or(mounts))
}

/// Makes the volume mount with index `at` show only `part`, a path on the host. The volume stays
/// mounted elsewhere, so that the engine knows that it is in use.
pub(crate) fn bind_part(mounts: &mut Vec<Mount>, at: usize, part: &Path) {
    let whole = &mut mounts[at];
    let bind = Mount {
        typ: Some(MountType::BIND),
        source: Some(part.to_string_lossy().into_owned()),
        target: whole.target.replace(format!("{WHOLE_VOLUMES}{at}")),
        read_only: whole.read_only,
        ..Mount::default()
    };

    whole.volume_options.get_or_insert_default().subpath = None;
    mounts.push(bind);
}

/// Shows each result of [`bind_part`] as the volume mount that it stands for.
fn without_part_binds(points: &[MountPoint]) -> Vec<MountPoint> {
    let is_whole = |it: &MountPoint| it.destination.as_ref().is_some_and(|it| it.starts_with(WHOLE_VOLUMES));
    let (wholes, mut others): (Vec<_>, Vec<_>) = points.iter().cloned().partition(is_whole);

    for point in &mut others {
        let source = Path::new(point.source.as_deref().unwrap_or_default());
        // A single file is next to the volume's data.
        let has_source = |data: &str| Path::new(data).parent().is_some_and(|it| source.starts_with(it));
        if let Some(whole) = wholes.iter().find(|it| it.source.as_deref().is_some_and(has_source)) {
            point.name.clone_from(&whole.name);
        }
    }
    others
}

/// Returns the kinds and sources of a container's mounts.
pub(crate) fn sources_of(container: &ContainerInspectResponse) -> Vec<shoal_model::Mount> {
    let source_of = |point: &MountPoint| {
        let (kind, source) = match point.name.clone().filter(|name| !name.is_empty()) {
            Some(name) => (MountKind::Volume, name),
            None => (MountKind::Bind, point.source.clone()?),
        };
        Some(shoal_model::Mount { kind, source, ..Default::default() })
    };
    container.mounts.iter().flatten().filter_map(source_of).collect()
}

fn unexamined(point: &MountPoint) -> Option<WritableMount> {
    let target = point.destination.clone().filter(|_| point.rw != Some(false))?;
    let (kind, source) = match point.name.clone().filter(|name| !name.is_empty()) {
        Some(name) if is_anonymous_volume(&name) => (WritableKind::Anonymous, name),
        Some(name) => (WritableKind::Named, name),
        // A tmpfs has no source.
        None => (WritableKind::Bind, point.source.clone().filter(|source| !source.is_empty())?),
    };

    let is_plugin = !matches!(point.driver.as_deref(), None | Some("" | "local"));
    let backing = if is_plugin { Backing::Shared } else { Backing::Unknown };
    Some(WritableMount { kind, source, target, backing })
}

/// Returns whether one of two paths is or contains the other.
pub(crate) fn overlaps(a: &Path, b: &Path) -> bool {
    a.starts_with(b) || b.starts_with(a)
}

/// Returns whether a path belongs to the host or its engine, instead of an application.
pub(crate) fn is_system(path: &Path, engine: &Path) -> bool {
    overlaps(path, engine)
        || path.starts_with("/usr/share/zoneinfo")
        || SYSTEM_DIRECTORIES.iter().any(|it| path == Path::new(it))
}

/// Examines the source of a bind mount. It can block. `engine` is the engine's data directory.
pub(crate) fn backing(source: &Path, engine: &Path) -> io::Result<Backing> {
    let path = source.canonicalize()?;
    let status = path.metadata()?;
    let file_system = rustix::fs::statfs(&path)?.f_type as u32;

    // On a host without a disk, a directory lasts as long as a volume does.
    let is_in_memory = MEMORY_TYPES.contains(&file_system) && status.dev() != engine.metadata()?.dev();
    let is_special =
        !(status.is_dir() || status.is_file()) || KERNEL_TREES.iter().any(|tree| path.starts_with(tree));

    Ok(if is_special || is_in_memory {
        Backing::Volatile
    } else if SHARED_TYPES.contains(&file_system) {
        Backing::Shared
    } else if is_system(&path, engine) {
        Backing::System
    } else if status.is_file() {
        Backing::File
    } else {
        Backing::Local
    })
}

/// Mounts the anonymous volumes that a task inherits from its predecessors. `declared` has the
/// paths of the image's volumes.
///
/// # Errors
/// Fails if the container would have no volume at such a path. A worker has reported the path, and
/// must not be able to replace the image's programs on another node.
pub(crate) fn add_kept(
    body: &mut ContainerCreateBody,
    task: &Task,
    declared: &[String],
) -> Result<(), ControllerError> {
    let mounts = body.host_config.get_or_insert_default().mounts.get_or_insert_default();
    for (name, kept) in task.implicit_volumes.iter().filter(|(_, mount)| mount.directory().is_none()) {
        let target = &kept.target;
        let is_target = |path: &String| is_same_path(path, target);

        if let Some(own) = mounts.iter_mut().find(|mount| mount.target.as_ref().is_some_and(is_target)) {
            own.source.get_or_insert_with(|| name.clone());
        } else if declared.iter().any(is_target) {
            let (source, target) = (Some(name.clone()), Some(target.clone()));
            mounts.push(Mount { typ: Some(MountType::VOLUME), source, target, ..Mount::default() });
        } else {
            return Err(ControllerError::Task(format!(
                "volume {name} has the data of {target}, where this revision has no volume: add one with \
                 `--mount-add target={target}`, or list the path in {VOLUME_DISPOSABLE}"
            )));
        }
    }
    Ok(())
}

/// Turns the mounts whose sources may be created into `Binds`, because engines before version 23
/// ignore `CreateMountpoint`. It must follow all other changes of the mounts.
pub(crate) fn create_missing_sources(body: &mut ContainerCreateBody) {
    let host = body.host_config.get_or_insert_default();
    let Some(mounts) = &mut host.mounts else { return };

    mounts.retain(|mount| {
        let Some(bind) = creating_bind(mount) else { return true };
        host.binds.get_or_insert_default().push(bind);
        false
    });
}

/// Returns `None` unless the source may be created, and the short syntax can express the mount.
fn creating_bind(mount: &Mount) -> Option<String> {
    let plain = MountBindOptions { create_mountpoint: Some(true), ..MountBindOptions::default() };
    let is_plain = |path: &&str| path.starts_with('/') && !path.contains(':');

    let source = mount.source.as_deref().filter(is_plain)?;
    let target = mount.target.as_deref().filter(is_plain)?;
    let mode = if mount.read_only == Some(true) { "ro" } else { "rw" };
    (mount.bind_options == Some(plain)).then(|| format!("{source}:{target}:{mode}"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_source_that_may_be_created_uses_the_short_syntax() {
        let bind = |source: &str, creates: bool| {
            json!({"Type": "bind", "Source": source, "Target": "/data", "ReadOnly": true,
                "BindOptions": {"CreateMountpoint": creates}})
        };
        let mounts = [bind("/new", true), bind("/old", false), bind("/a:/b", true)];
        let mut body = serde_json::from_value(json!({"HostConfig": {"Mounts": mounts}})).unwrap();

        create_missing_sources(&mut body);
        assert_eq!(json!(body.host_config), json!({"Binds": ["/new:/data:ro"], "Mounts": &mounts[1..]}));
    }

    #[test]
    fn only_an_ordinary_directory_is_local() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let engine = root.join("engine");
        fs::create_dir_all(engine.join("volumes")).unwrap();
        fs::create_dir(root.join("data")).unwrap();
        fs::write(root.join("file"), "").unwrap();
        std::os::unix::fs::symlink("/etc", root.join("link")).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(root.join("socket")).unwrap();

        for (source, expected) in [
            ("data", Backing::Local),
            ("file", Backing::File),
            ("socket", Backing::Volatile),
            ("/proc/sys", Backing::Volatile),
            ("link", Backing::System),
            (".", Backing::System),
            ("engine/volumes", Backing::System),
        ] {
            assert_eq!(backing(&root.join(source), &engine).unwrap(), expected, "{source}");
        }
    }

    #[test]
    fn kept_volume_is_mounted_only_where_the_container_would_have_a_volume() {
        use shoal_model::{ImplicitMount, ImplicitSource, ServiceId, Slot, TaskId};

        let mut task =
            Task::new(TaskId::default(), ServiceId::default(), "db", Slot::Replica(1), Default::default());
        let kept = ImplicitMount { target: "/data".into(), source: ImplicitSource::Anonymous(String::new()) };
        task.implicit_volumes.insert("db.1.data".into(), kept);
        let mounts = |own, declared: &str| {
            let mut body = serde_json::from_value(json!({"HostConfig": {"Mounts": own}})).unwrap();
            add_kept(&mut body, &task, &[declared.to_owned()]).ok()?;
            Some(json!(body.host_config?.mounts))
        };

        let expected = Some(json!([{"Type": "volume", "Source": "db.1.data", "Target": "/data"}]));
        assert_eq!(mounts(json!([]), "/data/"), expected);
        assert_eq!(mounts(json!([{"Type": "volume", "Target": "/data"}]), "/other"), expected);
        assert_eq!(mounts(json!([]), "/other"), None);
    }

    #[test]
    fn read_only_mounts_and_tmpfs_are_not_reported() {
        for (mut point, expected) in [
            (json!({"Name": "a".repeat(64), "Source": "/v"}), Some(WritableKind::Anonymous)),
            (json!({"Name": "data", "Source": "/v"}), Some(WritableKind::Named)),
            (json!({"Source": "/srv", "RW": true}), Some(WritableKind::Bind)),
            (json!({"Source": "/srv", "RW": false}), None),
            (json!({"Source": "", "RW": true}), None),
        ] {
            point["Destination"] = json!("/data");
            let mount = unexamined(&serde_json::from_value(point).unwrap());
            assert_eq!(mount.map(|mount| mount.kind), expected);
        }
    }
}

//! Stores the secrets and configs of tasks as in-memory files that are bind-mounted into
//! containers. They are never written to disk.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown,
};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use shoal_model::template::TaskFile;
use shoal_model::{NodeId, TaskId};

use crate::id_map::IdMap;

/// `statfs` magic numbers of tmpfs and ramfs.
const MEMORY_FS_MAGIC: [i64; 2] = [0x0102_1994, 0x8584_58f6];
const DIR_NAME: &str = "shoal-files";
const SHARED_MEMORY: &str = "/dev/shm";
/// The world-readable permission bit.
const WORLD_READABLE: u32 = 0o004;

/// The secret and config files of this node's tasks.
#[derive(Debug)]
pub(crate) struct Files {
    node: NodeId,
    /// The node's directory, located on first use.
    dir: Mutex<Option<PathBuf>>,
}

impl Files {
    pub(crate) fn new(node: NodeId) -> Self {
        Self { node, dir: Mutex::default() }
    }

    /// Returns this node's directory, creating it if needed.
    fn dir(&self) -> io::Result<PathBuf> {
        if let Some(dir) = self.known().filter(|dir| dir.is_dir()) {
            return Ok(dir);
        }
        let found = candidates().find_map(|parent| {
            let own = parent.join(self.node.to_string());
            create_private_dir(&parent).ok().filter(|()| is_ours(&parent))?;
            // Check the parent again. While it was empty, another node that left the cluster could
            // have removed it, and another user could have recreated it.
            create_private_dir(&own).ok().filter(|()| is_ours(&parent)).map(|()| own)
        });
        let missing = || {
            let why = "no in-memory directory is available for secrets and configs: mount a tmpfs at /run";
            io::Error::new(io::ErrorKind::NotFound, why)
        };
        let dir = found.ok_or_else(missing)?;
        *self.dir.lock() = Some(dir.clone());
        Ok(dir)
    }

    /// Replaces the task's files with `files`.
    pub(crate) fn put(&self, task: TaskId, files: &[TaskFile], ids: &IdMap) -> io::Result<()> {
        let dir = self.dir()?.join(task.to_string());
        remove(&dir)?;
        create_private_dir(&dir)?;
        for (number, file) in files.iter().enumerate() {
            write(&dir.join(number.to_string()), file, ids)?;
        }
        Ok(())
    }

    /// Returns the path of the task's file with index `number`.
    pub(crate) fn path(&self, task: TaskId, number: usize) -> io::Result<PathBuf> {
        let path = self.dir()?.join(task.to_string()).join(number.to_string());
        if path.is_file() { Ok(path) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    /// Deletes the files of a finished task.
    pub(crate) fn remove(&self, task: TaskId) {
        let Some(dir) = self.known() else { return };
        if let Err(error) = remove(&dir.join(task.to_string())) {
            tracing::warn!(%task, %error, "failed to remove secrets of finished task; will retry");
        }
    }

    /// Deletes the files of all tasks that are not needed, including leftovers from a previous run.
    pub(crate) fn keep_only(&self, is_needed: impl Fn(TaskId) -> bool) {
        let Some(dir) = self.known() else { return };
        let names = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.file_name());
        for task in names.filter_map(|name| name.to_str()?.parse::<TaskId>().ok()) {
            if !is_needed(task) {
                self.remove(task);
            }
        }
    }

    /// Deletes this node's directory, and its parent unless another node of this user has files.
    pub(crate) fn remove_all(&self) {
        let Some(dir) = self.known() else { return };
        if let Err(error) = remove(&dir) {
            tracing::warn!(path = %dir.display(), %error, "failed to remove the directory for secrets");
        }
        if let Some(parent) = dir.parent() {
            // Fails if the directory is not empty.
            let _ = fs::remove_dir(parent);
        }
    }

    /// Returns this node's directory if it already exists.
    fn known(&self) -> Option<PathBuf> {
        let mut known = self.dir.lock();
        if known.is_none() {
            *known = candidates()
                .filter(|parent| is_ours(parent))
                .map(|parent| parent.join(self.node.to_string()))
                .find(|dir| dir.is_dir());
        }
        known.clone()
    }
}

/// Returns the possible parents of the node's directory, in the usual in-memory locations that the
/// engine can also access.
fn candidates() -> impl Iterator<Item = PathBuf> {
    let user_runtime_dir = std::env::var_os("XDG_RUNTIME_DIR").map(|dir| Path::new(&dir).join(DIR_NAME));
    // All users can write to `/dev/shm`, so each needs a different name there.
    let shared = Path::new(SHARED_MEMORY).join(format!("{DIR_NAME}-{}", rustix::process::geteuid().as_raw()));
    [Some(Path::new("/run").join(DIR_NAME)), user_runtime_dir, Some(shared)]
        .into_iter()
        .flatten()
        .filter(|candidate| candidate.parent().is_some_and(is_in_memory))
}

fn is_in_memory(location: &Path) -> bool {
    rustix::fs::statfs(location).is_ok_and(|found| MEMORY_FS_MAGIC.contains(&found.f_type))
}

/// Returns whether the directory is private to this user. In `/dev/shm`, another user could have
/// created it first.
fn is_ours(dir: &Path) -> bool {
    fs::symlink_metadata(dir).is_ok_and(|found| {
        found.is_dir() && found.mode() & 0o077 == 0 && found.uid() == rustix::process::geteuid().as_raw()
    })
}

/// Creates a directory with mode 0700, unless it exists.
fn create_private_dir(dir: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made,
    }
}

fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn write(path: &Path, file: &TaskFile, ids: &IdMap) -> io::Result<()> {
    let grant = &file.grant;
    let mut out = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    out.write_all(&file.data.0)?;
    // `chown` fails without root. That is harmless if the file is world-readable.
    match fchown(&out, Some(ids.users.to_host(grant.uid)?), Some(ids.groups.to_host(grant.gid)?)) {
        Err(_) if grant.mode & WORLD_READABLE != 0 => {}
        Err(error) => {
            let why = format!(
                "failed to change the owner of {} {} to user {} and group {}: {error}; run the \
                 node as root, or make the file world-readable",
                grant.kind, grant.name, grant.uid, grant.gid
            );
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
        }
        Ok(()) => {}
    }
    // A user chooses the content and the owner, so the file must not be setuid or setgid.
    out.set_permissions(fs::Permissions::from_mode(grant.mode & 0o777))
}

#[cfg(test)]
mod tests {
    use shoal_model::{ContentId, ContentKind, Grant, Secret};

    use super::*;

    fn file(name: &str, mode: u32) -> TaskFile {
        let (kind, content) = (ContentKind::Secret, ContentId::from_u128(1));
        let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        let grant = Grant { kind, content, name: name.to_owned(), target: name.to_owned(), uid, gid, mode };
        TaskFile { grant, data: Secret(name.into()) }
    }

    #[test]
    fn files_have_granted_mode_and_are_removed_with_task() {
        let (one, two) = (TaskId::from_u128(1), TaskId::from_u128(2));
        let node = NodeId::from_u128(std::process::id().into());
        let files = Files::new(node);
        files.put(one, &[file("a", 0o400), file("b", 0o6444)], &IdMap::default()).unwrap();
        files.put(two, &[file("c", 0o440)], &IdMap::default()).unwrap();
        let b = files.path(one, 1).unwrap();
        assert!(is_in_memory(&b));
        assert_eq!(
            (fs::read(&b).unwrap(), fs::metadata(&b).unwrap().mode() & 0o7777),
            (b"b".to_vec(), 0o444)
        );
        assert_eq!(fs::metadata(files.path(one, 0).unwrap()).unwrap().mode() & 0o7777, 0o400);
        assert!(files.path(one, 2).is_err());
        // A restarted node finds the existing files.
        let later = Files::new(node);
        later.keep_only(|task| task == two);
        assert!(files.path(one, 1).is_err() && files.path(two, 0).is_ok());
        later.remove(two);
        let dir = files.dir().unwrap();
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
        later.remove_all();
        assert!(!dir.exists());
    }

    #[test]
    fn shared_parent_directory_is_removed_with_last_node_directory() {
        let root = tempfile::tempdir().unwrap();
        let parent = root.path().join(DIR_NAME);
        let [first, second] = [1, 2].map(|number| {
            let node = NodeId::from_u128(number);
            let dir = parent.join(node.to_string());
            fs::create_dir_all(dir.join("task")).unwrap();
            Files { node, dir: Mutex::new(Some(dir)) }
        });
        first.remove_all();
        assert_eq!(fs::read_dir(&parent).unwrap().count(), 1);
        second.remove_all();
        assert!(!parent.exists());
    }

    #[test]
    fn directory_in_shared_memory_is_named_after_user() {
        let expected = format!("/dev/shm/shoal-files-{}", rustix::process::geteuid().as_raw());
        for candidate in candidates().filter(|candidate| candidate.parent() == Some(Path::new(SHARED_MEMORY)))
        {
            assert_eq!(candidate, Path::new(&expected));
        }
    }
}

//! The data directory: private to its owner and locked by one daemon at a time.

use std::fs::{DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{Read as _, Seek as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use crate::data_version::{self, DataVersionError};

const LOCK_FILE: &str = "node.lock";

/// Error opening the data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error("the data directory {} is in use by {}: stop that daemon, or choose another --data-dir", .path.display(), holder(.pid))]
    Locked {
        path: PathBuf,
        /// PID of the other daemon, if it could be read.
        pid: Option<u32>,
    },
    #[error("the data directory {} is owned by user {owner}, but this daemon runs as user {me}: change \
         the owner, or choose another --data-dir", .path.display())]
    Foreign {
        path: PathBuf,
        owner: u32,
        /// User ID of this process.
        me: u32,
    },
    #[error("{} is not a directory: choose another --data-dir", .0.display())]
    NotDirectory(PathBuf),
    /// The directory was left unchanged.
    #[error("failed to use the data directory {}: {reason}", .path.display())]
    Version { path: PathBuf, reason: DataVersionError },
    #[error("failed to {step} {}: {source}", .path.display())]
    Io {
        /// The operation that failed, for the error message.
        step: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
}

fn holder(pid: &Option<u32>) -> String {
    pid.map_or_else(|| "another process".to_owned(), |pid| format!("process {pid}"))
}

/// The data directory, locked until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    /// The kernel releases the lock when the file is closed, even if the process is killed.
    lock: File,
}

impl Drop for DataDir {
    fn drop(&mut self) {
        // Closing is not enough: a child that another thread is starting shares the file until its exec.
        let _ = self.lock.unlock();
    }
}

impl DataDir {
    /// Creates the directory if needed, restricts it to mode 0700 and locks it.
    ///
    /// # Errors
    /// Returns an error if another process holds the lock, another user owns the directory, or I/O
    /// fails.
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        make_private(path)?;
        let lock = lock(path)?;
        Ok(Self { path: path.to_owned(), lock })
    }

    /// Like [`Self::open`], for the directory of a node, whose version it checks and records.
    ///
    /// # Errors
    /// Also returns an error, before it changes anything, if this version cannot read the
    /// directory.
    pub fn open_for_node(path: &Path) -> Result<Self, DataDirError> {
        data_version::check(path)
            .map_err(|reason| DataDirError::Version { path: path.to_owned(), reason })?;
        let dir = Self::open(path)?;
        data_version::record(path).map_err(io("record the version of the data directory", path))?;
        Ok(dir)
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    #[must_use]
    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }
}

fn io(step: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> DataDirError {
    let path = path.to_owned();
    move |source| DataDirError::Io { step, path, source }
}

fn make_private(path: &Path) -> Result<(), DataDirError> {
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(|source| {
        if path.exists() {
            DataDirError::NotDirectory(path.to_owned())
        } else {
            io("create the data directory", path)(source)
        }
    })?;
    let meta = std::fs::metadata(path).map_err(io("inspect the data directory", path))?;
    let me = nix::unistd::geteuid().as_raw();
    if meta.uid() != me {
        return Err(DataDirError::Foreign { path: path.to_owned(), owner: meta.uid(), me });
    }
    if meta.mode() & 0o077 != 0 {
        std::fs::set_permissions(path, Permissions::from_mode(0o700))
            .map_err(io("restrict permissions of the data directory", path))?;
    }
    Ok(())
}

fn lock(dir: &Path) -> Result<File, DataDirError> {
    let path = dir.join(LOCK_FILE);
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(&path)
        .map_err(io("open the lock file", &path))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let mut text = String::new();
            let read = file.take(32).read_to_string(&mut text);
            let pid = read.ok().and_then(|_| text.trim().parse().ok());
            return Err(DataDirError::Locked { path: dir.to_owned(), pid });
        }
        Err(TryLockError::Error(source)) => return Err(io("lock", &path)(source)),
    }
    file.set_len(0).and_then(|()| file.rewind()).map_err(io("write the lock file", &path))?;
    // The PID is only informational, so a full disk must not prevent startup.
    let _ = writeln!(file, "{}", std::process::id());
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    const DIR_VARIABLE: &str = "TEST_DATA_DIR";

    fn mode(path: &Path) -> u32 {
        std::fs::metadata(path).expect("there").mode() & 0o777
    }

    #[test]
    fn directory_and_lock_file_are_created_private() {
        let parent = tempfile::tempdir().expect("tempdir");
        let dir = DataDir::open(&parent.path().join("a/b")).expect("opens");
        assert_eq!(mode(dir.path()), 0o700);
        assert_eq!(mode(&dir.join(LOCK_FILE)), 0o600);
    }

    #[test]
    fn existing_directory_is_made_private() {
        let parent = tempfile::tempdir().expect("tempdir");
        std::fs::set_permissions(parent.path(), Permissions::from_mode(0o755)).expect("chmod");
        let dir = DataDir::open(parent.path()).expect("opens");
        assert_eq!(mode(dir.path()), 0o700);
    }

    #[test]
    fn regular_file_as_directory_is_rejected() {
        let parent = tempfile::tempdir().expect("tempdir");
        let path = parent.path().join("file");
        std::fs::write(&path, "x").expect("write");
        assert!(matches!(DataDir::open(&path), Err(DataDirError::NotDirectory(p)) if p == path));
    }

    #[test]
    fn drop_releases_lock_despite_inherited_descriptor() {
        let parent = tempfile::tempdir().expect("tempdir");
        let dir = DataDir::open(parent.path()).expect("opens");
        let _inherited = dir.lock.try_clone().expect("dup");
        drop(dir);
        DataDir::open(parent.path()).expect("free again");
    }

    /// Runs as the child process of `second_process_is_rejected_with_holder_pid`.
    #[test]
    #[ignore = "run by second_process_is_rejected_with_holder_pid"]
    fn hold_lock_until_stdin_closes() {
        let Some(path) = std::env::var_os(DIR_VARIABLE) else { return };
        let _dir = DataDir::open(Path::new(&path)).expect("opens");
        println!("held");
        let _ = std::io::stdin().read_line(&mut String::new());
    }

    #[test]
    fn second_process_is_rejected_with_holder_pid() {
        let parent = tempfile::tempdir().expect("tempdir");
        let mut other = Command::new(std::env::current_exe().expect("exe"))
            .args(["--exact", "data_dir::tests::hold_lock_until_stdin_closes"])
            .args(["--ignored", "--nocapture"])
            .env(DIR_VARIABLE, parent.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("spawns");
        let lines = BufReader::new(other.stdout.take().expect("stdout")).lines();
        assert!(lines.map_while(Result::ok).any(|line| line.contains("held")));

        let error = DataDir::open(parent.path()).expect_err("held by the other").to_string();
        assert!(error.contains(&format!("process {}", other.id())), "{error}");
        assert!(error.contains(&parent.path().display().to_string()), "{error}");

        other.kill().expect("kill -9 frees the lock");
        other.wait().expect("ended");
        DataDir::open(parent.path()).expect("free again");
    }
}

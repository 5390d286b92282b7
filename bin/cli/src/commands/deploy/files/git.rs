//! Asks Git which files of a directory are tracked, and which are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

const EXECUTABLE_MODE: &str = "100755";

/// Returns the top directory of the repository that contains `path`.
pub(super) fn repository_of(path: &Path) -> Option<&Path> {
    path.ancestors().find(|directory| directory.join(".git").exists())
}

/// Runs Git for one directory. All paths are relative to it, and have slashes.
pub(super) struct Git {
    directory: PathBuf,
    /// An empty repository and its work tree, which apply the ignore files of a project without one.
    substitute: Option<(TempDir, PathBuf)>,
}

impl Git {
    /// Returns `None` outside a repository.
    pub(super) fn in_repository(directory: &Path) -> Option<Self> {
        repository_of(directory).map(|_| Self { directory: directory.to_owned(), substitute: None })
    }

    /// Returns `None` if no ignore file from `top` down to `directory` needs Git.
    pub(super) fn without_repository(directory: &Path, top: &Path) -> io::Result<Option<Self>> {
        let top = if directory.starts_with(top) { top } else { directory };
        let mut outer = directory.ancestors().take_while(|it| it.starts_with(top));
        if !outer.any(|it| it.join(".gitignore").exists()) {
            return Ok(None);
        }

        let empty = tempfile::tempdir()?;
        let git = Self { directory: directory.to_owned(), substitute: Some((empty, top.to_owned())) };
        git.run(&["init", "--quiet"])?;
        Ok(Some(git))
    }

    /// Returns the tracked files at or below `path`, and whether each is executable.
    pub(super) fn tracked(&self, path: &str) -> io::Result<BTreeMap<String, bool>> {
        let listed = self.run(&["ls-files", "-z", "--stage", "--", path])?;
        let entries = listed.split('\0').filter_map(|entry| entry.split_once('\t'));
        Ok(entries.map(|(stage, path)| (path.to_owned(), stage.starts_with(EXECUTABLE_MODE))).collect())
    }

    /// Returns the files that are tracked or could be added. A nested repository is one entry.
    pub(super) fn not_ignored(&self) -> io::Result<BTreeSet<String>> {
        let listed = self.run(&["ls-files", "-z", "--cached", "--others", "--exclude-standard"])?;
        Ok(listed.split_terminator('\0').map(|path| path.trim_end_matches('/').to_owned()).collect())
    }

    fn run(&self, arguments: &[&str]) -> io::Result<String> {
        let mut git = Command::new("git");
        // A commit can contain a directory that looks like a repository, with its own configuration.
        git.args(["-c", "safe.bareRepository=explicit"]);
        // A repository's configuration could name any program as the monitor.
        git.args(["--literal-pathspecs", "-c", "core.fsmonitor="]).args(arguments);
        git.current_dir(&self.directory).stdin(Stdio::null());

        // Git's hooks set these relative to another directory.
        git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
        if let Some((empty, top)) = &self.substitute {
            git.env("GIT_DIR", empty.path()).env("GIT_WORK_TREE", top);
        }

        let output = git.output().map_err(|error| match error.kind() {
            ErrorKind::NotFound => io::Error::other("git is needed to leave out ignored files: install it"),
            _ => error,
        })?;
        if !output.status.success() {
            let cause = String::from_utf8_lossy(&output.stderr);
            return Err(io::Error::other(format!("git failed: {}", cause.trim())));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

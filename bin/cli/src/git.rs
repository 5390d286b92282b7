//! Asks Git about a checkout: its tracked and ignored files, its commit and its history.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

const EXECUTABLE_MODE: &str = "100755";

/// Returns the top directory of the repository that contains `path`.
pub(crate) fn repository_of(path: &Path) -> Option<&Path> {
    path.ancestors().find(|directory| directory.join(".git").exists())
}

/// Returns whether the repository of `project` or a submodule tracks a file, or a file in a directory.
/// For a link, that includes its target.
pub(crate) fn is_tracked(project: &Path, path: &Path) -> io::Result<bool> {
    let (Some(top), Ok(target)) = (repository_of(project), path.canonicalize()) else { return Ok(false) };
    let path = std::path::absolute(path)?;

    let is_listed = |path: &Path| -> io::Result<bool> {
        let (directory, name) = match (path.parent(), path.file_name()) {
            (Some(parent), Some(name)) if !path.join(".git").exists() => (parent, name.to_string_lossy()),
            _ => (path, ".".into()),
        };
        Git::in_repository(directory).map_or(Ok(false), |git| Ok(!git.tracked(&name)?.is_empty()))
    };

    Ok(target.starts_with(top.canonicalize()?)
        && is_listed(&path)?
        && (!path.is_symlink() || is_listed(&target)?))
}

/// The commit that is checked out.
pub(crate) struct Head {
    pub(crate) hash: String,
    pub(crate) author: String,
    pub(crate) subject: String,
}

/// Runs Git for one directory. All paths are relative to it, and have slashes.
pub(crate) struct Git {
    directory: PathBuf,
    /// An empty repository and its work tree, which apply the ignore files of a project without one.
    substitute: Option<(TempDir, PathBuf)>,
}

impl Git {
    /// Returns `None` outside a repository.
    pub(crate) fn in_repository(directory: &Path) -> Option<Self> {
        repository_of(directory).map(|_| Self { directory: directory.to_owned(), substitute: None })
    }

    /// Returns `None` if no ignore file from `top` down to `directory` needs Git.
    pub(crate) fn without_repository(directory: &Path, top: &Path) -> io::Result<Option<Self>> {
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
    pub(crate) fn tracked(&self, path: &str) -> io::Result<BTreeMap<String, bool>> {
        let listed = self.run(&["ls-files", "-z", "--stage", "--", path])?;
        let entries = listed.split('\0').filter_map(|entry| entry.split_once('\t'));
        Ok(entries.map(|(stage, path)| (path.to_owned(), stage.starts_with(EXECUTABLE_MODE))).collect())
    }

    /// Returns the files that are tracked or could be added. A nested repository is one entry.
    pub(crate) fn not_ignored(&self) -> io::Result<BTreeSet<String>> {
        let listed = self.run(&["ls-files", "-z", "--cached", "--others", "--exclude-standard"])?;
        Ok(listed.split_terminator('\0').map(|path| path.trim_end_matches('/').to_owned()).collect())
    }

    /// Returns `None` before the first commit.
    pub(crate) fn head(&self) -> Option<Head> {
        let line =
            self.run(&["log", "-1", "--no-show-signature", "--format=%H%x00%an%x00%s", "HEAD", "--"]).ok()?;
        let mut fields = line.trim_end_matches('\n').split('\0').map(str::to_owned);

        Some(Head { hash: fields.next()?, author: fields.next()?, subject: fields.next()? })
    }

    pub(crate) fn user_name(&self) -> Option<String> {
        Some(self.run(&["config", "user.name"]).ok()?.trim().to_owned())
    }

    /// Returns whether the repository has changes to tracked files, or the directory has new files
    /// other than `except`.
    pub(crate) fn has_changes(&self, except: &BTreeSet<String>) -> io::Result<bool> {
        let changed = self.run(&["--no-optional-locks", "status", "--porcelain", "--untracked-files=no"])?;
        let new = self.run(&["ls-files", "-z", "--others", "--exclude-standard"])?;

        Ok(!changed.is_empty() || new.split_terminator('\0').any(|path| !except.contains(path)))
    }

    /// Returns whether `commit`, which must be hexadecimal, is checked out or is one of its ancestors.
    pub(crate) fn contains(&self, commit: &str) -> bool {
        self.run(&["merge-base", "--is-ancestor", commit, "HEAD"]).is_ok()
    }

    pub(crate) fn is_shallow(&self) -> bool {
        self.run(&["rev-parse", "--is-shallow-repository"]).is_ok_and(|answer| answer.trim() == "true")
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
            ErrorKind::NotFound => {
                io::Error::other("git is needed to tell tracked files from local ones: install it")
            }
            _ => error,
        })?;
        if !output.status.success() {
            let cause = String::from_utf8_lossy(&output.stderr);
            return Err(io::Error::other(format!("git failed: {}", cause.trim())));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_repository_of_the_project_tracks_files() {
        let root = tempfile::tempdir().unwrap();
        let [own, other] = ["own", "other"].map(|name| root.path().join(name));
        for directory in [&own, &other] {
            std::fs::create_dir(directory).unwrap();
            std::fs::write(directory.join("file"), "").unwrap();

            let git = Git { directory: directory.clone(), substitute: None };
            git.run(&["init"]).and_then(|_| git.run(&["add", "file"])).unwrap();
        }

        assert!(is_tracked(&own, &own.join("file")).unwrap());
        assert!(!is_tracked(&own, &own.join("../other/file")).unwrap());

        std::fs::write(own.join(".git/index"), "damaged").unwrap();
        assert!(is_tracked(&own, &own.join("file")).is_err());
    }
}

//! The loader's only access to the machine that it runs on. A test keeps it that way, because the
//! dashboard loads untrusted files in the daemon.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::path::{Component, Path, PathBuf, is_separator};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use shoal_api_types::v1::InputFiles;

use super::budget::Budget;
use super::sops;

const TEXT_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of bytes to read for a secret or config. It exceeds the cluster's limit, so that
/// the cluster rejects oversized content.
const DATA_BYTES_MAX: u64 = 1 << 20;
/// Minimum number of bytes charged to the memory budget per file, which limits the number of reads.
const FILE_BYTES_MIN: usize = 4 << 10;
/// The variable in which a release records what `~` has stood for.
pub(super) const HOME: &str = "HOME";
const HOME_BYTES_MAX: usize = 512;
const LFS_POINTER: &[u8] = b"version https://git-lfs.github.com/spec/";

/// A stack file's access to the machine that loads it.
#[derive(Debug, Clone, Default)]
pub enum Host {
    /// Its files and home directory. For users who load a file on their own machine.
    #[default]
    Local,
    /// Like `Local`, but SOPS files are decrypted with the user's keys. For `shoal deploy`.
    Decrypting(Plaintexts),
    /// The files below this resolved directory, except for Git's own. For an untrusted checkout, which
    /// must not change while it is read.
    Confined(PathBuf),
    /// Only these texts, which an earlier deployment has read.
    Recorded(Recording),
    /// Nothing.
    Denied,
}

/// The files of a release's input.
#[derive(Clone)]
pub struct Recording {
    pub(super) directory: PathBuf,
    texts: Arc<BTreeMap<PathBuf, String>>,
    has_missed: Arc<AtomicBool>,
    /// The home directory of the user who has deployed the files.
    home: Option<PathBuf>,
    deadline: Option<Instant>,
}

impl Recording {
    /// With a `deadline`, the files are untrusted, and get the limits of those from the dashboard.
    pub fn of(files: &InputFiles, deadline: Option<Instant>) -> Self {
        // The directory of another operating system is not absolute here.
        let directory = clean(&Path::new("/").join(&files.directory));
        let texts = files.texts.iter().map(|(name, text)| (clean(&directory.join(name)), text.clone()));

        let home = files.environment.get(HOME).filter(|it| it.len() <= HOME_BYTES_MAX).map(PathBuf::from);
        Self { texts: Arc::new(texts.collect()), has_missed: Arc::default(), directory, home, deadline }
    }

    /// Returns whether the loader has needed a file that the release does not have.
    pub fn has_missed(&self) -> bool {
        self.has_missed.load(Ordering::Relaxed)
    }

    pub(super) const fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn text(&self, path: &Path) -> io::Result<&str> {
        let text = self.texts.get(&clean(path));
        self.has_missed.fetch_or(text.is_none(), Ordering::Relaxed);
        Ok(text.ok_or(io::ErrorKind::NotFound)?)
    }
}

impl std::fmt::Debug for Recording {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Recording(…)")
    }
}

/// The files that were decrypted, so that a hardware key is asked only once for each.
#[derive(Clone, Default)]
pub struct Plaintexts(Arc<Mutex<BTreeMap<PathBuf, Vec<u8>>>>);

impl std::fmt::Debug for Plaintexts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Plaintexts(…)")
    }
}

impl Plaintexts {
    fn get(&self, path: &Path, format: &str) -> io::Result<Vec<u8>> {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(plaintext) = known.get(path) {
            return Ok(plaintext.clone());
        }

        let mut sops = Command::new("sops");
        sops.args(["--decrypt", "--input-type", format, "--output-type", format]);
        let output = sops.arg(std::path::absolute(path)?).stdin(Stdio::null()).output().map_err(|error| {
            io::Error::other(format!(
                "failed to decrypt this SOPS file: failed to run sops: {error}. Install it"
            ))
        })?;

        if !output.status.success() {
            let errors = String::from_utf8_lossy(&output.stderr);
            let cause = errors.lines().next().unwrap_or_default().trim().trim_end_matches('.');
            return Err(io::Error::other(format!(
                "failed to decrypt this SOPS file: {cause}. Make `sops --decrypt` work for it, for example with \
                 SOPS_AGE_KEY_FILE"
            )));
        }

        known.insert(path.to_owned(), output.stdout.clone());
        Ok(output.stdout)
    }
}

pub(super) struct FileFacts {
    /// `None` for a directory.
    pub(super) bytes: Option<u64>,
    pub(super) is_executable: bool,
}

impl Host {
    pub fn decrypting() -> Self {
        Self::Decrypting(Plaintexts::default())
    }

    /// Returns the plaintext of a file that ends with `tail`, if it is encrypted and this host
    /// decrypts files.
    pub fn decrypted(&self, path: &Path, tail: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let Self::Decrypting(plaintexts) = self else { return Ok(None) };
        sops::format_of(path, tail).map(|format| plaintexts.get(path, format)).transpose()
    }

    /// Returns whether something other than a directory has this path. It may not be readable.
    pub fn has_file(&self, path: &Path) -> bool {
        match self {
            Self::Recorded(recording) => recording.texts.contains_key(&clean(path)),
            Self::Denied => false,
            Self::Local | Self::Decrypting(_) | Self::Confined(_) => path.exists() && !path.is_dir(),
        }
    }

    pub fn confined(root: &Path) -> io::Result<Self> {
        root.canonicalize().map(Self::Confined)
    }

    /// Fails if the stack file may not use `path`, which need not exist.
    pub(crate) fn check(&self, path: &Path) -> io::Result<()> {
        let root = match self {
            Self::Local | Self::Decrypting(_) | Self::Recorded(_) => return Ok(()),
            Self::Confined(root) => root,
            Self::Denied => return Err(io::Error::other("this stack file may not read other files")),
        };

        // The kernel follows a link before it applies `..`, and Buildx does the reverse.
        let path = std::path::absolute(path)?;
        if is_in_checkout(&path, root) && is_in_checkout(&clean(&path), root) {
            return Ok(());
        }
        Err(io::Error::other("the path is outside the checkout: use a file of the repository"))
    }

    /// Like [`Self::check`], but also fails if a checkout lacks some of the content of `path`.
    pub(crate) fn check_content(&self, path: &Path) -> io::Result<()> {
        self.check(path)?;
        let Self::Confined(root) = self else { return Ok(()) };

        let path = std::path::absolute(path)?;
        let Ok(resolved) = path.canonicalize() else {
            let existing = path.ancestors().find(|it| it.exists());
            return existing.map_or(Ok(()), |it| check_fetched(it, root));
        };

        let mut pending = vec![resolved];
        while let Some(next) = pending.pop() {
            if next.is_symlink() || next.ends_with(".git") {
                continue;
            }

            check_fetched(&next, root)?;
            if next.is_dir() {
                for entry in next.read_dir()? {
                    pending.push(entry?.path());
                }
            }
        }
        Ok(())
    }

    /// Describes a regular file or a directory.
    pub(super) fn inspect(&self, path: &Path) -> Option<FileFacts> {
        if let Self::Recorded(_) = self {
            return None;
        }

        self.check(path).ok()?;
        let metadata = std::fs::metadata(path).ok().filter(|it| it.is_file() || it.is_dir())?;

        #[cfg(unix)]
        let is_executable = std::os::unix::fs::MetadataExt::mode(&metadata) & 0o111 != 0;
        #[cfg(not(unix))]
        let is_executable = false;
        Some(FileFacts { bytes: metadata.is_file().then_some(metadata.len()), is_executable })
    }

    /// Reads at most `limit` bytes of a file, or of stdin for `-`.
    fn read(&self, path: &Path, limit: u64) -> io::Result<Vec<u8>> {
        self.check_content(path)?;

        let mut bytes = Vec::new();
        match self {
            Self::Recorded(recording) => {
                recording.text(path)?.as_bytes().take(limit).read_to_end(&mut bytes)?
            }
            Self::Local | Self::Decrypting(_) if path == Path::new("-") => {
                io::stdin().lock().take(limit).read_to_end(&mut bytes)?
            }
            _ => std::fs::File::open(path)?.take(limit).read_to_end(&mut bytes)?,
        };
        Ok(self.decrypted(path, &bytes)?.unwrap_or(bytes))
    }

    /// Reads the data of a secret or config.
    pub fn read_data(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.read(path, DATA_BYTES_MAX)
    }

    /// Reads a text file. Fails if it exceeds `TEXT_BYTES_MAX` or the budget.
    pub(super) fn read_text(&self, path: &Path, budget: &mut Budget) -> io::Result<String> {
        let bytes = self.read(path, TEXT_BYTES_MAX + 1)?;
        if bytes.len() as u64 > TEXT_BYTES_MAX {
            return Err(io::Error::other(format!("file is larger than {} MiB", TEXT_BYTES_MAX >> 20)));
        }
        budget.spend(bytes.len().max(FILE_BYTES_MIN)).map_err(io::Error::other)?;
        io::read_to_string(&bytes[..])
    }

    /// Returns the directory that `~` stands for.
    pub(super) fn home(&self) -> Option<PathBuf> {
        match self {
            Self::Recorded(recording) => recording.home.clone(),
            Self::Denied => None,
            Self::Local | Self::Decrypting(_) | Self::Confined(_) => std::env::home_dir(),
        }
    }

    /// Resolves a relative path against `dir`, and `~` against the home directory. As in the Docker
    /// CLI, only relative paths are cleaned of `.`, `..` and trailing slashes.
    pub(super) fn absolute(&self, path: &str, dir: &Path) -> String {
        if let Self::Denied = self {
            return path.to_owned();
        }
        let home = path.strip_prefix('~').filter(|rest| rest.is_empty() || rest.starts_with(is_separator));
        match home.zip(self.home()) {
            Some((rest, home)) => format!("{}{rest}", home.display()),
            None if path.starts_with('/') => path.to_owned(),
            None => clean(&dir.join(path)).to_string_lossy().into_owned(),
        }
    }
}

/// Judges a missing path by its nearest existing directory, so that errors reveal nothing outside.
fn is_in_checkout(path: &Path, root: &Path) -> bool {
    let Some(existing) = path.ancestors().find(|it| it.symlink_metadata().is_ok()) else { return false };
    let Ok(resolved) = existing.canonicalize() else { return false };

    resolved.strip_prefix(root).is_ok_and(|rest| rest.iter().all(|name| name != ".git"))
}

/// Rejects an LFS pointer or a submodule. Git creates no other empty directories.
fn check_fetched(path: &Path, root: &Path) -> io::Result<()> {
    let kind = if path.is_dir() {
        path.read_dir()?.next().is_none().then_some("a submodule")
    } else {
        let mut start = Vec::new();
        std::fs::File::open(path)?.take(LFS_POINTER.len() as u64).read_to_end(&mut start)?;
        (start == LFS_POINTER).then_some("in Git LFS")
    };
    let Some(kind) = kind else { return Ok(()) };

    Err(io::Error::other(format!(
        "{} is {kind}, which a source does not fetch: commit its content, or deploy from CI",
        path.strip_prefix(root).unwrap_or(path).display()
    )))
}

/// Removes `.` and `..` from an absolute path, without following links.
pub(super) fn clean(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in path.components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir => drop(plain.pop()),
            other => plain.push(other),
        }
    }
    plain
}

/// Returns the current directory. Prefers `$PWD`, like the Docker CLI, so that relative bind
/// sources keep their symbolic links.
pub(super) fn working_directory(environment: &BTreeMap<String, String>) -> PathBuf {
    let real = |path: &Path| path.canonicalize().ok();
    let logical = environment.get("PWD").map(PathBuf::from);
    let logical = logical.filter(|path| path.is_absolute() && real(path) == real(Path::new(".")));
    logical.or_else(|| std::env::current_dir().ok()).unwrap_or_else(|| PathBuf::from("/"))
}

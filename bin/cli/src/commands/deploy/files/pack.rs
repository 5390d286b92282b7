//! Packs a path of a project into an image layer. The same files always give the same bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata};
use std::io::{self, BufWriter, ErrorKind, Read as _, Seek as _};
use std::path::{Path, PathBuf};

use shoal_model::ProjectFiles;
use shoal_stack::compose::{Host, sops};
use shoal_stack::deploy::paths::{UsedPath, below};
use tar::{EntryType, Header};

use super::inspect::{Checkout, is_source};
use crate::git::Git;
use crate::platform;

/// In a layer, such a name deletes a file.
const WHITEOUT_PREFIX: &str = ".wh.";
const SQLITE_PAGE_BYTES_MIN: u64 = 512;

/// Exceptions for the paths within a directory, which are relative to it.
#[derive(Default)]
pub(super) struct Selection {
    /// Directories whose content is in volumes.
    pub(super) data: BTreeSet<String>,
    /// Paths that are packed even if they are ignored.
    pub(super) included: BTreeSet<String>,
    /// Paths that have to exist, and whether each is a file.
    pub(super) mount_points: BTreeMap<String, bool>,
}

pub(super) struct Layer {
    pub(super) file: File,
    /// The ignored paths that were left out.
    pub(super) omitted: Vec<String>,
    /// The SOPS files that were left out.
    pub(super) encrypted: Vec<String>,
    /// The files of a writable path for which the application's version wins.
    pub(super) data_files: Vec<String>,
}

enum Entry {
    /// Windows has no modes, so `is_executable` comes from Git.
    Local {
        path: PathBuf,
        status: Box<Metadata>,
        is_executable: bool,
        /// Replaces the content of a SOPS file.
        plaintext: Option<Vec<u8>>,
    },
    Placeholder {
        is_file: bool,
    },
}

/// The Git status of a directory's files. The paths are those of the layer.
#[derive(Default)]
struct Rules {
    /// `None` if nothing is ignored.
    kept: Option<BTreeSet<String>>,
    executables: BTreeSet<String>,
}

impl Rules {
    fn of(git: &Git, directory: &str) -> io::Result<Self> {
        let executables = git.tracked(".")?.into_iter().filter(|(_, is_executable)| *is_executable);
        Ok(Self {
            kept: Some(git.not_ignored()?.iter().map(|path| join(directory, path)).collect()),
            executables: executables.map(|(path, _)| join(directory, &path)).collect(),
        })
    }
}

fn join(directory: &str, name: &str) -> String {
    if directory.is_empty() { name.to_owned() } else { format!("{directory}/{name}") }
}

/// Returns whether `paths` has `path`, or something within it.
fn reaches(paths: &BTreeSet<String>, path: &str) -> bool {
    paths.contains(path)
        || paths.range(format!("{path}/")..).next().is_some_and(|it| below(path, it).is_some())
}

fn at(path: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{path}: {error}"))
}

/// Returns the ignored paths that [`pack`] would leave out.
pub(super) fn omitted(
    checkout: &Checkout,
    used: &UsedPath,
    selection: &Selection,
) -> io::Result<Vec<String>> {
    Ok(Walk::run(checkout, used, selection)?.omitted)
}

pub(super) fn pack(checkout: &Checkout, used: &UsedPath, selection: &Selection) -> io::Result<Layer> {
    let Walk { mut entries, mut omitted, .. } = Walk::run(checkout, used, selection)?;
    let encrypted = decrypt(checkout, used, selection, &mut entries)?;

    let data_files = data_files(&entries, used.is_written);

    let data = selection.data.iter().map(|path| (path.as_str(), false));
    let points = selection.mount_points.iter().map(|(path, is_file)| (path.as_str(), *is_file));
    for (path, is_file) in points.chain(data).chain([("", false)]) {
        for (end, _) in path.match_indices('/') {
            entries.entry(path[..end].to_owned()).or_insert(Entry::Placeholder { is_file: false });
        }
        entries.entry(path.to_owned()).or_insert(Entry::Placeholder { is_file });
    }

    let mut archive = tar::Builder::new(BufWriter::new(shoal_image_archive::temporary_file()?));
    for (path, entry) in &entries {
        append(&mut archive, path, entry, used.is_written).map_err(|error| at(path, &error))?;
    }
    let mut file = archive.into_inner()?.into_inner()?;
    file.rewind()?;

    omitted.sort();
    Ok(Layer { file, omitted, encrypted, data_files })
}

/// Returns the SQLite databases, or the single file that Git does not track.
fn data_files(entries: &BTreeMap<String, Entry>, is_written: bool) -> Vec<String> {
    let is_data = |entry: &Entry| {
        let Entry::Local { path, status, .. } = entry else { return false };
        let mut header = [0; ProjectFiles::SQLITE_HEADER.len()];

        status.is_file()
            && (entries.contains_key(ProjectFiles::DATA_MARKER)
                || status.len().is_multiple_of(SQLITE_PAGE_BYTES_MIN)
                    && File::open(path).and_then(|mut file| file.read_exact(&mut header)).is_ok()
                    && header == ProjectFiles::SQLITE_HEADER)
    };
    entries.iter().filter(|(_, entry)| is_written && is_data(entry)).map(|(name, _)| name.clone()).collect()
}

/// Replaces the SOPS files that the user has named with their plaintext. Removes the others, which can
/// belong to another environment, and returns their paths.
fn decrypt(
    checkout: &Checkout,
    used: &UsedPath,
    selection: &Selection,
    entries: &mut BTreeMap<String, Entry>,
) -> io::Result<Vec<String>> {
    let mut removed = Vec::new();

    for (name, entry) in entries.iter_mut().filter(|_| matches!(checkout.host, Host::Decrypting(_))) {
        let Entry::Local { path, status, plaintext, .. } = entry else { continue };
        if !status.is_file() {
            continue;
        }

        let tail = read_tail(path, status.len()).map_err(|error| at(name, &error))?;
        if used.local.is_file() || selection.included.contains(name) {
            *plaintext = checkout.host.decrypted(path, &tail).map_err(|error| at(name, &error))?;
        } else if sops::format_of(path, &tail).is_some() {
            removed.push(name.clone());
        }
    }

    entries.retain(|name, _| !removed.contains(name));
    Ok(removed)
}

fn read_tail(path: &Path, bytes: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let mut tail = Vec::new();

    file.seek(io::SeekFrom::Start(bytes.saturating_sub(sops::TAIL_BYTES)))?;
    file.take(sops::TAIL_BYTES).read_to_end(&mut tail)?;
    Ok(tail)
}

struct Walk<'a> {
    checkout: &'a Checkout,
    selection: &'a Selection,
    used: &'a UsedPath,
    entries: BTreeMap<String, Entry>,
    omitted: Vec<String>,
}

impl<'a> Walk<'a> {
    fn run(checkout: &'a Checkout, used: &'a UsedPath, selection: &'a Selection) -> io::Result<Self> {
        let mut walk = Self { checkout, selection, used, entries: BTreeMap::new(), omitted: Vec::new() };
        match used.local.metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            status => {
                checkout.require_inside(used)?;
                walk.add_root(status?)?;
            }
        }
        Ok(walk)
    }

    fn add(&mut self, name: &str, local: &Path, status: Metadata, is_executable: bool) {
        let entry =
            Entry::Local { path: local.to_owned(), status: Box::new(status), is_executable, plaintext: None };
        self.entries.insert(name.to_owned(), entry);
    }

    fn add_root(&mut self, status: Metadata) -> io::Result<()> {
        let local = &self.used.local;
        if status.is_file() {
            let is_executable = is_executable_in_git(local)?;
            self.add(ProjectFiles::FILE_NAME, local, status, is_executable == Some(true));
            if self.used.is_written && is_executable.is_none() {
                self.entries
                    .insert(ProjectFiles::DATA_MARKER.to_owned(), Entry::Placeholder { is_file: true });
            }
            return Ok(());
        }
        if !status.is_dir() {
            return Err(io::Error::other("expected a file or a directory"));
        }

        self.add("", local, status, true);
        self.add_entries("", local, &self.root_rules()?)
    }

    /// A mounted directory that is ignored as a whole, such as a build's output, travels as a whole.
    fn root_rules(&self) -> io::Result<Rules> {
        let local = &self.used.local;
        let is_content = |path: &String| {
            !path.starts_with('.') && !path.starts_with("README") || self.used.is_written && is_source(path)
        };

        if let Some(git) = Git::in_repository(local) {
            let rules = Rules::of(&git, "")?;
            if rules.kept.iter().flatten().any(is_content) {
                return Ok(rules);
            }
            if !self.checkout.directory.starts_with(local) {
                return Ok(Rules::default());
            }
            // An outer repository ignores the whole project, whose own ignore files still apply.
        }

        let git = Git::without_repository(local, &self.checkout.directory)?;
        let rules = git.map(|git| Rules::of(&git, "")).transpose()?;
        Ok(rules.filter(|rules| rules.kept.iter().flatten().any(is_content)).unwrap_or_default())
    }

    fn add_entries(&mut self, directory: &str, local: &Path, rules: &Rules) -> io::Result<()> {
        for entry in local.read_dir().map_err(|error| at(directory, &error))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let (path, local) = (join(directory, &name), entry.path());
            if name == ".git" || self.selection.data.contains(&path) {
                continue;
            }

            if self.is_ignored(&path, &local, rules) {
                self.omitted.push(path);
            } else if name.starts_with(WHITEOUT_PREFIX) || entry.file_name().to_str().is_none() {
                return Err(io::Error::other(format!("an upload cannot have the name {path:?}: rename it")));
            } else {
                self.add_entry(&path, &local, entry.metadata()?, rules)?;
            }
        }
        Ok(())
    }

    fn is_ignored(&self, path: &str, local: &Path, rules: &Rules) -> bool {
        let is_ignored = match &rules.kept {
            Some(kept) => !reaches(kept, path),
            None => {
                let name = local.file_name().unwrap_or_default().to_string_lossy();
                local.parent() == Some(self.checkout.directory.as_path())
                    && (name == ".env" || name.starts_with(".env."))
            }
        };
        // Git lists no empty directories.
        let is_empty = || !local.is_symlink() && local.read_dir().is_ok_and(|mut it| it.next().is_none());
        is_ignored && !reaches(&self.selection.included, path) && !is_empty()
    }

    fn add_entry(&mut self, path: &str, local: &Path, status: Metadata, rules: &Rules) -> io::Result<()> {
        if status.is_symlink() {
            self.check_link(path, local)?;
        }
        if !status.is_dir() {
            // A socket or a pipe means nothing on another host.
            if status.is_file() || status.is_symlink() {
                self.add(path, local, status, rules.executables.contains(path));
            }
            return Ok(());
        }

        self.add(path, local, status, true);
        if self.selection.included.contains(path) {
            self.add_entries(path, local, &Rules::default())
        } else if local.join(".git").exists()
            && let Some(git) = Git::in_repository(local)
        {
            self.add_entries(path, local, &Rules::of(&git, path)?)
        } else {
            self.add_entries(path, local, rules)
        }
    }

    /// A link travels as a link. One that has no target here, or a device, is meant for the container.
    fn check_link(&self, path: &str, local: &Path) -> io::Result<()> {
        let Ok(target) = local.canonicalize() else { return Ok(()) };
        let is_inside =
            self.checkout.contains(&target) || target.starts_with(self.used.local.canonicalize()?);
        if is_inside || local.read_link()?.starts_with("/dev") {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "{path} is a link that leads out of the project: replace it with a copy, or add it to .gitignore"
        )))
    }
}

/// Returns `None` if Git does not track the file.
fn is_executable_in_git(file: &Path) -> io::Result<Option<bool>> {
    let Some((git, name)) = file.parent().and_then(Git::in_repository).zip(file.file_name()) else {
        return Ok(None);
    };
    Ok(git.tracked(&name.to_string_lossy())?.into_values().next())
}

fn header(kind: EntryType, mode: u32, (user, group): (u32, u32)) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_uid(user.into());
    header.set_gid(group.into());
    header.set_size(0);
    header
}

fn append(
    archive: &mut tar::Builder<BufWriter<File>>,
    path: &str,
    entry: &Entry,
    is_written: bool,
) -> io::Result<()> {
    let name = join(ProjectFiles::DIRECTORY, path);
    let (local, status, is_executable, plaintext) = match entry {
        Entry::Local { path, status, is_executable, plaintext } => (path, status, *is_executable, plaintext),
        Entry::Placeholder { is_file } => {
            let kind = if *is_file { EntryType::Regular } else { EntryType::Directory };
            return archive.append_data(&mut header(kind, 0o755, (0, 0)), name, io::empty());
        }
    };

    let mode = platform::file_mode(status).unwrap_or(if is_executable { 0o755 } else { 0o644 }) & 0o7777;
    // The owner is kept only where it gives access, so that checkouts of different users match.
    let has_privilege = is_written || (mode >> 6) & 0o5 != mode & 0o5;
    let owner = platform::file_owner(status).filter(|_| has_privilege).unwrap_or_default();

    if status.is_dir() {
        return archive.append_data(&mut header(EntryType::Directory, mode, owner), name, io::empty());
    }
    if status.is_symlink() {
        return archive.append_link(&mut header(EntryType::Symlink, 0o777, owner), name, local.read_link()?);
    }

    let mut header = header(EntryType::Regular, mode, owner);
    if let Some(plaintext) = plaintext {
        header.set_size(plaintext.len() as u64);
        return archive.append_data(&mut header, name, &plaintext[..]);
    }

    header.set_size(status.len());
    let mut content = File::open(local)?.take(status.len());
    archive.append_data(&mut header, name, &mut content)?;

    if content.limit() > 0 || content.get_ref().metadata()?.len() != status.len() {
        return Err(io::Error::other("the file is changing: stop the program that writes to it"));
    }
    Ok(())
}

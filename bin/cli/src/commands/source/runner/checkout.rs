//! The temporary directory with the files of one commit.
//!
//! The deployment reads the checkout, in which SOPS files are decrypted. Builds read a copy with
//! the files as they were committed, so that no plaintext can reach an image or the builder's
//! cache.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use shoal_stack::compose::sops::{DOTENV, TAIL_BYTES, format_of};

use super::failure::Failure;
use super::mask::Mask;
use super::sops;
use crate::platform;

const ENCRYPTED_FILES_MAX: usize = 200;
/// An empty file beside the checkout.
const PLACEHOLDER: &str = "not-decrypted";

/// Dropping it removes the files, some of which are decrypted.
pub(super) struct Checkout {
    pub(super) root: PathBuf,
    original: PathBuf,
}

/// The result of [`Checkout::decrypt`].
pub(super) struct Decrypted {
    /// The copy for builds. A commit without encrypted files needs none.
    pub(super) original: Option<PathBuf>,
    /// The files that the key does not open.
    pub(super) skipped: Vec<String>,
}

struct Encrypted {
    /// Relative to the checkout.
    path: PathBuf,
    format: &'static str,
}

impl Checkout {
    /// The path is the same for every commit, because it can become part of a spec.
    pub(super) fn create(parent: &Path) -> io::Result<Self> {
        let checkout = Self { root: parent.join("checkout"), original: parent.join("original") };

        fs::create_dir(&checkout.root)?;
        fs::write(parent.join(PLACEHOLDER), "")?;
        Ok(checkout)
    }

    /// Decrypts the SOPS files under their own names.
    ///
    /// A file that the key does not open usually belongs to another environment. It becomes a link
    /// that leaves the checkout, so the deployment fails only if it uses the file.
    pub(super) async fn decrypt(&self, age_key: Option<&str>, mask: &mut Mask) -> Result<Decrypted, Failure> {
        let root = self.root.clone();
        let files = tokio::task::spawn_blocking(move || scan(&root)).await.map_err(io::Error::other)??;

        let original = (!files.is_empty()).then(|| self.original.clone());
        if let Some(original) = original.clone() {
            let root = self.root.clone();
            tokio::task::spawn_blocking(move || link_tree(&root, &original))
                .await
                .map_err(io::Error::other)??;
        }

        let mut skipped = Vec::new();
        for Encrypted { path, format } in files {
            let file = self.root.join(&path);
            let result = match age_key {
                Some(key) => sops::decrypt(&file, format, key).await,
                None => Err("the source has no age key".to_owned()),
            };

            // The copy shares the file's content, so it must not be overwritten.
            let mode = file.metadata()?.mode();
            fs::remove_file(&file)?;

            match result {
                Ok(plaintext) => {
                    mask_values(&String::from_utf8_lossy(&plaintext), format, mask);
                    platform::create_with_mode(&file, mode)?.write_all(&plaintext)?;
                }
                Err(cause) => {
                    print_status!("warning: failed to decrypt {}: {}", path.display(), mask.apply(&cause));
                    symlink("../".repeat(path.components().count()) + PLACEHOLDER, &file)?;
                    skipped.push(path.display().to_string());
                }
            }
        }
        Ok(Decrypted { original, skipped })
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.root);
        let _ = fs::remove_dir_all(&self.original);
    }
}

/// Creates `copy`, with a hard link to each file below `root`. It never follows a symbolic link.
fn link_tree(root: &Path, copy: &Path) -> io::Result<()> {
    let mut pending = vec![(root.to_owned(), copy.to_owned())];

    while let Some((from, to)) = pending.pop() {
        let status = from.symlink_metadata()?;
        if status.is_symlink() {
            symlink(from.read_link()?, &to)?;
        } else if status.is_dir() {
            fs::create_dir(&to)?;
            fs::set_permissions(&to, status.permissions())?;
            for entry in from.read_dir()? {
                let name = entry?.file_name();
                pending.push((from.join(&name), to.join(&name)));
            }
        } else {
            fs::hard_link(&from, &to)?;
        }
    }
    Ok(())
}

/// Finds the encrypted files. It never follows a link.
fn scan(root: &Path) -> Result<Vec<Encrypted>, Failure> {
    let mut found = Vec::new();
    let mut pending = vec![PathBuf::new()];

    while let Some(path) = pending.pop() {
        let local = root.join(&path);
        let status = local.symlink_metadata()?;

        if status.is_dir() && path != Path::new(".git") {
            for entry in local.read_dir()? {
                pending.push(path.join(entry?.file_name()));
            }
        } else if status.is_file() {
            let tail = read_from(&local, status.len().saturating_sub(TAIL_BYTES))?;
            if let Some(format) = format_of(&path, &tail) {
                found.push(Encrypted { path, format });
            }
        }
    }

    if found.len() > ENCRYPTED_FILES_MAX {
        return Err(Failure::Broken(format!("the commit has more than {ENCRYPTED_FILES_MAX} SOPS files")));
    }
    Ok(found)
}

fn read_from(path: &Path, offset: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let mut data = Vec::new();

    file.seek(SeekFrom::Start(offset))?;
    file.read_to_end(&mut data)?;
    Ok(data)
}

/// Errors and build steps can quote the value of a variable, or the content of a key file.
fn mask_values(plaintext: &str, format: &str, mask: &mut Mask) {
    for line in plaintext.lines() {
        if format != DOTENV {
            mask.add(line);
        }
        if let Some((_, value)) = line.split_once(['=', ':']) {
            mask.add(value.trim_end_matches(','));
        }
    }
}

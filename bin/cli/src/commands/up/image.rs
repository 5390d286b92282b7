//! Builds the demo image from this executable and its loaded libraries, without a registry or a
//! Dockerfile.

use shoal_model::labels::DEMO_DIGEST;
use std::collections::BTreeSet;
use std::ffi::CStr;
use std::io::Read as _;
use std::path::{Component, Path, PathBuf};

use tar::{Builder, EntryType, Header};

use crate::error::{CliError, Outcome};

pub(crate) const IMAGE: &str = "shoal-demo:latest";
/// Path of the executable inside the image.
pub(crate) const PROGRAM: &str = "/shoal";
/// Label that holds the image's digest, to detect whether an existing image is up to date.
pub(crate) const DIGEST_LABEL: &str = DEMO_DIGEST.key;
const FILE_BYTES_MAX: u64 = 1 << 30;

/// An image to import.
pub(crate) struct Image {
    pub(crate) tar: Vec<u8>,
    /// Colon-separated library directories for `LD_LIBRARY_PATH`.
    pub(crate) library_path: String,
    /// Non-cryptographic hash of the archive, used only to detect changes.
    pub(crate) digest: String,
}

/// Packs this executable and its shared libraries into an image.
pub(crate) fn pack() -> Outcome<Image> {
    let libraries = libraries();
    let mut dirs = BTreeSet::from([PathBuf::from("/tmp")]);
    for library in &libraries {
        dirs.extend(library.ancestors().skip(1).filter(|p| p.parent().is_some()).map(Path::to_owned));
    }
    let mut archive = Builder::new(Vec::new());
    for dir in &dirs {
        let mode = if dir == Path::new("/tmp") { 0o1777 } else { 0o755 };
        append(&mut archive, dir, EntryType::Directory, mode, &[])?;
    }
    append(&mut archive, Path::new(PROGRAM), EntryType::Regular, 0o755, &read(Path::new("/proc/self/exe"))?)?;
    for library in &libraries {
        append(&mut archive, library, EntryType::Regular, 0o755, &read(library)?)?;
    }
    let tar = archive.into_inner().map_err(CliError::failed)?;
    let paths: BTreeSet<String> =
        libraries.iter().filter_map(|l| Some(l.parent()?.display().to_string())).collect();
    let library_path = paths.into_iter().collect::<Vec<_>>().join(":");
    Ok(Image { digest: format!("{:016x}", fnv(&tar)), tar, library_path })
}

/// Returns the paths of the loaded shared libraries, including the dynamic loader, as the loader
/// resolved them. Empty for a static binary.
fn libraries() -> Vec<PathBuf> {
    unsafe extern "C" fn each(
        info: *mut libc::dl_phdr_info,
        _: usize,
        data: *mut libc::c_void,
    ) -> libc::c_int {
        // SAFETY: the loader passes a valid `info`, and `data` points to `found` below, which is
        // not otherwise accessed during the call.
        let (info, found) = unsafe { (&*info, &mut *data.cast::<Vec<PathBuf>>()) };
        if !info.dlpi_name.is_null() {
            // SAFETY: `dlpi_name` is a C string that lives as long as its library.
            let name = unsafe { CStr::from_ptr(info.dlpi_name) };
            let name = name.to_string_lossy();
            // Skip the executable, which has an empty name, and the vDSO, which has no path.
            if name.starts_with('/') {
                found.push(PathBuf::from(name.as_ref()));
            }
        }
        0
    }
    let mut found: Vec<PathBuf> = Vec::new();
    // SAFETY: `each` has the required signature and does not unwind; `found` outlives the call.
    unsafe { libc::dl_iterate_phdr(Some(each), (&raw mut found).cast()) };
    found.sort();
    found.dedup();
    found
}

/// Adds an entry with a fixed owner and time, so that the archive is deterministic.
fn append(
    archive: &mut Builder<Vec<u8>>,
    path: &Path,
    kind: EntryType,
    mode: u32,
    content: &[u8],
) -> Outcome {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_size(content.len() as u64);
    archive
        .append_data(&mut header, normalize(path), content)
        .map_err(|e| CliError::Failed(format!("failed to add {} to the demo image: {e}", path.display())))
}

/// Removes the root and `..` components, which an archive must not contain. A library that was
/// found through a relative run path has a name such as `/opt/bin/../lib/libc.so`.
fn normalize(path: &Path) -> PathBuf {
    let mut relative = PathBuf::from(".");
    for component in path.components() {
        match component {
            Component::Normal(name) => relative.push(name),
            Component::ParentDir if relative != Path::new(".") => {
                relative.pop();
            }
            _ => {}
        }
    }
    relative
}

fn read(path: &Path) -> Outcome<Vec<u8>> {
    let failed = |e| CliError::Failed(format!("failed to read {} for the demo image: {e}", path.display()));
    let mut bytes = Vec::new();
    std::fs::File::open(path).and_then(|f| f.take(FILE_BYTES_MAX).read_to_end(&mut bytes)).map_err(failed)?;
    Ok(bytes)
}

fn fnv(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_include_loader_and_libc() {
        let libraries = libraries();
        let has = |part: &str| libraries.iter().any(|l| l.display().to_string().contains(part));
        // A static test binary would have none at all.
        assert!(libraries.is_empty() || (has("libc") && has("ld-")), "{libraries:?}");
        assert!(libraries.iter().all(|library| library.is_file()), "{libraries:?}");
    }

    #[test]
    fn system_tar_extracts_archive() {
        let dir = tempfile::tempdir().expect("a temporary directory should be created");
        let deep = format!("{}/{}/file", "a".repeat(80), "b".repeat(160));
        let mut archive = Builder::new(Vec::new());
        for (path, kind, content) in [
            ("/etc", EntryType::Directory, &[][..]),
            ("/bin/../etc/hello", EntryType::Regular, b"hello"),
            (&deep, EntryType::Regular, &[7; 1000]),
        ] {
            append(&mut archive, Path::new(path), kind, 0o755, content)
                .expect("the entry should be appended");
        }
        std::fs::write(
            dir.path().join("x.tar"),
            archive.into_inner().expect("the archive should be finished"),
        )
        .expect("the file should be written");
        let status =
            std::process::Command::new("tar").args(["-xf", "x.tar"]).current_dir(dir.path()).status();
        assert!(status.expect("`tar` should run").success());
        assert_eq!(std::fs::read(dir.path().join("etc/hello")).expect("the path should exist"), b"hello");
        assert_eq!(std::fs::read(dir.path().join(deep)).expect("the path should exist"), [7; 1000]);
    }

    #[test]
    fn demo_image_is_deterministic() {
        let (one, two) =
            (pack().expect("the image should be packed"), pack().expect("the image should be packed"));
        assert_eq!(one.digest, two.digest);
        assert!(one.tar == two.tar);
    }
}

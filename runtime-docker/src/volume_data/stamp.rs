//! Stores a volume's stamp where containers do not see it.
//!
//! The stamp is an extended attribute of the data directory, so it is lost or reverted together
//! with the data. A file next to that directory repeats it, for file systems without such
//! attributes, and for an engine's directory that was copied without them. The file of a host
//! directory does not travel with the data, so it only counts for the directory that it was written for.

#![allow(clippy::disallowed_methods, reason = "only the daemon writes the file next to the data")]

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use parking_lot::Mutex;
use ring::rand::{SecureRandom as _, SystemRandom};
use rustix::fs::{OFlags, XattrFlags};
use shoal_model::{FoundCopy, StampChange, Timestamp, VolumeId, VolumeStamp};

use super::entry::STAMP_XATTR as XATTR;
use super::root::Root;
use crate::durable::sync_path;

const FILE: &str = "shoal-stamp";
const BYTES_MAX: usize = 256;

/// Makes a change atomic, and keeps a stamp from being reported before it is durable.
static LOCK: Mutex<()> = Mutex::new(());

/// The format is `1 ID GENERATION SEQUENCE MILLISECONDS SEALED`. It is short enough for an ext4
/// inode, so a full disk does not prevent a change.
fn encode(VolumeStamp { id, generation, sequence, used_at, is_sealed }: VolumeStamp) -> String {
    format!("1 {id} {generation} {sequence} {} {}", used_at.0, u8::from(is_sealed))
}

fn decode(text: &str) -> Option<VolumeStamp> {
    let ["1", id, generation, sequence, used_at, is_sealed] = text.split(' ').collect::<Vec<_>>()[..] else {
        return None;
    };
    Some(VolumeStamp {
        id: id.parse().ok()?,
        generation: generation.parse().ok()?,
        sequence: sequence.parse().ok()?,
        used_at: Timestamp(used_at.parse().ok()?),
        is_sealed: is_sealed != "0",
    })
}

fn file_of(data: &Root) -> PathBuf {
    data.home().join(FILE)
}

fn open(data: &Root) -> io::Result<File> {
    data.open()?.reopen(OFlags::RDONLY)
}

/// Returns a text that differs for a directory that was created again.
fn birth(data: &Root) -> String {
    let created = data.open().and_then(|it| it.0.metadata()?.created()).ok();
    created
        .and_then(|at| at.duration_since(UNIX_EPOCH).ok())
        .map_or_else(|| "?".into(), |it| it.as_nanos().to_string())
}

fn attribute(directory: &File) -> Option<String> {
    let mut value = [0; BYTES_MAX];
    let length = rustix::fs::fgetxattr(directory, XATTR, &mut value[..]).ok()?;
    Some(String::from_utf8_lossy(&value[..length]).into_owned())
}

fn read_locked(data: &Root) -> Option<VolumeStamp> {
    if let Some(text) = attribute(&open(data).ok()?) {
        return decode(&text);
    }

    let mut text = String::new();
    File::open(file_of(data)).ok()?.take(BYTES_MAX as u64).read_to_string(&mut text).ok()?;
    let (stamp, birth_with_data) = text.split_once('\n')?;
    if data.host_directory().is_some() {
        return decode(stamp).filter(|_| birth_with_data == birth(data));
    }

    // Another directory without data was recreated, or is a mount point without its file system.
    let is_replaced =
        !data.has_entries().ok()? && !birth_with_data.is_empty() && birth_with_data != birth(data);
    decode(stamp).filter(|_| !is_replaced)
}

/// Returns the stamp of the volume whose data is in the directory `data`. One that cannot be read
/// counts as absent, which no claim to stamped data accepts.
pub(crate) fn read(data: &Root) -> Option<VolumeStamp> {
    let _lock = LOCK.lock();
    read_locked(data)
}

/// Like [`read`], but ignores the file. It knows its directory only by the time of its creation,
/// which other directories can share, so it is no proof that the data is now in another place.
pub(super) fn read_attribute(data: &Root) -> Option<VolumeStamp> {
    let _lock = LOCK.lock();
    decode(&attribute(&open(data).ok()?)?)
}

/// Stores a stamp as on a file system without extended attributes.
#[cfg(test)]
pub(super) fn write_without_attribute(data: &Root, stamp: VolumeStamp) -> io::Result<()> {
    write_file(data, &encode(stamp), true)
}

fn write_file(data: &Root, text: &str, is_only_copy: bool) -> io::Result<()> {
    let birth_with_data =
        if data.has_entries()? || data.host_directory().is_some() { birth(data) } else { String::new() };
    let (path, content) = (file_of(data), format!("{text}\n{birth_with_data}"));
    if !is_only_copy {
        // A rename would change the time that the engine reports as that of the volume's creation.
        return fs::write(path, content);
    }
    let temporary = path.with_added_extension("tmp");
    fs::write(&temporary, content)?;
    sync_path(&temporary)?;
    fs::rename(temporary, &path)?;
    path.parent().map_or(Ok(()), sync_path)
}

/// Stores a stamp durably.
pub(super) fn write(data: &Root, stamp: VolumeStamp) -> io::Result<()> {
    let text = encode(stamp);
    let directory = open(data)?;
    match rustix::fs::fsetxattr(&directory, XATTR, text.as_bytes(), XattrFlags::empty()) {
        Ok(()) => {
            directory.sync_all()?;
            let _ = if data.host_directory().is_some() {
                fs::remove_file(file_of(data))
            } else {
                write_file(data, &text, false)
            };
            Ok(())
        }
        // The earlier attribute would hide the file.
        Err(error) if attribute(&directory).is_some() => Err(error.into()),
        Err(_) => write_file(data, &text, true),
    }
}

/// Durably removes the stamp of a directory whose content is about to be replaced.
pub(super) fn clear(data: &Root) -> io::Result<()> {
    let _lock = LOCK.lock();
    if read_locked(data).is_none() {
        return Ok(());
    }

    match fs::remove_file(file_of(data)) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        removed => removed.and_then(|()| sync_path(data.home()))?,
    }

    let directory = open(data)?;
    if attribute(&directory).is_some() {
        rustix::fs::fremovexattr(&directory, XATTR)?;
        directory.sync_all()?;
    }
    Ok(())
}

/// Removes the attribute from a directory that is about to get another name.
pub(super) fn remove(data: &Root) {
    let _ = open(data).map(|directory| rustix::fs::fremovexattr(directory, XATTR));
}

pub(super) fn random_number() -> io::Result<u128> {
    let mut random = [0; 16];
    SystemRandom::new().fill(&mut random).map_err(|_| io::Error::other("no random numbers"))?;
    Ok(u128::from_le_bytes(random))
}

/// Applies `change`, and returns the earlier stamp.
pub(super) fn change(data: &Root, change: StampChange) -> io::Result<FoundCopy> {
    let new_id = VolumeId::from_u128(random_number()?);
    let _lock = LOCK.lock();
    let found = FoundCopy::existing(read_locked(data));
    let Some(stamp) = change.apply(found, new_id) else {
        return Ok(found);
    };
    let Err(error) = write(data, stamp) else { return Ok(found) };
    let is_inaccessible = found == FoundCopy::Unstamped
        && matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
        );
    // The copy stays the current one without this change, so the task may run.
    let is_routine = matches!(change, StampChange::Use(claim, _) if claim.current(found).is_some());
    if is_inaccessible || is_routine { Ok(found) } else { Err(error) }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use shoal_model::VolumeClaim;

    use super::*;

    fn volume() -> (tempfile::TempDir, PathBuf, VolumeStamp) {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("_data");
        fs::create_dir(&data).unwrap();
        fs::write(data.join("rows"), "1").unwrap();
        let first_use = StampChange::Use(VolumeClaim::to(FoundCopy::Missing), Timestamp(7));
        assert_eq!(change(&Root::private(&data), first_use).unwrap(), FoundCopy::Unstamped);
        let stamp = read(&Root::private(&data)).unwrap();
        (dir, data, stamp)
    }

    #[test]
    fn stamp_is_not_among_the_data() {
        let (_dir, data, stamp) = volume();
        assert_eq!((stamp.version(), fs::read_dir(&data).unwrap().count()), ((0, 1), 1));
        change(&Root::private(&data), StampChange::Seal).unwrap();
        assert_eq!(read(&Root::private(&data)), Some(VolumeStamp { is_sealed: true, ..stamp }));
    }

    #[test]
    fn stamp_survives_a_copy_without_extended_attributes() {
        let (_dir, data, stamp) = volume();
        remove(&Root::private(&data));
        assert_eq!(read(&Root::private(&data)), Some(stamp));
        fs::remove_file(data.join("rows")).unwrap();
        assert_eq!(read(&Root::private(&data)), Some(stamp));
    }

    #[test]
    fn cleared_stamp_does_not_return_from_its_file() {
        let (_dir, data, _) = volume();
        clear(&Root::private(&data)).unwrap();
        assert_eq!(read(&Root::private(&data)), None);
    }

    #[test]
    fn recreated_directory_has_no_stamp() {
        let (_dir, data, _) = volume();
        fs::remove_dir_all(&data).unwrap();
        assert_eq!(read(&Root::private(&data)), None);
        // File systems round times to the kernel's tick.
        std::thread::sleep(std::time::Duration::from_millis(20));
        fs::create_dir(&data).unwrap();
        assert_eq!(read(&Root::private(&data)), None);
    }

    #[test]
    fn inaccessible_directory_stays_unstamped() {
        let change = change(&Root::private(Path::new("/nonexistent/_data")), StampChange::Seal);
        assert_eq!(change.unwrap(), FoundCopy::Unstamped);
    }

    #[test]
    fn released_stamp_is_unchanged() {
        let text = "1 000000000000000000000000a 2 3 4 1";
        let id = VolumeId::from_u128(10);
        let stamp = VolumeStamp { id, generation: 2, sequence: 3, used_at: Timestamp(4), is_sealed: true };
        assert_eq!(encode(stamp), text);
        assert_eq!((XATTR, FILE), ("trusted.shoal", "shoal-stamp"));
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("_data");
        fs::create_dir(&data).unwrap();
        fs::write(file_of(&Root::private(&data)), format!("{text}\n")).unwrap();
        assert_eq!(read(&Root::private(&data)), Some(stamp));
    }

    #[test]
    fn other_files_at_the_path_of_a_host_directory_have_no_stamp() {
        let stamp = VolumeStamp::new(VolumeId::from_u128(1));
        for has_attributes in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let top = dir.path().canonicalize().unwrap();
            let [host, away] = ["host", "away"].map(|name| top.join(name));
            let data = Root::host(host.clone(), top.clone(), top);
            fs::create_dir(&host).unwrap();
            if has_attributes {
                write(&data, stamp).unwrap();
            } else {
                write_file(&data, &encode(stamp), true).unwrap();
            }

            fs::rename(&host, &away).unwrap();
            // File systems round times to the kernel's tick.
            std::thread::sleep(std::time::Duration::from_millis(20));
            fs::create_dir_all(host.join("other")).unwrap();
            assert_eq!(read(&data), None);

            fs::remove_dir_all(&host).unwrap();
            fs::rename(&away, &host).unwrap();
            assert_eq!(read(&data), Some(stamp));
        }
    }
}

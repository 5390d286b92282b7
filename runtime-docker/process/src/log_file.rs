//! A size-limited log file with rotation.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// Maximum size of each of the two log files: the current one and the rotated `NAME.1`.
pub(crate) const BYTES_MAX: u64 = 8 << 20;

/// The rotating log of one output stream.
#[derive(Debug)]
pub(crate) struct LogFile {
    path: PathBuf,
    /// `None` once the directory has been removed or truncation has failed. Further output is
    /// discarded.
    file: Option<File>,
    bytes: u64,
}

/// Opens a log file for appending, creating it if needed.
pub(crate) fn create(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(path)
}

impl LogFile {
    /// Opens an existing log file for appending.
    pub(crate) fn open(path: PathBuf) -> io::Result<Self> {
        let file = OpenOptions::new().append(true).open(&path)?;
        Ok(Self { path, bytes: file.metadata()?.len(), file: Some(file) })
    }

    /// Appends `bytes`, which must be much shorter than `BYTES_MAX`. Output is dropped on disk
    /// errors so that the task never blocks.
    pub(crate) fn write(&mut self, bytes: &[u8]) {
        let available = usize::try_from(BYTES_MAX.saturating_sub(self.bytes)).unwrap_or(usize::MAX);
        let Some(fitting) = bytes.get(..available).filter(|fitting| fitting.len() < bytes.len()) else {
            return self.append(bytes);
        };
        // Rotate at a line boundary. Only a line that spans several writes can be split.
        let cut = fitting.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        self.append(&bytes[..cut]);
        self.rotate();
        self.append(&bytes[cut..]);
    }

    fn append(&mut self, mut bytes: &[u8]) {
        let Some(file) = &mut self.file else { return };
        while !bytes.is_empty() {
            match file.write(bytes) {
                Ok(0) => return,
                Ok(written) => {
                    self.bytes += written as u64;
                    bytes = &bytes[written..];
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => return,
            }
        }
    }

    fn rotate(&mut self) {
        let mut before = self.path.clone().into_os_string();
        before.push(".1");
        match fs::rename(&self.path, &before) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::NotFound => return self.file = None,
            Err(_) => return self.start_new_file(),
        }
        match create(&self.path) {
            Ok(file) => (self.file, self.bytes) = (Some(file), 0),
            Err(error) if error.kind() == ErrorKind::NotFound => self.file = None,
            // The new file cannot be created, for example because the disk is full.
            Err(_) => {
                let _ = fs::rename(before, &self.path);
                self.start_new_file();
            }
        }
    }

    /// Truncates the current file. Used when rotation fails.
    fn start_new_file(&mut self) {
        match self.file.as_ref().map(|file| file.set_len(0)) {
            Some(Ok(())) => self.bytes = 0,
            _ => self.file = None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(path: &Path) -> Vec<u8> {
        fs::read(path).unwrap()
    }

    #[test]
    fn rotation_keeps_newest_lines_within_size_limit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        create(&path).unwrap();
        let mut log = LogFile::open(path.clone()).unwrap();
        let mut written = Vec::new();
        for number in 0..40_000 {
            let lines = format!("{number:>700}\n{number}\n");
            log.write(lines.as_bytes());
            written.extend_from_slice(lines.as_bytes());
        }
        let (older, newer) = (read(&dir.path().join("log.1")), read(&path));
        assert!(older.len() as u64 <= BYTES_MAX && newer.len() as u64 <= BYTES_MAX);
        assert!(older.len() as u64 > BYTES_MAX - 1000, "{}", older.len());
        assert!(older.ends_with(b"\n"), "a line was truncated");
        assert!(written.ends_with(&[older, newer].concat()), "output is missing");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn line_without_newline_is_split_at_size_limit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        create(&path).unwrap();
        let mut log = LogFile::open(path.clone()).unwrap();
        for _ in 0..300 {
            log.write(&[b'x'; 65_536]);
        }
        assert_eq!(fs::metadata(dir.path().join("log.1")).unwrap().len(), BYTES_MAX);
        assert_eq!(fs::metadata(path).unwrap().len(), 300 * 65_536 % BYTES_MAX);
    }

    #[test]
    fn full_disk_or_removed_directory_does_not_block_writes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        std::os::unix::fs::symlink("/dev/full", &path).unwrap();
        let mut full = LogFile::open(path).unwrap();
        full.write(b"lost");
        let gone = dir.path().join("task");
        fs::create_dir(&gone).unwrap();
        create(&gone.join("log")).unwrap();
        let mut log = LogFile::open(gone.join("log")).unwrap();
        fs::remove_dir_all(&gone).unwrap();
        for _ in 0..300 {
            log.write(&[b'x'; 65_536]);
        }
        assert!(log.file.is_none() && !gone.exists());
    }
}

//! Reads and parses the small text files in `/proc` and `/sys`.

use std::borrow::Cow;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Maximum number of bytes read from a file. All fields that the sampler needs are within this
/// limit.
const READ_BYTES_MAX: usize = 4096;
/// Length of a clock tick as reported to user space (`USER_HZ`), regardless of the kernel's tick
/// rate.
const TICK_MS: u64 = 10;

/// Reads files under a root directory into a reusable buffer.
#[derive(Debug)]
pub(super) struct KernelFiles {
    root: PathBuf,
    buffer: Vec<u8>,
}

impl KernelFiles {
    pub(super) fn new(root: &Path) -> Self {
        Self { root: root.to_path_buf(), buffer: Vec::with_capacity(READ_BYTES_MAX) }
    }

    /// Reads the start of a file, truncated to whole lines if it is too long. Returns `None` on
    /// error.
    pub(super) fn read(&mut self, path: &str) -> Option<Cow<'_, str>> {
        self.buffer.clear();
        let file = File::open(self.root.join(path)).ok()?;
        file.take(READ_BYTES_MAX as u64).read_to_end(&mut self.buffer).ok()?;
        if self.buffer.len() == READ_BYTES_MAX {
            // Drop the partial last line, which may contain a truncated number.
            let end = self.buffer.iter().rposition(|byte| *byte == b'\n').unwrap_or_default();
            self.buffer.truncate(end);
        }
        Some(String::from_utf8_lossy(&self.buffer))
    }

    /// Returns the host's PIDs in ascending order, or `None` if there are more than `max`.
    pub(super) fn processes(&self, max: usize) -> Option<Vec<u32>> {
        let entries = fs::read_dir(self.root.join("proc")).ok()?;
        let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        let mut pids: Vec<u32> = pids.take(max.saturating_add(1)).collect();
        pids.sort_unstable();
        (pids.len() <= max).then_some(pids)
    }
}

/// Parses the number on the first line that starts with `name`. Use an empty name for a file that
/// contains only a number.
pub(super) fn number(text: &str, name: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name))?;
    value.split_whitespace().next()?.parse().ok()
}

/// Sums the clock tick counts at the given field indexes into a CPU time.
pub(super) fn cpu_time(fields: &[&str], positions: &[usize]) -> Option<Duration> {
    let mut ticks = positions.iter().map(|position| fields.get(*position)?.parse::<u64>().ok());
    let sum = ticks.try_fold(0, |sum: u64, ticks| Some(sum.saturating_add(ticks?)))?;
    Some(Duration::from_millis(sum.saturating_mul(TICK_MS)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn number_is_read_from_the_line_with_the_given_prefix() {
        let stat = "anon 4096\ninactive_file_of_old 7\ninactive_file 12288\n";
        assert_eq!(number(stat, "inactive_file "), Some(12_288));
        assert_eq!(number(stat, "anon"), Some(4096));
        assert_eq!(number("MemTotal:       24683716 kB\n", "MemTotal:"), Some(24_683_716));
        assert_eq!(number("1519356884431\n", ""), Some(1_519_356_884_431));
        for none in ["", "\n", "max\n", "-1\n", "99999999999999999999\n"] {
            assert_eq!(number(none, ""), None, "{none:?}");
        }
    }

    #[test]
    fn long_file_is_truncated_to_whole_lines() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("long"), "a 12345\n".repeat(1000) + "b 1\n").unwrap();
        fs::write(root.path().join("line"), "1".repeat(9000)).unwrap();
        let mut files = KernelFiles::new(root.path());
        let text = files.read("long").unwrap();
        assert!(text.ends_with("a 12345") && text.len() < READ_BYTES_MAX);
        assert_eq!(files.read("line").as_deref(), Some(""));
        assert_eq!(files.read("none"), None);
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text: String, name: String, positions: Vec<usize>) {
            let _ = number(&text, &name);
            let _ = cpu_time(&text.split_whitespace().collect::<Vec<_>>(), &positions);
        }

        #[test]
        fn arbitrary_ticks_never_overflow(ticks: Vec<u64>) {
            let fields: Vec<String> = ticks.iter().map(u64::to_string).collect();
            let fields: Vec<&str> = fields.iter().map(String::as_str).collect();
            let positions: Vec<usize> = (0..fields.len()).collect();
            prop_assert!(cpu_time(&fields, &positions).is_some());
        }
    }
}

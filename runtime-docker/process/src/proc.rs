//! Reads process identity and host resources from `/proc`.

use std::fs;

use serde::{Deserialize, Serialize};

/// Identifies a process. The start time and boot ID distinguish it from a later process with the
/// same PID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProcessId {
    pub(crate) pid: u32,
    /// Start time in clock ticks since boot.
    pub(crate) began: u64,
    pub(crate) boot: String,
}

impl ProcessId {
    /// Returns the identity of the process with this PID, or `None` if it has exited.
    pub(crate) fn of(pid: u32) -> Option<Self> {
        let (state, began) = stat(pid)?;
        (!matches!(state, 'Z' | 'X')).then(|| Self { pid, began, boot: boot_id() })
    }

    /// Returns whether this exact process is still running.
    pub(crate) fn is_alive(&self) -> bool {
        Self::of(self.pid).as_ref() == Some(self)
    }
}

/// Returns whether one of the process's arguments equals `text`.
pub(crate) fn has_argument(pid: u32, text: &str) -> bool {
    let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    arguments.split(|byte| *byte == 0).any(|argument| argument == text.as_bytes())
}

/// Returns the state and start time (fields 3 and 22 of `stat`). Parses from the last `)`, because
/// the name in field 2 may contain any character.
fn stat(pid: u32) -> Option<(char, u64)> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, rest) = text.rsplit_once(')')?;
    let mut fields = rest.split_whitespace();
    let state = fields.next()?.chars().next()?;
    Some((state, fields.nth(18)?.parse().ok()?))
}

pub(crate) fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_string()
}

/// Returns the host's total memory in bytes.
pub(crate) fn memory_bytes() -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kib.unwrap_or_default().saturating_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_identity_includes_start_time_and_boot_id() {
        let me = ProcessId::of(std::process::id()).unwrap();
        assert!(me.is_alive());
        assert!(!ProcessId { began: me.began + 1, ..me.clone() }.is_alive());
        assert!(!ProcessId { boot: "another".into(), ..me }.is_alive());
        assert_eq!(ProcessId::of(u32::MAX), None);
        assert!(memory_bytes() > 1 << 20);
    }
}

//! Measures a task without its own cgroup by summing over its processes.

use std::collections::BTreeMap;
use std::sync::Once;
use std::time::Duration;

use super::Usage;
use super::kernel_files::{KernelFiles, cpu_time, number};

/// Maximum number of host processes to scan, at about 15 µs each. If the host has more processes,
/// nothing is measured, because a partial sum would look like low load.
pub(super) const PROCESSES_MAX: usize = 4096;

/// A process's parent, group and session IDs, and its CPU time.
#[derive(Debug, PartialEq, Eq)]
struct Process {
    parent: u32,
    group: u32,
    session: u32,
    /// Includes the CPU time of exited children, so that a tree's total does not drop when a child
    /// exits.
    cpu_time: Duration,
}

/// Returns the usage of each main process together with its descendants and any process group or
/// session that one of them leads.
///
/// Memory is the sum of each process's anonymous RSS, so pages shared after a fork count twice.
pub(super) fn usages(files: &mut KernelFiles, mains: Vec<u32>) -> BTreeMap<u32, Usage> {
    let mut usages: BTreeMap<u32, Usage> = BTreeMap::new();
    if mains.is_empty() {
        return usages;
    }
    let Some(pids) = files.processes(PROCESSES_MAX) else {
        static WARNED: Once = Once::new();
        WARNED.call_once(|| {
            tracing::warn!(
                "this host has more than {PROCESSES_MAX} processes; skipping metrics for tasks \
                 without a container"
            );
        });
        return usages;
    };
    let mut main_of: BTreeMap<u32, u32> = mains.into_iter().map(|pid| (pid, pid)).collect();
    // One ascending pass is enough. Parents and group leaders have lower PIDs than their children
    // and members, so they are visited first, unless PIDs wrapped around.
    for pid in pids {
        let process = files.read(&format!("proc/{pid}/stat")).and_then(|text| parse(&text));
        let Some(Process { parent, group, session, cpu_time }) = process else {
            continue;
        };
        let main = [pid, parent, group, session].iter().find_map(|relative| main_of.get(relative)).copied();
        let Some(main) = main else {
            continue;
        };
        main_of.insert(pid, main);
        let usage = usages.entry(main).or_default();
        usage.cpu_time = Some(usage.cpu_time.unwrap_or_default().saturating_add(cpu_time));
        // A zombie process has no `RssAnon`.
        let status = files.read(&format!("proc/{pid}/status"));
        if let Some(kib) = status.and_then(|text| number(&text, "RssAnon:")) {
            let bytes = kib.saturating_mul(1024);
            usage.memory_bytes = Some(usage.memory_bytes.unwrap_or_default().saturating_add(bytes));
        }
    }
    usages
}

/// Parses `/proc/<pid>/stat`. The process name may contain any character, including parentheses.
fn parse(text: &str) -> Option<Process> {
    let (_, fields) = text.rsplit_once(')')?;
    // Index 0 is the state, which is field 3 in proc(5).
    let fields: Vec<&str> = fields.split_whitespace().collect();
    let id = |position: usize| fields.get(position)?.parse().ok();
    let cpu_time = cpu_time(&fields, &[11, 12, 13, 14])?;
    Some(Process { parent: id(1)?, group: id(2)?, session: id(3)?, cpu_time })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn stat_line_is_parsed_when_the_process_name_contains_parentheses() {
        let stat = "10122 (sh) R 1 1 1 () R 10097 10096 7428 0 -1 4194304 98 0 0 0 5 6 70 800 20 0 1 0 96238 3133440 358 0\n";
        let cpu_time = Duration::from_millis(8810);
        assert_eq!(parse(stat), Some(Process { parent: 10_097, group: 10_096, session: 7428, cpu_time }));
        assert_eq!(parse("10122 (sh) R 10097 10096 7428 0 -1 4194304 98 0 0 0 5 6 70"), None);
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text: String, fields in "1 \\(a\\) R( -?[0-9]{1,25}){0,50}") {
            let _ = (parse(&text), parse(&fields));
        }
    }
}

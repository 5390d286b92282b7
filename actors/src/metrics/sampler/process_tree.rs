//! Measures a task without its own cgroup by summing over its processes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Once;
use std::time::Duration;

use super::Usage;
use super::kernel_files::{KernelFiles, cpu_time, number};

/// Maximum number of host processes to scan, at about 15 µs each. If the host has more processes,
/// nothing is measured, because a partial sum would look like low load.
pub(super) const PROCESSES_MAX: usize = 4096;
/// Number of samples per listing of the host's processes, unless a task starts.
const SAMPLES_PER_LISTING: u32 = 4;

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

/// Finds the processes of each task. It remembers them, so that the cost of a sample depends little
/// on the host's other processes.
#[derive(Debug, Default)]
pub(super) struct ProcessTrees {
    /// The main process of each process that belongs to a task.
    main_of: BTreeMap<u32, u32>,
    /// The processes that belong to no task.
    others: BTreeSet<u32>,
    samples_until_listing: u32,
}

impl ProcessTrees {
    /// Returns the usage of each main process together with its descendants and any process group or
    /// session that one of them leads.
    ///
    /// Memory is the sum of each process's anonymous RSS, so pages shared after a fork count twice.
    pub(super) fn usages(&mut self, files: &mut KernelFiles, mains: &BTreeSet<u32>) -> BTreeMap<u32, Usage> {
        self.main_of.retain(|_, main| mains.contains(main));
        let first_new = mains.iter().copied().find(|main| !self.main_of.contains_key(main));
        self.main_of.extend(mains.iter().map(|main| (*main, *main)));
        self.samples_until_listing = self.samples_until_listing.saturating_sub(1);
        if first_new.is_some() || self.samples_until_listing == 0 && !mains.is_empty() {
            self.samples_until_listing = SAMPLES_PER_LISTING;
            self.list(files, first_new);
        }
        let mut usages: BTreeMap<u32, Usage> = BTreeMap::new();
        self.main_of.retain(|pid, main| {
            let Some(process) = read(files, *pid) else { return false };
            let usage = usages.entry(*main).or_default();
            usage.cpu_time = Some(usage.cpu_time.unwrap_or_default().saturating_add(process.cpu_time));
            // A zombie process has no `RssAnon`.
            let status = files.read(&format!("proc/{pid}/status"));
            if let Some(kib) = status.and_then(|text| number(&text, "RssAnon:")) {
                let bytes = kib.saturating_mul(1024);
                usage.memory_bytes = Some(usage.memory_bytes.unwrap_or_default().saturating_add(bytes));
            }
            true
        });
        usages
    }

    /// Classifies the processes that are new, or younger than the new main process `first_new`.
    fn list(&mut self, files: &mut KernelFiles, first_new: Option<u32>) {
        let Some(pids) = files.processes(PROCESSES_MAX) else {
            static WARNED: Once = Once::new();
            WARNED.call_once(|| {
                tracing::warn!(
                    "this host has more than {PROCESSES_MAX} processes; skipping metrics for tasks \
                     without a container"
                );
            });
            return self.main_of.clear();
        };
        // Parents and group leaders have lower PIDs than their children and members, unless PIDs wrapped
        // around. One ascending pass is therefore enough, and the first one can skip older processes.
        let known = std::mem::take(&mut self.others);
        for pid in pids {
            let is_older = first_new.is_none_or(|main| pid < main);
            let is_other = is_older && (known.contains(&pid) || known.is_empty() && first_new.is_some());
            if self.main_of.contains_key(&pid) {
                continue;
            }
            let process = if is_other { None } else { read(files, pid) };
            let mut relatives = process.iter().flat_map(|it| [it.parent, it.group, it.session]);
            match relatives.find_map(|relative| self.main_of.get(&relative).copied()) {
                Some(main) => drop(self.main_of.insert(pid, main)),
                None => drop(self.others.insert(pid)),
            }
        }
    }
}

fn read(files: &mut KernelFiles, pid: u32) -> Option<Process> {
    files.read(&format!("proc/{pid}/stat")).and_then(|text| parse(&text))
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

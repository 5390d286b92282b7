//! Samples the resource usage of the host and its tasks from kernel files, without using the
//! container engine.
//!
//! Containers are measured through their cgroup. Tasks without a cgroup, such as plain processes,
//! are measured through their process tree.

mod cgroup;
mod host;
mod kernel_files;
mod oom_kills;
mod process_tree;

use std::collections::BTreeMap;
use std::mem;
use std::path::Path;
use std::time::{Duration, Instant};

use shoal_agent::metrics::Sample;
use shoal_model::{Metric, TaskId};

use kernel_files::KernelFiles;
use oom_kills::OomKills;
use process_tree::ProcessTrees;

pub(super) use host::disk_usage;

/// A task's resource usage. Values that could not be read are `None`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Usage {
    /// CPU time since the task started.
    cpu_time: Option<Duration>,
    /// Memory in bytes, excluding reclaimable memory.
    memory_bytes: Option<u64>,
    /// Number of processes that the OOM killer has killed since the task started.
    oom_kills: Option<u64>,
}

/// Identifies a CPU time counter. A new PID or a different measuring method starts a new counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Counter {
    Host,
    Cgroup(TaskId, u32),
    ProcessTree(TaskId, u32),
}

/// Measures the host and its tasks. It keeps the previous CPU times in order to compute rates.
#[derive(Debug)]
pub(super) struct Sampler {
    files: KernelFiles,
    /// Contents of `/proc/self/cgroup`.
    own_cgroups: String,
    trees: ProcessTrees,
    cpu_times: BTreeMap<Counter, Duration>,
    oom_kills: OomKills,
    sampled: Option<Instant>,
}

impl Sampler {
    /// Creates a sampler that reads `proc` and `sys` under `root`, which is `/` outside tests.
    #[must_use]
    pub(super) fn new(root: &Path) -> Self {
        let mut files = KernelFiles::new(root);
        let own_cgroups = files.read("proc/self/cgroup").unwrap_or_default().into_owned();
        Self {
            files,
            own_cgroups,
            trees: ProcessTrees::default(),
            cpu_times: BTreeMap::new(),
            oom_kills: OomKills::default(),
            sampled: None,
        }
    }

    /// Samples the host (excluding disks) and each task, given the host PID of its main process.
    /// Tasks whose process has exited are omitted.
    ///
    /// CPU usage is averaged since the previous sample, so the first sample of a host or process
    /// has no CPU usage. Blocks for a few milliseconds.
    pub(super) fn sample(
        &mut self,
        tasks: &[(TaskId, u32)],
        now: Instant,
    ) -> (Sample, BTreeMap<TaskId, Sample>) {
        let elapsed = self.sampled.replace(now).and_then(|before| now.checked_duration_since(before));
        let elapsed = elapsed.filter(|elapsed| !elapsed.is_zero());
        let before = mem::take(&mut self.cpu_times);
        let mut cpus = |counter, cpu_time| {
            self.cpu_times.insert(counter, cpu_time);
            let used = cpu_time.checked_sub(*before.get(&counter)?)?;
            Some(used.div_duration_f32(elapsed?))
        };

        let host_cpu = host::cpu_time(&mut self.files).and_then(|time| cpus(Counter::Host, time));
        let host = sample_of(host_cpu, host::memory_bytes(&mut self.files));

        let cgroup_usage = |&(task, pid): &(TaskId, u32)| {
            Some((task, pid, cgroup::usage(&mut self.files, &self.own_cgroups, pid)?))
        };
        let found: Vec<(TaskId, u32, Usage)> = tasks.iter().filter_map(cgroup_usage).collect();
        self.oom_kills
            .record(found.iter().filter_map(|(task, _, usage)| Some((*task, usage.oom_kills?))), now);

        let is_incomplete = |usage: &Usage| usage.cpu_time.is_none() || usage.memory_bytes.is_none();
        let incomplete = found.iter().filter(|(_, _, usage)| is_incomplete(usage)).map(|(_, pid, _)| *pid);
        let trees = self.trees.usages(&mut self.files, &incomplete.collect());

        let samples = found.into_iter().map(|(task, pid, group)| {
            let tree = trees.get(&pid).copied().unwrap_or_default();
            let cpu = match (group.cpu_time, tree.cpu_time) {
                (Some(time), _) => cpus(Counter::Cgroup(task, pid), time),
                (None, Some(time)) => cpus(Counter::ProcessTree(task, pid), time),
                (None, None) => None,
            };
            (task, sample_of(cpu, group.memory_bytes.or(tree.memory_bytes)))
        });
        (host, samples.collect())
    }

    /// Returns the tasks with a recent OOM kill as of the last sample, and the number of their kills.
    pub(super) fn oom_kills(&self) -> Vec<(TaskId, u64)> {
        self.oom_kills.recent()
    }
}

fn sample_of(cpus: Option<f32>, memory_bytes: Option<u64>) -> Sample {
    let memory_bytes = memory_bytes.map_or(f32::NAN, |bytes| bytes as f32);
    Sample::default().with(Metric::Cpu, cpus.unwrap_or(f32::NAN)).with(Metric::Memory, memory_bytes)
}

#[cfg(test)]
mod tests;

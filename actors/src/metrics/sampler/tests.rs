//! Sampler tests against a fake `/proc` and `/sys` in a temporary directory.

use std::fs;

use tempfile::TempDir;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const MIB: f32 = 1_048_576.0;

struct Host {
    root: TempDir,
    sampler: Sampler,
    now: Instant,
}

impl Host {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        write(&root, "proc/self/cgroup", "0::/system.slice/shoal.service\n");
        let sampler = Sampler::new(root.path());
        Self { root, sampler, now: Instant::now() }
    }

    /// Adds a container process with its cgroup counters.
    fn container(&self, pid: u32, cpu_us: u64, memory_mib: u64) {
        let group = format!("/system.slice/docker-{pid:064x}.scope");
        write(&self.root, &format!("proc/{pid}/cgroup"), &format!("0::{group}/init.scope\n"));
        let file = |name: &str, text: &str| write(&self.root, &format!("sys/fs/cgroup{group}/{name}"), text);
        file("cpu.stat", &format!("usage_usec {cpu_us}\nuser_usec 1\nsystem_usec 1\n"));
        file("memory.current", &format!("{}\n", (memory_mib + 5) << 20));
        file("memory.stat", &format!("anon 1\nfile 2\ninactive_anon 3\ninactive_file {}\n", 5 << 20));
    }

    /// Adds a process in the daemon's own cgroup.
    fn process(&self, pid: u32, [parent, group, session]: [u32; 3], ticks: u64) {
        write(&self.root, &format!("proc/{pid}/cgroup"), "0::/system.slice/shoal.service\n");
        let stat =
            format!("{pid} (a) b) S {parent} {group} {session} 0 -1 0 0 0 0 0 {ticks} 0 0 0 20 0 1 0\n");
        write(&self.root, &format!("proc/{pid}/stat"), &stat);
        write(
            &self.root,
            &format!("proc/{pid}/status"),
            "Name:\ta) b\nVmRSS:\t    9999 kB\nRssAnon:\t    1024 kB\n",
        );
    }

    /// Advances the time by one second and takes a sample.
    fn sample(&mut self, tasks: &[(TaskId, u32)]) -> (Sample, BTreeMap<TaskId, Sample>) {
        self.now += SECOND;
        self.sampler.sample(tasks, self.now)
    }

    /// Samples one task and returns its usage in CPUs and MiB.
    fn sample_one(&mut self, task: TaskId, pid: u32) -> (Option<f32>, Option<f32>) {
        let sample = self.sample(&[(task, pid)]).1[&task];
        (sample.get(Metric::Cpu), sample.get(Metric::Memory).map(|bytes| bytes / MIB))
    }
}

fn write(root: &TempDir, path: &str, text: &str) {
    let path = root.path().join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

#[test]
fn container_reports_cpu_rate_and_current_memory() {
    let (mut host, task) = (Host::new(), TaskId::from_u128(1));
    host.container(70, 5_000_000, 20);
    assert_eq!(host.sample_one(task, 70), (None, Some(20.0)));
    host.container(70, 6_500_000, 30);
    assert_eq!(host.sample_one(task, 70), (Some(1.5), Some(30.0)));
    // The kernel's counter goes backwards.
    host.container(70, 0, 30);
    assert_eq!(host.sample_one(task, 70), (None, Some(30.0)));
    host.container(70, 250_000, 30);
    assert_eq!(host.sample_one(task, 70), (Some(0.25), Some(30.0)));
}

#[test]
fn new_pid_resets_cpu_counter() {
    let (mut host, task) = (Host::new(), TaskId::from_u128(1));
    host.container(70, 1_000_000, 1);
    host.container(71, 9_000_000, 1);
    host.sample_one(task, 70);
    assert_eq!(host.sample_one(task, 71).0, None);
    assert_eq!(host.sample_one(task, 71).0, Some(0.0));
    // Another task with the same PID does not inherit the counter either.
    assert_eq!(host.sample_one(TaskId::from_u128(2), 71).0, None);
}

#[test]
fn usage_of_a_process_includes_its_descendants_its_group_and_its_session() {
    let (mut host, task) = (Host::new(), TaskId::from_u128(1));
    let start = |host: &Host, ticks| {
        host.process(10, [1, 10, 10], 100 * ticks); // The node.
        host.process(20, [10, 20, 10], ticks); // The task.
        host.process(21, [20, 20, 10], ticks); // Its child.
        host.process(22, [1, 20, 10], ticks); // An orphan in its process group.
        host.process(23, [21, 23, 23], ticks); // A descendant with a new session.
        host.process(24, [1, 24, 23], ticks); // An orphan in that session.
        host.process(30, [10, 30, 10], 100 * ticks); // Another task.
    };
    start(&host, 10);
    assert_eq!(host.sample_one(task, 20), (None, Some(5.0)));
    start(&host, 20);
    assert_eq!(host.sample_one(task, 20), (Some(0.5), Some(5.0)));
}

#[test]
fn later_children_are_found_and_exited_ones_are_forgotten() {
    let (mut host, task) = (Host::new(), TaskId::from_u128(1));
    host.process(10, [1, 10, 10], 1);
    host.process(20, [1, 20, 20], 1);
    assert_eq!(host.sample_one(task, 20).1, Some(1.0));
    // The PIDs have wrapped around.
    host.process(5, [20, 20, 20], 1);
    let memory = [(); 4].map(|()| host.sample_one(task, 20).1);
    assert_eq!(memory, [1.0, 1.0, 1.0, 2.0].map(Some));
    fs::remove_dir_all(host.root.path().join("proc/5")).unwrap();
    assert_eq!(host.sample_one(task, 20).1, Some(1.0));
}

#[test]
fn memory_is_summed_over_processes_when_the_cgroup_counter_is_missing() {
    let (mut host, task) = (Host::new(), TaskId::from_u128(1));
    host.process(70, [1, 70, 70], 1);
    host.container(70, 1_000_000, 20);
    let group = host.root.path().join(format!("sys/fs/cgroup/system.slice/docker-{:064x}.scope", 70));
    fs::remove_file(group.join("memory.current")).unwrap();
    host.sample_one(task, 70);
    assert_eq!(host.sample_one(task, 70), (Some(0.0), Some(1.0)));
}

#[test]
fn unreadable_values_and_exited_tasks_are_omitted() {
    let (mut host, task) = (Host::new(), TaskId::from_u128(1));
    let (node, tasks) = host.sample(&[(task, 70), (task, 0), (task, u32::MAX)]);
    assert_eq!((node, tasks.len()), (Sample::default(), 0));
    write(&host.root, "proc/70/cgroup", "rubbish\n0::\n::::\n");
    write(&host.root, "proc/70/stat", "70 (");
    assert_eq!(host.sample_one(task, 70), (None, None));
}

#[test]
fn host_cpu_excludes_idle_time() {
    let mut host = Host::new();
    let mut sample = |user: u64, idle: u64| {
        write(&host.root, "proc/stat", &format!("cpu  {user} 10 20 {idle} 3168 5 42 1105 0 0\ncpu0 1 2 3\n"));
        write(&host.root, "proc/meminfo", "MemTotal: 4096 kB\nMemFree: 1 kB\nMemAvailable: 1024 kB\n");
        host.sample(&[]).0
    };
    assert_eq!(sample(1000, 0).get(Metric::Cpu), None);
    let second = sample(1150, 5000);
    assert_eq!((second.get(Metric::Cpu), second.get(Metric::Memory)), (Some(1.5), Some(3.0 * MIB)));
}

#[test]
fn cpu_rate_is_omitted_when_no_time_has_elapsed() {
    let (mut host, task) = (Host::new(), TaskId::from_u128(1));
    host.container(70, 0, 1);
    host.sample(&[(task, 70)]);
    host.container(70, 1_000_000, 1);
    for now in [host.now, host.now - SECOND / 2] {
        let (_, tasks) = host.sampler.sample(&[(task, 70)], now);
        assert_eq!(tasks[&task].get(Metric::Cpu), None);
    }
}

/// Prints the time per sample. Run with `cargo test -p shoal-actors sample_cost -- --ignored
/// --nocapture`.
#[test]
#[ignore = "benchmark"]
fn benchmark_sample_cost() {
    const ROUNDS: u32 = 100;
    let mut host = Host::new();
    let tasks: Vec<_> = (100..150).map(|pid| (TaskId::from_u128(pid.into()), pid)).collect();
    tasks.iter().for_each(|(_, pid)| host.container(*pid, 1, 1));
    let mut real = Sampler::new(Path::new("/"));
    let pids = real.files.processes(process_tree::PROCESSES_MAX).unwrap();
    let processes: Vec<_> = pids.iter().rev().take(50).map(|pid| (TaskId::from_u128(1), *pid)).collect();
    let time = |name: &str, measure: &mut dyn FnMut()| {
        let started = Instant::now();
        (0..ROUNDS).for_each(|_| measure());
        println!("{name}: {:?}", started.elapsed() / ROUNDS);
    };
    time("50 containers with fake cgroup files", &mut || drop(host.sample(&tasks)));
    time("50 processes of this host", &mut || drop(real.sample(&processes, Instant::now())));
}

#[test]
fn oom_kill_is_reported_while_it_is_recent() {
    let (mut host, task) = (Host::new(), TaskId::from_u128(1));
    host.container(70, 0, 20);

    let mut after = |minutes, kills: u64| {
        let path = format!("sys/fs/cgroup/system.slice/docker-{:064x}.scope/memory.events", 70);
        write(&host.root, &path, &format!("oom 9\noom_kill {kills}\noom_group_kill 0\n"));
        host.now += Duration::from_mins(minutes);
        host.sample_one(task, 70);
        host.sampler.oom_kills()
    };

    assert_eq!(after(0, 1), [], "the kill precedes the daemon's start");
    assert_eq!(after(1, 3), [(task, 3)]);
    assert_eq!(after(9, 3), [(task, 3)]);
    assert_eq!(after(1, 3), []);
}

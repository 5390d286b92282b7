//! Starts, stops and inspects the Shoal daemon on a lab host.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};

use super::host::Host;
use crate::http::{self, Api, HttpResponse};
use crate::{sh, wait};

/// Port of all traffic between nodes.
pub const NODE_PORT: u16 = 2377;
const METRICS_PORT: u16 = 9323;
const START_MAX: Duration = Duration::from_secs(30);
/// Shutdown timeout, the same as in the systemd unit.
const STOP_MAX: Duration = Duration::from_secs(30);

/// Finds a binary under test in `SHOAL_BIN_DIR` or, if that is unset, in this build.
pub fn binary(name: &str) -> Result<PathBuf> {
    match std::env::var_os("SHOAL_BIN_DIR") {
        Some(dir) => find_binary(name, &[PathBuf::from(dir)]).context("invalid SHOAL_BIN_DIR"),
        None => built_binary(name),
    }
}

/// Finds a binary of this build.
pub(crate) fn built_binary(name: &str) -> Result<PathBuf> {
    find_binary(name, &[profile_dir()?])
}

/// Returns the directory with the binaries of this build, such as `target/debug`.
pub(crate) fn profile_dir() -> Result<PathBuf> {
    let myself = std::env::current_exe()?;
    let dir = myself.parent().context("failed to find the executable's directory")?;

    // Cargo puts a test in `build/PACKAGE/HASH/out` below it.
    let build = dir.ancestors().nth(3).filter(|build| build.ends_with("build") && dir.ends_with("out"));
    Ok(build.and_then(Path::parent).unwrap_or(dir).to_owned())
}

fn find_binary(name: &str, dirs: &[PathBuf]) -> Result<PathBuf> {
    let found = dirs.iter().map(|dir| dir.join(name)).find(|file| file.is_file());
    found.ok_or_else(|| anyhow!("failed to find {name} in {dirs:?}: run `cargo build --workspace`"))
}

impl Host {
    pub fn node_socket(&self) -> PathBuf {
        self.dir().join("shoal.sock")
    }

    /// Returns the socket of the cluster endpoint, which the node creates next to its API socket.
    pub fn cluster_socket(&self) -> PathBuf {
        self.dir().join("cluster.sock")
    }

    pub fn node_data(&self) -> PathBuf {
        self.dir().join("node")
    }

    /// Returns the directory in which the node keeps its volume replicas.
    pub fn replica_dir(&self) -> PathBuf {
        self.dir().join("engine/shoal-replicas")
    }

    pub fn node_log(&self) -> PathBuf {
        self.dir().join("node.log")
    }

    fn node_pid_file(&self) -> PathBuf {
        self.dir().join("node.pid")
    }

    /// Selects the `node` binary for future starts, such as an older version. `None` selects the
    /// current build.
    pub fn use_node(&mut self, program: Option<PathBuf>) {
        self.node_program = program;
    }

    /// Starts the node and waits until its API responds. Flags in `more` override the lab's
    /// defaults.
    ///
    /// # Errors
    /// Returns an error if the node exits or does not respond in time.
    pub fn start_node(&mut self, more: &[&str]) -> Result<Duration> {
        ensure!(self.node.is_none(), "the node of h{} is already running", self.number());
        let started = Instant::now();
        let program = self.node_program(more)?;
        self.node = Some(self.inside().spawn(&program, &self.node_log(), &self.node_pid_file())?);
        self.await_node()?;
        Ok(started.elapsed())
    }

    /// Returns the node's command line. Flags in `more` override the lab's defaults.
    pub(super) fn node_program(&self, more: &[&str]) -> Result<Vec<String>> {
        let node = match &self.node_program {
            Some(other) => other.clone(),
            None => binary("node")?,
        };
        let mut program = vec![node.display().to_string()];
        // Listen on the wildcard address of the host's IP family.
        let wildcard = if self.address().contains(':') { "[::]" } else { "0.0.0.0" };
        let flags = [
            ("--data-dir", self.node_data().display().to_string()),
            ("--listen", format!("{wildcard}:{NODE_PORT}")),
            ("--advertise", self.address_with(NODE_PORT)),
            ("--api", format!("unix://{}", self.node_socket().display())),
            ("--engine", format!("unix://{}", self.engine_socket().display())),
            ("--metrics", self.metrics_address()),
            ("--log-format", "json".to_owned()),
        ];
        let ours = flags.into_iter().filter(|(flag, _)| !more.contains(flag));
        program.extend(ours.flat_map(|(flag, value)| [flag.to_owned(), value]));
        program.extend(more.iter().map(|&flag| flag.to_owned()));
        Ok(program)
    }

    fn await_node(&mut self) -> Result<()> {
        let (number, log) = (self.number(), self.node_log());
        let api = Api::new(&self.node_socket(), Duration::from_secs(5));
        let child = &mut self.node;
        let (response, _) =
            wait::until(&format!("the node of h{number}"), START_MAX, Duration::from_millis(10), || {
                if let Some(Ok(Some(status))) = child.as_mut().map(std::process::Child::try_wait) {
                    return Ok(Err(status));
                }
                let response = api.call("GET", "/_ping", None)?;
                ensure!(response.status == 200, "GET /_ping returned status {}", response.status);
                Ok(Ok(()))
            })
            .with_context(|| format!("the node failed to start; see {}", log.display()))?;
        if let Err(status) = response {
            self.node = None;
            bail!("the node of h{number} exited ({status}); see {}", log.display());
        }
        Ok(())
    }

    /// Kills the daemon with SIGKILL. Its proxy keeps running.
    ///
    /// # Errors
    /// Returns an error if no node was started or it has already exited.
    pub fn kill_node(&mut self) -> Result<()> {
        let number = self.number();
        let node = self.node.as_mut().with_context(|| format!("no node is running on h{number}"))?;
        if let Some(status) = node.try_wait()? {
            self.node = None;
            bail!("the node of h{number} had already exited ({status})");
        }
        self.kill_node_if_running()
    }

    /// Kills the node with SIGKILL if it is running.
    pub(super) fn kill_node_if_running(&mut self) -> Result<()> {
        let Some(mut node) = self.node.take() else { return Ok(()) };
        self.inside().signal("KILL", &self.node_pid_file()).ok();
        let ended = sh::wait(&mut node, STOP_MAX).is_some();
        ensure!(ended, "the node of h{} is still running after SIGKILL", self.number());
        Ok(())
    }

    /// Sends a signal such as `KILL` to the node, without waiting for its effect.
    pub fn signal_node(&self, signal: &str) -> Result<()> {
        self.inside().signal(signal, &self.node_pid_file())
    }

    /// Suspends or resumes the daemon, but not its proxy, to simulate a hang.
    pub fn freeze_node(&self, freeze: bool) -> Result<()> {
        self.inside().suspend(freeze, &self.node_pid_file(), self.node.as_ref())
    }

    /// Replaces the node with a new process that takes over its sockets, and returns how long that
    /// took.
    ///
    /// # Errors
    /// See [`Self::stop_node`] and [`Self::start_node`].
    pub fn restart_node(&mut self) -> Result<Duration> {
        Ok(self.stop_node_with("TERM")? + self.start_node(&[])?)
    }

    /// Stops the node with SIGINT, which closes its ports, and returns how long the shutdown took.
    ///
    /// # Errors
    /// Returns an error if the node is not running, does not exit in time or exits with a non-zero
    /// code.
    pub fn stop_node(&mut self) -> Result<Duration> {
        self.stop_node_with("INT")
    }

    /// Like [`Self::stop_node`], with a signal such as `TERM`.
    pub fn stop_node_with(&mut self, signal: &str) -> Result<Duration> {
        let mut child =
            self.node.take().with_context(|| format!("no node is running on h{}", self.number()))?;
        let started = Instant::now();
        self.inside().signal(signal, &self.node_pid_file())?;
        let Some(status) = sh::wait(&mut child, STOP_MAX) else {
            self.inside().signal("KILL", &self.node_pid_file())?;
            bail!("the node of h{} did not stop within {STOP_MAX:?} of SIG{signal}", self.number());
        };
        ensure!(status.success(), "the node of h{} exited with {status} after SIG{signal}", self.number());
        Ok(started.elapsed())
    }

    /// Returns whether the lab has started the node and not stopped it. Does not check the process.
    pub fn has_node(&self) -> bool {
        self.node.is_some()
    }

    /// Returns whether the node's process is running. If it has exited, the node can be started again.
    pub fn is_node_running(&mut self) -> bool {
        self.node.take_if(|node| !matches!(node.try_wait(), Ok(None)));
        self.has_node()
    }

    /// Returns the resident memory of the daemon and its proxies in bytes. The pages of the program
    /// count once for each process that has used them.
    pub fn node_memory(&self) -> Result<u64> {
        self.node_total(|pid| self.memory(pid, "VmRSS:"))
    }

    /// Returns the private memory of the daemon and its proxies in bytes: their resident heap, stacks
    /// and modified data. Unlike the mapped program and libraries, the kernel cannot share or drop
    /// these pages.
    pub fn node_private_memory(&self) -> Result<u64> {
        self.node_total(|pid| self.memory(pid, "RssAnon:"))
    }

    /// Like [`Self::node_private_memory`], for the process in `NAME.pid` in the host's directory.
    pub fn private_memory(&self, name: &str) -> Result<u64> {
        self.memory(self.pid_of(name)?, "RssAnon:")
    }

    /// Measures the CPU usage of the daemon and its proxies over `watched`, as a fraction of one core.
    pub fn node_cpu_usage(&self, watched: Duration) -> Result<f64> {
        let (before, started) = (self.node_cpu_time()?, Instant::now());
        std::thread::sleep(watched);
        Ok(self.node_cpu_time()?.saturating_sub(before).div_duration_f64(started.elapsed()))
    }

    /// Returns the CPU time that the daemon and its proxies have used since they started.
    pub fn node_cpu_time(&self) -> Result<Duration> {
        self.node_total(|pid| self.cpu_millis(pid)).map(Duration::from_millis)
    }

    /// Returns the CPU time that the Docker daemon has used since it started.
    pub fn engine_cpu_time(&self) -> Result<Duration> {
        self.cpu_millis(self.pid_of("engine")?).map(Duration::from_millis)
    }

    fn cpu_millis(&self, pid: u32) -> Result<u64> {
        let stat = self.process_file(pid, "stat")?;
        // Skip the process name, which may contain spaces. utime and stime are the 12th and 13th
        // fields after it, in units of 10 ms.
        let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
        let times = fields.get(11..13).context("/proc/PID/stat has no utime and stime fields")?;
        Ok(10 * times.iter().map(|ticks| ticks.parse::<u64>()).sum::<Result<u64, _>>()?)
    }

    /// Returns the number of file descriptors that the daemon and its proxies have open.
    pub fn node_descriptors(&self) -> Result<u64> {
        self.node_total(|pid| {
            Ok(std::fs::read_dir(self.inside().path(&format!("/proc/{pid}/fd")))?.count() as u64)
        })
    }

    /// Returns the bytes that the node has read with system calls, including from the page cache.
    pub fn node_read_bytes(&self) -> Result<u64> {
        let pid = self.dir().join("node.pid");
        let line = self.inside().script(&format!("grep rchar /proc/$(cat {})/io", pid.display()))?;
        Ok(line.trim_start_matches("rchar:").trim().parse()?)
    }

    /// Returns the number of bytes that the host has sent on the lab network.
    pub fn sent_bytes(&self) -> Result<u64> {
        let table = std::fs::read_to_string(format!("/proc/{}/net/dev", self.inside().pid()))?;
        let counters = table.lines().find_map(|line| line.trim().strip_prefix("eth0:"));
        Ok(counters.and_then(|it| it.split_whitespace().nth(8)).context("the host has no eth0")?.parse()?)
    }

    /// Returns the Docker daemon's resident memory in bytes.
    pub fn engine_memory(&self) -> Result<u64> {
        self.memory(self.pid_of("engine")?, "VmRSS:")
    }

    /// Adds up a measurement of the daemon and its proxies, except those that exit meanwhile.
    fn node_total(&self, measure: impl Fn(u32) -> Result<u64>) -> Result<u64> {
        let proxies: u64 = self.proxy_processes()?.into_iter().filter_map(|pid| measure(pid).ok()).sum();
        Ok(measure(self.pid_of("node")?)? + proxies)
    }

    fn pid_of(&self, name: &str) -> Result<u32> {
        Ok(std::fs::read_to_string(self.dir().join(format!("{name}.pid")))?.trim().parse()?)
    }

    /// Reads a file in `/proc` for a process on this host.
    pub(super) fn process_file(&self, pid: u32, name: &str) -> Result<String> {
        let path = format!("/proc/{pid}/{name}");
        std::fs::read_to_string(self.inside().path(&path)).with_context(|| format!("failed to read {path}"))
    }

    fn memory(&self, pid: u32, field: &str) -> Result<u64> {
        let status = self.process_file(pid, "status")?;
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix(field))
            .with_context(|| format!("missing {field} in {status}"))?;
        let kilobytes: u64 = line.trim().trim_end_matches(" kB").trim().parse()?;
        Ok(kilobytes * 1024)
    }

    /// Mounts a tmpfs of `bytes` on the node's data directory. The node must not be running.
    pub fn limit_node_data(&self, bytes: u64) -> Result<()> {
        ensure!(
            self.node.is_none(),
            "the node of h{} must be stopped before limiting its disk",
            self.number()
        );
        let dir = self.node_data().display().to_string();
        self.inside().script(&format!("mkdir -p {dir}; mount -t tmpfs -o size={bytes} none {dir}")).map(drop)
    }

    /// Fetches the node's Prometheus metrics.
    pub fn metrics(&self) -> Result<HttpResponse> {
        self.http(&self.metrics_address(), "/metrics")
    }

    /// Returns the address of the metrics endpoint.
    pub fn metrics_address(&self) -> String {
        self.address_with(METRICS_PORT)
    }

    /// Sends an HTTP GET request from this host to the TCP address `to`.
    pub fn http(&self, to: &str, path: &str) -> Result<HttpResponse> {
        self.inside().in_network(|| {
            let limit = Duration::from_secs(20);
            let stream = TcpStream::connect_timeout(&to.parse()?, limit)?;
            http::exchange(
                stream,
                |stream, left| stream.set_read_timeout(Some(left)),
                limit,
                "GET",
                path,
                None,
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profile_dir_is_found_from_a_test() {
        assert!(profile_dir().unwrap().join(".cargo-lock").is_file());
    }
}

//! The namespaces of a host or of the switch.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use nix::sched::{CloneFlags, setns};
use rustix::process::{Pid, Signal, kill_process};

use crate::sh;

/// Timeout for short commands inside the namespaces.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// A set of namespaces held by a keeper process that runs as their PID 1. When the keeper exits,
/// the kernel kills every process inside, including containers. The keeper exits when its stdin
/// closes, so nothing outlives the test process.
#[derive(Debug)]
pub struct Namespace {
    keeper: Child,
    input: Option<ChildStdin>,
    pid: u32,
}

impl Namespace {
    /// Creates the namespaces and runs the bash `script` in them before returning. With
    /// `cgroup_root`, a directory of cgroup v2, that cgroup is their whole hierarchy.
    pub fn start(hostname: &str, cgroup_root: Option<&Path>, script: &str, log: &Path) -> Result<Self> {
        let mut command = Command::new("unshare");
        let mut mount_cgroups = "";
        if let Some(root) = cgroup_root {
            // A new cgroup namespace has its root at the cgroup of the process that creates it.
            let enter = r#"mkdir -p "$0"; echo $$ >"$0/cgroup.procs"; exec unshare --cgroup "$@""#;
            command = Command::new("bash");
            command.args(["-ec", enter]).arg(root);
            mount_cgroups = "umount --recursive /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup;";
        }

        // Read the keeper's PID in the parent namespace first, because remounting /proc hides it.
        let program = format!(
            "set -e; read -r outside _ </proc/self/stat; mount -t proc proc /proc; {mount_cgroups} \
             hostname {hostname}; ip link set lo up; {script}\n\
             echo \"$outside\"; while read -r _; do :; done"
        );
        let log_file = std::fs::File::create(log)?;
        let mut keeper = command
            .args([
                "--mount",
                "--uts",
                "--net",
                "--pid",
                "--fork",
                "--kill-child",
                "--propagation",
                "private",
            ])
            .args(["bash", "-c", &program])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log_file)
            .spawn()
            .context("failed to start unshare")?;
        let input = keeper.stdin.take();
        let mut line = String::new();
        if let Some(output) = keeper.stdout.take() {
            BufReader::new(output).read_line(&mut line)?;
        }
        let pid = line.trim().parse().with_context(|| {
            let log_text = std::fs::read_to_string(log).unwrap_or_default();
            format!("failed to create the namespaces of {hostname}: {log_text}")
        });
        match pid {
            Ok(pid) => Ok(Self { keeper, input, pid }),
            Err(error) => {
                keeper.kill().ok();
                keeper.wait().ok();
                Err(error)
            }
        }
    }

    /// Returns the keeper's PID outside the namespaces.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Returns a command that runs inside the namespaces.
    pub fn command<I, S>(&self, program: I) -> Command
    where
        I: IntoIterator<Item = S>,
        S: AsRef<OsStr>,
    {
        let mut command = sh::command("nsenter");
        command
            .args(["--target", &self.pid.to_string(), "--mount", "--uts", "--net", "--pid", "--cgroup", "--"])
            .args(program);
        command
    }

    /// Runs `work` in the network namespace. Sockets that it creates stay in that namespace.
    ///
    /// # Errors
    /// Returns an error if entering the namespace or `work` fails.
    pub fn in_network<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        Self::enter_network(&format!("/proc/{}/ns/net", self.pid), work)
    }

    /// Like [`Self::in_network`], but in the network namespace of process `pid` on this host, such
    /// as a container's.
    pub fn in_network_of<T: Send>(&self, pid: u64, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        Self::enter_network(&self.path(&format!("/proc/{pid}/ns/net")), work)
    }

    /// Returns the path through which this process reaches the absolute path `inside`.
    pub fn path(&self, inside: &str) -> String {
        format!("/proc/{}/root{inside}", self.pid)
    }

    pub(super) fn enter_network<T: Send>(path: &str, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let net = std::fs::File::open(path)?;
        thread::scope(|scope| {
            // Use a temporary thread, because switching back to the original namespace could fail.
            let done = scope.spawn(|| {
                let entered = setns(&net, CloneFlags::CLONE_NEWNET).is_ok();
                ensure!(entered, "failed to enter the host's network namespace");
                work()
            });
            done.join().map_err(|_| anyhow!("a closure panicked in the host's network namespace"))?
        })
    }

    /// Runs a command in the namespaces and returns its stdout. Fails on a non-zero exit code.
    pub fn run(&self, program: &[&str]) -> Result<String> {
        sh::run_checked(&mut self.command(program), COMMAND_TIMEOUT)
    }

    /// Runs a bash script in the namespaces and returns its stdout. Fails on a non-zero exit code.
    pub fn script(&self, script: &str) -> Result<String> {
        self.run(&["bash", "-ec", script])
    }

    /// Starts a background program. Appends its output to `log` and writes its in-namespace PID to
    /// `pid_file`.
    pub fn spawn(&self, program: &[String], log: &Path, pid_file: &Path) -> Result<Child> {
        ensure!(!program.is_empty(), "cannot spawn an empty command line");
        std::fs::remove_file(pid_file).ok();
        let output = std::fs::OpenOptions::new().create(true).append(true).open(log)?;
        let mut command = self.command(["bash", "-c", "echo $$ >\"$0\"; exec \"$@\""]);
        command.arg(pid_file).args(program);
        command
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()
            .with_context(|| format!("failed to start {}", program[0]))
    }

    /// Sends a signal to the process whose PID is in `pid_file`.
    pub fn signal(&self, signal: &str, pid_file: &Path) -> Result<()> {
        let pid = std::fs::read_to_string(pid_file)
            .with_context(|| format!("failed to read {}", pid_file.display()))?;
        self.run(&["bash", "-c", &format!("kill -{signal} {}", pid.trim())]).map(drop)
    }

    /// Suspends or resumes a program started by [`Self::spawn`].
    pub(super) fn suspend(&self, suspend: bool, pid_file: &Path, child: Option<&Child>) -> Result<()> {
        self.signal(if suspend { "STOP" } else { "CONT" }, pid_file)?;
        // The parent `nsenter` process stops when the program does. Resume it too, so that it can
        // reap the program later.
        if let Some(child) = child.filter(|_| !suspend) {
            let _ = kill_process(Pid::from_child(child), Signal::CONT);
        }
        Ok(())
    }

    /// Kills every process in the namespaces by closing the keeper's stdin. Does not wait.
    pub(super) fn kill(&mut self) {
        drop(self.input.take());
    }

    /// Waits until every process in the namespaces has exited.
    pub(super) fn await_exit(&mut self) -> Result<()> {
        sh::wait(&mut self.keeper, COMMAND_TIMEOUT)
            .map(drop)
            .context("timed out waiting for the host's processes to exit")
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        self.kill();
        if sh::wait(&mut self.keeper, Duration::from_secs(2)).is_none() {
            // With --kill-child, killing unshare kills every process inside.
            self.keeper.kill().ok();
            self.keeper.wait().ok();
        }
    }
}

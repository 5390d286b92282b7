//! Pauses containers through the freezer of their cgroups, for a limited time.
//!
//! The engine's own pause marks a container with a health check as unhealthy, and lasts forever if
//! the caller dies. Here, a marker file lists the frozen cgroups, and three parties thaw them: the
//! daemon, a watchdog process at the deadline or when the daemon dies, and the next daemon.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;

use crate::pause_health::PauseHealth;

/// The internal subcommand of the daemon's program that calls [`watch_pause`]. It takes the marker
/// file and the limit in milliseconds.
pub const WATCH_PAUSE: &str = "watch-pause";
const CGROUPS: &str = "/sys/fs/cgroup";
const V1_FILE: &str = "freezer.state";
const V2_FILE: &str = "cgroup.freeze";
const POLL: Duration = Duration::from_millis(1);
/// The watchdog's timer starts just before the pause.
const WATCHDOG_MARGIN: Duration = Duration::from_millis(100);

/// The control file of a cgroup's freezer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Cgroup(PathBuf);

impl Cgroup {
    /// Finds the cgroup of a container from one of its processes.
    pub(crate) fn of(container: &str, pid: i64) -> io::Result<Self> {
        let memberships = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        Self::parse(container, &memberships).filter(|it| it.0.exists()).ok_or_else(|| {
            io::Error::other(format!(
                "failed to find the cgroup of container {container:.12}: run the daemon in the engine's PID and \
                 cgroup namespaces"
            ))
        })
    }

    fn parse(container: &str, memberships: &str) -> Option<Self> {
        let find = |prefix: &str, root: PathBuf, file: &str| {
            let path = memberships.lines().find_map(|line| line.split_once(':')?.1.strip_prefix(prefix))?;
            // The process can be in a cgroup below that of its container.
            let depth = path.split('/').position(|name| name.contains(container))?;
            Some(Self(root.join(path.split('/').take(depth + 1).collect::<PathBuf>()).join(file)))
        };
        // The kernel lists the v1 freezer if anything has mounted it, even if the engine uses v2.
        find("freezer:/", Path::new(CGROUPS).join("freezer"), V1_FILE)
            .or_else(|| find(":/", CGROUPS.into(), V2_FILE))
    }

    fn set(&self, is_frozen: bool) -> io::Result<()> {
        let values = if self.0.ends_with(V1_FILE) { ["THAWED", "FROZEN"] } else { ["0", "1"] };
        fs::OpenOptions::new().write(true).open(&self.0)?.write_all(values[usize::from(is_frozen)].as_bytes())
    }

    fn thaw(&self) {
        if let Err(error) = self.set(false)
            && error.kind() != ErrorKind::NotFound
        {
            tracing::error!(cgroup = %self.0.display(), %error, "failed to thaw a container");
        }
    }

    /// Returns whether all processes have stopped.
    fn is_frozen(&self) -> io::Result<bool> {
        Ok(match self.0.ends_with(V1_FILE) {
            true => fs::read_to_string(&self.0)?.trim() == "FROZEN",
            false => {
                fs::read_to_string(self.0.with_file_name("cgroup.events"))?.lines().any(|it| it == "frozen 1")
            }
        })
    }
}

/// Thaws the cgroups in a marker file, and removes it.
fn thaw(marker: &Path) {
    fs::read_to_string(marker).unwrap_or_default().lines().for_each(|line| Cgroup(line.into()).thaw());
    let _ = fs::remove_file(marker);
}

/// Runs the watchdog. It thaws the cgroups in `marker` when its input ends or `limit` has passed.
pub fn watch_pause(marker: &Path, limit: Duration) {
    let (closed, is_closed) = mpsc::channel::<()>();
    std::thread::spawn(move || {
        let _ = io::stdin().read(&mut [0]);
        drop(closed);
    });
    let _ = io::stdout().write_all(b"\n");
    let _ = is_closed.recv_timeout(limit);
    thaw(marker);
}

/// Pauses the containers of one daemon, one group at a time.
pub struct Freezer {
    marker: PathBuf,
    program: PathBuf,
    pausing: Mutex<()>,
    pub(crate) health: PauseHealth,
}

/// Ends a pause when it is dropped.
struct Pause<'a> {
    marker: &'a Path,
    cgroups: &'a [&'a Cgroup],
    watchdog: Child,
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        // The watchdog may have removed the marker before a delayed daemon froze the cgroups.
        self.cgroups.iter().for_each(|cgroup| cgroup.thaw());
        let _ = fs::remove_file(self.marker);
        let _ = self.watchdog.kill();
        let _ = self.watchdog.wait();
    }
}

impl Freezer {
    /// Thaws the containers that an earlier daemon has left in `marker`. `program` must implement
    /// [`WATCH_PAUSE`].
    #[must_use]
    pub fn new(marker: PathBuf, program: PathBuf) -> Self {
        thaw(&marker);
        Self { marker, program, pausing: Mutex::default(), health: PauseHealth::new(SystemTime::now()) }
    }

    /// Runs `work` with its deadline while the containers are frozen, and returns the length of the
    /// pause. Those that a user has frozen stay frozen. Fails with [`ErrorKind::TimedOut`] after
    /// `limit`.
    pub(crate) fn pause(
        &self,
        containers: &BTreeMap<String, Cgroup>,
        limit: Duration,
        work: impl FnOnce(Instant) -> io::Result<()>,
    ) -> io::Result<Duration> {
        let _pausing = self.pausing.lock();

        containers.keys().for_each(|id| self.health.begin_pause(id, SystemTime::now()));
        let result = self.freeze(&Vec::from_iter(containers.values().cloned()), limit, work);
        containers.keys().for_each(|id| self.health.end_pause(id, SystemTime::now()));
        result
    }

    fn freeze(
        &self,
        cgroups: &[Cgroup],
        limit: Duration,
        work: impl FnOnce(Instant) -> io::Result<()>,
    ) -> io::Result<Duration> {
        let running: Vec<_> = cgroups.iter().filter(|it| !it.is_frozen().unwrap_or(false)).collect();
        let (pause, started_at) = (self.start_watchdog(&running, limit)?, Instant::now());
        let deadline = started_at + limit;
        let in_time =
            || if Instant::now() < deadline { Ok(()) } else { Err(io::Error::from(ErrorKind::TimedOut)) };
        let are_frozen =
            || cgroups.iter().try_fold(true, |all, it| it.is_frozen().map(|is_frozen| all && is_frozen));
        loop {
            // With cgroup v1, a process that is being created can miss the first request.
            in_time().and_then(|()| running.iter().try_for_each(|it| it.set(true)))?;
            if are_frozen()? {
                break;
            }
            std::thread::sleep(POLL);
        }
        work(deadline)?;
        let was_paused = are_frozen().unwrap_or(false);
        in_time()?;
        drop(pause);
        if was_paused { Ok(started_at.elapsed()) } else { Err(interrupted()) }
    }

    /// Returns once the watchdog runs.
    fn start_watchdog<'a>(&'a self, cgroups: &'a [&Cgroup], limit: Duration) -> io::Result<Pause<'a>> {
        let lines: String = cgroups.iter().map(|it| format!("{}\n", it.0.display())).collect();
        fs::write(&self.marker, lines)?;
        let mut command = Command::new(&self.program);
        // Its own name and process group keep it from being killed together with the daemon.
        command.arg0("shoal-thaw").process_group(0).arg(WATCH_PAUSE).arg(&self.marker);
        command.arg((limit + WATCHDOG_MARGIN).as_millis().to_string());
        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        let watchdog = spawned.inspect_err(|_| drop(fs::remove_file(&self.marker)))?;
        let mut pause = Pause { marker: &self.marker, cgroups, watchdog };
        pause.watchdog.stdout.take().ok_or(ErrorKind::BrokenPipe)?.read_exact(&mut [0])?;
        Ok(pause)
    }
}

/// Returns the error of a pause during which a container could write.
pub(crate) fn interrupted() -> io::Error {
    io::Error::new(ErrorKind::BrokenPipe, "a container was started, stopped or resumed during the pause")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_v1_freezer_is_ignored() {
        let found = Cgroup::parse("abc", "6:freezer:/\n0::/docker/abc\n");
        assert_eq!(found, Some(Cgroup("/sys/fs/cgroup/docker/abc/cgroup.freeze".into())));
    }

    #[test]
    fn cgroup_is_that_of_the_container_in_both_versions() {
        let file = |memberships| Cgroup::parse("abc", memberships).map(|it| it.0.display().to_string());
        let v1 = "7:cpu:/other\n6:freezer:/docker/abc\n0::/docker/abc\n";
        assert_eq!(file(v1).unwrap(), "/sys/fs/cgroup/freezer/docker/abc/freezer.state");
        let nested = "0::/system.slice/docker-abc.scope/init.scope\n";
        assert_eq!(file(nested).unwrap(), "/sys/fs/cgroup/system.slice/docker-abc.scope/cgroup.freeze");
        assert_eq!(file("0::/system.slice/sshd.service\n"), None);
    }
}

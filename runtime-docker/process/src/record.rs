//! A task's on-disk state: its JSON record and the exit file written by the wrapper shell.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use shoal_agent::task::{ExitStatus, RunState};
use shoal_model::TaskId;

use crate::cgroup;
use crate::proc::{self, ProcessId};

/// Maximum number of bytes read from an exit file. The shell never writes that much.
const EXIT_FILE_BYTES_MAX: u64 = 4096;

/// Extension of a directory that is being removed.
const GONE: &str = "gone";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// Task name, such as `web.1.<task id>`.
    pub(crate) name: String,
    /// ID of the owning node.
    pub(crate) node: String,
    /// The wrapper shell, once started.
    pub(crate) process: Option<ProcessId>,
    /// Whether this runtime killed the process. A missing exit code then means SIGKILL.
    pub(crate) killed: bool,
    pub(crate) cgroups: Vec<PathBuf>,
}

/// A task's directory.
#[derive(Debug, Clone)]
pub(crate) struct TaskDir {
    path: PathBuf,
    task: TaskId,
}

impl TaskDir {
    pub(crate) fn new(parent: &Path, task: TaskId) -> Self {
        Self { path: parent.join(task.to_string()), task }
    }

    /// Reads the task's record, or returns `None` if there is none.
    pub(crate) fn read(&self) -> io::Result<Option<Record>> {
        let path = self.path.join("record.json");
        let corrupt = |error| {
            let remedy = "to recover, stop the task's process and delete the file's directory";
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("corrupt file {}: {error}; {remedy}", path.display()),
            )
        };
        match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(corrupt),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Replaces the record atomically, so that a crash leaves either the old or the new one.
    pub(crate) fn write(&self, record: &Record) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.path)?;
        let (new, at) = (self.path.join("record.new"), self.path.join("record.json"));
        fs::write(&new, serde_json::to_vec(record)?)?;
        fs::rename(new, at)
    }

    /// Removes the directory. It is renamed first, so that a concurrent log rotation cannot create
    /// files in it and a crash leaves no partial task directory.
    pub(crate) fn remove(&self) -> io::Result<()> {
        let gone = self.path.with_extension(GONE);
        remove_all(&gone)?;
        match fs::rename(&self.path, &gone) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => remove_all(&gone),
        }
    }

    /// Deletes directories whose removal was interrupted by a crash.
    pub(crate) fn clean(parent: &Path) -> io::Result<()> {
        for entry in fs::read_dir(parent)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == GONE) {
                remove_all(&path)?;
            }
        }
        Ok(())
    }

    /// Creates or truncates the exit file.
    pub(crate) fn exit_file(&self) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true).mode(0o600).open(self.path.join("exit"))
    }

    /// Returns the state of the task's process and its PID if it is running. `record` must be up to
    /// date.
    pub(crate) fn state(&self, record: &Record) -> (RunState, Option<u32>) {
        let before = self.shell_report();
        if let Some(code) = before.code {
            return (self.exited(record, code, String::new()), None);
        }
        let Some(process) = record.process.clone().or_else(|| self.unrecorded(&before)) else {
            return (RunState::Created, None);
        };
        if process.is_alive() {
            return (RunState::Running { healthy: None }, Some(process.pid));
        }
        // The shell may have written the exit code since the first read.
        let exit = match self.shell_report().code {
            Some(code) => self.exited(record, code, String::new()),
            None if record.killed => self.exited(record, 137, String::new()),
            None if process.boot != proc::boot_id() => {
                self.exited(record, -1, "the host was restarted".into())
            }
            None => self.exited(record, -1, "exit status unknown".into()),
        };
        (exit, None)
    }

    /// Finds a process that started just before a node crash and was never recorded. Uses the PID
    /// in the exit file and checks for the task ID in the process's arguments.
    fn unrecorded(&self, shell_report: &ShellReport) -> Option<ProcessId> {
        let pid = shell_report.pid?;
        proc::has_argument(pid, &self.task.to_string()).then(|| ProcessId::of(pid))?
    }

    /// Returns whether the shell is ready for signals or has already exited.
    pub(crate) fn is_settled(&self, process: &ProcessId) -> bool {
        self.shell_report().pid.is_some() || !process.is_alive()
    }

    fn exited(&self, record: &Record, code: i64, error: String) -> RunState {
        let oom_killed = code != 0 && cgroup::had_oom_kill(&record.cgroups);
        RunState::Exited(ExitStatus { code, oom_killed, error })
    }

    fn shell_report(&self) -> ShellReport {
        use io::Read;
        let mut text = String::new();
        let file = File::open(self.path.join("exit"));
        let read = file.and_then(|file| file.take(EXIT_FILE_BYTES_MAX).read_to_string(&mut text));
        if read.is_err() {
            return ShellReport::default();
        }
        // A line without a newline is still being written.
        let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        let mut shell_report = ShellReport::default();
        for line in lines {
            match line.split_once(' ') {
                Some(("pid", pid)) => shell_report.pid = pid.parse().ok(),
                Some(("exit", code)) => shell_report.code = code.parse().ok(),
                _ => {}
            }
        }
        shell_report
    }
}

fn remove_all(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// The parsed contents of the exit file.
#[derive(Debug, Default)]
struct ShellReport {
    pid: Option<u32>,
    code: Option<i64>,
}

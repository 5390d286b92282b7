//! Builds a task's command line, user, environment and working directory, and starts it under a
//! wrapper shell.

use std::collections::BTreeMap;
use std::io::{self, PipeWriter};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use shoal_model::Task;
use tokio::process::{Child, Command};

use crate::cgroup;
use crate::group::signal_number;
use crate::record::TaskDir;
use crate::unsupported::unsupported_features;
use crate::user::{self, User};

const PATH_DEFAULT: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Wrapper script that runs the program and records the shell's PID and the program's exit code.
///
/// The exit file is passed as stdin and moved to descriptor 3, so the task's user needs no access
/// to its path. The shell catches group signals with `trap :` instead of ignoring them, because the
/// program would inherit an ignored signal. At the end it kills the remaining processes in the
/// group, as happens when a container exits. It first resets the daemon's protection from the OOM
/// killer, which the program would inherit too.
const SHELL: &str = r#"exec 3<&0 </dev/null
echo 0 2>/dev/null >/proc/self/oom_score_adj
trap : 1 2 3 10 12 14 15 28 "$1"
shift
echo "pid $$" >&3
"$@" 3<&-
code=$?
echo "exit $code" >&3
kill -9 0
"#;

/// A validated description of the process to start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Launch {
    arguments: Vec<String>,
    env: BTreeMap<String, String>,
    dir: PathBuf,
    user: Option<User>,
    stop_signal: i32,
}

impl Launch {
    /// Builds the launch parameters for `task` and performs all checks that are possible before
    /// starting.
    pub(crate) fn of(
        task: &Task,
        hostname: &str,
        programs: &BTreeMap<String, Vec<String>>,
    ) -> Result<Self, String> {
        let rejected = unsupported_features(task);
        if !rejected.is_empty() {
            return Err(format!("not supported without a container engine: {}", rejected.join(", ")));
        }
        let spec = &task.spec.container;
        let own = programs.get(&spec.image).filter(|_| spec.command.is_empty());
        let arguments = [own.unwrap_or(&spec.command).as_slice(), &spec.args].concat();
        let mut env = BTreeMap::from([("PATH".to_string(), PATH_DEFAULT.to_string())]);
        env.insert("HOSTNAME".into(), hostname.into());
        for line in &spec.env {
            let (key, value) = line.split_once('=').unwrap_or((line, ""));
            env.insert(key.into(), value.into());
        }
        let dir = PathBuf::from(if spec.dir.is_empty() { "/" } else { &spec.dir });
        if !dir.is_dir() {
            return Err(format!("working directory {:?} does not exist", spec.dir));
        }
        let Some(program) = arguments.first() else {
            return Err(format!(
                "cannot run image {:?} without a container engine: specify a command",
                spec.image
            ));
        };
        if !exists(program, &env["PATH"], &dir) {
            return Err(format!("executable {program:?} not found on this host"));
        }
        let user = (!spec.user.is_empty()).then(|| user::find(&spec.user)).transpose()?;
        let stop_signal = signal_number(&spec.stop_signal)?;
        Ok(Self { arguments, env, dir, user, stop_signal })
    }

    pub(crate) fn stop_signal(&self) -> i32 {
        self.stop_signal
    }

    /// Spawns the process in a new process group and in `cgroups`, with the given stdout and stderr
    /// pipes.
    pub(crate) fn spawn(
        &self,
        directory: &TaskDir,
        task: &Task,
        cgroups: &[PathBuf],
        [output, errors]: [PipeWriter; 2],
    ) -> io::Result<Child> {
        let procs_files = cgroup::procs_files(cgroups)?;
        let mut command = std::process::Command::new("/bin/sh");
        command
            .args(["-c", SHELL, &task.id.to_string(), &self.stop_signal.to_string()])
            .args(&self.arguments)
            .env_clear()
            .envs(&self.env)
            .current_dir(&self.dir)
            .process_group(0)
            .stdin(Stdio::from(directory.exit_file()?))
            .stdout(output)
            .stderr(errors);
        if let Some(user) = self.user {
            command.gid(user.gid).uid(user.uid);
        }
        let descriptors: Vec<i32> = procs_files.iter().map(AsRawFd::as_raw_fd).collect();
        // SAFETY: between fork and exec, the closure only resets the priority inherited from the
        // node and writes to descriptors that stay open until the spawn completes.
        unsafe {
            command.pre_exec(move || {
                libc::setpriority(libc::PRIO_PROCESS, 0, 0);
                descriptors.iter().try_for_each(|procs_fd| join(*procs_fd))
            });
        }
        Command::from(command).kill_on_drop(false).spawn()
    }
}

/// Moves the calling process into a cgroup through its open `cgroup.procs` descriptor.
fn join(procs_fd: i32) -> io::Result<()> {
    // SAFETY: the descriptor is open and the buffer is one static byte.
    let written = unsafe { libc::write(procs_fd, b"0".as_ptr().cast(), 1) };
    if written == 1 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn exists(program: &str, path: &str, dir: &Path) -> bool {
    if program.contains('/') {
        return dir.join(program).is_file();
    }
    path.split(':').any(|directory| dir.join(directory).join(program).is_file())
}

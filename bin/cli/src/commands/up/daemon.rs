//! Starts the node daemons as detached processes, and stops them after verifying their identity.

use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};

use super::layout::ProcessId;
use crate::error::{CliError, Outcome};

const POLL: Duration = Duration::from_millis(20);
const LOG_TAIL_BYTES: usize = 4096;
const LOG_TAIL_LINES: usize = 8;

/// Returns the path of the `node` binary next to this executable.
pub(crate) fn node_binary() -> Outcome<PathBuf> {
    let own = std::env::current_exe().map_err(CliError::failed)?;
    let node = own.with_file_name("node");
    if node.is_file() {
        return Ok(node);
    }
    Err(CliError::Failed(format!(
        "the daemon {} is missing: build both binaries with `cargo build --release`",
        node.display()
    )))
}

/// Starts a program in a new session, so that it outlives this process. Its output is appended to
/// `log`.
pub(crate) fn spawn(program: &Path, args: &[String], log: &Path) -> Outcome<ProcessId> {
    let failed = |what: &str, e: std::io::Error| CliError::Failed(format!("failed to {what}: {e}"));
    let out = OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(log)
        .map_err(|e| failed(&format!("open {}", log.display()), e))?;
    let err = out.try_clone().map_err(|e| failed("duplicate the log file descriptor", e))?;
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::null()).stdout(out).stderr(err).current_dir("/");
    for (name, _) in std::env::vars_os() {
        // The daemon rejects unknown `SHOAL_*` variables, and all its settings are passed as flags.
        if name.to_string_lossy().starts_with("SHOAL_") {
            command.env_remove(name);
        }
    }
    // SAFETY: between fork and exec only setsid is called, which is async-signal-safe.
    unsafe {
        command.pre_exec(|| if libc::setsid() < 0 { Err(std::io::Error::last_os_error()) } else { Ok(()) });
    }
    let child = command.spawn().map_err(|e| failed(&format!("start {}", program.display()), e))?;
    let pid = i32::try_from(child.id()).map_err(CliError::failed)?;
    let started = stat(pid).map(|stat| stat.start_ticks);
    let start_ticks = started.ok_or_else(|| {
        CliError::failed(format!("process {pid} exited immediately; see {}", log.display()))
    })?;
    Ok(ProcessId { pid, start_ticks })
}

/// Fields of `/proc/PID/stat`.
struct Stat {
    state: char,
    threads: u64,
    start_ticks: u64,
}

fn stat(pid: i32) -> Option<Stat> {
    parse_stat(&std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

/// Parses `/proc/PID/stat`. The name in parentheses may contain any character, so fields are
/// counted from the last `)`, starting at field 3.
fn parse_stat(text: &str) -> Option<Stat> {
    let (_, rest) = text.rsplit_once(')')?;
    let mut fields = rest.split_ascii_whitespace();
    let state = fields.next()?.chars().next()?;
    let threads = fields.nth(16)?.parse().ok()?;
    let start_ticks = fields.nth(1)?.parse().ok()?;
    Some(Stat { state, threads, start_ticks })
}

/// Returns whether the process is still running. The start time guards against PID reuse.
pub(crate) fn is_running(process: ProcessId) -> bool {
    // The main thread becomes a zombie while the other threads still hold the process's files.
    let has_exited = |stat: &Stat| matches!(stat.state, 'Z' | 'X') && stat.threads <= 1;
    stat(process.pid).is_some_and(|stat| stat.start_ticks == process.start_ticks && !has_exited(&stat))
}

fn is_node(process: ProcessId) -> bool {
    let exe = std::fs::read_link(format!("/proc/{}/exe", process.pid));
    // If the binary was rebuilt, the link reads `node (deleted)`.
    exe.is_ok_and(|exe| {
        exe.file_name().is_some_and(|name| name.to_string_lossy().trim_end_matches(" (deleted)") == "node")
    })
}

fn signal(process: ProcessId, signal: Signal) {
    if is_running(process)
        && let Some(pid) = Pid::from_raw(process.pid)
    {
        // The process may have exited since the check.
        let _ = kill_process(pid, signal);
    }
}

/// Sends SIGINT to the daemons, which closes their ports at once, then SIGKILL to those still running
/// after `grace`. Returns the number killed.
pub(crate) async fn stop(processes: &[ProcessId], grace: Duration) -> usize {
    let ours: Vec<ProcessId> = processes.iter().copied().filter(|p| is_running(*p) && is_node(*p)).collect();
    stop_all(&ours, Signal::INT, grace).await
}

async fn stop_all(ours: &[ProcessId], first: Signal, grace: Duration) -> usize {
    ours.iter().for_each(|process| signal(*process, first));
    let asked = Instant::now();
    while ours.iter().any(|process| is_running(*process)) && asked.elapsed() < grace {
        sleep(POLL).await;
    }
    let late: Vec<ProcessId> = ours.iter().copied().filter(|process| is_running(*process)).collect();
    late.iter().for_each(|process| signal(*process, Signal::KILL));
    let killed = Instant::now();
    while late.iter().any(|process| is_running(*process)) && killed.elapsed() < Duration::from_secs(5) {
        sleep(POLL).await;
    }
    late.len()
}

/// Stops all processes whose environment contains `mark` (`NAME=VALUE`). Returns their number.
pub(crate) async fn stop_marked(mark: &str, grace: Duration) -> usize {
    stop_matching(|pid| has_variable(pid, mark), grace).await
}

/// Stops all other processes whose ID satisfies `is_wanted`. Returns their number.
pub(super) async fn stop_matching(is_wanted: impl Fn(i32) -> bool, grace: Duration) -> usize {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let own = std::process::id();
    let matching: Vec<ProcessId> = pids
        .filter(|pid| u32::try_from(*pid).is_ok_and(|pid| pid != own) && is_wanted(*pid))
        .filter_map(|pid| Some(ProcessId { pid, start_ticks: stat(pid)?.start_ticks }))
        .collect();
    stop_all(&matching, Signal::TERM, grace).await;
    matching.len()
}

fn has_variable(pid: i32, mark: &str) -> bool {
    let environ = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    environ.split(|byte| *byte == 0).any(|variable| variable == mark.as_bytes())
}

/// Returns the last lines of a log, formatted for an error message.
pub(crate) fn log_tail(path: &Path) -> String {
    let bytes = std::fs::read(path).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(LOG_TAIL_BYTES)..]).into_owned();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].iter().map(|line| format!("  | {line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_is_parsed_despite_parentheses_in_name() {
        let text = "7 (a) R 1 (x)) S 1 7 7 0 -1 4194560 1 0 0 0 0 0 0 0 20 0 1 0 4242 1 1";
        let stat = parse_stat(text).expect("the arguments should parse");
        assert_eq!((stat.state, stat.threads, stat.start_ticks), ('S', 1, 4242));
        assert!(parse_stat("nonsense").is_none());
    }

    #[test]
    fn reused_pid_is_not_treated_as_running() {
        let pid = i32::try_from(std::process::id()).expect("the PID should fit in an i32");
        let start_ticks = stat(pid).expect("this process should have a stat file").start_ticks;
        assert!(is_running(ProcessId { pid, start_ticks }));
        assert!(!is_running(ProcessId { pid, start_ticks: start_ticks + 1 }));
        assert!(!is_node(ProcessId { pid, start_ticks }));
    }

    #[tokio::test]
    async fn processes_are_stopped_by_environment_marker() {
        let mark = format!("SHOAL_DEMO_TEST={}", std::process::id());
        let (name, value) = mark.split_once('=').expect("the marker should contain `=`");
        let mut child =
            Command::new("sleep").arg("60").env(name, value).spawn().expect("`sleep` should start");
        let waiter = std::thread::spawn(move || child.wait());
        // Retry, because the child has no marker variable until it has called exec.
        let mut stopped = 0;
        for _ in 0..100 {
            stopped = stop_marked(&mark, Duration::from_secs(5)).await;
            if stopped > 0 {
                break;
            }
            sleep(POLL).await;
        }
        assert_eq!(stopped, 1);
        assert!(
            !waiter.join().expect("the thread should not panic").expect("the child should exit").success()
        );
    }

    #[tokio::test]
    async fn spawned_program_logs_output_and_can_be_stopped() {
        let dir = tempfile::tempdir().expect("a temporary directory should be created");
        let log = dir.path().join("log");
        let args = ["-c".to_owned(), "echo hello; exec sleep 60".to_owned()];
        let process = spawn(Path::new("/bin/sh"), &args, &log).expect("the program should start");
        assert!(is_running(process));
        for _ in 0..200 {
            if log_tail(&log).contains("hello") {
                break;
            }
            sleep(POLL).await;
        }
        assert_eq!(log_tail(&log), "  | hello\n");
        // The executable is not named `node`, so `stop` must leave the process alone.
        assert_eq!(stop(&[process], Duration::from_millis(50)).await, 0);
        assert!(is_running(process));
        stop_all(&[process], Signal::TERM, Duration::from_secs(5)).await;
        assert!(!is_running(process));
    }
}

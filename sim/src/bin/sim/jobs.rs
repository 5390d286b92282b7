//! Runs simulations in parallel child processes, so that they share no state and a crash affects
//! only one simulation.

use std::io::Read;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Context as _;
use shoal_sim::runner::plan::Plan;

use crate::outcome::{EXIT_CRASHED, Outcome};

/// Poll interval for child process exits.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A simulation running in a child process.
pub(crate) struct Job<T> {
    /// Caller-defined tag, such as a seed or a plan index.
    pub(crate) tag: T,
    child: Child,
    /// Reader threads for the child's output. Without them, a child that fills its pipe would block
    /// forever.
    stdout: JoinHandle<String>,
    stderr: JoinHandle<String>,
}

fn read_in_thread(pipe: Option<impl Read + Send + 'static>) -> JoinHandle<String> {
    std::thread::spawn(move || {
        let mut text = String::new();
        // Ignore errors: non-UTF-8 output is useless, and a broken pipe ends the output.
        let _ = pipe.map(|mut pipe| pipe.read_to_string(&mut text));
        text
    })
}

/// A finished run and its stderr output.
pub(crate) struct Ended<T> {
    pub(crate) tag: T,
    pub(crate) outcome: Outcome,
    pub(crate) stderr: String,
}

/// Returns the number of parallel processes, which defaults to the number of CPUs.
pub(crate) fn count(wanted: Option<usize>) -> usize {
    let cpu_count = std::thread::available_parallelism().map_or(1, usize::from);
    wanted.unwrap_or(cpu_count).clamp(1, 1024)
}

/// Writes `plan` to `file` and returns the arguments that replay it.
pub(crate) fn replay_args(plan: &Plan, file: &Path) -> anyhow::Result<Vec<String>> {
    plan.write(file)?;
    Ok(vec!["replay".to_owned(), "--json".to_owned(), file.display().to_string()])
}

pub(crate) fn start<T>(tag: T, args: &[String]) -> anyhow::Result<Job<T>> {
    let program = std::env::current_exe().context("failed to locate the sim executable")?;
    let mut child = Command::new(program)
        .args(args)
        .env_remove("RUST_LOG")
        // Stop mimalloc from returning free memory to the OS. Its purge delay runs in virtual time,
        // so it would release memory that is needed again immediately.
        .env("MIMALLOC_PURGE_DELAY", "-1")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("failed to run a sim subprocess")?;
    let (stdout, stderr) = (read_in_thread(child.stdout.take()), read_in_thread(child.stderr.take()));
    Ok(Job { tag, child, stdout, stderr })
}

fn finish<T>(job: Job<T>, code: Option<i32>) -> Ended<T> {
    let (stdout, stderr) = (job.stdout.join().unwrap_or_default(), job.stderr.join().unwrap_or_default());
    let reported: Option<Outcome> = stdout.lines().last().and_then(|line| serde_json::from_str(line).ok());
    let outcome = reported.unwrap_or_else(|| Outcome {
        code: EXIT_CRASHED,
        found: vec![format!("the subprocess exited without printing a result (exit code: {code:?})")],
        ..Outcome::default()
    });
    Ended { tag: job.tag, outcome, stderr }
}

/// Waits for any job to finish. Returns `None` if there are no jobs.
pub(crate) fn any<T>(jobs: &mut Vec<Job<T>>) -> anyhow::Result<Option<Ended<T>>> {
    while !jobs.is_empty() {
        for at in 0..jobs.len() {
            if let Some(status) = jobs[at].child.try_wait()? {
                return Ok(Some(finish(jobs.swap_remove(at), status.code())));
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(None)
}

pub(crate) fn stop<T>(jobs: &mut Vec<Job<T>>) {
    for mut job in jobs.drain(..) {
        let _ = job.child.kill();
        let _ = job.child.wait();
    }
}

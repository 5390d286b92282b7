//! Accesses the destination of backups through the `restic` program, version 0.14 or later.
//!
//! Each snapshot has one file: `VOLUME.tar` or `cluster.backup`. Its tags hold the rest of
//! [`Snapshot`], and its host name is the lineage. The repository's password is the backup key.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use async_trait::async_trait;
use rustix::fs::{MemfdFlags, Mode};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use shoal_actors::repository::{OpenRepository, Repository, Snapshot};
use shoal_api::{SftpUrl, backup_key_text};
use shoal_model::Timestamp;
use shoal_model::labels::Retention;
use shoal_state::backup::BackupKey;
use shoal_state::protection::Destination;
use shoal_state::storage::{DataReader, DataWriter};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;

const TAG: &str = "shoal";
const CLUSTER_FILE: &str = "cluster.backup";
/// The limit for the first access. restic would retry an unreachable server for 15 minutes.
const ACCESS_TIMEOUT: Duration = Duration::from_secs(25);
/// The limit for a command that reads only metadata, and for a transfer without progress.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The limit for each step of a verification.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(12 * 3600);
/// Time for which an interrupted restic may remove its lock.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The age at which restic removes a lock without testing its process, and a margin.
const LOCK_LIFETIME: Duration = Duration::from_secs(31 * 60);
const LOCKS_MAX: usize = 100;
const OUTPUT_BYTES_MAX: u64 = 64 << 20;
const ERROR_BYTES_MAX: usize = 4096;
const READ_BYTES: usize = 256 << 10;
/// The daemon's variables that restic gets.
const INHERITED: [&str; 10] = [
    "PATH",
    "HOME",
    "TMPDIR",
    "SSL_CERT_FILE",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
];

/// Returns the function that opens repositories. restic keeps its cache in `cache`.
pub(crate) fn open_repository(cache: PathBuf) -> OpenRepository {
    Arc::new(move |destination, key| {
        Box::new(Restic { destination: destination.clone(), key: key.clone(), cache: cache.clone() })
    })
}

struct Restic {
    destination: Destination,
    key: BackupKey,
    cache: PathBuf,
}

/// Files in memory, through which restic and `ssh` read credentials.
#[derive(Default)]
struct SecretFiles(Vec<File>);

impl SecretFiles {
    /// Returns the path of a new file. It is valid for as long as this value exists.
    fn add(&mut self, content: &[u8]) -> io::Result<String> {
        let mut file = File::from(rustix::fs::memfd_create("secret", MemfdFlags::CLOEXEC)?);
        rustix::fs::fchmod(&file, Mode::RUSR)?;
        file.write_all(content)?;
        let path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
        self.0.push(file);
        Ok(path)
    }
}

/// A running restic. Dropping it interrupts the process, which then removes its lock.
struct Process {
    child: Option<Child>,
    /// The daemon's end of the standard input of a backup.
    input: Option<Arc<UnixStream>>,
    /// The end of the standard error.
    errors: Vec<u8>,
    _files: SecretFiles,
}

impl Drop for Process {
    fn drop(&mut self) {
        let (Some(mut child), input) = (self.child.take(), self.input.take()) else { return };
        if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id as i32))
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let _ = kill_process(pid, Signal::INT);
            runtime.spawn(async move {
                let _ = timeout(STOP_TIMEOUT, child.wait()).await;
                drop((child, input));
            });
        }
    }
}

impl Process {
    /// Waits for the end of the process while `work` uses its input or its output. `action`
    /// completes "failed to".
    async fn finish<T>(
        &mut self,
        action: &str,
        work: impl Future<Output = Result<T, Stopped>>,
    ) -> Result<T, String> {
        let Self { child: Some(child), errors, .. } = self else { return Err(format!("failed to {action}")) };
        let stderr = child.stderr.take();
        let ending = async {
            let result = match work.await {
                Err(Stopped::ByRestic) => None,
                result => Some(result?),
            };
            let status = timeout(IDLE_TIMEOUT, child.wait()).await.map_err(|_| Stopped::TimedOut)?;
            Ok(result.filter(|_| status.is_ok_and(|status| status.success())))
        };
        let (mut reading, mut ending) = (Box::pin(keep_end(stderr, errors)), Box::pin(ending));
        let result = tokio::select! {
            biased;
            () = &mut reading => ending.await,
            result = &mut ending => {
                let _ = timeout(Duration::from_millis(200), &mut reading).await;
                result
            }
        };
        drop(reading);
        let cause = summarize(&self.errors);
        match result {
            Ok(Some(value)) => Ok(value),
            Ok(None) | Err(Stopped::ByRestic) => {
                Err(format!("failed to {action}: {}", cause.unwrap_or_else(|| "restic was killed".into())))
            }
            Err(Stopped::TimedOut) => Err(match cause {
                Some(cause) => format!("failed to {action}: {cause} (retried until it timed out)"),
                None => format!("failed to {action}: timed out"),
            }),
            Err(Stopped::ByPeer(error)) => Err(error),
        }
    }

    /// Waits for the end of the process, and returns its output.
    async fn output(mut self, action: &str, limit: Duration) -> Result<Vec<u8>, String> {
        let stdout = self.child.as_mut().and_then(|child| child.stdout.take());
        let reading = async { timeout(limit, read_output(stdout)).await.map_err(|_| Stopped::TimedOut)? };
        self.finish(action, reading).await
    }
}

/// Why a transfer from or to restic has ended early.
enum Stopped {
    ByRestic,
    ByPeer(String),
    TimedOut,
}

async fn read_output(stdout: Option<impl AsyncRead + Unpin>) -> Result<Vec<u8>, Stopped> {
    let mut output = Vec::new();
    let read = stdout.ok_or(Stopped::ByRestic)?.take(OUTPUT_BYTES_MAX).read_to_end(&mut output).await;
    read.map(|_| output).map_err(|_| Stopped::ByRestic)
}

async fn keep_end(stream: Option<impl AsyncRead + Unpin>, end: &mut Vec<u8>) {
    let Some(mut stream) = stream else { return };
    while stream.read_buf(end).await.is_ok_and(|count| count > 0) {
        end.drain(..end.len().saturating_sub(ERROR_BYTES_MAX));
    }
}

/// Returns the last lines of restic's errors as one line, without its hints and stack traces.
fn summarize(errors: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(errors);
    let text = text.split("Is there a repository at").next().unwrap_or_default();
    // restic can exit before it has relayed ssh's last line, which has the cause.
    if ["REMOTE HOST IDENTIFICATION HAS CHANGED", "Host key verification failed"]
        .iter()
        .any(|it| text.contains(it))
    {
        return Some(
            "the server's host key is not among the known hosts: check --known-hosts-file".to_owned(),
        );
    }
    let message = |line: &str| {
        let json = serde_json::from_str::<serde_json::Value>(line).ok();
        let message =
            json.as_ref().and_then(|it| it["message"].as_str().or_else(|| it["error"]["message"].as_str()));
        let message = message.unwrap_or(line).trim_start_matches("Fatal: ");
        let retried = message.split_once("retrying after ").and_then(|(_, rest)| rest.split_once(": "));
        retried.map_or(message, |(_, cause)| cause).trim().to_owned()
    };
    let is_trace =
        |line: &&str| line.starts_with(['\t', '/']) || !line.contains(' ') && !line.starts_with('{');
    let mut lines: Vec<String> = text.lines().filter(|line| !is_trace(line)).map(message).collect();
    lines.dedup();
    if let Some((_, holder)) = lines.iter().find_map(|line| line.split_once("already locked")) {
        return Some(format!(
            "the repository is locked{holder:.200}: an abandoned lock expires after 30 minutes"
        ));
    }
    let last = lines.split_off(lines.len().saturating_sub(3)).join("; ");
    (!last.is_empty()).then(|| last.chars().take(600).collect())
}

/// The output of `restic cat lock`.
#[derive(Deserialize)]
struct Lock {
    time: String,
    hostname: String,
    pid: u32,
}

impl Lock {
    fn has_reused_pid(&self) -> bool {
        let time = self.time.parse::<jiff::Timestamp>().map_or(0, |it| it.as_second().unsigned_abs());
        let age = UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(Duration::from_secs(time));
        let program = std::fs::read_to_string(format!("/proc/{}/comm", self.pid));
        age <= LOCK_LIFETIME && program.is_ok_and(|name| name.trim() != "restic")
    }
}

/// An entry of `restic snapshots --json`.
#[derive(Deserialize)]
struct Listed {
    id: String,
    #[serde(default)]
    hostname: String,
    paths: Vec<String>,
    #[serde(default)]
    tags: Vec<String>,
    summary: Option<Summary>,
}

/// The statistics of a snapshot, and the last line of `restic backup --json`.
#[derive(Deserialize)]
struct Summary {
    total_bytes_processed: u64,
    snapshot_id: Option<String>,
}

impl Listed {
    /// Some versions of restic store a snapshot without its file when the daemon is killed.
    fn is_empty(&self) -> bool {
        self.summary.as_ref().is_some_and(|summary| summary.total_bytes_processed == 0)
    }

    fn parse(self) -> Option<Snapshot> {
        let tag = |name: &str| self.tags.iter().find_map(|tag| tag.strip_prefix(name)?.strip_prefix('='));
        let volume = match self.paths.first()?.strip_prefix('/')? {
            CLUSTER_FILE => None,
            file => Some(file.strip_suffix(".tar")?.to_owned()),
        };
        let group = (tag("group").unwrap_or_default().to_owned(), tag("volumes")?.parse().ok()?);
        let (at, bytes) = (Timestamp(tag("at")?.parse().ok()?), tag("bytes")?.parse().ok()?);
        let is_valid = !self.is_empty() && self.id.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_valid.then_some(Snapshot { id: self.id, volume, at, bytes, lineage: self.hostname, group })
    }
}

fn file_of(volume: Option<&str>) -> String {
    volume.map_or_else(|| format!("/{CLUSTER_FILE}"), |volume| format!("/{volume}.tar"))
}

impl Restic {
    fn command(&self, files: &mut SecretFiles) -> io::Result<Command> {
        let Destination { url, access_key_id, secret_access_key, region, ca, ssh_key, known_hosts } =
            &self.destination;
        let mut command = Command::new("restic");
        command
            .env_clear()
            .envs(INHERITED.into_iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
        command.env("TZ", "UTC").env("RESTIC_CACHE_DIR", &self.cache).env("RESTIC_REPOSITORY", url);
        command.env("RESTIC_PASSWORD", backup_key_text(&self.key));
        let secret = String::from_utf8_lossy(&secret_access_key.0);
        let s3 = [
            ("AWS_ACCESS_KEY_ID", &**access_key_id),
            ("AWS_SECRET_ACCESS_KEY", &secret),
            ("AWS_DEFAULT_REGION", region),
        ];
        command.envs(s3.into_iter().filter(|(_, value)| !value.is_empty()));
        if !ca.is_empty() {
            command.arg("--cacert").arg(files.add(ca.as_bytes())?);
        }
        if let Some(SftpUrl { user, host, port }) = SftpUrl::parse(url) {
            let (key, hosts) = (files.add(&ssh_key.0)?, files.add(known_hosts.as_bytes())?);
            command.arg("--option").arg(format!(
                "sftp.command=ssh -F none -i {key} -o IdentitiesOnly=yes -o BatchMode=yes -o StrictHostKeyChecking=yes \
                 -o UserKnownHostsFile={hosts} -o UpdateHostKeys=no -o ConnectTimeout=15 -o ServerAliveInterval=15 \
                 -p {port} -l {user} {host} -s sftp"
            ));
        }
        Ok(command)
    }

    fn start(&self, args: &[&str], stdin: Stdio, mut files: SecretFiles) -> Result<Process, String> {
        let spawned = self.command(&mut files).and_then(|mut command| {
            command
                .args(args)
                .stdin(stdin)
                .stdout(Stdio::piped())
                .stderr(Stdio::piped())
                .kill_on_drop(true)
                .spawn()
        });
        let child = spawned.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => "failed to run restic: install it on every manager".to_owned(),
            _ => format!("failed to run restic: {error}"),
        })?;
        Ok(Process { child: Some(child), input: None, errors: Vec::new(), _files: files })
    }

    async fn run(&self, action: &str, args: &[&str], limit: Duration) -> Result<Vec<u8>, String> {
        self.start(args, Stdio::null(), SecretFiles::default())?.output(action, limit).await
    }

    /// Runs a command that locks the repository. A manager that was lost can have left its lock.
    async fn run_locked(&self, action: &str, args: &[&str], limit: Duration) -> Result<(), String> {
        match self.run(action, args, limit).await {
            Err(error) if error.contains("lock") => {
                if self.has_lock_with_reused_pid().await? {
                    return Err(error);
                }
                self.run("remove stale locks", &["unlock"], ACCESS_TIMEOUT).await?;
                self.run(action, args, limit).await.map(drop)
            }
            result => result.map(drop),
        }
    }

    /// Returns whether `restic unlock` would send SIGHUP to another program. That is how it tests
    /// the process of a recent lock from this host.
    async fn has_lock_with_reused_pid(&self) -> Result<bool, String> {
        let (action, host) = ("read the locks", rustix::system::uname());
        let ids = self.run(action, &["list", "locks", "--no-lock", "--quiet"], ACCESS_TIMEOUT).await?;
        for (count, id) in String::from_utf8_lossy(&ids).lines().enumerate() {
            if count == LOCKS_MAX {
                return Err("the repository has too many locks: run `restic unlock`".into());
            }
            let lock =
                self.run(action, &["cat", "--no-lock", "--quiet", "--", "lock", id], ACCESS_TIMEOUT).await?;
            let lock = serde_json::from_slice::<Lock>(&lock).ok();
            if lock
                .is_some_and(|it| it.hostname.as_bytes() == host.nodename().to_bytes() && it.has_reused_pid())
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn list(&self) -> Result<Vec<Listed>, String> {
        let args = ["snapshots", "--json", "--no-lock", "--tag", TAG];
        let output = self.run("list the backups", &args, IDLE_TIMEOUT).await?;
        let listed: Option<Vec<Listed>> = serde_json::from_slice(&output)
            .map_err(|error| format!("failed to list the backups: invalid output of restic: {error}"))?;
        Ok(listed.unwrap_or_default())
    }

    fn open_action(&self) -> String {
        format!("open {}", self.destination.url)
    }
}

#[async_trait]
impl Repository for Restic {
    async fn check_access(&self) -> Result<(), String> {
        // This command writes a lock.
        self.run_locked(&self.open_action(), &["key", "list"], ACCESS_TIMEOUT).await
    }

    async fn initialize(&self) -> Result<(), String> {
        let Err(error) = self.check_access().await else { return Ok(()) };
        if error.contains("wrong password") {
            return Err(format!("{error}: the repository has another key, so choose another path"));
        }
        // Recent versions keep retrying if the bucket does not exist.
        if error.contains("timed out") && !error.contains("does not exist")
            || error.contains("failed to run restic")
        {
            return Err(error);
        }
        let action = format!("create a repository at {}", self.destination.url);
        match self.run(&action, &["init"], ACCESS_TIMEOUT).await {
            Err(other) if other.contains("already") => Err(error),
            created => created.map(drop),
        }
    }

    async fn add_key(&self, key: &BackupKey) -> Result<(), String> {
        self.check_access().await?;
        let (mut files, action) = (SecretFiles::default(), "add the new backup key to the destination");
        let path = files
            .add(backup_key_text(key).as_bytes())
            .map_err(|error| format!("failed to {action}: {error}"))?;
        let process = self.start(&["key", "add", "--new-password-file", &path], Stdio::null(), files)?;
        process.output(action, IDLE_TIMEOUT).await.map(drop)
    }

    async fn snapshots(&self) -> Result<Vec<Snapshot>, String> {
        self.run(&self.open_action(), &["cat", "config", "--no-lock"], ACCESS_TIMEOUT).await?;
        let mut snapshots: Vec<_> = self.list().await?.into_iter().filter_map(Listed::parse).collect();
        snapshots.sort_by(|a, b| (b.at, &a.volume).cmp(&(a.at, &b.volume)));
        Ok(snapshots)
    }

    async fn store(&self, snapshot: &Snapshot, content: &mut dyn DataReader) -> Result<String, String> {
        self.check_access().await?;
        let Snapshot { volume, at, bytes, lineage, group: (group, count), .. } = snapshot;
        let tags = format!("{TAG},at={},bytes={bytes},group={group},volumes={count}", at.0);
        let time = shoal_api::time_text(*at)
            .chars()
            .take("2000-01-01T00:00:00".len())
            .collect::<String>()
            .replace('T', " ");
        let file = file_of(volume.as_deref());
        let args = [
            "backup",
            "--json",
            "--quiet",
            "--stdin",
            "--stdin-filename",
            &file[1..],
            "--host",
            lineage,
            "--tag",
            &tags,
            "--time",
            &time,
        ];
        let (own, other) = input_pair().map_err(|error| format!("failed to run restic: {error}"))?;
        let mut process = self.start(&args, other.into(), SecretFiles::default())?;
        let (stdout, own) = (process.child.as_mut().and_then(|child| child.stdout.take()), Arc::new(own));
        process.input = Some(Arc::clone(&own));
        let writing = async {
            while let Some(bytes) = content.read().await.map_err(Stopped::ByPeer)? {
                let written =
                    timeout(IDLE_TIMEOUT, write_all(&own, &bytes)).await.map_err(|_| Stopped::TimedOut)?;
                written.map_err(|_| Stopped::ByRestic)?;
            }
            rustix::net::shutdown(&*own, rustix::net::Shutdown::Write).map_err(|_| Stopped::ByRestic)?;
            timeout(IDLE_TIMEOUT, read_output(stdout)).await.map_err(|_| Stopped::TimedOut)?
        };
        let output = process.finish("upload the backup", writing).await?;
        let mut summaries =
            output.split(|byte| *byte == b'\n').filter_map(|it| serde_json::from_slice::<Summary>(it).ok());
        summaries
            .next_back()
            .and_then(|it| it.snapshot_id)
            .ok_or_else(|| "restic did not report a snapshot".to_owned())
    }

    async fn load(&self, snapshot: &Snapshot, content: &mut dyn DataWriter) -> Result<(), String> {
        let args = ["dump", "--no-lock", "--quiet", &snapshot.id, &file_of(snapshot.volume.as_deref())];
        let mut process = self.start(&args, Stdio::null(), SecretFiles::default())?;
        let stdout = process.child.as_mut().and_then(|child| child.stdout.take());
        let reading = async {
            let mut stdout = stdout.ok_or(Stopped::ByRestic)?;
            loop {
                let mut bytes = Vec::with_capacity(READ_BYTES);
                let read = timeout(IDLE_TIMEOUT, stdout.read_buf(&mut bytes))
                    .await
                    .map_err(|_| Stopped::TimedOut)?;
                if read.map_err(|_| Stopped::ByRestic)? == 0 {
                    return Ok(());
                }
                content.write(bytes).await.map_err(Stopped::ByPeer)?;
            }
        };
        process.finish("download the backup", reading).await
    }

    async fn forget(&self, ids: Vec<String>) -> Result<(), String> {
        if ids.is_empty() {
            return Ok(());
        }
        let args = Vec::from_iter(["forget", "--"].into_iter().chain(ids.iter().map(String::as_str)));
        self.run_locked("remove incomplete backups", &args, IDLE_TIMEOUT).await
    }

    async fn expire(&self, volume: Option<&str>, Retention { counts }: &Retention) -> Result<(), String> {
        self.forget(self.list().await?.into_iter().filter(Listed::is_empty).map(|it| it.id).collect())
            .await?;
        let (file, keep) = (
            file_of(volume),
            Vec::from_iter(counts.iter().map(|(it, count)| format!("--keep-{it:?}={count}").to_lowercase())),
        );
        let mut args = vec!["forget", "--quiet", "--tag", TAG, "--path", &file, "--group-by", "host"];
        args.extend(keep.iter().map(String::as_str));
        self.run_locked("remove expired backups", &args, IDLE_TIMEOUT).await
    }

    async fn verify(&self, (part, parts): (u64, u64)) -> Result<(), String> {
        self.check_access().await?;
        let subset = format!("--read-data-subset={part}/{parts}");
        // Nothing is deleted from a damaged repository.
        self.run_locked("verify the backups", &["check", "--quiet", &subset], VERIFY_TIMEOUT).await?;
        self.run_locked("delete unused data", &["prune", "--quiet"], VERIFY_TIMEOUT).await
    }
}

/// Returns the daemon's and restic's end of the standard input of a backup.
///
/// If the daemon dies, restic must not take the end of its input for the end of the file. Closing a
/// socket that has unread data makes the other end fail instead, unless it was shut down before.
fn input_pair() -> io::Result<(UnixStream, OwnedFd)> {
    let (own, mut other) = std::os::unix::net::UnixStream::pair()?;
    other.write_all(b"-")?;
    own.set_nonblocking(true)?;
    Ok((UnixStream::from_std(own)?, other.into()))
}

async fn write_all(stream: &UnixStream, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        stream.writable().await?;
        match stream.try_write(bytes) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            written => bytes = &bytes[written?..],
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_has_the_cause_without_hints_or_traces() {
        let missing =
            b"Fatal: unable to open config file: no such file\nIs there a repository at the location?\n/x\n";
        assert_eq!(summarize(missing).unwrap(), "unable to open config file: no such file");
        let json = b"{\"message_type\":\"exit_error\",\"message\":\"Fatal: wrong password\"}\nmain.run\n\tmain.go:1\n";
        assert_eq!(summarize(json).unwrap(), "wrong password");
    }

    #[test]
    fn empty_and_foreign_snapshots_are_not_listed() {
        let parse = |path: &str, bytes: u64| {
            let listed = serde_json::json!({
                "id": "ab", "paths": [path], "tags": ["shoal", "at=5", "bytes=7", "group=a", "volumes=2"],
                "summary": {"total_bytes_processed": bytes},
            });
            serde_json::from_value::<Listed>(listed).unwrap().parse().map(|it| (it.volume, it.group))
        };
        assert_eq!(parse("/b.tar", 9), Some((Some("b".into()), ("a".into(), 2))));
        assert_eq!((parse("/b.tar", 0), parse("/home", 9)), (None, None));
    }

    #[test]
    fn only_a_recent_lock_with_the_pid_of_another_program_prevents_unlocking() {
        let is_reused = |at: Timestamp, pid| {
            Lock { time: shoal_api::time_text(at), hostname: String::new(), pid }.has_reused_pid()
        };
        let (now, own) = (Timestamp(UNIX_EPOCH.elapsed().unwrap().as_millis() as u64), std::process::id());
        assert!(is_reused(now, own) && !is_reused(now, u32::MAX) && !is_reused(Timestamp(1000), own));
    }

    #[tokio::test]
    async fn input_fails_unless_it_is_shut_down() {
        use std::io::Read as _;
        for is_complete in [true, false] {
            let (own, other) = input_pair().unwrap();
            write_all(&own, b"data").await.unwrap();
            let mut other = std::os::unix::net::UnixStream::from(other);
            if is_complete {
                rustix::net::shutdown(&own, rustix::net::Shutdown::Write).unwrap();
            } else {
                drop(own);
            }
            assert_eq!(other.read_to_end(&mut Vec::new()).is_ok(), is_complete);
        }
    }
}

//! Runs the functions of `host.sh` on hosts, through the system's `ssh`.

use std::fmt::Display;
use std::io::IsTerminal as _;
use std::time::Duration;

use futures_util::future::join_all;
use shoal_model::Backoff;
use tokio::time::{Instant, sleep};

use super::facts::Facts;
use super::plan::{Checked, Step, login_remedy};
use super::source::PackageFiles;
use crate::client::Client;
use crate::connection::ssh::AS_ROOT;
use crate::error::{CliError, Outcome};
use crate::host::{Host, SshHost};
use crate::output::counted;
use crate::process;

const SCRIPT: &str = include_str!("host.sh");
/// Maximum number of hosts on which a command works at the same time.
pub(super) const PARALLEL_HOSTS_MAX: usize = 16;
const OUTPUT_BYTES_MAX: u64 = 1 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a query. It includes the login, which can wait for the user.
const QUERY_TIMEOUT: Duration = Duration::from_secs(180);
/// Timeout for a change, such as an upload or an installation.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(900);
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));

/// The commands on one host, which share a login.
pub(super) struct Session {
    pub(super) host: SshHost,
    options: Vec<String>,
}

impl Session {
    async fn open(host: &SshHost, interface: &str) -> (Self, Checked<Facts>) {
        let mut options = host.sharing_options().await;
        if !options.is_empty() {
            // Keep the login while the user reads the plan. ssh uses the first value of an option.
            options.insert(0, "ControlPersist=120".to_owned());
        }
        let session = Self { host: host.clone(), options };
        let facts = session.call(&["host_facts", interface], QUERY_TIMEOUT).await;
        let facts =
            facts.map_err(|error| format!("{}; {}", error.trim_end_matches('.'), login_remedy(&error)));
        (session, facts)
    }

    /// Returns a client for the host's node, which does not depend on the user's groups.
    pub(super) fn client(&self) -> Client {
        Client::new(Host::Ssh(SshHost { as_root: true, ..self.host.clone() }))
    }

    pub(super) async fn health(&self) -> Checked<Facts> {
        self.query(&["health"]).await
    }

    /// Calls a function that returns quickly.
    pub(super) async fn query(&self, call: &[&str]) -> Checked<Facts> {
        self.call(call, QUERY_TIMEOUT).await
    }

    pub(super) async fn apply(&self, steps: &[Step], files: &PackageFiles) -> Outcome {
        for step in steps {
            match step {
                Step::InstallDocker => self.change(step, &["install_docker"]).await?,
                Step::OpenFirewall(name, address) => {
                    self.change(step, &["open_firewall", name, address]).await?
                }
                Step::GrantAccess(user) => {
                    let facts = self.change(step, &["grant_access", user]).await?;
                    // The group applies only to new logins.
                    self.host.stop_sharing().await;
                    facts
                }
                Step::ServeDockerSocket => self.change(step, &["serve_docker_socket"]).await?,
                Step::Start => self.change(step, &["start_node"]).await?,
                Step::Install(package) => {
                    let file = files.get(&package.name).ok_or_else(|| self.failed(step, "no package"))?;
                    // Only root can create files in this directory.
                    let path = format!("/var/cache/shoal-package.{}", package.format);
                    print_status!("{}: upload {}", self.host, package.name);
                    let upload = format!("dd of={path} bs=64K status=none");
                    let uploaded = self.run(&upload, &file.data, CHANGE_TIMEOUT).await;
                    uploaded.map_err(|error| self.failed("upload the package", &error))?;
                    self.change(step, &["install_shoal", path.as_str(), file.sha256.as_str()]).await?
                }
            };
        }
        Ok(())
    }

    /// Reports a change and makes it durably. Returns the facts that the function prints.
    pub(super) async fn change(&self, what: impl Display, call: &[&str]) -> Outcome<Facts> {
        print_status!("{}: {what}", self.host);
        self.call_durably(call).await.map_err(|error| self.failed(what, &error))
    }

    /// Calls a function that changes the host, and then syncs the host's settings and data.
    pub(super) async fn call_durably(&self, call: &[&str]) -> Checked<Facts> {
        self.run_script(&format!("{}; sync_changes\n", script(call).trim_end()), CHANGE_TIMEOUT).await
    }

    /// Calls a function with arguments, which appear on no command line.
    pub(super) async fn call(&self, call: &[&str], limit: Duration) -> Checked<Facts> {
        self.run_script(&script(call), limit).await
    }

    async fn run_script(&self, script: &str, limit: Duration) -> Checked<Facts> {
        let output = self.run(r#"sh -s -- "$SSH_CONNECTION""#, script.as_bytes(), limit).await?;
        Ok(Facts::parse(&String::from_utf8_lossy(&output)))
    }

    /// Runs a command as root. It must not contain a single quote.
    async fn run(&self, command: &str, input: &[u8], limit: Duration) -> Checked<Vec<u8>> {
        let command = format!("sh -c 'exec {AS_ROOT}{command}'");
        let mut ssh = self.host.command(&self.options, CONNECT_TIMEOUT, &command);
        process::run(&mut ssh, input, OUTPUT_BYTES_MAX, limit).await
    }

    pub(super) fn failed(&self, what: impl Display, cause: &str) -> CliError {
        CliError::Failed(format!("{}: failed to {what}: {cause}", self.host))
    }
}

/// Returns a shell script that calls one function of `host.sh`.
pub(super) fn script(call: &[&str]) -> String {
    format!("{SCRIPT}\n{} </dev/null\n", quote(call))
}

/// Joins words into a line for a POSIX shell.
pub(super) fn quote(words: &[&str]) -> String {
    words.iter().map(|word| format!("'{}'", word.replace('\'', r"'\''"))).collect::<Vec<_>>().join(" ")
}

/// Logs in to the hosts and gathers their facts, without changing them.
pub(super) async fn inspect(hosts: &[SshHost], interface: &str) -> (Vec<Session>, Vec<Checked<Facts>>) {
    // On a terminal, ssh can ask about a host key or for a password, so logins must not overlap.
    let width = if std::io::stdin().is_terminal() { 1 } else { PARALLEL_HOSTS_MAX };
    let mut opened = Vec::new();
    for group in hosts.chunks(width) {
        for host in group {
            print_status!("{host}: check the host");
        }
        opened.extend(join_all(group.iter().map(|host| Session::open(host, interface))).await);
    }
    opened.into_iter().unzip()
}

/// Returns the plans of all hosts, or an error that lists each host with a problem.
pub(super) fn accept<T>(sessions: &[Session], plans: Vec<Checked<T>>) -> Outcome<Vec<T>> {
    let (mut accepted, mut problems) = (Vec::new(), Vec::new());
    for (session, plan) in sessions.iter().zip(plans) {
        match plan {
            Ok(plan) => accepted.push(plan),
            Err(problem) => problems.push(format!("  {}: {problem}", session.host)),
        }
    }
    if problems.is_empty() {
        return Ok(accepted);
    }
    let count = counted(problems.len(), "host");
    Err(CliError::Failed(format!(
        "{count} failed the checks, so no host was changed:\n{}",
        problems.join("\n")
    )))
}

/// Repeats a check until it succeeds or times out, and prints each new reason for waiting.
pub(crate) async fn wait<T>(check: impl AsyncFn() -> Checked<T>) -> Checked<T> {
    wait_for(WAIT_TIMEOUT, check).await
}

/// Like [`wait`], with another timeout.
pub(super) async fn wait_for<T>(limit: Duration, check: impl AsyncFn() -> Checked<T>) -> Checked<T> {
    let (deadline, mut printed) = (Instant::now() + limit, String::new());
    let mut backoff = POLL;
    loop {
        match check().await {
            Err(reason) if Instant::now() < deadline => {
                if reason != printed {
                    print_status!("Waiting: {reason}");
                    printed = reason;
                }
            }
            done => return done.map_err(|reason| format!("after {} s, {reason}", limit.as_secs())),
        }
        sleep(backoff.next_delay()).await;
    }
}

/// Adds the remedy for a failure that occurs after the first change.
pub(super) fn resumable(error: impl Display) -> CliError {
    CliError::Failed(format!(
        "{error}\nFix the cause and repeat the command, which continues where it stopped."
    ))
}

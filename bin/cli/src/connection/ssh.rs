//! Reaches a node's socket through the system's `ssh`, which runs `shoal dial-stdio` on the host.

use std::io;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, Join};
use tokio::process::{ChildStdin, ChildStdout, Command};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::half_close::DropOnShutdown;
use crate::host::{SYSTEM_SOCKET, SshHost};
use crate::platform::ssh_control_directory;

/// Number of bytes at the end of ssh's error output that are kept.
const STDERR_BYTES_MAX: usize = 2048;
/// How long ssh may take to exit after its connection has failed, or to print its configuration.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Options that detect a lost host, and that disable settings meant for interactive sessions.
/// A forwarded agent would let a compromised worker log in to the managers.
const OPTIONS: [&str; 6] = [
    "ServerAliveInterval=5",
    "ServerAliveCountMax=3",
    "ClearAllForwardings=yes",
    "RemoteCommand=none",
    "ForwardAgent=no",
    "ForwardX11=no",
];
/// The prefix with which a POSIX shell runs a program as root.
pub(crate) const AS_ROOT: &str = "$(test $(id -u) = 0 || echo sudo -n) ";

impl SshHost {
    /// Returns ssh's arguments up to and including the host.
    fn destination(&self) -> Vec<String> {
        let user = self.user.iter().flat_map(|user| ["-l".to_owned(), user.clone()]);
        let port = self.port.iter().flat_map(|port| ["-p".to_owned(), port.to_string()]);
        user.chain(port).chain(["--".to_owned(), self.host.clone()]).collect()
    }

    /// Returns the command for the user's login shell, which need not be a POSIX shell. Hosts without
    /// a current `shoal` use the Docker CLI.
    fn remote_command(&self) -> String {
        let argument = self.socket.as_deref().unwrap_or_default();
        let socket = self.socket.as_deref().unwrap_or(SYSTEM_SOCKET);
        let prefix = if self.as_root { AS_ROOT } else { "" };
        format!(
            "sh -c 'shoal dial-stdio --help >/dev/null 2>&1 && exec {prefix}shoal dial-stdio {argument}; \
             command -v docker >/dev/null && exec docker --host unix://{socket} system dial-stdio; \
             echo neither shoal nor docker is in the PATH of the remote user >&2; exit 127'"
        )
    }

    /// Returns the options with which all sessions of this process share one login. There are none
    /// if the user's configuration already shares connections.
    pub(crate) async fn sharing_options(&self) -> Vec<String> {
        let mut query = Command::new("ssh");
        query.arg("-G").args(self.destination()).stdin(Stdio::null()).kill_on_drop(true);
        let output = timeout(EXIT_TIMEOUT, query.output()).await.ok().and_then(Result::ok);
        let is_configured = output.is_some_and(|output| {
            let settings = String::from_utf8_lossy(&output.stdout);
            settings.lines().any(|line| line.strip_prefix("controlpath ").is_some_and(|path| path != "none"))
        });
        let Some(dir) = ssh_control_directory().filter(|_| !is_configured) else { return Vec::new() };
        // The master process removes its socket and exits soon after the last session has ended.
        let path = format!("ControlPath={dir}/{:016x}", rand::random::<u64>());
        vec!["ControlMaster=auto".to_owned(), path, "ControlPersist=5".to_owned()]
    }

    /// Makes later sessions log in again, if the user's configuration shares a login among them.
    pub(crate) async fn stop_sharing(&self) {
        let mut stop = Command::new("ssh");
        stop.args(["-O", "stop"]).args(self.destination()).stdin(Stdio::null()).kill_on_drop(true);
        let _ = timeout(EXIT_TIMEOUT, stop.output()).await;
    }

    /// Returns the ssh command that runs `remote` in the user's login shell.
    pub(crate) fn command(
        &self,
        sharing_options: &[String],
        connect_timeout: Duration,
        remote: &str,
    ) -> Command {
        let connect_timeout = format!("ConnectTimeout={}", connect_timeout.as_secs());
        let options = sharing_options.iter().chain([&connect_timeout]).map(String::as_str).chain(OPTIONS);
        let mut ssh = Command::new("ssh");
        ssh.arg("-T").args(options.flat_map(|option| ["-o", option])).args(self.destination()).arg(remote);
        ssh
    }

    /// Starts ssh. It prompts for passwords and host keys on the terminal, not on these streams.
    pub(super) fn spawn(
        &self,
        sharing_options: &[String],
        connect_timeout: Duration,
    ) -> io::Result<(Join<ChildStdout, DropOnShutdown<ChildStdin>>, Process)> {
        let mut child = self
            .command(sharing_options, connect_timeout, &self.remote_command())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let (Some(input), Some(output), Some(mut pipe)) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take())
        else {
            return Err(io::Error::other("its output is not available"));
        };
        let stderr = Arc::new(Mutex::new(Vec::new()));
        let tail = Arc::clone(&stderr);
        let task = tokio::spawn(async move {
            let mut chunk = [0; 512];
            while let Ok(length @ 1..) = pipe.read(&mut chunk).await {
                let mut tail = tail.lock();
                tail.extend_from_slice(&chunk[..length]);
                let excess = tail.len().saturating_sub(STDERR_BYTES_MAX);
                tail.drain(..excess);
            }
            let _ = child.wait().await;
        });
        // A pipe ignores a shutdown, with which `exec` signals the end of input.
        Ok((tokio::io::join(output, DropOnShutdown::new(input)), Process { task, stderr }))
    }
}

/// A running ssh. It exits when its streams are closed, or at the latest with this process.
pub(super) struct Process {
    task: JoinHandle<()>,
    stderr: Arc<Mutex<Vec<u8>>>,
}

impl Process {
    /// Ends ssh and returns its error output, if there is any.
    pub(super) async fn stop(mut self) -> Option<String> {
        let _ = timeout(EXIT_TIMEOUT, &mut self.task).await;
        self.task.abort();
        let text = String::from_utf8_lossy(&self.stderr.lock()).trim().to_owned();
        (!text.is_empty()).then_some(text)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn host_follows_the_end_of_options() {
        let host = SshHost::parse("me@corp@[::1]:2222/run/a.sock").unwrap();
        assert_eq!(host.destination(), ["-l", "me@corp", "-p", "2222", "--", "::1"]);
    }

    #[test]
    fn options_and_shell_syntax_are_rejected() {
        let hostile = ["-oProxyCommand=x", "-F@host", "`id`", "$(id)@host", "a b", "me:password@host"];
        for text in hostile.into_iter().chain(["host/a';id;'", "host/a b", "host/$x", "", "@host", "host:0"])
        {
            assert_eq!(SshHost::parse(text), None, "{text}");
        }
    }

    /// Runs the remote command on a host that has only `programs`, which print their arguments.
    fn run_remote_command(address: &str, programs: &[&str]) -> String {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/bin/sh", dir.path().join("sh")).unwrap();
        for name in programs {
            let path = dir.path().join(name);
            std::fs::write(&path, format!("#!/bin/sh\necho {name} \"$@\"\n")).unwrap();
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o700)).unwrap();
        }
        let command = SshHost::parse(address).unwrap().remote_command();
        let output =
            std::process::Command::new("/bin/sh").args(["-c", &command]).env("PATH", dir.path()).output();
        let output = output.unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    #[test]
    fn remote_command_prefers_shoal_and_never_reaches_the_engine() {
        assert_eq!(run_remote_command("h", &["shoal", "docker"]), "shoal dial-stdio\n");
        assert_eq!(run_remote_command("h/a.sock", &["shoal"]), "shoal dial-stdio /a.sock\n");
        assert_eq!(
            run_remote_command("h", &["docker"]),
            "docker --host unix:///run/shoal/shoal.sock system dial-stdio\n"
        );
        assert!(run_remote_command("h", &[]).starts_with("neither shoal nor docker"));
    }
}

//! Selects the engine that builds images. Docker's current context is often the cluster, which must
//! not build unless the user asks for it.

use std::ffi::OsString;
use std::io;
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use shoal_api_types::v1::operations::Whoami;
use shoal_api_types::{Node, SystemVersion};
use tempfile::TempDir;
use tokio::process::Command;

use crate::client::Client;
use crate::connection::tls::TlsFiles;
use crate::error::{CliError, Outcome};
use crate::host::{Host, SshHost, split_port};
use crate::objects::{decode, find_node};
use crate::output::text;

const QUERY_TIMEOUT: Duration = Duration::from_secs(20);
/// The variables with which Docker selects an engine.
const VARIABLES: [&str; 5] =
    ["DOCKER_HOST", "DOCKER_CONTEXT", "DOCKER_TLS", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH"];
/// The only variables that the build of an untrusted project inherits.
const CONFINED_VARIABLES: [&str; 4] = ["PATH", "HOME", "TMPDIR", "DOCKER_CONFIG"];
const DEFAULT_CONTEXT: &str = "default";
const IS_CLUSTER: &str = "Docker is connected to a cluster";

/// An engine that the local `docker` program can reach.
#[derive(Default)]
pub(super) struct LocalEngine {
    /// The values of [`VARIABLES`]. If there are none, the user's own apply.
    variables: Vec<(&'static str, OsString)>,
    context: String,
    /// Deletes the files in `DOCKER_CERT_PATH` when it is dropped.
    certificates: Option<TempDir>,
    is_confined: bool,
}

impl LocalEngine {
    /// Returns Docker's current engine or, if that is a cluster or is down, one on this machine.
    pub(super) async fn find() -> Outcome<Self> {
        let cause = match Self::default().unless_cluster().await {
            Ok(engine) => return Ok(engine),
            Err(cause) => cause,
        };

        let engine = Self::in_local_context().await.ok().flatten();
        engine.ok_or_else(|| {
            CliError::Failed(format!("failed to find a Docker engine on this machine: {cause}"))
        })
    }

    /// Returns the engine at Docker's default socket, which a source has on its build node.
    pub(super) fn confined() -> Self {
        Self { is_confined: true, ..Self::default() }
    }

    /// Like [`Self::find`], but returns `None` if no engine runs, and fails if that is uncertain.
    pub(super) async fn running() -> Result<Option<Self>, String> {
        match Self::default().unless_cluster().await {
            Err(cause) if is_absent(&cause) => Self::in_local_context().await,
            engine => engine.map(Some),
        }
    }

    async fn in_local_context() -> Result<Option<Self>, String> {
        let list = ["context", "ls", "--format", "{{.Name}} {{.DockerEndpoint}}"];
        let contexts = match Self::in_context(DEFAULT_CONTEXT).query(&list).await {
            Err(cause) if is_absent(&cause) => return Ok(None),
            contexts => contexts?,
        };

        let mut result = Ok(None);
        for name in local_contexts(&contexts) {
            match Self::in_context(name).unless_cluster().await {
                Ok(engine) => return Ok(Some(engine)),
                Err(cause) if is_absent(&cause) => {}
                Err(cause) => result = Err(cause),
            }
        }
        result
    }

    /// Returns the engine of a node, which is reached in the same way as the cluster.
    pub(super) async fn of_node(client: &Client, name: &str) -> Outcome<Self> {
        if client.call(Whoami {}).await?.role != "administrator" {
            return Err(CliError::failed(
                "--build-node needs an administrator: build with a local engine instead",
            ));
        }
        let node = find_node(client, name).await?;
        let is_connected = find_node(client, "self").await?.id() == node.id();
        let host = docker_host(&client.host(), &node, is_connected).ok_or_else(|| {
            CliError::Usage(format!(
                "invalid build node {name:?}: expected one that this connection reaches, such as `self`"
            ))
        })?;

        let mut engine = Self { variables: vec![("DOCKER_HOST", host.into())], ..Self::default() };
        if matches!(client.host(), Host::Tls(_)) {
            let files = client.tls_files().filter(|files| files.key.is_some()).ok_or_else(|| {
                CliError::failed(
                    "--build-node needs a client certificate or SSH, because Docker cannot use a token",
                )
            })?;
            engine.add_certificates(files).map_err(|error| {
                CliError::Failed(format!("failed to pass the certificates to Docker: {error}"))
            })?;
        }
        Ok(engine)
    }

    /// Returns the name of the engine's own builder, which Buildx takes from the context.
    pub(super) fn builder(&self) -> &str {
        if self.context.is_empty() { DEFAULT_CONTEXT } else { &self.context }
    }

    /// Returns a `docker` command that uses this engine.
    pub(super) fn docker(&self) -> Command {
        let mut command = Command::new("docker");
        if self.is_confined {
            let kept = CONFINED_VARIABLES.iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
            command.env_clear().envs(kept);
            // Buildx runs Git in the context, which can be a committed repository whose configuration
            // names any program.
            command.env("BUILDX_GIT_INFO", "false").env("GIT_DIR", "/dev/null");
        } else if !self.variables.is_empty() {
            for name in VARIABLES {
                command.env_remove(name);
            }
        }

        command.envs(self.variables.iter().cloned()).stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Runs a short `docker` command, and returns its output or its error message.
    pub(super) async fn query(&self, args: &[&str]) -> Result<String, String> {
        let output = tokio::time::timeout(QUERY_TIMEOUT, self.docker().args(args).output()).await;
        let output = output
            .map_err(|_| "Docker does not respond")?
            .map_err(|error| format!("failed to run docker: {error}"))?;

        let decoded = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() { Ok(decoded(&output.stdout)) } else { Err(decoded(&output.stderr)) }
    }

    fn in_context(name: &str) -> Self {
        Self { variables: vec![("DOCKER_CONTEXT", name.into())], ..Self::default() }
    }

    async fn unless_cluster(self) -> Result<Self, String> {
        let version = self.query(&["version", "--format", "{{json .}}"]).await?;
        let version: Value = serde_json::from_str(&version).map_err(|error| error.to_string())?;

        if decode::<SystemVersion>(&version["Server"]).map_err(|error| error.to_string())?.is_shoal() {
            return Err(IS_CLUSTER.to_owned());
        }
        Ok(Self { context: text(&version, "/Client/Context").to_owned(), ..self })
    }

    fn add_certificates(&mut self, files: &TlsFiles) -> io::Result<()> {
        let directory = self.certificates.insert(tempfile::tempdir()?).path();
        files.write(directory)?;

        self.variables.extend([("DOCKER_TLS_VERIFY", "1".into()), ("DOCKER_CERT_PATH", directory.into())]);
        Ok(())
    }
}

/// Returns whether an error means that there is no engine, or that it is stopped. Docker has the
/// same exit code for all errors.
fn is_absent(cause: &str) -> bool {
    let signs = [
        "is the docker daemon running",
        "connection refused",
        "no such file or directory",
        "cannot find the file",
        "program not found",
    ];
    cause == IS_CLUSTER || signs.iter().any(|sign| cause.to_lowercase().contains(sign))
}

/// Returns the contexts that are on this machine, from lines with a name and an address.
fn local_contexts(list: &str) -> Vec<&str> {
    let is_local = |address: &str| address.starts_with("unix://") || address.starts_with("npipe://");
    list.lines()
        .filter_map(|line| line.split_once(' '))
        .filter(|(_, address)| is_local(address))
        .map(|(name, _)| name)
        .collect()
}

/// Returns the `DOCKER_HOST` of a node. `is_connected` is true if `host` is that node.
fn docker_host(host: &Host, node: &Node, is_connected: bool) -> Option<String> {
    let address = node.addr().parse::<std::net::IpAddr>().ok();

    match host {
        Host::Ssh(ssh) => {
            let host = if is_connected { ssh.host.clone() } else { address?.to_string() };
            Some(Host::Ssh(SshHost { host, socket: None, ..ssh.clone() }).to_string())
        }
        Host::Unix(_) if is_connected => Some(host.to_string()),
        Host::Tls(authority) | Host::Plain(authority) if is_connected => Some(format!("tcp://{authority}")),
        Host::Tls(authority) if node.is_manager() => {
            Some(format!("tcp://{}", std::net::SocketAddr::new(address?, split_port(authority)?.1?)))
        }
        Host::Unix(_) | Host::Tls(_) | Host::Plain(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::objects::fixture;

    #[test]
    fn git_finds_no_repository_in_a_confined_build() {
        let context = tempfile::tempdir().unwrap();
        let git = |arguments: [&str; 2], engine: &LocalEngine| {
            let docker = engine.docker();
            let variables = docker.as_std().get_envs().filter_map(|(name, value)| Some((name, value?)));
            let mut git = std::process::Command::new("git");
            git.args(arguments).envs(variables).current_dir(context.path()).output().unwrap().status.success()
        };

        assert!(git(["init", "--bare"], &LocalEngine::default()));
        assert!(!git(["rev-parse", "--git-dir"], &LocalEngine::confined()));
    }

    #[test]
    fn slow_or_forbidden_engine_is_not_absent() {
        assert!(is_absent("failed to run docker: No such file or directory (os error 2)"));
        assert!(is_absent("Cannot connect to the Docker daemon. Is the docker daemon running?"));
        assert!(!is_absent("Docker does not respond"));
        assert!(!is_absent("dial unix /var/run/docker.sock: connect: permission denied"));
    }

    #[test]
    fn remote_contexts_are_no_fallback() {
        let list = "desktop npipe:////./pipe/a\nprod ssh://h1\nshoal tcp://h1:2376\ncolima unix:///a b.sock";

        assert_eq!(local_contexts(list), ["desktop", "colima"]);
    }

    #[test]
    fn build_node_is_never_replaced_by_the_connected_one() {
        let other = |host: &str, role: &str| {
            let node = fixture(json!({"Spec": {"Role": role}, "Status": {"Addr": "10.0.0.2"}}));
            docker_host(&host.parse().unwrap(), &node, false)
        };

        assert_eq!(other("ssh://eva@h1/run/a.sock", "worker").unwrap(), "ssh://eva@10.0.0.2");
        assert_eq!(other("tcp://h1:2376", "manager").unwrap(), "tcp://10.0.0.2:2376");
        assert_eq!([other("tcp://h1:2376", "worker"), other("unix:///a.sock", "manager")], [None, None]);
    }
}

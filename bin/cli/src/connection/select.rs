//! Selects the hosts and the credentials. The first of these settings that is present applies:
//!
//! 1. `--host` or `--context`
//! 2. `SHOAL_HOST`, then `SHOAL_CONTEXT`
//! 3. `DOCKER_HOST`, `DOCKER_CONTEXT`, then Docker's current context, unless it is a plain engine
//! 4. the local node

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use shoal_api_types::SystemVersion;

use super::Connection;
use super::args::ConnectionArgs;
use super::context::DockerContext;
use super::endpoint::get;
use super::tls::{Credentials, Pem, TlsFiles, read_limited};
use crate::error::{CliError, Outcome};
use crate::host::{Host, HostList, with_default_port};
use crate::output::text;
use crate::platform::HOME_VARIABLE;

/// The name of the context that stands for the local node.
const DEFAULT_CONTEXT: &str = "default";
/// Timeout for finding out whether Docker's settings refer to a Shoal node.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(2);

/// The nodes on which a command may run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Any of the selected managers.
    Cluster,
    /// Only the first selected host, because the command concerns the node that receives it.
    Node,
    /// Like `Node`, for a command that must not reach whichever manager a context lists first.
    NamedNode,
    /// Like `Cluster`, but Docker's settings are ignored, because the command also uses an engine.
    WithoutDocker,
}

impl Scope {
    fn is_one_node(self) -> bool {
        matches!(self, Self::Node | Self::NamedNode)
    }
}

/// Returns the value of an environment variable, unless it is empty.
pub(super) type Environment<'a> = &'a (dyn Fn(&str) -> Option<String> + Sync);

fn process_environment(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the connection that the flags and the environment select.
pub(crate) async fn connect(args: &ConnectionArgs, scope: Scope) -> Outcome<Connection> {
    #[cfg(unix)]
    let socket = super::local::default_socket();
    #[cfg(not(unix))]
    let socket = crate::host::SYSTEM_SOCKET.into();

    Selector { args, scope, env: &process_environment }.connect(Host::Unix(socket)).await
}

/// Returns the directory with Docker's `config.json` and contexts.
pub(crate) fn docker_config_dir() -> Option<PathBuf> {
    config_dir(&process_environment)
}

fn config_dir(env: Environment<'_>) -> Option<PathBuf> {
    env("DOCKER_CONFIG").map(PathBuf::from).or_else(|| Some(Path::new(&env(HOME_VARIABLE)?).join(".docker")))
}

pub(super) struct Selector<'a> {
    pub(super) args: &'a ConnectionArgs,
    pub(super) scope: Scope,
    pub(super) env: Environment<'a>,
}

impl Selector<'_> {
    /// `local` is the host to use if nothing else is selected.
    pub(super) async fn connect(&self, local: Host) -> Outcome<Connection> {
        let selected = match (&self.args.host, &self.args.context) {
            (Some(_), Some(_)) => {
                return Err(CliError::Usage("--host and --context are mutually exclusive".into()));
            }
            (Some(hosts), None) => Some(self.for_hosts(hosts.clone())?),
            (None, Some(name)) => self.for_context(name)?,
            (None, None) => match ((self.env)("SHOAL_HOST"), (self.env)("SHOAL_CONTEXT")) {
                (Some(hosts), _) => {
                    let hosts = hosts.parse().map_err(|why| CliError::Usage(format!("SHOAL_HOST: {why}")))?;
                    Some(self.for_hosts(hosts)?)
                }
                (None, Some(name)) => self.for_context(&name)?,
                (None, None) if self.scope == Scope::WithoutDocker => None,
                (None, None) => self.like_docker(&local).await?,
            },
        };
        Ok(selected.unwrap_or_else(|| Connection::new(local, Vec::new(), None)))
    }

    /// Follows Docker's settings. Returns `None` if they select nothing, or only an engine.
    async fn like_docker(&self, local: &Host) -> Outcome<Option<Connection>> {
        let (source, selected) = if let Some(host) = (self.env)("DOCKER_HOST") {
            ("DOCKER_HOST".to_owned(), self.for_docker_host(&host).map(Some))
        } else if let Some(name) = (self.env)("DOCKER_CONTEXT").or_else(|| self.current_context()) {
            (format!("the Docker context {name}"), self.for_context(&name))
        } else {
            return Ok(None);
        };
        let hint = format!("The host is selected by {source}. For the local node, use --context default.");
        let selected = selected.map_err(|error| CliError::Usage(format!("{error}\n{hint}")))?;
        let Some(connection) = selected else { return Ok(None) };
        let has_local_node = matches!(local, Host::Unix(path) if path.exists());
        let is_used = match connection.host() {
            Host::Unix(path) if path.ends_with("shoal.sock") => true,
            // The cluster endpoint is meant for Docker clients.
            Host::Unix(path) if path.ends_with("cluster.sock") => false,
            Host::Unix(_) => is_node(&connection).await == Some(true),
            // An unreachable host is an error: the command must not run on another cluster instead.
            Host::Tls(_) | Host::Plain(_) if has_local_node && is_node(&connection).await == Some(false) => {
                print_status!("warning: using the local node, because {source} is not a Shoal node");
                false
            }
            Host::Tls(_) | Host::Plain(_) | Host::Ssh(_) => true,
        };
        Ok(is_used.then(|| connection.with_hint(hint)))
    }

    /// Returns the name that `docker context use` has stored.
    fn current_context(&self) -> Option<String> {
        let path = config_dir(self.env)?.join("config.json");
        match read_limited(&path).and_then(|json| Ok(serde_json::from_slice(&json)?)) {
            Ok(config) => Some(text(&config, "/currentContext").to_owned()).filter(|name| !name.is_empty()),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => None,
            Err(error) => {
                print_status!("warning: failed to read {}: {error}", path.display());
                None
            }
        }
    }

    fn for_hosts(&self, hosts: HostList) -> Outcome<Connection> {
        let dir = (self.env)("DOCKER_CERT_PATH").filter(|_| hosts.has_tls() && self.args.tls_ca.is_none());
        let files = dir.map(|dir| TlsFiles::in_directory(dir.as_ref())).transpose()?;
        self.build(hosts, files.unwrap_or_default())
    }

    /// Returns `None` for the default context, and for a named pipe, which cannot be a node.
    fn for_context(&self, name: &str) -> Outcome<Option<Connection>> {
        if name == DEFAULT_CONTEXT {
            return Ok(None);
        }
        let (DockerContext { hosts, tls }, file) =
            DockerContext::open(name, config_dir(self.env).as_deref())?;
        // Docker Desktop selects its own engine this way on Windows.
        if hosts.iter().any(|host| host.starts_with("npipe://")) {
            return Ok(None);
        }

        if self.scope == Scope::NamedNode && hosts.len() > 1 {
            return Err(CliError::Usage(format!(
                "invalid context {name:?}: expected one node, but it lists several managers; run the command \
                 on the node, or select it with --host"
            )));
        }

        let has_tls = tls.ca.is_some() || tls.cert.is_some();
        let mut connection = self.build(self.parse_docker_hosts(&hosts, has_tls)?, tls)?;
        connection.context = file.filter(|_| !self.scope.is_one_node());
        Ok(Some(connection))
    }

    fn for_docker_host(&self, host: &str) -> Outcome<Connection> {
        let variables = ["DOCKER_TLS_VERIFY", "DOCKER_TLS", "DOCKER_CERT_PATH"];
        let has_tls = variables.into_iter().any(|name| (self.env)(name).is_some());
        let hosts = self.parse_docker_hosts(&[host.to_owned()], has_tls)?;
        let dir = (self.env)("DOCKER_CERT_PATH").map(PathBuf::from).or_else(|| config_dir(self.env));
        let files = dir.filter(|_| hosts.has_tls()).map(|dir| TlsFiles::in_directory(&dir)).transpose()?;
        self.build(hosts, files.unwrap_or_default())
    }

    /// Parses Docker's syntax, in which the scheme and the port are optional, and `tcp://` means TLS
    /// only if TLS is configured.
    fn parse_docker_hosts(&self, hosts: &[String], has_tls: bool) -> Outcome<HostList> {
        let has_tls = has_tls || self.args.tls_ca.is_some() || (self.env)("SHOAL_TOKEN").is_some();
        let parse = |text: &String| match text.split_once("://").unwrap_or(("tcp", text)) {
            ("tcp", addr) if has_tls => with_default_port(addr, 2376).map(Host::Tls),
            ("tcp", addr) => with_default_port(addr, 2375).map(Host::Plain),
            _ => text.parse(),
        };
        HostList::collect(hosts.iter().map(parse)).map_err(CliError::Usage)
    }

    /// Builds the connection. The `--tls-*` flags and `SHOAL_TOKEN` take precedence over `files`.
    fn build(&self, mut hosts: HostList, mut files: TlsFiles) -> Outcome<Connection> {
        if self.scope.is_one_node() {
            hosts.others.clear();
        }
        if !hosts.has_tls() {
            return Ok(Connection::new(hosts.first, hosts.others, None));
        }
        let token = (self.env)("SHOAL_TOKEN");
        if token.is_some() {
            (files.cert, files.key) = (None, None);
        }
        let flags = [&self.args.tls_ca, &self.args.tls_cert, &self.args.tls_key];
        for (file, flag) in [&mut files.ca, &mut files.cert, &mut files.key].into_iter().zip(flags) {
            if let Some(path) = flag {
                *file = Some(Pem::read(path)?);
            }
        }

        let credentials = Credentials::new(&files, token.as_deref())?;
        let mut connection = Connection::new(hosts.first, hosts.others, Some(&credentials));
        connection.tls_files = Some(Box::new(files));
        Ok(connection)
    }
}

/// Returns whether the host is a Shoal node rather than an engine, or `None` if that is unknown.
async fn is_node(connection: &Connection) -> Option<bool> {
    let response = connection.fetch(get("/version"), IDENTIFY_TIMEOUT).await.ok()?;
    let version: SystemVersion = serde_json::from_slice(response.body()).ok()?;
    response.status().is_success().then(|| version.is_shoal())
}

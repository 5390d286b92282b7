//! Explains why the daemon does not respond, and checks the engine and the disks in its place.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use shoal_api_types::v1::{Diagnosis, Finding, NodeDiagnosis};
use shoal_config::{ConfigError, Engine, NodeConfig};
use shoal_model::host::{Disk, Fault, engine_faults};

use super::{ERROR, TIMEOUT, WARNING};
use crate::args::DoctorArgs;
use crate::client::Client;
use crate::error::{CliError, ClientError};
use crate::host::{Host, SYSTEM_SOCKET};

/// The files that the packaged unit reads.
const SYSTEM_CONFIG: &str = "/etc/shoal/node.toml";
const SYSTEM_ENVIRONMENT: &str = "/etc/default/shoal-node";
const READ_LOG: &str =
    "Read the log (journalctl -u shoal-node), fix the cause, and run `systemctl restart shoal-node`";

/// The fields of the engine's `GET /info` that the checks use.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct EngineDetails {
    server_version: String,
    docker_root_dir: PathBuf,
    swarm: EngineSwarm,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct EngineSwarm {
    local_node_state: String,
}

/// The daemon's systemd unit.
struct Unit {
    /// The output of `systemctl show`, with `LoadState`, `ActiveState` and `SubState`.
    properties: String,
    last_log_line: String,
}

/// Examines this host after the request to the daemon at `host` has failed with `error`.
pub(super) async fn diagnose(host: &Host, error: String, args: &DoctorArgs) -> Diagnosis {
    let is_system = *host == Host::Unix(SYSTEM_SOCKET.into());
    let silent = format!("the daemon at {host} does not respond: {error}");
    let unit = if is_system { unit().await } else { None };
    let mut findings = vec![match unit {
        _ if error.starts_with("Permission denied") => {
            daemon_error(&silent, "Run the command as root or as a member of the docker group")
        }
        Some(unit) => explain_unit(&unit, &silent),
        None => daemon_error(&silent, "Start the daemon, or select another node with --host or SHOAL_HOST"),
    }];

    let file = args.config.clone().or_else(|| is_system.then(|| PathBuf::from(SYSTEM_CONFIG)));
    let environment = if is_system { std::fs::read_to_string(SYSTEM_ENVIRONMENT).ok() } else { None };
    match file.map(|file| load(&file, &environment.unwrap_or_default())) {
        Some(Ok(config)) => findings.extend(check_host(&config).await),
        // Only root can read the packaged file.
        Some(Err(ConfigError::Unreadable { .. })) if args.config.is_none() => {}
        Some(Err(error)) => findings.push(daemon_error(
            &format!("the configuration is invalid: {error}"),
            "Correct the setting, then start the daemon (systemctl restart shoal-node)",
        )),
        None => {}
    }

    let name = match host {
        Host::Unix(_) => nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned(),
        Host::Tls(addr) | Host::Plain(addr) => addr.clone(),
        Host::Ssh(host) => host.to_string(),
    };
    Diagnosis { nodes: vec![NodeDiagnosis { name, findings }] }
}

fn finding(check: &str, status: &str, message: &str, remedy: &str) -> Finding {
    Finding {
        check: check.to_owned(),
        status: status.to_owned(),
        message: shoal_config::redact(message),
        remedy: remedy.to_owned(),
    }
}

fn daemon_error(message: &str, remedy: &str) -> Finding {
    finding("daemon", ERROR, message, remedy)
}

/// Returns the findings for `faults`, or one with `status` and `summary` if there are none.
fn results(check: &str, faults: &[Fault], status: &str, summary: &str) -> Vec<Finding> {
    if faults.is_empty() {
        return vec![finding(check, status, summary, "")];
    }

    let of_fault =
        |it: &Fault| finding(check, if it.is_error { ERROR } else { WARNING }, &it.message, &it.remedy);
    faults.iter().map(of_fault).collect()
}

async fn check_host(config: &NodeConfig) -> Vec<Finding> {
    let engine = match &config.engine {
        Engine::Docker(socket) => Some(engine_details(socket).await),
        Engine::Process => None,
    };
    let mut findings = match &engine {
        None => results("engine", &[], "skipped", "tasks run as plain processes"),
        Some(Err(fault)) => results("engine", std::slice::from_ref(fault), ERROR, ""),
        Some(Ok(details)) => {
            let faults = engine_faults(&details.server_version, &details.swarm.local_node_state);
            results("engine", &faults, "ok", &format!("Docker Engine {}", details.server_version))
        }
    };

    let engine_dir = engine.and_then(Result::ok).map(|details| details.docker_root_dir);
    let disks = shoal_config::disks(&config.data_dir, engine_dir.as_deref());
    let faults: Vec<_> = disks.iter().flat_map(Disk::problems).map(Fault::from).collect();
    let status = if disks.iter().any(|disk| disk.space.is_ok()) { "ok" } else { "skipped" };
    let summary = Vec::from_iter(disks.iter().map(Disk::summary)).join(", ");
    findings.extend(results("disk", &faults, status, &summary));

    findings
}

fn explain_unit(unit: &Unit, silent: &str) -> Finding {
    let property =
        |name| unit.properties.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
    let with_log = |problem: &str| match unit.last_log_line.as_str() {
        "" => daemon_error(problem, READ_LOG),
        line => daemon_error(&format!("{problem}. Its last message was: {line}"), READ_LOG),
    };

    match (property("LoadState="), property("ActiveState="), property("SubState=")) {
        ("not-found", ..) => daemon_error(
            "the service shoal-node is not installed",
            "Install the package, or run `shoal demo up` for a local cluster",
        ),
        ("masked", ..) => daemon_error(
            "the service shoal-node is masked",
            "Run `systemctl unmask shoal-node`, then `systemctl start shoal-node`",
        ),
        (_, "inactive", _) => {
            daemon_error("the service shoal-node is stopped", "Run `systemctl start shoal-node`")
        }
        (_, "failed", _) => with_log("the service shoal-node has failed"),
        (_, _, state) if state.starts_with("auto-restart") => {
            with_log("the service shoal-node keeps exiting")
        }
        _ => with_log(silent),
    }
}

/// Loads the daemon's configuration from `file` and the text of a systemd environment file.
fn load(file: &Path, environment: &str) -> Result<NodeConfig, ConfigError> {
    let variables = environment.lines().filter_map(|line| line.trim().split_once('='));
    let variables: BTreeMap<_, _> = variables
        .filter(|(name, _)| name.starts_with("SHOAL_"))
        .map(|(name, value)| (name.trim().to_owned(), value.trim().trim_matches(['"', '\'']).to_owned()))
        .collect();
    NodeConfig::load(&["node".into(), "--config".into(), file.into()], &variables)
}

async fn engine_details(socket: &Path) -> Result<EngineDetails, Fault> {
    let engine = Client::new(Host::Unix(socket.to_owned())).with_timeout(TIMEOUT);
    engine.get_as("/info").await.map_err(|error| match error {
        CliError::Client(ClientError::Unreachable { why, .. }) => {
            Fault::engine_down(&format!("{}: {why}", socket.display()))
        }
        other => Fault::engine_down(&other.to_string()),
    })
}

/// Returns `None` on a host without systemd.
async fn unit() -> Option<Unit> {
    let properties =
        stdout_of("systemctl", &["show", "shoal-node", "--property=LoadState,ActiveState,SubState"]).await?;
    // This match leaves out systemd's own messages about the unit.
    let log = stdout_of(
        "journalctl",
        &["--quiet", "--lines=1", "--output=cat", "_SYSTEMD_UNIT=shoal-node.service"],
    )
    .await;
    Some(Unit { properties, last_log_line: log.unwrap_or_default() })
}

async fn stdout_of(program: &str, args: &[&str]) -> Option<String> {
    let output = tokio::process::Command::new(program).args(args).kill_on_drop(true).output();
    let output = tokio::time::timeout(TIMEOUT, output).await.ok()?.ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopped_daemon_is_explained_by_its_unit() {
        let explain = |properties: &str| {
            let unit = Unit { properties: properties.into(), last_log_line: "corrupt file".into() };
            let finding = explain_unit(&unit, "");
            assert!(finding.status == ERROR && !finding.remedy.is_empty(), "{finding:?}");
            format!("{}. {}", finding.message, finding.remedy)
        };

        assert!(explain("LoadState=not-found\nActiveState=inactive").contains("not installed"));
        assert!(explain("LoadState=loaded\nActiveState=inactive").contains("systemctl start shoal-node"));

        let looping = explain("LoadState=loaded\nActiveState=activating\nSubState=auto-restart");
        assert!(looping.contains("keeps exiting") && looping.contains("corrupt file"), "{looping}");
    }

    #[test]
    fn environment_file_overrides_the_configuration_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "data-dir = \"/one\"\n").unwrap();
        let config = load(file.path(), "# SHOAL_NAME=x\nSHOAL_DATA_DIR=\"/two\"\n").unwrap();
        assert_eq!((config.data_dir, config.name), (PathBuf::from("/two"), None));
    }
}

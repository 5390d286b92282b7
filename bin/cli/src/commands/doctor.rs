//! The `shoal doctor` command. The daemon runs the checks. If it does not respond, the CLI examines
//! this host itself.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper::Method;
use shoal_agent::doctor::{self, DaemonFacts, EngineDetails, Status, Unit};
use shoal_api_types::v1::operations::Diagnose;
use shoal_api_types::v1::{Diagnosis, Finding, NodeDiagnosis};
use shoal_config::{ConfigError, Engine, NodeConfig};

use crate::args::DoctorArgs;
use crate::client::Client;
use crate::connection::SYSTEM_SOCKET;
use crate::error::{CliError, ClientError, Outcome};
use crate::host::Host;
use crate::output::{self, Format, counted, sanitize};

/// Timeout for the daemon's first response, for the engine's, and for systemd's tools.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The files that the packaged unit reads.
const SYSTEM_CONFIG: &str = "/etc/shoal/node.toml";
const SYSTEM_ENVIRONMENT: &str = "/etc/default/shoal-node";

pub(crate) async fn run(client: &Client, args: &DoctorArgs) -> Outcome {
    let diagnosis =
        match client.clone().with_timeout(TIMEOUT).send(Method::GET, "/_ping", &[], Default::default()).await
        {
            Err(ClientError::Unreachable { why, .. }) => without_daemon(client.host(), why, args).await,
            _ => match client.call(Diagnose { local: args.local }).await {
                Err(CliError::Client(error)) if error.is_not_found() => {
                    return Err(CliError::Failed(format!(
                        "{} has no checks: expected a Shoal node",
                        client.host()
                    )));
                }
                diagnosis => diagnosis?,
            },
        };
    output::print(&if args.format == Format::Json { output::json(&diagnosis) } else { render(&diagnosis) });
    let has_failed =
        count(&diagnosis, Status::Error) > 0 || args.strict && count(&diagnosis, Status::Warning) > 0;
    if has_failed { Err(CliError::Exited(1)) } else { Ok(()) }
}

fn count(diagnosis: &Diagnosis, status: Status) -> usize {
    diagnosis.nodes.iter().flat_map(|node| &node.findings).filter(|it| it.status == status.name()).count()
}

/// Lists every result of the first node, and only the problems of the others.
fn render(diagnosis: &Diagnosis) -> String {
    let mut lines = Vec::new();
    for (index, node) in diagnosis.nodes.iter().enumerate() {
        let is_shown = |finding: &&Finding| index == 0 || !finding.remedy.is_empty() || is_problem(finding);
        let shown: Vec<_> = node.findings.iter().filter(is_shown).collect();
        lines.push(format!(
            "{}:{}",
            sanitize(&node.name),
            if shown.is_empty() { " no problems" } else { "" }
        ));
        for Finding { check, status, message, remedy } in shown {
            lines.push(sanitize(&format!("  {status:<8} {check:<13} {message}")));
            if !remedy.is_empty() {
                lines.push(sanitize(&format!("{:25}Remedy: {remedy}", "")));
            }
        }
    }
    lines.push(format!(
        "\nChecked {}: {}, {}",
        counted(diagnosis.nodes.len(), "node"),
        counted(count(diagnosis, Status::Error), "error"),
        counted(count(diagnosis, Status::Warning), "warning"),
    ));
    lines.join("\n")
}

fn is_problem(finding: &Finding) -> bool {
    [Status::Warning.name(), Status::Error.name()].contains(&finding.status.as_str())
}

async fn without_daemon(host: &Host, error: String, args: &DoctorArgs) -> Diagnosis {
    let is_system = *host == Host::Unix(SYSTEM_SOCKET.into());
    let is_denied = error.starts_with("Permission denied");
    let mut facts = DaemonFacts { address: host.to_string(), error, is_denied, ..DaemonFacts::default() };
    if is_system {
        facts.unit = unit().await;
    }
    let file = args.config.clone().or_else(|| is_system.then(|| PathBuf::from(SYSTEM_CONFIG)));
    let environment = if is_system { std::fs::read_to_string(SYSTEM_ENVIRONMENT).ok() } else { None };
    match file.map(|file| load(&file, &environment.unwrap_or_default())) {
        Some(Ok(config)) => {
            if let Engine::Docker(socket) = &config.engine {
                facts.engine = Some(engine_details(socket).await);
            }
            facts.disks = shoal_config::disks(&config.data_dir, facts.engine.as_ref());
        }
        // Only root can read the packaged file.
        Some(Err(ConfigError::Unreadable { .. })) if args.config.is_none() => {}
        Some(Err(error)) => facts.configuration_error = Some(error.to_string()),
        None => {}
    }
    let finding = |doctor::Finding { check, status, message, remedy }| Finding {
        check,
        status: status.name().to_owned(),
        message: shoal_config::redact(&message),
        remedy,
    };
    let findings = doctor::evaluate_without_daemon(&facts).into_iter().map(finding).collect();
    let name = match host {
        Host::Unix(_) => nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned(),
        Host::Tls(addr) | Host::Plain(addr) => addr.clone(),
        Host::Ssh(host) => host.to_string(),
    };
    Diagnosis { nodes: vec![NodeDiagnosis { name, findings }] }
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

async fn engine_details(socket: &Path) -> Result<EngineDetails, String> {
    let engine = Client::new(Host::Unix(socket.to_owned())).with_timeout(TIMEOUT);
    engine.get_as("/info").await.map_err(|error| match error {
        CliError::Client(ClientError::Unreachable { why, .. }) => format!("{}: {why}", socket.display()),
        other => other.to_string(),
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
    use serde_json::json;

    use super::*;

    #[test]
    fn other_nodes_show_only_their_problems() {
        let ok = json!({"Check": "disk", "Status": "ok", "Message": "half full"});
        let bad = json!({"Check": "clock", "Status": "error", "Message": "late\nh9: no problems", "Remedy": "Wait"});
        let nodes = json!({"Nodes": [
            {"Name": "h1", "Findings": [ok]}, {"Name": "h2", "Findings": [ok]}, {"Name": "h3", "Findings": [ok, bad]},
        ]});
        let expected = [
            "h1:",
            "  ok       disk          half full",
            "h2: no problems",
            "h3:",
            "  error    clock         late h9: no problems",
            "                         Remedy: Wait",
            "",
            "Checked 3 nodes: 1 error, 0 warnings",
        ];
        assert_eq!(render(&serde_json::from_value(nodes).unwrap()), expected.join("\n"));
    }

    #[test]
    fn environment_file_overrides_the_configuration_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "data-dir = \"/one\"\n").unwrap();
        let config = load(file.path(), "# SHOAL_NAME=x\nSHOAL_DATA_DIR=\"/two\"\n").unwrap();
        assert_eq!((config.data_dir, config.name), (PathBuf::from("/two"), None));
    }
}

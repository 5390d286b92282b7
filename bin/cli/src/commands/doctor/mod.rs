//! The `shoal doctor` command. The daemon runs the checks. If it does not respond, the CLI examines
//! this host itself, on Linux.

#[cfg(target_os = "linux")]
mod without_daemon;

use std::time::Duration;

use hyper::Method;
use shoal_api_types::v1::operations::{Diagnose, GetOverview};
use shoal_api_types::v1::{Diagnosis, Finding, NodeDiagnosis, Problem};

use crate::args::DoctorArgs;
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::output::{self, Format, counted, sanitize};

/// Timeout for the daemon's first response, for the engine's, and for systemd's tools.
const TIMEOUT: Duration = Duration::from_secs(10);

// The statuses of findings in the API.
const ERROR: &str = "error";
const WARNING: &str = "warning";

/// Replaces the name of a node if no host was examined.
const WITHOUT_HOSTS: &str = "your stacks";

/// The checks whose errors do not concern the hosts.
const UNRELATED_TO_HOSTS: [&str; 4] = ["host-names", "notifications", "peers", "services"];

pub(crate) async fn run(client: &Client, args: &DoctorArgs) -> Outcome {
    let diagnosis = show(client, args).await?;

    let has_failed = count(&diagnosis, ERROR) > 0 || args.strict && count(&diagnosis, WARNING) > 0;
    if has_failed { Err(CliError::Exited(1)) } else { Ok(()) }
}

/// Like [`run`], but neither a broken service nor a node that is `down` fails the command that has
/// just `added` hosts.
pub(crate) async fn check_hosts(client: &Client, added: &[&str], down: &[&str]) -> Outcome {
    let args = DoctorArgs { local: false, strict: false, config: None, format: Format::Table };
    let diagnosis = show(client, &args).await?;

    let has_failed = diagnosis.nodes.iter().any(|node| {
        node.findings.iter().any(|it| it.status == ERROR && concerns_hosts(&node.name, it, added, down))
    });
    if has_failed { Err(CliError::Exited(1)) } else { Ok(()) }
}

fn concerns_hosts(node: &str, finding: &Finding, added: &[&str], down: &[&str]) -> bool {
    let mentions = |names: &[&str]| finding.message.split([' ', ':', ',']).any(|word| names.contains(&word));
    let is_about_added = added.contains(&node) || mentions(added);
    let is_about_down = finding.check == "cluster" || mentions(down);

    !UNRELATED_TO_HOSTS.contains(&finding.check.as_str())
        && (down.is_empty() || is_about_added && !is_about_down)
}

/// Runs the checks, and prints their results.
async fn show(client: &Client, args: &DoctorArgs) -> Result<Diagnosis, CliError> {
    let diagnosis =
        match client.clone().with_timeout(TIMEOUT).send(Method::GET, "/_ping", &[], Default::default()).await
        {
            #[cfg(target_os = "linux")]
            Err(crate::error::ClientError::Unreachable { why, .. }) => {
                without_daemon::diagnose(&client.host(), why, args).await
            }
            Err(error) if error.is_unreachable() => return Err(error.into()),
            _ => match client.call(Diagnose { local: args.local }).await {
                Err(CliError::Client(error)) if error.is_not_found() => {
                    return Err(CliError::Failed(format!(
                        "{} has no checks: expected a Shoal node",
                        client.host()
                    )));
                }
                Err(error) if error.is_forbidden() && !args.local => visible_problems(client).await?,
                diagnosis => diagnosis?,
            },
        };

    output::print(&if args.format == Format::Json { output::json(&diagnosis) } else { render(&diagnosis) });
    Ok(diagnosis)
}

/// Lists the problems that a user sees who may not examine the hosts.
async fn visible_problems(client: &Client) -> Outcome<Diagnosis> {
    let overview = client.call(GetOverview {}).await?;
    print_status!("Only an administrator can check the hosts.");

    let finding = |problem: Problem| Finding {
        check: problem.kind,
        status: match problem.severity.as_str() {
            "critical" => ERROR,
            "warning" => WARNING,
            _ => "notice",
        }
        .to_owned(),
        message: format!("{} {}", problem.name, problem.message).trim().to_owned(),
        remedy: problem.remedy,
    };

    let findings = overview.problems.into_iter().map(finding).collect();
    Ok(Diagnosis { nodes: vec![NodeDiagnosis { name: WITHOUT_HOSTS.to_owned(), findings }] })
}

fn count(diagnosis: &Diagnosis, status: &str) -> usize {
    diagnosis.nodes.iter().flat_map(|node| &node.findings).filter(|it| it.status == status).count()
}

/// Renders the output of `shoal doctor`. It lists every result of the first node, and only the
/// problems of the others.
pub fn render(diagnosis: &Diagnosis) -> String {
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
        match &diagnosis.nodes[..] {
            [only] if only.name == WITHOUT_HOSTS => only.name.clone(),
            nodes => counted(nodes.len(), "node"),
        },
        counted(count(diagnosis, ERROR), "error"),
        counted(count(diagnosis, WARNING), "warning"),
    ));
    lines.join("\n")
}

fn is_problem(finding: &Finding) -> bool {
    [WARNING, ERROR].contains(&finding.status.as_str())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn dead_node_does_not_count_against_an_added_host() {
        let concerns = |node: &str, peer: &str| {
            let finding = json!({"Check": "connectivity", "Message": format!("cannot reach {peer} (x)")});
            concerns_hosts(node, &serde_json::from_value(finding).unwrap(), &["h4"], &["h2"])
        };

        assert!(!concerns("h1", "h2") && !concerns("h4", "h2"));
        assert!(concerns("h1", "h4") && concerns("h4", "h20"));
    }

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
}

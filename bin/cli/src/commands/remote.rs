//! The `shoal remote` commands.

use std::time::Duration;

use futures_util::future::join_all;
use shoal_api_types::v1::operations::{DisableRemote, EnableRemote, InspectRemote};
use shoal_api_types::v1::{EnableRemoteRequest, RemoteAccess};
use tokio::time::{Instant, sleep};

use crate::args::{RemoteCommand, RemoteEnable};
use crate::client::Client;
use crate::connection::handshake;
use crate::connection::tls::{Credentials, Pem, TlsFiles};
use crate::error::{CliError, Outcome};
use crate::output::{self, Format};

pub(super) const DISABLED: &str = "remote access is disabled: run `shoal remote enable`";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long `enable` waits for the managers to apply the settings, and how often it checks.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The result of connecting to one port of a manager.
struct Check {
    addr: String,
    purpose: &'static str,
    problem: Option<String>,
}

pub(crate) async fn run(client: &Client, subcommand: RemoteCommand) -> Outcome {
    match subcommand {
        RemoteCommand::Enable(flags) => return enable(client, flags).await,
        RemoteCommand::Disable => {
            client.call(DisableRemote {}).await?;
            output::print("Remote access is disabled. The users and the CA were kept.");
        }
        RemoteCommand::Status { format: Format::Json } => {
            output::print(&output::json(&client.call_json(InspectRemote {}).await?));
        }
        RemoteCommand::Status { format: Format::Table } => match client.call(InspectRemote {}).await? {
            RemoteAccess { enabled: false, .. } => output::print("Remote access is disabled."),
            remote => output::print(&describe(&remote, &check(&remote, Duration::ZERO).await?)?),
        },
        RemoteCommand::Ca => match client.call(InspectRemote {}).await?.ca_certificate.as_str() {
            "" => return Err(CliError::failed(DISABLED)),
            certificate => output::print(certificate),
        },
    }
    Ok(())
}

async fn enable(client: &Client, flags: RemoteEnable) -> Outcome {
    let RemoteEnable { port, cluster_port, name, rotate_ca } = flags;
    let names = (!name.is_empty()).then(|| name.into_iter().filter(|name| !name.is_empty()).collect());
    let request = EnableRemoteRequest { port, cluster_port, names, rotate_ca: Some(rotate_ca) };
    let remote = client.call(EnableRemote { request }).await?;
    let checks = check(&remote, START_TIMEOUT).await?;
    output::print(&describe(&remote, &checks)?);
    if rotate_ca {
        print_status!("\nClients now need the new CA certificate, which `shoal remote ca` prints.");
    } else {
        print_status!("\nTo create credentials, run `shoal user create NAME --role ROLE`.");
    }
    let failed: Vec<&str> = checks.iter().filter(|it| it.problem.is_some()).map(|it| &*it.addr).collect();
    if failed.is_empty() {
        return Ok(());
    }
    Err(CliError::NotConverged(format!(
        "the settings were saved, but this machine failed to connect to {}: check that those managers \
         are running, that the port is free, and that no firewall blocks it",
        failed.join(", ")
    )))
}

pub(super) fn ca(remote: &RemoteAccess) -> Pem {
    Pem { origin: "the cluster's CA certificate".into(), data: remote.ca_certificate.clone().into() }
}

/// Verifies the certificate on each port of each manager. Failures are retried for `retry_for`.
async fn check(remote: &RemoteAccess, retry_for: Duration) -> Outcome<Vec<Check>> {
    let credentials = &Credentials::new(&TlsFiles { ca: Some(ca(remote)), ..TlsFiles::default() }, None)?;
    let deadline = Instant::now() + retry_for;
    let check = async |(addr, purpose): (String, &'static str)| loop {
        let problem = handshake(&addr, credentials, CONNECT_TIMEOUT).await.err().map(|it| it.to_string());
        if problem.is_none() || Instant::now() >= deadline {
            break Check { addr, purpose, problem };
        }
        sleep(POLL_INTERVAL).await;
    };
    let api = remote.endpoints.iter().map(|addr| (addr.clone(), "API and dashboard"));
    let cluster = remote.endpoints.iter().filter_map(|addr| {
        Some((format!("{}:{}", addr.rsplit_once(':')?.0, remote.cluster_port?), "cluster endpoint"))
    });
    Ok(join_all(api.chain(cluster).map(check)).await)
}

fn describe(remote: &RemoteAccess, checks: &[Check]) -> Outcome<String> {
    let row = |check: &Check| {
        let status = check.problem.as_ref().map_or_else(|| "ready".into(), |why| format!("failed: {why}"));
        vec![format!("tcp://{}", check.addr), check.purpose.to_owned(), status]
    };
    let rows: Vec<_> = checks.iter().map(row).collect();
    let mut lines = Vec::new();
    let managers = checks.iter().take(remote.endpoints.len());
    if let Some(best) = managers.min_by_key(|check| check.problem.is_some()) {
        lines.push(("Dashboard", format!("https://{}/ui/", best.addr)));
    }
    if !remote.names.is_empty() {
        lines.push(("Names", remote.names.join(", ")));
    }
    for certificate in ca(remote).certificates()? {
        lines.push(("CA SHA-256", fingerprint(&certificate)));
    }
    let table = output::untruncated_table(&["ENDPOINT", "SERVES", "STATUS"], &rows);
    Ok(format!("{table}\n{}", output::fields(&lines)))
}

/// Formats a certificate's hash like browsers and OpenSSL do.
fn fingerprint(certificate: &[u8]) -> String {
    let hash = ring::digest::digest(&ring::digest::SHA256, certificate);
    hash.as_ref().iter().map(|byte| format!("{byte:02X}")).collect::<Vec<_>>().join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn port_without_a_listener_is_reported() {
        let ca = rcgen::generate_simple_self_signed([]).unwrap().cert;
        let remote = RemoteAccess {
            cluster_port: Some(2),
            ca_certificate: ca.pem(),
            endpoints: vec!["127.0.0.1:1".into()],
            ..RemoteAccess::default()
        };
        let text = describe(&remote, &check(&remote, Duration::ZERO).await.unwrap()).unwrap();
        assert!(
            text.contains("tcp://127.0.0.1:2   cluster endpoint    failed: Connection refused"),
            "{text}"
        );
        assert!(text.contains("https://127.0.0.1:1/ui/") && text.contains(&fingerprint(ca.der())), "{text}");
    }
}

//! `shoal cluster ca`: prints or rotates the cluster's root CA certificate.

use std::time::Duration;

use serde_json::{Value, json};
use shoal_api_types::{Node, Swarm, SwarmSpec, TlsInfo};
use tokio::time::{Instant, sleep};

use crate::args::CaArgs;
use crate::client::Client;
use crate::commands::content;
use crate::error::{CliError, Outcome};
use crate::objects::{WithJson, decode, get_list};
use crate::output::{self, Format};
use crate::spec::json::{put, put_if_some};

const POLL: Duration = Duration::from_millis(200);
/// How long to keep retrying while the API is unavailable, for example during a leader election.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(30);
const ROTATION_CONTINUES_HINT: &str =
    "The rotation continues in the background: run `shoal node ls` to see which nodes are pending.";

pub(crate) async fn run(client: &Client, flags: &CaArgs) -> Outcome {
    if flags.external_ca.is_some() {
        let remedy = "--external-ca is not supported: the cluster signs its own certificates; give it an \
             intermediate CA signed by yours with --ca-cert and --ca-key";
        return Err(CliError::Usage(remedy.into()));
    }
    let cluster: WithJson<Swarm> = client.get_as("/swarm").await?;
    if flags.rotate {
        let mut spec = cluster.spec_json().clone();
        ask(&mut spec, flags)?;
        let version = cluster.version_index();
        client.post(&format!("/swarm/update?version={version}"), &spec).await?;
        if flags.detach {
            output::print(&format!("Root CA rotation started. {ROTATION_CONTINUES_HINT}"));
            return Ok(());
        }
        tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => return Err(CliError::NotConverged(format!("stopped watching. {ROTATION_CONTINUES_HINT}"))),
            done = watch(client) => done?,
        }
        let now = client.get_as("/swarm").await?;
        if !is_requested_ca(&cluster, &decode(&spec)?, &now) {
            let remedy = "the rotation was reverted or superseded by another, so the cluster does not use \
                 the requested root CA: run `shoal cluster ca` to print the current one";
            return Err(CliError::Failed(remedy.into()));
        }
        output::print(
            "All nodes have a certificate from the new root CA and trust no other. The join tokens \
             have changed.",
        );
        return Ok(());
    }
    let pem = cluster.tls_info.trust_root();
    match flags.format {
        Format::Table => output::print(pem),
        Format::Json => output::print(&output::json(&json!({"TrustRoot": pem}))),
    }
    Ok(())
}

/// Edits the cluster specification to request a CA rotation.
fn ask(spec: &mut Value, flags: &CaArgs) -> Outcome {
    put_if_some(spec, "CAConfig/NodeCertExpiry", flags.cert_expiry);
    let Some((cert, key)) = flags.ca_cert.as_ref().zip(flags.ca_key.as_ref()) else {
        let forced = decode::<SwarmSpec>(spec)?.force_rotate();
        put(spec, "CAConfig/ForceRotate", forced + 1);
        return Ok(());
    };
    for (field, file) in [("SigningCACert", cert), ("SigningCAKey", key)] {
        let pem = String::from_utf8(content::read(file)?);
        let pem =
            pem.map_err(|_| CliError::failed(format!("invalid file {}: expected PEM", file.display())))?;
        put(spec, &format!("CAConfig/{field}"), pem);
    }
    Ok(())
}

/// Returns whether the cluster's root CA is the one requested in the spec `requested`, rather than the
/// old CA or that of another rotation.
fn is_requested_ca(before: &Swarm, requested: &SwarmSpec, now: &Swarm) -> bool {
    let (old_root, root) = (before.tls_info.trust_root().trim(), now.tls_info.trust_root().trim());
    match requested.signing_ca_cert().trim() {
        "" => root != old_root && now.spec.force_rotate() == requested.force_rotate(),
        given => root.contains(given) || given.contains(root),
    }
}

/// Progress of a CA rotation.
#[derive(Debug, PartialEq, Eq)]
struct Progress {
    /// Number of nodes that have completed the current stage.
    done: usize,
    all: usize,
    is_dropping_old_root: bool,
    is_in_progress: bool,
    /// Names of the pending nodes that are not ready, and so block the rotation.
    away: Vec<String>,
}

impl Progress {
    fn of(cluster: &Swarm, nodes: &[Node]) -> Self {
        let wanted = &cluster.tls_info;
        let is_in_progress = cluster.root_rotation_in_progress;
        let has_issuer = |tls: &TlsInfo| {
            tls.cert_issuer_subject == wanted.cert_issuer_subject
                && tls.cert_issuer_public_key == wanted.cert_issuer_public_key
        };
        let is_dropping_old_root = nodes.iter().all(|node| node.tls_info().is_some_and(has_issuer));
        let is_done =
            |tls: &TlsInfo| has_issuer(tls) && (!is_dropping_old_root || tls.trust_root == wanted.trust_root);
        let (done, behind): (Vec<_>, Vec<_>) =
            nodes.iter().partition(|node| node.tls_info().is_some_and(is_done));
        let away = behind.iter().filter(|node| node.state() != "ready");
        let away = away.map(|node| node.hostname().to_owned()).collect();
        Self { done: done.len(), all: nodes.len(), is_dropping_old_root, is_in_progress, away }
    }

    const fn is_over(&self) -> bool {
        !self.is_in_progress && self.done == self.all
    }

    fn line(&self) -> String {
        let Self { done, all, is_dropping_old_root, away, .. } = self;
        let what = if *is_dropping_old_root {
            "trust only the new root CA"
        } else {
            "have a certificate from the new root CA"
        };
        let waits = match &away[..] {
            [] => String::new(),
            names @ [first, ..] => format!(
                "; waiting for {}: start nodes that are down, or remove them, as with `shoal node rm {first}`",
                names.join(", ")
            ),
        };
        format!("{done} of {all} nodes {what}{waits}")
    }
}

async fn watch(client: &Client) -> Outcome {
    let (mut shown, mut last_response) = (String::new(), Instant::now());
    loop {
        let both = async {
            Ok::<(Swarm, Vec<Node>), CliError>((
                client.get_as("/swarm").await?,
                get_list(client, "/nodes").await?,
            ))
        };
        match both.await {
            Ok((cluster, nodes)) => {
                last_response = Instant::now();
                let progress = Progress::of(&cluster, &nodes);
                let line = progress.line();
                if line != shown {
                    output::print(&line);
                    shown = line;
                }
                if progress.is_over() {
                    return Ok(());
                }
            }
            Err(error) if last_response.elapsed() > UNAVAILABLE_TIMEOUT => return Err(error),
            Err(_) => {}
        }
        sleep(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::fixture;

    fn node(name: &str, state: &str, issuer: &str, root: &str) -> Node {
        let tls = json!({"TrustRoot": root, "CertIssuerSubject": "s", "CertIssuerPublicKey": issuer});
        fixture(json!({"Status": {"State": state}, "Description": {"Hostname": name, "TLSInfo": tls}}))
    }

    fn cluster(rotating: bool, issuer: &str, root: &str) -> Swarm {
        let tls = json!({"TrustRoot": root, "CertIssuerSubject": "s", "CertIssuerPublicKey": issuer});
        fixture(json!({"TLSInfo": tls, "RootRotationInProgress": rotating}))
    }

    #[test]
    fn rotation_progress_counts_certificates_then_trust_roots() {
        let nodes = [node("a", "ready", "new", "old,new"), node("b", "down", "old", "old")];
        let moving = Progress::of(&cluster(true, "new", "old"), &nodes);
        assert_eq!((moving.done, moving.all, moving.is_over()), (1, 2, false));
        assert!(moving.line().contains("waiting for b: start") && moving.line().starts_with("1 of 2"));
        let nodes = [node("a", "ready", "new", "new"), node("b", "ready", "new", "old,new")];
        let dropping_old_root = Progress::of(&cluster(true, "new", "new"), &nodes);
        assert_eq!(
            (dropping_old_root.done, dropping_old_root.is_over(), dropping_old_root.away.len()),
            (1, false, 0)
        );
        let nodes = [node("a", "ready", "new", "new")];
        assert!(!Progress::of(&cluster(true, "new", "new"), &nodes).is_over());
        assert!(Progress::of(&cluster(false, "new", "new"), &nodes).is_over());
    }

    #[test]
    fn reverted_or_superseded_rotation_is_detected() {
        let with = |root: &str, forced: u64| {
            fixture(json!({"TLSInfo": {"TrustRoot": root}, "Spec": {"CAConfig": {"ForceRotate": forced}}}))
        };
        let (before, requested) = (with("old", 1), fixture(json!({"CAConfig": {"ForceRotate": 2}})));
        let holds = |now: &Swarm| is_requested_ca(&before, &requested, now);
        assert_eq!(
            [holds(&with("new", 2)), holds(&with("old", 2)), holds(&with("other", 3))],
            [true, false, false]
        );
        let given = fixture(json!({"CAConfig": {"SigningCACert": "mine\n"}}));
        assert!(
            is_requested_ca(&before, &given, &with("mine", 1))
                && !is_requested_ca(&before, &given, &with("old", 1))
        );
    }

    #[test]
    fn rotation_request_increments_force_rotate_or_sets_given_ca() {
        let mut spec = json!({"CAConfig": {"ForceRotate": 4}});
        ask(&mut spec, &CaArgs { cert_expiry: Some(7), ..CaArgs::default() }).unwrap();
        assert_eq!(spec, json!({"CAConfig": {"ForceRotate": 5, "NodeCertExpiry": 7}}));
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| {
            std::fs::write(dir.path().join(name), name).unwrap();
            Some(dir.path().join(name))
        };
        let flags = CaArgs { ca_cert: file("cert"), ca_key: file("key"), ..CaArgs::default() };
        let mut spec = json!({});
        ask(&mut spec, &flags).unwrap();
        assert_eq!(spec, json!({"CAConfig": {"SigningCACert": "cert", "SigningCAKey": "key"}}));
    }
}

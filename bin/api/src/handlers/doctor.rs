//! `/shoal/v1/doctor`: checks of the hosts and of the connections between them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use http_body_util::{BodyExt as _, Limited};
use hyper::Request;
use hyper::client::conn::http1;
use hyper::header::HOST;
use shoal_agent::doctor::{Finding, NodeReport, Status};
use shoal_agent::mesh::PROBE_TOKEN;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::Diagnose;
use shoal_model::is_in_zone;
use shoal_model::labels::{VOLUME_BACKUP, VOLUME_DISPOSABLE, VOLUME_REPLICAS};
use shoal_state::ingress::{self, IngressSettings};
use shoal_state::protection;
use shoal_state::store::State;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{sleep, timeout};

use crate::context::Context;
use crate::http::client::exchange;
use crate::http::reply::{Handled, Reply};
use crate::{clock, status};

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for the checks of all host names.
const NAMES_TIMEOUT: Duration = Duration::from_secs(12);
/// Maximum number of names that are checked at once, and of the addresses of one name.
const PROBES_MAX: (usize, usize) = (32, 8);

/// Checks this node and, on a manager without `local`, all others.
pub(crate) async fn run(context: &Context, Diagnose { local }: Diagnose) -> Handled<v1::Diagnosis> {
    let finding = |Finding { check, status, message, remedy }| v1::Finding {
        check,
        status: status.name().to_owned(),
        message,
        remedy,
    };
    let node = |NodeReport { name, findings }| v1::NodeDiagnosis {
        name,
        findings: findings.into_iter().map(finding).collect(),
    };
    let state = context.api.state().ok().filter(|_| !local);
    let names = async { Some(check_ingress(context, state.as_ref()?).await) };
    let (mut reports, findings) = tokio::join!(context.api.diagnose(local), names);
    if let Some(own) = reports.first_mut() {
        own.findings.extend(findings.unwrap_or_default());
        own.findings.extend(state.iter().flat_map(check_volumes));
    }
    Ok(Reply::json(&v1::Diagnosis { nodes: reports.into_iter().map(node).collect() }))
}

fn finding(check: &str, status: Status, message: String, remedy: &str) -> Finding {
    Finding { check: check.to_owned(), status, message, remedy: remedy.to_owned() }
}

/// Lists the volumes without protection, and the replicas and backups that fail or are too old.
fn check_volumes(state: &State) -> Vec<Finding> {
    let alerts = protection::alerts(state, clock::now()).into_iter().map(|alert| {
        let status = if alert.is_critical { Status::Error } else { Status::Warning };
        let remedy = match alert.volumes.is_empty() || alert.key == "backup" {
            true => "see `shoal backup destination inspect`",
            false => "see `shoal volume replicas`",
        };
        finding("volumes", status, alert.text, remedy)
    });
    let (mut findings, unprotected): (Vec<_>, _) = (alerts.collect(), protection::unprotected_volumes(state));
    if !unprotected.is_empty() {
        let message = format!("these volumes have no replica and no backup: {}", unprotected.join(", "));
        let remedy = format!(
            "add the label {VOLUME_BACKUP} or {VOLUME_REPLICAS} to their services, or list them in {VOLUME_DISPOSABLE}"
        );
        findings.push(finding("volumes", Status::Warning, message, &remedy));
    }
    if findings.is_empty() && !protection::groups(state).is_empty() {
        findings.push(finding("volumes", Status::Ok, "all pinned volumes are protected".into(), ""));
    }
    findings
}

/// Checks the nodes, routes and certificates of the ingress, and how this node reaches its host
/// names.
async fn check_ingress(context: &Context, state: &State) -> Vec<Finding> {
    let (Some(settings), Some(cluster)) = (state.ingress().enabled(), state.cluster()) else {
        return Vec::new();
    };
    let (nodes, routes) =
        (status::ingress::nodes(state, &context.api.node_metrics()), ingress::routes(state));
    let mut findings = Vec::new();
    let mut add = |check, problems: Vec<Finding>, summary: String| {
        findings.extend(
            problems.is_empty().then(|| finding(check, Status::Ok, summary, "")).into_iter().chain(problems),
        );
    };
    let failed = nodes.iter().filter(|node| !node.error.is_empty()).map(|node| {
        let message = format!("node {} cannot serve {}", node.name, node.error);
        finding("ingress", Status::Error, message, "stop the program that uses the port")
    });
    let remedy = "remove the label shoal.ingress=false from a node";
    let none = nodes
        .is_empty()
        .then(|| finding("ingress", Status::Error, "no node serves the ingress".into(), remedy));
    add("ingress", failed.chain(none).collect(), format!("ingress nodes: {}", nodes.len()));
    let invalid = routes.iter().filter_map(|route| {
        let message = format!("route {} rejects its requests: {}", route.name, route.action.as_ref().err()?);
        Some(finding("routes", Status::Error, message, "see `shoal route ls`"))
    });
    add("routes", invalid.collect(), format!("valid routes: {}", routes.len()));
    let alerts = ingress::alerts(state, &routes, clock::now()).into_iter().map(|alert| {
        let status = if alert.is_critical { Status::Error } else { Status::Warning };
        finding("https", status, alert.text, "remove the cause, then run `shoal certificate renew NAME`")
    });
    add("https", alerts.collect(), "no failed order or approaching expiry".into());

    let mut hosts = BTreeMap::<_, bool>::new();
    for route in &routes {
        // Clients resolve `.localhost` themselves.
        let is_public = |host: &&str| !host.starts_with('*') && !is_in_zone(host, "localhost");
        route
            .rule
            .hosts()
            .into_iter()
            .filter(is_public)
            .for_each(|host| *hosts.entry(host).or_default() |= route.is_https);
    }
    let (id, addresses) =
        (cluster.id.to_string(), Vec::from_iter(nodes.iter().map(|node| node.address.as_str())).join(", "));
    let checks =
        Vec::from_iter(hosts.iter().map(|(host, is_https)| check_host(settings, (host, *is_https), &id)));
    let checks = futures_util::stream::iter(checks).buffered(PROBES_MAX.0).take_until(sleep(NAMES_TIMEOUT));
    let results: Vec<_> = checks.collect().await;
    let remedy = format!(
        "point the name to the public addresses of the ingress nodes ({addresses}), and open the ports {} and {}; \
         ignore this if only the nodes themselves cannot reach those addresses",
        settings.http_port, settings.https_port
    );
    let summary = match hosts.len() {
        0 => "no public name to check".to_owned(),
        all => format!("names that reach this cluster: {} of {all}", results.len()),
    };
    let problems = results.into_iter().filter_map(Result::err);
    add(
        "host-names",
        problems.map(|problem| finding("host-names", Status::Warning, problem, &remedy)).collect(),
        summary,
    );
    findings
}

/// Requires that each address of a name leads to the ingress of the cluster with this ID.
async fn check_host(
    settings: &IngressSettings,
    (host, is_https): (&str, bool),
    cluster: &str,
) -> Result<(), String> {
    let resolved = timeout(PROBE_TIMEOUT, lookup_host((host, 0)))
        .await
        .map_err(|_| format!("failed to resolve {host}: timed out"))?;
    let addresses = resolved.map_err(|error| format!("failed to resolve {host}: {error}"))?;
    let check = async |ip: IpAddr| {
        // A router can forward the default ports to those of the ingress.
        let (own, default) =
            tokio::join!(probe((ip, settings.http_port).into(), host), probe((ip, 80).into(), host));
        let is_forwarded = own.as_deref() != Ok(cluster);
        if is_forwarded && default.as_deref() != Ok(cluster) {
            let cause = own.err().unwrap_or_else(|| "another server responds".to_owned());
            return Err(format!("{host} resolves to {ip}, port {}: {cause}", settings.http_port));
        }
        let port = if is_forwarded { 443 } else { settings.https_port };
        let is_open =
            !is_https || matches!(timeout(PROBE_TIMEOUT, TcpStream::connect((ip, port))).await, Ok(Ok(_)));
        if is_open {
            Ok(())
        } else {
            Err(format!("{host} resolves to {ip}, where port {port} is not reachable"))
        }
    };
    join_all(addresses.take(PROBES_MAX.1).map(|addr| check(addr.ip()))).await.into_iter().collect()
}

/// Returns the start of a server's response to the challenge that identifies a cluster.
async fn probe(addr: SocketAddr, host: &str) -> Result<String, String> {
    let fetch = async {
        let request = Request::get(format!("/.well-known/acme-challenge/{PROBE_TOKEN}")).header(HOST, host);
        let request = request.body(axum::body::Body::empty()).map_err(|error| error.to_string())?;
        let stream = TcpStream::connect(addr).await.map_err(|error| error.to_string())?;
        let response =
            exchange(http1::Builder::new(), stream, request).await.map_err(|error| error.to_string())?;
        let bytes = Limited::new(response.into_body(), 64).collect().await.map(|body| body.to_bytes());
        Ok(String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned())
    };
    timeout(PROBE_TIMEOUT, fetch).await.unwrap_or_else(|_| Err("timed out".to_owned()))
}

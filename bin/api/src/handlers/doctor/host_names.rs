//! Probes whether the host names of the routes lead to this cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use http_body_util::{BodyExt as _, Limited};
use hyper::Request;
use hyper::client::conn::http1;
use hyper::header::HOST;
use shoal_agent::doctor::{Finding, Status};
use shoal_agent::mesh::PROBE_TOKEN;
use shoal_control::certificates::ProbeTarget;
use shoal_model::is_in_zone;
use shoal_state::ingress::{self, IngressSettings};
use shoal_state::store::State;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{sleep, timeout};

use crate::context::Context;
use crate::http::client::exchange;
use crate::status;

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for the checks of all host names.
const NAMES_TIMEOUT: Duration = Duration::from_secs(12);
/// Maximum number of names that are checked at once, and of the addresses of one name.
const PROBES_MAX: (usize, usize) = (32, 8);

#[derive(Debug, Default)]
pub(super) struct HostNames {
    pub findings: Vec<Finding>,
    /// The names whose clients have no second address to try.
    pub with_one_address: Vec<String>,
}

/// Checks how this node reaches the public host names. Returns nothing if the ingress is off.
pub(super) async fn check(context: &Context, state: &State) -> HostNames {
    let Some(settings) = state.ingress().enabled() else {
        return HostNames::default();
    };
    let nodes = status::ingress::nodes(state, &context.api.node_metrics());
    let routes = ingress::routes(state);

    let mut hosts = BTreeMap::<_, bool>::new();
    for route in &routes {
        // Clients resolve `.localhost` themselves.
        let is_public = |host: &&str| !host.starts_with('*') && !is_in_zone(host, "localhost");
        route
            .rule
            .hosts()
            .into_iter()
            .filter(is_public)
            .for_each(|host| *hosts.entry(host).or_default() |= route.uses_tls());
    }
    let addresses = Vec::from_iter(nodes.iter().map(|node| node.address.as_str())).join(", ");
    let checks = Vec::from_iter(
        hosts
            .iter()
            .map(|(host, is_https)| check_host(settings, ProbeTarget::of(state, settings, host), *is_https)),
    );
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

    let single = hosts.keys().zip(&results).filter(|(_, result)| is_one_host(&result.addresses));
    let with_one_address = single.map(|(host, _)| (*host).to_owned()).collect();

    let finding =
        |status, message, remedy| Finding { check: "host-names".to_owned(), status, message, remedy };
    let errors = results.into_iter().filter_map(|result| result.error);
    let warnings: Vec<_> = errors.map(|error| finding(Status::Warning, error, remedy.clone())).collect();
    let findings =
        if warnings.is_empty() { vec![finding(Status::Ok, summary, String::new())] } else { warnings };

    HostNames { findings, with_one_address }
}

/// An IPv4 and an IPv6 address usually belong to the same host.
fn is_one_host(addresses: &BTreeSet<IpAddr>) -> bool {
    let ipv4 = addresses.iter().filter(|ip| ip.is_ipv4()).count();
    ipv4.max(addresses.len() - ipv4) == 1
}

struct CheckedName {
    addresses: BTreeSet<IpAddr>,
    error: Option<String>,
}

async fn resolve(host: &str) -> Result<BTreeSet<IpAddr>, String> {
    let resolved = timeout(PROBE_TIMEOUT, lookup_host((host, 0)))
        .await
        .map_err(|_| format!("failed to resolve {host}: timed out"))?;
    let addresses = resolved.map_err(|error| format!("failed to resolve {host}: {error}"))?;
    Ok(addresses.take(PROBES_MAX.1).map(|addr| addr.ip()).collect())
}

/// Requires that each address of a name leads to the ingress of this cluster.
async fn check_host(settings: &IngressSettings, target: ProbeTarget, is_https: bool) -> CheckedName {
    let (host, cluster) = (target.name.as_str(), target.cluster.as_str());
    let addresses = match resolve(host).await {
        Ok(addresses) => addresses,
        Err(error) => return CheckedName { addresses: BTreeSet::new(), error: Some(error) },
    };

    let check = async |ip: IpAddr| {
        if !target.allows(ip) {
            return Err(format!("{host} resolves to {ip}, which was not checked because it is not public"));
        }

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

    let checks = Vec::from_iter(addresses.iter().map(|ip| check(*ip)));
    let error = join_all(checks).await.into_iter().find_map(Result::err);
    CheckedName { addresses, error }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_host_needs_a_second_address_of_the_same_family() {
        let is_one = |text: &str| {
            is_one_host(&text.split_whitespace().map(|ip| ip.parse::<IpAddr>().unwrap()).collect())
        };

        assert!(is_one("192.0.2.1"));
        assert!(is_one("192.0.2.1 2001:db8::1"));
        assert!(!is_one("192.0.2.1 192.0.2.2"));
        assert!(!is_one(""));
    }

    #[tokio::test]
    async fn internal_address_of_a_tenants_name_is_not_probed() {
        let target = ProbeTarget { name: "127.0.0.1".into(), is_tenants: true, ..ProbeTarget::default() };

        let error = check_host(&IngressSettings::default(), target, true).await.error.unwrap();
        assert!(error.contains("was not checked"), "{error}");
    }
}

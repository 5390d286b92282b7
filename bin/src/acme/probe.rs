//! Tests whether a name leads to this cluster, on the ports to which a CA connects.
//!
//! The request is fixed, no redirect is followed, and no part of a response is reported.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::Request;
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper_rustls::MaybeHttpsStream;
use hyper_util::rt::TokioIo;
use shoal_agent::mesh::PROBE_TOKEN;
use shoal_control::certificates::{ProbeTarget, Reach};
use shoal_net::pki::unverified;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::http_client;

const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const ADDRESSES_MAX: usize = 4;
const HEAD_BYTES_MAX: usize = 16 << 10;
/// The texts of `EAI_AGAIN` in glibc and musl. The standard library does not keep the code.
const NO_NAME_SERVER: [&str; 2] = ["Temporary failure in name resolution", "Try again"];

/// A lookup cannot be cancelled, and must not take the threads that write to the disk.
static LOOKUPS: Semaphore = Semaphore::const_new(64);

pub(super) async fn probe(target: &ProbeTarget) -> Reach {
    let name = &target.name;
    let reach = match within(LOOKUP_TIMEOUT, resolve(name.clone())).await {
        Ok(addresses) => probe_addresses(target, addresses).await,
        Err(error) if NO_NAME_SERVER.iter().any(|text| error.to_string().ends_with(text)) => Reach::Unknown,
        Err(error) => Reach::Elsewhere(format!("failed to resolve {name}: {error}")),
    };

    match reach {
        Reach::Elsewhere(_) if target.is_tenants => {
            Reach::Elsewhere(format!("{name} does not lead to this cluster"))
        }
        reach => reach,
    }
}

async fn within<T>(limit: Duration, operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, operation).await?
}

async fn resolve(name: String) -> io::Result<Vec<IpAddr>> {
    let permit = LOOKUPS.acquire().await.map_err(io::Error::other)?;
    let lookup = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        (name.as_str(), 0).to_socket_addrs()
    });
    Ok(lookup.await??.take(ADDRESSES_MAX).map(|addr| addr.ip()).collect())
}

/// Requires that all addresses lead to the cluster, because the CA may choose any.
async fn probe_addresses(target: &ProbeTarget, addresses: Vec<IpAddr>) -> Reach {
    let probes = Vec::from_iter(addresses.iter().map(|address| probe_address(target, *address)));
    let results = join_all(probes).await;

    let mut is_http_open = true;
    for (address, result) in addresses.iter().zip(&results) {
        match result {
            Ok(port) => is_http_open &= *port == HTTP_PORT,
            // This node may lack IPv6.
            Err(error) if address.is_ipv6() && has_no_route(error) && results.iter().any(Result::is_ok) => {}
            Err(error) => {
                let cause = error.to_string().to_lowercase();
                return Reach::Elsewhere(format!("{} resolves to {address}: {cause}", target.name));
            }
        }
    }
    Reach::Cluster { is_http_open }
}

fn has_no_route(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NetworkUnreachable | ErrorKind::AddrNotAvailable)
}

/// Returns the port on which a validation should start.
async fn probe_address(target: &ProbeTarget, address: IpAddr) -> io::Result<u16> {
    if !target.allows(address) {
        return Err(io::Error::other("the address is not public"));
    }

    let ask = |port| within(REQUEST_TIMEOUT, is_cluster(target, address, port));
    match tokio::join!(ask(HTTP_PORT), ask(HTTPS_PORT)) {
        // A CDN may redirect to HTTPS, which the CA follows.
        (Ok(true), _) | (Ok(false), Ok(true)) => Ok(HTTP_PORT),
        (Err(_), Ok(true)) => Ok(HTTPS_PORT),
        (Ok(false), _) => Err(io::Error::other("another server responds")),
        (Err(error), _) => Err(error),
    }
}

async fn is_cluster(target: &ProbeTarget, address: IpAddr, port: u16) -> io::Result<bool> {
    let stream = TokioIo::new(TcpStream::connect((address, port)).await?);
    let stream = if port == HTTPS_PORT {
        let config = Arc::new(unverified::client_config().map_err(io::Error::other)?);
        http_client::handshake(stream, config, &target.name).await.map_err(io::Error::other)?
    } else {
        MaybeHttpsStream::Http(stream)
    };

    let handshake = http1::Builder::new().max_buf_size(HEAD_BYTES_MAX).handshake(stream).await;
    let (mut sender, connection) = handshake.map_err(io::Error::other)?;
    // The connection task ends when `sender` and the response are dropped.
    tokio::spawn(connection);

    let request =
        Request::get(format!("/.well-known/acme-challenge/{PROBE_TOKEN}")).header(HOST, &target.name);
    let request = request.body(Empty::<Bytes>::new()).map_err(io::Error::other)?;
    let response = sender.send_request(request).await.map_err(io::Error::other)?;

    let body = Limited::new(response.into_body(), target.cluster.len()).collect().await;
    Ok(body.is_ok_and(|body| body.to_bytes() == target.cluster))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tenant_neither_reaches_nor_learns_an_internal_address() {
        let target = ProbeTarget { name: "localhost".into(), is_tenants: true, ..ProbeTarget::default() };

        let error = probe_address(&target, [127, 0, 0, 1].into()).await.unwrap_err();
        assert_eq!(error.to_string(), "the address is not public");
        assert_eq!(probe(&target).await, Reach::Elsewhere("localhost does not lead to this cluster".into()));
    }
}

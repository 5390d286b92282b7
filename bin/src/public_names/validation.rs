//! Tests whether a name leads to this cluster, on the ports to which a CA connects.
//!
//! The request is fixed, no redirect is followed, and no part of a response is reported.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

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

use super::lookup::resolve;
use super::{HTTP_PORT, HTTPS_PORT, has_no_route, in_time};
use crate::http_client;

const HEAD_BYTES_MAX: usize = 16 << 10;

pub(super) async fn probe(target: &ProbeTarget) -> Reach {
    let name = &target.name;
    let reach = match resolve(name).await {
        Ok(addresses) => probe_addresses(target, addresses).await,
        Err(failure) if failure.is_temporary => Reach::Unknown,
        Err(failure) => Reach::Elsewhere(format!("failed to resolve {name}: {}", failure.cause)),
    };

    match reach {
        Reach::Elsewhere(_) if target.is_tenants => {
            Reach::Elsewhere(format!("{name} does not lead to this cluster"))
        }
        reach => reach,
    }
}

/// Requires that all addresses lead to the cluster, because the CA may choose any.
async fn probe_addresses(target: &ProbeTarget, addresses: Vec<IpAddr>) -> Reach {
    let probes = Vec::from_iter(addresses.iter().map(|address| probe_address(target, *address)));
    let results = join_all(probes).await;

    let (mut is_http_open, mut unchecked) = (true, Vec::new());
    for (address, result) in addresses.iter().zip(&results) {
        match result {
            Ok(port) => is_http_open &= *port == HTTP_PORT,
            // This node may lack IPv6.
            Err(error) if address.is_ipv6() && has_no_route(error) && results.iter().any(Result::is_ok) => {
                unchecked.push(*address);
            }
            Err(error) => {
                let cause = error.to_string().to_lowercase();
                return Reach::Elsewhere(format!("{} resolves to {address}: {cause}", target.name));
            }
        }
    }
    Reach::Cluster { is_http_open, unchecked }
}

/// Returns the port on which a validation should start.
async fn probe_address(target: &ProbeTarget, address: IpAddr) -> io::Result<u16> {
    if !target.allows(address) {
        return Err(io::Error::other("the address is not public"));
    }

    let ask = |port| in_time(is_cluster(target, address, port));
    match tokio::join!(ask(HTTP_PORT), ask(HTTPS_PORT)) {
        // A CDN may redirect to HTTPS, which the CA follows.
        (Ok(true), _) | (Ok(false), Ok(true)) => Ok(HTTP_PORT),
        (Err(_), Ok(true)) => Ok(HTTPS_PORT),
        (Ok(false), _) => Err(io::Error::other("another server responds")),
        (Err(error), _) => Err(error),
    }
}

/// Returns whether the server has the token of this cluster. Only port 443 gets TLS.
pub(super) async fn is_cluster(target: &ProbeTarget, address: IpAddr, port: u16) -> io::Result<bool> {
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

//! Reads the first message of a TLS client, which decides who completes the handshake.

use std::io;
use std::time::Duration;

use rustls::server::{Accepted, Acceptor};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};
use tokio_util::io::InspectReader;

use super::downstream::Downstream;
use super::{passthrough, tls};

const HELLO_BYTES_MAX: u64 = 32 << 10;

/// Terminates TLS within `limit`. Returns `None` after serving a connection that has no requests
/// for the ingress.
pub(super) async fn accept(
    downstream: &Downstream,
    mut stream: TcpStream,
    limit: Duration,
) -> io::Result<Option<Box<TlsStream<TcpStream>>>> {
    let deadline = Instant::now() + limit;
    let mut received = Vec::new();
    let accepted = timeout_at(deadline, read(&mut stream, &mut received)).await??;
    let name = accepted.client_hello().server_name().unwrap_or_default().trim_end_matches('.').to_owned();

    let ingress = &downstream.shared.ingress;
    let site = ingress.site();
    if let Some(response) = site.config.tls_challenges.get(&name)
        && asks_for_challenge(&accepted)
    {
        let config = tls::challenge_server(&name, response)?;
        let handshake = StartHandshake::from_parts(accepted, stream).into_stream(config);
        timeout_at(deadline, Box::pin(async { handshake.await?.shutdown().await })).await??;
        return Ok(None);
    }

    let client = site.trust.identity(downstream.peer.addr.ip());
    let route = site.passthrough(&name, client).cloned();
    let counters = route.as_ref().and_then(|route| site.counters_of(route));
    // A long connection must not keep an old configuration in memory.
    drop(site);

    if let Some(route) = route {
        drop(accepted);
        let counters = counters.unwrap_or_default();
        Box::pin(passthrough::serve(downstream, &route, &counters, client, stream, received)).await?;
        return Ok(None);
    }

    drop(received);
    let config = ingress.tls_config().ok_or(io::ErrorKind::Unsupported)?;
    let handshake = StartHandshake::from_parts(accepted, stream).into_stream(config);
    Ok(Some(Box::new(timeout_at(deadline, handshake).await??)))
}

/// Reads a hello of any number of packets and records, and copies all input to `received`.
async fn read(stream: &mut TcpStream, received: &mut Vec<u8>) -> io::Result<Accepted> {
    let (reader, writer) = stream.split();
    let reader =
        InspectReader::new(reader.take(HELLO_BYTES_MAX), |bytes: &[u8]| received.extend_from_slice(bytes));
    Ok(LazyConfigAcceptor::new(Acceptor::default(), tokio::io::join(reader, writer)).await?.accepted)
}

fn asks_for_challenge(accepted: &Accepted) -> bool {
    accepted.client_hello().alpn().is_some_and(|protocols| protocols.eq([tls::ACME_PROTOCOL]))
}

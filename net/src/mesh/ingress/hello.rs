//! Reads the first message of a TLS client, whose server name selects termination or passthrough.

use std::io;
use std::time::Duration;

use hyper::HeaderMap;
use rustls::pki_types::DnsName;
use rustls::server::{Accepted, Acceptor};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};
use tokio_util::io::InspectReader;

use super::caller::Caller;
use super::downstream::Downstream;
use super::{passthrough, tls};

const HELLO_BYTES_MAX: u64 = 32 << 10;
const HANDSHAKE_RECORD: u8 = 22;
const CLIENT_HELLO: u8 = 1;
const SERVER_NAME_EXTENSION: [u8; 2] = [0, 0];

/// Terminates TLS within `limit`. Returns `None` after serving a connection that has no requests
/// for the ingress.
pub(super) async fn accept(
    downstream: &Downstream,
    mut stream: TcpStream,
    limit: Duration,
) -> io::Result<Option<Box<TlsStream<TcpStream>>>> {
    let deadline = Instant::now() + limit;
    let (mut received, mut alert) = (Vec::new(), Vec::new());
    let accepted = timeout_at(deadline, read(&mut stream, &mut received, &mut alert)).await?;
    let name = match &accepted {
        Ok(accepted) => Some(accepted.client_hello().server_name().unwrap_or_default().to_owned()),
        Err(_) => name_in_rejected(&received),
    };
    let name = name.as_deref().map(|name| name.trim_end_matches('.'));

    let ingress = &downstream.shared.ingress;
    let site = ingress.site();
    if let Some(name) = name
        && let Some(response) = site.config.tls_challenges.get(name)
        && accepted.as_ref().is_ok_and(asks_for_challenge)
    {
        let config = tls::challenge_server(name, response)?;
        let handshake = StartHandshake::from_parts(accepted?, stream).into_stream(config);
        timeout_at(deadline, Box::pin(async { handshake.await?.shutdown().await })).await??;
        return Ok(None);
    }

    let caller = Caller::of(&downstream.peer, &HeaderMap::new(), &site.trust);
    let route = name.and_then(|name| site.passthrough(name, caller.identity)).cloned();
    let counters = route.as_ref().and_then(|route| site.counters_of(route));
    // A long connection must not keep an old configuration in memory.
    drop(site);

    if let Some(route) = route {
        drop(accepted);
        let counters = counters.unwrap_or_default();
        Box::pin(passthrough::serve(downstream, &route, &counters, &caller, stream, received)).await?;
        return Ok(None);
    }

    drop(received);
    timeout_at(deadline, stream.write_all(&alert)).await??;

    let config = ingress.tls_config().ok_or(io::ErrorKind::Unsupported)?;
    let handshake = StartHandshake::from_parts(accepted?, stream).into_stream(config);
    Ok(Some(Box::new(timeout_at(deadline, handshake).await??)))
}

/// Reads a hello of any number of packets and records, and copies all input to `received`.
/// The response to a rejected one goes to `alert`.
async fn read(stream: &mut TcpStream, received: &mut Vec<u8>, alert: &mut Vec<u8>) -> io::Result<Accepted> {
    let reader =
        InspectReader::new(stream.take(HELLO_BYTES_MAX), |bytes: &[u8]| received.extend_from_slice(bytes));
    Ok(LazyConfigAcceptor::new(Acceptor::default(), tokio::io::join(reader, alert)).await?.accepted)
}

fn asks_for_challenge(accepted: &Accepted) -> bool {
    accepted.client_hello().alpn().is_some_and(|protocols| protocols.eq([tls::ACME_PROTOCOL]))
}

/// Returns the server name in a hello that rustls rejects but a task may accept, such as one of
/// TLS 1.0. The name is empty if the hello has none.
pub(super) fn name_in_rejected(mut records: &[u8]) -> Option<String> {
    let mut handshake = Vec::new();
    while records.first() == Some(&HANDSHAKE_RECORD) {
        handshake.extend_from_slice(take_vector(&mut records, 3, 2)?);
    }
    let mut hello = take_vector(&mut handshake.strip_prefix(&[CLIENT_HELLO])?, 0, 3)?;

    // The version and the random value precede the session.
    let _session = take_vector(&mut hello, 34, 1)?;
    let _cipher_suites = take_vector(&mut hello, 0, 2)?;
    let _compression = take_vector(&mut hello, 0, 1)?;
    let mut extensions = take_vector(&mut hello, 0, 2).unwrap_or_default();

    while !extensions.is_empty() {
        let is_name = extensions.starts_with(&SERVER_NAME_EXTENSION);
        let mut extension = take_vector(&mut extensions, 2, 2)?;
        if is_name {
            let name = DnsName::try_from(take_vector(&mut extension, 3, 2)?).ok()?;
            return Some(name.as_ref().to_ascii_lowercase());
        }
    }
    Some(String::new())
}

/// Removes `skipped` bytes, a length of `width` bytes and the data of that length, which it returns.
fn take_vector<'a>(input: &mut &'a [u8], skipped: usize, width: usize) -> Option<&'a [u8]> {
    let (length, rest) = input.get(skipped..)?.split_at_checked(width)?;
    let length = length.iter().fold(0, |sum, byte| sum * 256 + usize::from(*byte));
    let (data, rest) = rest.split_at_checked(length)?;
    *input = rest;
    Some(data)
}

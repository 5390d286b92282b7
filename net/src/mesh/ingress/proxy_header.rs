//! Reads the PROXY protocol header with which a trusted proxy names its client.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use ppp::{HeaderResult, PartialResult as _, v1, v2};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::sleep;

const HEADER_BYTES_MAX: usize = 1_024;
const V1_PREFIX: &[u8] = b"PROXY ";
/// The interval at which an incomplete header is checked again.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, PartialEq, Eq)]
pub(super) struct ProxiedClient {
    pub(super) addr: SocketAddr,
    /// Whether the client uses TLS. On the plain port, the proxy has then terminated it.
    pub(super) is_secure: bool,
}

impl ProxiedClient {
    /// Few proxies describe TLS in the header, so the port that the client has used counts too.
    fn new(addr: impl Into<SocketAddr>, server_port: u16, has_tls: bool) -> Self {
        Self { addr: addr.into(), is_secure: has_tls || server_port == 443 }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) length: usize,
    /// `None` for the proxy's own connections, such as health checks.
    client: Option<ProxiedClient>,
}

/// Reads a header if the connection starts with one, and returns its client.
pub(super) async fn read(stream: &mut TcpStream) -> io::Result<Option<ProxiedClient>> {
    let mut buffer = vec![0; HEADER_BYTES_MAX];
    loop {
        let count = stream.peek(&mut buffer).await?;
        let start = &buffer[..count.min(V1_PREFIX.len())];
        if !V1_PREFIX.starts_with(start) && !v2::PROTOCOL_PREFIX.starts_with(start) {
            return Ok(None);
        }

        if let Some(Header { length, client }) = parse(&buffer[..count])? {
            stream.read_exact(&mut buffer[..length]).await?;
            return Ok(client);
        }

        // A header is sent in one packet, so this is rare. The socket stays readable meanwhile.
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns `None` if more bytes may complete the header.
pub(super) fn parse(bytes: &[u8]) -> io::Result<Option<Header>> {
    match HeaderResult::parse(bytes) {
        HeaderResult::V1(Ok(header)) => {
            let client = match header.addresses {
                v1::Addresses::Tcp4(it) => {
                    Some(ProxiedClient::new((it.source_address, it.source_port), it.destination_port, false))
                }
                v1::Addresses::Tcp6(it) => {
                    Some(ProxiedClient::new((it.source_address, it.source_port), it.destination_port, false))
                }
                v1::Addresses::Unknown => None,
            };
            Ok(Some(Header { length: header.header.len(), client }))
        }
        HeaderResult::V2(Ok(header)) => {
            let client = match header.addresses {
                _ if header.command == v2::Command::Local => None,
                v2::Addresses::IPv4(it) => Some(ProxiedClient::new(
                    (it.source_address, it.source_port),
                    it.destination_port,
                    has_tls(&header),
                )),
                v2::Addresses::IPv6(it) => Some(ProxiedClient::new(
                    (it.source_address, it.source_port),
                    it.destination_port,
                    has_tls(&header),
                )),
                v2::Addresses::Unix(_) | v2::Addresses::Unspecified => None,
            };
            Ok(Some(Header { length: header.len(), client }))
        }
        partial if partial.is_incomplete() && (1..HEADER_BYTES_MAX).contains(&bytes.len()) => Ok(None),
        _ => Err(io::Error::other("invalid PROXY protocol header")),
    }
}

/// Returns whether a header has the flag `PP2_CLIENT_SSL`.
fn has_tls(header: &v2::Header<'_>) -> bool {
    let ssl = header.tlvs().map_while(Result::ok).find(|field| field.kind == v2::Type::SSL as u8);
    ssl.is_some_and(|field| field.value.first().is_some_and(|flags| flags & 1 != 0))
}

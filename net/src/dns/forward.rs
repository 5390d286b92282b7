//! Forwards DNS queries to the host's or the container's upstream servers, and relays the responses
//! unchanged.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use hickory_server::proto::op::ResponseCode;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout};

use super::message::{self, Question};
use super::stats::count;
use super::{Shared, Transport};

/// Number of attempts for each upstream server that does not respond.
const TRIES: usize = 2;
/// Minimum receive buffer size for a UDP response. The query may advertise a larger size.
const UDP_RESPONSE_BYTES: usize = 4096;

/// Returns the upstream response to `question`, or SERVFAIL if there is none.
pub(super) async fn forward(shared: &Shared, question: &Question) -> Vec<u8> {
    if let Some(answer) = query_upstreams(shared, question).await {
        return answer;
    }
    count(&shared.stats.failures);
    question.failure(ResponseCode::ServFail)
}

async fn query_upstreams(shared: &Shared, question: &Question) -> Option<Vec<u8>> {
    let preferred = shared.preferred.read().get(&question.client_ip()).cloned();
    let is_host = preferred.is_none();
    let mut servers =
        preferred.map_or_else(|| shared.upstreams.servers(&shared.own()), |servers| servers.to_vec());
    if !servers.is_empty() {
        count(&shared.stats.forwarded);
    }
    let mut error_response = None;
    for _ in 0..TRIES {
        let mut silent = Vec::new();
        for server in servers {
            let started = Instant::now();
            match timeout(shared.bounds.upstream_timeout, query(server, question)).await {
                Ok(Ok(answer)) => {
                    shared.stats.upstream(started.elapsed());
                    if !message::should_try_next_server(&answer) {
                        if is_host {
                            shared.upstreams.prefer(server);
                        }
                        return Some(answer);
                    }
                    error_response = Some(answer);
                }
                Ok(Err(error)) => {
                    tracing::debug!(%server, %error, "failed to query upstream DNS server");
                    silent.push(server);
                }
                Err(_) => silent.push(server),
            }
        }
        servers = silent;
    }
    error_response
}

async fn query(server: SocketAddr, question: &Question) -> io::Result<Vec<u8>> {
    match question.transport() {
        Transport::Udp => query_udp(server, question).await,
        Transport::Tcp => query_tcp(server, question).await,
    }
}

async fn query_udp(server: SocketAddr, question: &Question) -> io::Result<Vec<u8>> {
    // Use a fresh source port for each query, so that off-path attackers cannot spoof a response.
    let any = match server {
        SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(question.bytes()).await?;
    let mut answer = vec![0; UDP_RESPONSE_BYTES.max(question.response_bytes_max())];
    loop {
        let length = socket.recv(&mut answer).await?;
        if question.is_answered_by(&answer[..length]) {
            answer.truncate(length);
            return Ok(answer);
        }
    }
}

async fn query_tcp(server: SocketAddr, question: &Question) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    write_message(&mut stream, question.bytes()).await?;
    let answer = read_message(&mut stream).await?;
    if question.is_answered_by(&answer) {
        Ok(answer)
    } else {
        Err(io::Error::new(io::ErrorKind::InvalidData, "DNS response does not match the query"))
    }
}

/// Reads a length-prefixed DNS message from a TCP stream.
pub(super) async fn read_message(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = stream.read_u16().await?;
    let mut message = vec![0; length.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// Writes a length-prefixed DNS message to a TCP stream.
pub(super) async fn write_message(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    let mut bytes = Vec::with_capacity(message.len() + 2);
    bytes.extend_from_slice(&length.to_be_bytes());
    bytes.extend_from_slice(message);
    stream.write_all(&bytes).await
}

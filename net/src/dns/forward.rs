//! Forwards DNS queries to the engine's resolver or the host's servers, and relays the responses
//! unchanged.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_server::proto::op::ResponseCode;
use socket2::Type;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::time::{Instant, timeout};

use super::container::Container;
use super::message::{self, Question};
use super::redirect::ENGINE;
use super::stats::count;
use super::{Shared, Transport};

/// Number of attempts for each upstream server that does not respond.
const TRIES: usize = 2;
/// Timeout for the engine's resolver, which tries up to three servers for 4 s each.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(13);
/// Minimum receive buffer size for a UDP response. The query may advertise a larger size.
const UDP_RESPONSE_BYTES: usize = 4096;

/// Returns the upstream response to `question`, or SERVFAIL if there is none. Inside a
/// `container`, the upstream server is the engine's resolver.
pub(super) async fn forward(shared: &Shared, container: Option<&Container>, question: &Question) -> Vec<u8> {
    let answer = match container {
        Some(container) => {
            count(&shared.stats.forwarded);
            timeout(ENGINE_TIMEOUT, query_engine(container, question)).await.ok().and_then(Result::ok)
        }
        None => query_upstreams(shared, question).await,
    };
    // Until the daemon has sent the cluster's names, the absence of one is only a temporary failure.
    let is_unknown = !*shared.has_table.borrow() && question.may_be_cluster_name();
    if let Some(answer) = answer.filter(|answer| !(is_unknown && message::is_missing_name(answer))) {
        return answer;
    }
    count(&shared.stats.failures);
    question.failure(ResponseCode::ServFail)
}

async fn query_upstreams(shared: &Shared, question: &Question) -> Option<Vec<u8>> {
    let mut servers = shared.upstreams.servers(shared.outside);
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
                        shared.upstreams.prefer(server);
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

async fn query_engine(container: &Container, question: &Question) -> io::Result<Vec<u8>> {
    match question.transport() {
        Transport::Udp => {
            let socket = UdpSocket::from_std(container.socket(Type::DGRAM)?.into())?;
            query_udp(socket, ENGINE.into(), question).await
        }
        Transport::Tcp => {
            let socket = TcpSocket::from_std_stream(container.socket(Type::STREAM)?.into());
            query_tcp(socket.connect(ENGINE.into()).await?, question).await
        }
    }
}

async fn query(server: SocketAddr, question: &Question) -> io::Result<Vec<u8>> {
    if question.transport() == Transport::Tcp {
        return query_tcp(TcpStream::connect(server).await?, question).await;
    }
    // Use a fresh source port for each query, so that off-path attackers cannot spoof a response.
    let any = match server {
        SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    query_udp(UdpSocket::bind((any, 0)).await?, server, question).await
}

async fn query_udp(socket: UdpSocket, server: SocketAddr, question: &Question) -> io::Result<Vec<u8>> {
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

async fn query_tcp(mut stream: TcpStream, question: &Question) -> io::Result<Vec<u8>> {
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

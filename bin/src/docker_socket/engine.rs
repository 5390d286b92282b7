//! Serves the connections that the daemon does not get, or returns.

use std::io;
use std::path::Path;
use std::time::Duration;

use shoal_api::extension::RequestPath;
use shoal_runtime_docker::socket::connect_engine;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::net::UnixStream;
use tokio::time::timeout;

/// Timeout for a request's headers, and for discarding the body of a rejected request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// The engine's own limit for a request line and its headers.
const HEAD_BYTES_MAX: u64 = 1 << 20;
const DAEMON_DOWN: &str = "Shoal's daemon is down or not responding: run `shoal doctor` on this host \
    (to manage a Docker Swarm instead, use docker.sock.engine)";

/// Forwards all bytes unchanged.
pub(super) async fn forward(mut client: UnixStream, socket: &Path) -> io::Result<()> {
    let (from_client, to_client) = client.split();
    pipe(from_client, to_client, socket).await
}

/// Serves one request in place of the daemon. The client must connect again for the next one, and
/// so reaches the daemon as soon as that is back.
pub(super) async fn fall_back(mut client: UnixStream, socket: &Path) -> io::Result<()> {
    let (from_client, to_client) = client.split();
    let mut from_client = BufReader::new(from_client);
    let head = timeout(REQUEST_TIMEOUT, read_head(&mut from_client)).await??;
    let text = String::from_utf8_lossy(&head).into_owned();

    // The engine would create a Swarm, or apply the request to one that is being migrated.
    if needs_daemon(&text) {
        return reject(from_client, to_client, "503 Service Unavailable", DAEMON_DOWN).await;
    }

    pipe(last_request(head).as_slice().chain(from_client), to_client, socket).await
}

/// Forwards one request, with the path and query that the daemon has chosen for it.
pub(super) async fn forward_to(mut client: UnixStream, target: &str, socket: &Path) -> io::Result<()> {
    let (from_client, to_client) = client.split();
    let mut from_client = BufReader::new(from_client);
    let head = timeout(REQUEST_TIMEOUT, read_head(&mut from_client)).await??;

    let mut words: Vec<_> = head.splitn(3, |byte| *byte == b' ').collect();
    *words.get_mut(1).ok_or(io::ErrorKind::InvalidData)? = target.as_bytes();

    pipe(last_request(words.join(&b' ')).as_slice().chain(from_client), to_client, socket).await
}

/// Completes a request's head, so that the engine serves no further request on the connection.
fn last_request(mut head: Vec<u8>) -> Vec<u8> {
    if !switches_protocol(&String::from_utf8_lossy(&head)) {
        head.extend_from_slice(b"Connection: close\r\n");
    }
    head.extend_from_slice(b"\r\n");
    head
}

/// Returns the request line and the headers, without the empty line that ends them.
async fn read_head(client: &mut BufReader<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut client = client.take(HEAD_BYTES_MAX);
    let mut head = Vec::new();

    loop {
        let start = head.len();
        if client.read_until(b'\n', &mut head).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if head[start..].trim_ascii().is_empty() {
            head.truncate(start);
            return Ok(head);
        }
    }
}

/// Returns the path in a request line.
pub(super) fn request_path(head: &str) -> Option<RequestPath> {
    let uri: hyper::Uri = head.split(' ').nth(1)?.parse().ok()?;
    RequestPath::parse(uri.path()).ok()
}

fn needs_daemon(head: &str) -> bool {
    request_path(head).is_some_and(|path| shoal_api::is_own_path(&path))
}

fn switches_protocol(head: &str) -> bool {
    head.starts_with("PRI * HTTP/2.0") || head.to_ascii_lowercase().contains("\nupgrade:")
}

/// Responds with an error in the engine's format, and discards the request.
pub(super) async fn reject(
    mut from_client: impl AsyncRead + Unpin,
    mut to_client: impl AsyncWrite + Unpin,
    status: &str,
    message: &str,
) -> io::Result<()> {
    let body = serde_json::json!({ "message": message }).to_string();
    let response = format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    to_client.write_all(response.as_bytes()).await?;
    to_client.shutdown().await?;

    // A client that is still sending would otherwise report a broken pipe.
    let mut sink = tokio::io::sink();
    timeout(REQUEST_TIMEOUT, tokio::io::copy(&mut from_client, &mut sink)).await?.map(drop)
}

pub(super) async fn pipe(
    mut from_client: impl AsyncRead + Unpin,
    mut to_client: impl AsyncWrite + Unpin,
    socket: &Path,
) -> io::Result<()> {
    let mut engine = connect_engine(socket).await?;
    let (from_engine, mut to_engine) = engine.split();

    let requests = async {
        // If the engine rejects an upload halfway, the client must still get the response.
        let _ = tokio::io::copy(&mut from_client, &mut to_engine).await;
        let _ = to_engine.shutdown().await;
        io::Result::Ok(())
    };
    let responses = async {
        // The engine resets a connection with unread input, and `copy` would then discard its last bytes.
        match tokio::io::copy_buf(&mut BufReader::new(from_engine), &mut to_client).await {
            Err(error) if error.kind() != io::ErrorKind::ConnectionReset => Err(error),
            _ => to_client.shutdown().await,
        }
    };
    tokio::try_join!(requests, responses).map(drop)
}

//! Waits for a container to exit, using the engine's socket directly. The request stays open for
//! the task's lifetime, and the bollard client would hold 35 KiB of buffers for it. With 50 tasks,
//! that is a tenth of the worker daemon's memory.

use std::io;

use bollard::errors::Error;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

/// Maximum response size that is read.
const RESPONSE_BYTES_MAX: u64 = 64 << 10;

/// Waits until the engine reports that the container is not running.
///
/// # Errors
/// Returns the engine's error, or an I/O error if the connection closes. That means the engine
/// stopped, not the container.
pub(crate) async fn not_running(socket: &str, id: &str) -> Result<(), Error> {
    let mut engine = UnixStream::connect(socket.trim_start_matches("unix://")).await?;
    // An HTTP/1.0 response is not chunked and ends when the connection closes.
    let request = format!("POST /containers/{id}/wait HTTP/1.0\r\nHost: docker\r\nContent-Length: 0\r\n\r\n");
    engine.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    engine.take(RESPONSE_BYTES_MAX).read_to_end(&mut response).await?;
    match read(&response) {
        Some((200, _)) => Ok(()),
        Some((status_code, message)) => Err(Error::DockerResponseServerError { status_code, message }),
        None => Err(io::Error::other("the engine closed the connection").into()),
    }
}

/// Parses the status and message of a complete response. The headers arrive immediately, so only a
/// full body shows that the container exited.
fn read(response: &[u8]) -> Option<(u16, String)> {
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut head = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(length) = head.parse(response).ok()? else { return None };
    let body: serde_json::Value = serde_json::from_slice(response.get(length..)?).ok()?;
    Some((head.code?, body["message"].as_str().unwrap_or_default().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_wait_response_is_not_an_exit() {
        let ended = b"HTTP/1.0 200 OK\r\nServer: Docker\r\n\r\n{\"StatusCode\":3}";
        assert_eq!(read(ended), Some((200, String::new())));
        assert!((0..ended.len()).all(|length| read(&ended[..length]).is_none()));
        assert_eq!(
            read(b"HTTP/1.0 404 Not Found\r\n\r\n{\"message\":\"none\"}\n"),
            Some((404, "none".into()))
        );
    }
}

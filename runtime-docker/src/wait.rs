//! Waits for the end of a container on a bare socket. The call is open for the whole life of each task, and by bollard it would hold 35 KiB of
//! buffers all that time: a tenth of a worker with 50 tasks.

use std::io;

use bollard::errors::Error;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

/// Bytes of an answer that are read.
const ANSWER_BYTES_MAX: u64 = 64 << 10;

/// Returns once the engine says that the container does not run.
///
/// # Errors
/// The engine's own, or that it hung up: that is the engine's end, not the container's.
pub(crate) async fn not_running(socket: &str, id: &str) -> Result<(), Error> {
    let mut engine = UnixStream::connect(socket.trim_start_matches("unix://")).await?;
    // An answer to HTTP/1.0 has no chunks, and ends with its connection.
    let request = format!("POST /containers/{id}/wait HTTP/1.0\r\nHost: docker\r\nContent-Length: 0\r\n\r\n");
    engine.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    engine.take(ANSWER_BYTES_MAX).read_to_end(&mut answer).await?;
    match read(&answer) {
        Some((200, _)) => Ok(()),
        Some((status_code, message)) => Err(Error::DockerResponseServerError { status_code, message }),
        None => Err(io::Error::other("the engine hung up").into()),
    }
}

/// Status and message of an answer, if it is whole. The head comes at once, and says nothing of the container's end.
fn read(answer: &[u8]) -> Option<(u16, String)> {
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut head = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(length) = head.parse(answer).ok()? else { return None };
    let body: serde_json::Value = serde_json::from_slice(answer.get(length..)?).ok()?;
    Some((head.code?, body["message"].as_str().unwrap_or_default().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_that_breaks_off_says_nothing_of_the_container() {
        let ended = b"HTTP/1.0 200 OK\r\nServer: Docker\r\n\r\n{\"StatusCode\":3}";
        assert_eq!(read(ended), Some((200, String::new())));
        assert!((0..ended.len()).all(|length| read(&ended[..length]).is_none()));
        assert_eq!(
            read(b"HTTP/1.0 404 Not Found\r\n\r\n{\"message\":\"none\"}\n"),
            Some((404, "none".into()))
        );
    }
}

//! Waits for a container to exit, using the engine's socket directly. The request stays open for
//! the task's lifetime, and the bollard client would hold 35 KiB of buffers for it. With 50 tasks,
//! that is a tenth of the worker daemon's memory.

use std::io;

use bollard::errors::Error;
use serde_json::Value;

use crate::raw::{self, Request, Response};

/// Waits until the engine reports that the container is not running.
///
/// # Errors
/// Returns the engine's error, or an I/O error if the connection closes. That means the engine
/// stopped, not the container.
pub(crate) async fn not_running(socket: &str, id: &str) -> Result<(), Error> {
    let target = format!("/containers/{id}/wait");
    let request = Request { timeout: None, ..Request::post(&target, None) };
    let response = request.send(socket.trim_start_matches("unix://")).await.map_err(io::Error::other)?;
    match outcome(&response) {
        Some((200, _)) => Ok(()),
        Some((status_code, message)) => Err(Error::DockerResponseServerError { status_code, message }),
        None => Err(io::Error::other(raw::Error::Incomplete).into()),
    }
}

/// Returns the status and message of a complete response. The headers arrive immediately, so only a
/// full body shows that the container exited.
fn outcome(response: &Response) -> Option<(u16, String)> {
    let body: Value = response.json()?;
    Some((response.status, body["message"].as_str().unwrap_or_default().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Option<(u16, String)> {
        outcome(&Response::parse(bytes.to_vec()).ok()?)
    }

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

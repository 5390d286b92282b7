//! Closes the connections of clients that do not read their responses.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

/// A response extension that limits the time in which the client must read the response. Other
/// responses have no limit, because a client may pause a stream such as a container's log.
#[derive(Debug, Clone, Copy)]
pub struct WriteLimit(pub Duration);

/// A stream whose writes fail if the data is not flushed within `timeout` after the first write
/// that had to wait. Progress does not extend the timeout, so reading slowly does not evade it.
pub struct WriteTimeout<S> {
    stream: S,
    /// Can be changed between responses. A deadline that is already running still applies.
    pub(crate) timeout: Arc<Mutex<Option<Duration>>>,
    deadline: Option<Pin<Box<Sleep>>>,
}

impl<S: Unpin> WriteTimeout<S> {
    /// Wraps a stream. With `None`, writes wait indefinitely.
    #[must_use]
    pub fn new(stream: S, timeout: Option<Duration>) -> Self {
        Self { stream, timeout: Arc::new(Mutex::new(timeout)), deadline: None }
    }

    fn limit<T>(&mut self, cx: &mut Context<'_>, result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if result.is_ready() {
            return result;
        }
        if self.deadline.is_none() {
            self.deadline = self.timeout.lock().map(|timeout| Box::pin(tokio::time::sleep(timeout)));
        }
        let Some(deadline) = &mut self.deadline else { return Poll::Pending };
        ready!(deadline.as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteTimeout<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteTimeout<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.limit(cx, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.limit(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_flush(cx);
        if result.is_ready() {
            self.deadline = None;
        }
        self.limit(cx, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.limit(cx, result)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_response_must_be_read_within_the_timeout() {
        let (server, mut client) = tokio::io::duplex(1);
        let mut server = WriteTimeout::new(server, Some(Duration::from_secs(10)));
        tokio::spawn(async move {
            while client.read_u8().await.is_ok() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
        for _ in 0..5 {
            server.write_all(&[0; 5]).await.unwrap();
            server.flush().await.unwrap();
        }
        assert_eq!(server.write_all(&[0; 20]).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}

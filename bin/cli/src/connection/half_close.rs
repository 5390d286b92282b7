//! Ends the input of an exec session while its output continues.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::AsyncWrite;

/// A writer whose shutdown drops the inner writer instead of shutting it down.
pub(super) struct DropOnShutdown<W>(Option<W>);

impl<W> DropOnShutdown<W> {
    pub(super) const fn new(writer: W) -> Self {
        Self(Some(writer))
    }
}

impl<W: AsyncWrite + Unpin> AsyncWrite for DropOnShutdown<W> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match &mut self.0 {
            Some(writer) => Pin::new(writer).poll_write(cx, bytes),
            None => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.as_mut().map_or(Poll::Ready(Ok(())), |writer| Pin::new(writer).poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = ready!(self.as_mut().poll_flush(cx));
        self.0 = None;
        Poll::Ready(flushed)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::process::Command;

    use super::*;

    #[tokio::test]
    async fn shutdown_ends_the_input_of_a_process() {
        let mut cat = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut input = DropOnShutdown::new(cat.stdin.take().unwrap());

        input.write_all(b"rows").await.unwrap();
        input.shutdown().await.unwrap();
        assert_eq!(cat.wait_with_output().await.unwrap().stdout, b"rows");
    }

    #[tokio::test]
    async fn shutdown_keeps_a_split_stream_open() {
        let (near, mut far) = tokio::io::duplex(8);
        let (_reader, writer) = tokio::io::split(near);

        DropOnShutdown::new(writer).shutdown().await.unwrap();
        assert!(far.read_u8().now_or_never().is_none());
    }
}

//! A client's socket, which measures its traffic and can send in batches.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const BATCH_BYTES: usize = 64 << 10;

/// The byte counts wrap around.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Traffic {
    pub(super) received: usize,
    pub(super) sent: usize,
    /// The number of bytes received since any were sent.
    pub(super) burst: usize,
    pub(super) longest_burst: usize,
    /// Whether the latest write had to wait.
    pub(super) has_unsent: bool,
    /// Whether the latest read returned data, so that more may wait.
    pub(super) has_unread: bool,
}

/// Shared between hyper and the task that polls it, so the lock is never contended.
pub(super) struct Socket<S>(Arc<Mutex<Inner<S>>>);

struct Inner<S> {
    stream: S,
    traffic: Traffic,
    is_batching: bool,
    batch: BytesMut,
}

impl<S> Clone for Socket<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S: AsyncWrite + Unpin> Socket<S> {
    pub(super) fn new(stream: S) -> Self {
        let inner = Inner { stream, traffic: Traffic::default(), is_batching: false, batch: BytesMut::new() };
        Self(Arc::new(Mutex::new(inner)))
    }

    /// Defers flushes until [`Self::end_turn`]. HTTP/2 flushes after each data frame, which costs a
    /// TLS record, a system call and a packet for each response.
    pub(super) fn start_batching(&self) {
        self.0.lock().is_batching = true;
    }

    /// Sends the batch, or wakes the task when it can. Must be called after each poll of hyper.
    pub(super) fn end_turn(&self, cx: &mut Context<'_>) -> io::Result<Traffic> {
        let mut inner = self.0.lock();
        if inner.is_batching
            && let Poll::Ready(flushed) = inner.poll_flush(cx)
        {
            flushed?;
            inner.batch = BytesMut::new();
        }
        Ok(inner.traffic)
    }
}

impl<S: AsyncWrite + Unpin> Inner<S> {
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.traffic.has_unsent = true;
        while !self.batch.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.batch))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.batch.advance(count),
            }
        }

        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.traffic.has_unsent = false;
        Poll::Ready(Ok(()))
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        if !self.is_batching {
            let written = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
            self.traffic.has_unsent = written.is_pending();
            return written;
        }

        if self.batch.len() == BATCH_BYTES || self.traffic.has_unsent {
            ready!(self.poll_flush(cx))?;
        }
        let before = self.batch.len();
        for part in parts {
            let room = BATCH_BYTES - self.batch.len();
            self.batch.extend_from_slice(&part[..part.len().min(room)]);
        }
        Poll::Ready(Ok(self.batch.len() - before))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Socket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Inner { stream, traffic, .. } = &mut *self.0.lock();
        let before = buffer.filled().len();
        let read = Pin::new(stream).poll_read(cx, buffer);

        let count = buffer.filled().len() - before;
        traffic.has_unread = count > 0;
        traffic.received = traffic.received.wrapping_add(count);
        traffic.burst = traffic.burst.saturating_add(count);
        traffic.longest_burst = traffic.longest_burst.max(traffic.burst);
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Socket<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut inner = self.0.lock();
        let count = ready!(inner.poll_write(cx, parts))?;
        inner.traffic.sent = inner.traffic.sent.wrapping_add(count);
        inner.traffic.burst = 0;
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        if inner.is_batching { Poll::Ready(Ok(())) } else { inner.poll_flush(cx) }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        ready!(inner.poll_flush(cx))?;
        inner.is_batching = false;
        Pin::new(&mut inner.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn batch_is_sent_when_it_is_full_or_the_turn_ends() {
        let mut socket = Socket::new(Vec::<u8>::new());
        socket.start_batching();
        let data = Vec::from_iter((0..=250).cycle().take(BATCH_BYTES + 500));

        for frame in data.chunks(1_000) {
            socket.write_all(frame).await.unwrap();
            socket.flush().await.unwrap();
        }
        assert_eq!(socket.0.lock().stream.len(), BATCH_BYTES);

        socket.end_turn(&mut Context::from_waker(Waker::noop())).unwrap();
        assert_eq!(socket.0.lock().stream, data);
    }
}

//! Relays raw bytes between a stream from another node and a local reader and writer.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::sync::oneshot;

use crate::transport::{Rx, Tx};

const BUFFER_BYTES: usize = 64 << 10;

/// A stream to another node and the bytes already received on it.
pub type RawStream = (Box<dyn Tx>, Box<dyn Rx>, Bytes);

/// Copies bytes in both directions. Each lasts until its sender finishes or its receiver is gone,
/// so a half-closed connection stays open.
pub async fn relay(local: impl AsyncRead + AsyncWrite + Send, (tx, rx, first): RawStream) {
    let (reader, writer) = tokio::io::split(local);
    tokio::join!(biased; send(reader, tx), receive(first, rx, writer, || {}));
}

/// Returns a local end for a stream, and the future that relays its bytes. Dropping that end stops
/// the other node's [`relay`], even if it has nothing to send.
///
/// If the other node does not finish the stream, a read fails with [`io::ErrorKind::ConnectionAborted`]
/// after the last byte.
pub fn local_end(
    (tx, rx, first): RawStream,
    buffer_bytes: usize,
) -> (impl AsyncRead + AsyncWrite + Send + Unpin, impl Future<Output = ()> + Send) {
    let (near, far) = tokio::io::duplex(buffer_bytes);
    let (guard, dropped) = oneshot::channel();
    let is_finished = Arc::new(AtomicBool::new(false));
    let finishing = Arc::clone(&is_finished);

    let relayed = async move {
        let (reader, writer) = tokio::io::split(far);
        let received = async {
            tokio::select! {
                biased;
                _ = dropped => {}
                () = receive(first, rx, writer, || finishing.store(true, Ordering::Release)) => {}
            }
        };
        tokio::join!(biased; send(reader, tx), received);
    };

    let (reader, writer) = tokio::io::split(near);
    (tokio::io::join(Guarded { reader, is_finished, _guard: guard }, writer), relayed)
}

async fn send(mut reader: impl AsyncRead + Unpin, tx: Box<dyn Tx>) {
    let mut stopped = tx.stopped();
    let mut sender = ResetOnDrop { tx, is_finished: false };
    let mut buffer = BytesMut::with_capacity(BUFFER_BYTES);

    loop {
        let read = tokio::select! {
            biased;
            read = reader.read_buf(&mut buffer) => read,
            () = &mut stopped => return,
        };
        match read {
            Ok(0) => break,
            // A process that closes its socket with unread input ends its output in this way.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => break,
            Ok(_) if sender.tx.write(buffer.split().freeze()).await.is_err() => return,
            Ok(_) => buffer.reserve(BUFFER_BYTES),
            Err(_) => return,
        }
    }

    sender.is_finished = sender.tx.finish().is_ok();
}

/// QUIC would finish a dropped stream, and its receiver would take the bytes for complete.
struct ResetOnDrop {
    tx: Box<dyn Tx>,
    is_finished: bool,
}

impl Drop for ResetOnDrop {
    fn drop(&mut self) {
        if !self.is_finished {
            self.tx.reset();
        }
    }
}

/// Calls `finished` before the end of `writer`, if the sender has finished the stream.
async fn receive(
    first: Bytes,
    mut rx: Box<dyn Rx>,
    mut writer: impl AsyncWrite + Unpin,
    finished: impl FnOnce(),
) {
    let mut next = Ok(Some(first));
    while let Ok(Some(bytes)) = &next {
        if writer.write_all(bytes).await.is_err() {
            return;
        }
        next = rx.read().await;
    }

    if next.is_ok() {
        finished();
    }
    let _ = writer.shutdown().await;
}

/// A reader that closes a channel when it is dropped, and that fails at an early end.
struct Guarded<R> {
    reader: R,
    is_finished: Arc<AtomicBool>,
    _guard: oneshot::Sender<()>,
}

impl<R: AsyncRead + Unpin> AsyncRead for Guarded<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buf.remaining();
        ready!(Pin::new(&mut self.reader).poll_read(cx, buf))?;

        let has_ended = room > 0 && buf.remaining() == room;
        if has_ended && !self.is_finished.load(Ordering::Acquire) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use shoal_model::BoxFuture;
    use tokio::io::DuplexStream;
    use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
    use tokio::task::JoinHandle;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    impl Tx for UnboundedSender<Bytes> {
        fn write(&mut self, bytes: Bytes) -> BoxFuture<'_, Result<(), String>> {
            Box::pin(async move { self.send(bytes).map_err(|error| error.to_string()) })
        }

        fn finish(&mut self) -> Result<(), String> {
            Ok(())
        }

        fn reset(&mut self) {}

        fn stopped(&self) -> BoxFuture<'static, ()> {
            let sender = self.clone();
            Box::pin(async move { sender.closed().await })
        }
    }

    impl Rx for UnboundedReceiver<Bytes> {
        fn read(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, String>> {
            Box::pin(async { Ok(self.recv().await) })
        }
    }

    /// Returns a client, its server on another node, and that node's relay.
    fn connect() -> (impl AsyncRead + AsyncWrite + Unpin, DuplexStream, JoinHandle<()>) {
        let (to_server, from_client) = unbounded_channel::<Bytes>();
        let (to_client, from_server) = unbounded_channel::<Bytes>();

        let (client, relayed) = local_end((Box::new(to_server), Box::new(from_server), Bytes::new()), 64);
        tokio::spawn(relayed);

        let (server, far) = tokio::io::duplex(64);
        (client, server, tokio::spawn(relay(far, (Box::new(to_client), Box::new(from_client), Bytes::new()))))
    }

    async fn read_all(mut reader: impl AsyncRead + Unpin) -> String {
        let mut text = String::new();
        reader.read_to_string(&mut text).await.unwrap();
        text
    }

    #[tokio::test(start_paused = true)]
    async fn response_arrives_long_after_a_half_close() {
        let (mut client, mut server, _) = connect();
        client.shutdown().await.unwrap();
        assert_eq!(read_all(&mut server).await, "");

        tokio::time::sleep(HOUR).await;
        server.write_all(b"late").await.unwrap();
        drop(server);

        assert_eq!(read_all(client).await, "late");
    }

    #[tokio::test]
    async fn lost_stream_is_an_error_after_its_last_byte() {
        #[derive(Debug)]
        struct Lost;

        impl Rx for Lost {
            fn read(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, String>> {
                Box::pin(async { Err("connection lost".to_owned()) })
            }
        }

        let (tx, _server) = unbounded_channel::<Bytes>();
        let (mut client, relayed) = local_end((Box::new(tx), Box::new(Lost), "part".into()), 64);
        tokio::spawn(relayed);

        let mut received = Vec::new();
        let error = client.read_to_end(&mut received).await.unwrap_err();
        assert_eq!((&received[..], error.kind()), (&b"part"[..], io::ErrorKind::ConnectionAborted));
    }

    #[tokio::test(start_paused = true)]
    async fn dropped_client_delivers_its_bytes_and_ends_an_idle_relay() {
        let (mut client, server, relay) = connect();
        client.write_all(b"last").await.unwrap();
        drop(client);

        tokio::time::timeout(HOUR, relay).await.unwrap().unwrap();
        assert_eq!(read_all(server).await, "last");
    }
}

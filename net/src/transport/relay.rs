//! Relays raw bytes between a stream from another node and a local reader and writer.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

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
    tokio::join!(biased; send(reader, tx), receive(first, rx, writer));
}

/// Returns a local end for a stream, and the future that relays its bytes. Dropping that end stops
/// the other node's [`relay`], even if it has nothing to send.
pub fn local_end(
    (tx, rx, first): RawStream,
    buffer_bytes: usize,
) -> (impl AsyncRead + AsyncWrite + Send + Unpin, impl Future<Output = ()> + Send) {
    let (near, far) = tokio::io::duplex(buffer_bytes);
    let (guard, dropped) = oneshot::channel();

    let relayed = async move {
        let (reader, writer) = tokio::io::split(far);
        let received = async {
            tokio::select! {
                biased;
                _ = dropped => {}
                () = receive(first, rx, writer) => {}
            }
        };
        tokio::join!(biased; send(reader, tx), received);
    };

    let (reader, writer) = tokio::io::split(near);
    (tokio::io::join(Guarded { reader, _guard: guard }, writer), relayed)
}

async fn send(mut reader: impl AsyncRead + Unpin, mut tx: Box<dyn Tx>) {
    let mut stopped = tx.stopped();
    let mut buffer = BytesMut::with_capacity(BUFFER_BYTES);

    loop {
        let read = tokio::select! {
            biased;
            read = reader.read_buf(&mut buffer) => read,
            () = &mut stopped => return,
        };
        match read {
            Ok(0) => return drop(tx.finish()),
            Ok(_) if tx.write(buffer.split().freeze()).await.is_err() => return,
            Ok(_) => buffer.reserve(BUFFER_BYTES),
            Err(_) => return tx.reset(),
        }
    }
}

async fn receive(first: Bytes, mut rx: Box<dyn Rx>, mut writer: impl AsyncWrite + Unpin) {
    let mut next = Some(first);
    while let Some(bytes) = next {
        if writer.write_all(&bytes).await.is_err() {
            return;
        }
        next = rx.read().await.unwrap_or_default();
    }

    let _ = writer.shutdown().await;
}

/// A reader that closes a channel when it is dropped.
struct Guarded<R> {
    reader: R,
    _guard: oneshot::Sender<()>,
}

impl<R: AsyncRead + Unpin> AsyncRead for Guarded<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.reader).poll_read(cx, buf)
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

    #[tokio::test(start_paused = true)]
    async fn dropped_client_delivers_its_bytes_and_ends_an_idle_relay() {
        let (mut client, server, relay) = connect();
        client.write_all(b"last").await.unwrap();
        drop(client);

        tokio::time::timeout(HOUR, relay).await.unwrap().unwrap();
        assert_eq!(read_all(server).await, "last");
    }
}

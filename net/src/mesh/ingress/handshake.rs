//! Completes a TLS handshake, and sends its session ticket together with the first response.
//!
//! rustls writes the ticket when the handshake ends. On its own, it would cost a system call, a
//! packet, an acknowledgement and a wakeup of the client.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use rustls::server::Accepted;
use rustls::{ProtocolVersion, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::StartHandshake;
use tokio_rustls::server::TlsStream;

pub(super) type Secured = Box<TlsStream<Transport>>;

pub(super) async fn complete(
    hello: Accepted,
    stream: TcpStream,
    config: Arc<ServerConfig>,
) -> io::Result<Secured> {
    let transport = Transport { stream, held: Vec::new(), release: Release::BeforeRead };
    let mut secured =
        match StartHandshake::from_parts(hello, transport).into_stream(config).into_fallible().await {
            Ok(secured) => Box::new(secured),
            Err((error, mut transport)) => {
                // This sends the alert.
                let _ = transport.shutdown().await;
                return Err(error);
            }
        };

    // A client that has sent no request yet may be waiting for an acknowledgement.
    let (transport, session) = secured.get_mut();
    if !session.wants_read() && session.protocol_version() == Some(ProtocolVersion::TLSv1_3) {
        transport.release = Release::WithNextWrite;
    } else {
        transport.release = Release::Now;
        transport.flush().await?;
    }
    Ok(secured)
}

/// When written data is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Release {
    BeforeRead,
    WithNextWrite,
    Now,
}

/// The socket below TLS.
pub(super) struct Transport {
    stream: TcpStream,
    held: Vec<u8>,
    release: Release,
}

impl Transport {
    fn poll_send_held(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.held.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.held))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.held = self.held.split_off(count),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Transport {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.release == Release::BeforeRead {
            ready!(self.poll_send_held(cx))?;
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Transport {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.release {
            Release::BeforeRead => {}
            Release::WithNextWrite => self.release = Release::Now,
            Release::Now => {
                ready!(self.poll_send_held(cx))?;
                return Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
            }
        }

        let before = self.held.len();
        for part in parts {
            self.held.extend_from_slice(part);
        }
        Poll::Ready(Ok(self.held.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.release == Release::Now { self.poll_send_held(cx) } else { Poll::Ready(Ok(())) }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send_held(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

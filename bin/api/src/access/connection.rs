//! Closes a user's connections when the credentials are revoked or expire.
//!
//! The stream itself fails, so this also ends followed logs, event streams and hijacked connections
//! without any help from their handlers.

use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{self, Poll};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use shoal_actors::api::NodeApi;
use shoal_core::auth::User;
use shoal_net::limits::Permit;
use shoal_net::limits::admission::RemoteHost;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;

use super::authenticate::{Authenticator, Credential};
use super::sessions::Host;
use crate::context::Context;
use crate::error::HttpError;

/// Interval at which the credential of an open connection is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The authentication state of one connection.
#[derive(Debug, Default)]
pub(crate) struct Connection {
    peer: Option<IpAddr>,
    /// The credential of the latest authenticated request. HTTP/1 has one request at a time.
    bound: Mutex<Option<(Credential, Permit<[u8; 32]>)>>,
    /// Signals the first authenticated request.
    authenticated: Notify,
    is_revoked: AtomicBool,
    revoked: Notify,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

impl Connection {
    /// Creates the state for a connection from `peer`, which is `None` for a Unix socket.
    pub(crate) fn new(peer: Option<IpAddr>) -> Arc<Self> {
        Arc::new(Self { peer, ..Self::default() })
    }

    pub(super) fn host(&self) -> Host {
        self.peer.map(RemoteHost::of)
    }

    /// Describes the peer for audit records.
    pub(super) fn origin(&self) -> String {
        self.peer.map_or_else(|| "the local socket".to_owned(), |peer| peer.to_canonical().to_string())
    }

    pub(super) fn was_authenticated(&self) -> bool {
        self.bound.lock().is_some()
    }

    /// Resolves once a user has authenticated. Only one task may wait.
    pub(crate) async fn authenticated(&self) {
        self.authenticated.notified().await;
    }

    /// Resolves once the connection must close. Only one task may wait.
    pub(crate) async fn revoked(&self) {
        self.revoked.notified().await;
    }

    /// Makes the connection last only as long as `credential` is valid.
    ///
    /// # Errors
    /// 429 if the user has too many connections.
    pub(super) fn bind(
        self: &Arc<Self>,
        context: &Context,
        credential: Credential,
        user: &User,
    ) -> Result<(), HttpError> {
        let mut bound = self.bound.lock();
        if bound.as_ref().is_some_and(|(current, _)| *current == credential) {
            return Ok(());
        }
        let permit = context.authenticator.connections.take(user.token).ok_or_else(|| {
            HttpError::too_many(format!("user {} has too many open connections: close some", user.name))
        })?;
        if bound.replace((credential, permit)).is_none() {
            self.authenticated.notify_one();
            tokio::spawn(watch(
                Arc::downgrade(self),
                Arc::clone(&context.authenticator),
                Arc::clone(&context.api),
            ));
        }
        Ok(())
    }

    fn check(&self, waker: &AtomicWaker, cx: &task::Context<'_>) -> io::Result<()> {
        waker.register(cx.waker());
        match self.is_revoked.load(Ordering::Acquire) {
            true => {
                Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the credentials are no longer valid"))
            }
            false => Ok(()),
        }
    }
}

async fn watch(connection: Weak<Connection>, authenticator: Arc<Authenticator>, api: Arc<dyn NodeApi>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(connection) = connection.upgrade() else { return };
        let credential = connection.bound.lock().as_ref().map(|(credential, _)| *credential);
        if credential.is_some_and(|it| !authenticator.is_valid(&api, it, connection.host())) {
            connection.is_revoked.store(true, Ordering::Release);
            connection.revoked.notify_one();
            connection.reader.wake();
            connection.writer.wake();
            return;
        }
    }
}

/// A stream whose reads and writes fail once its connection is revoked.
pub(crate) struct Revocable<S> {
    pub(crate) stream: S,
    pub(crate) connection: Arc<Connection>,
}

impl<S: AsyncRead + Unpin> AsyncRead for Revocable<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut task::Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.connection.check(&self.connection.reader, cx)?;
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> Revocable<S> {
    fn writer(&mut self, cx: &task::Context<'_>) -> io::Result<Pin<&mut S>> {
        self.connection.check(&self.connection.writer, cx)?;
        Ok(Pin::new(&mut self.stream))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Revocable<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut task::Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.writer(cx)?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut task::Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer(cx)?.poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        self.writer(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        self.writer(cx)?.poll_shutdown(cx)
    }
}

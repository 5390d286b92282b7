//! Passes an accepted connection to another process, which then sees the client's credentials.
//!
//! The receiver can return the connection, so that it does not depend on the receiver's lifetime.

use std::io;
use std::time::Duration;

use rustix::net::RecvFlags;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::transfer::require_same_user;
use crate::host::descriptors::{receive_with_fds, send_with_fds};

const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// The receiver may ask its engine and the leader before it decides.
const DECISION_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum size of the request's head that a receiver inspects, and of the target that it returns.
const HEAD_BYTES_MAX: usize = 128 << 10;
/// The byte that accompanies a connection if its sender takes it back. Version 0.4 sends 0, and
/// ignores the byte.
const RETURNABLE: u8 = 1;

/// A connection that another process has received.
pub struct SentConnection(UnixStream);

impl SentConnection {
    /// Waits for the receiver's decision. If it returns the connection, the result is the HTTP target
    /// to which the sender must forward the request. Otherwise the sender must close its copy.
    pub async fn returned(self) -> Option<String> {
        let mut line = String::new();
        timeout(DECISION_TIMEOUT, self.0.take(HEAD_BYTES_MAX as u64).read_to_string(&mut line))
            .await
            .ok()?
            .ok()?;

        line.strip_suffix('\n').map(str::to_owned)
    }
}

/// A connection that was passed to this process.
pub struct ReceivedConnection {
    pub client: UnixStream,
    /// `None` if the sender does not take connections back. Dropping it keeps the connection.
    pub sender: Option<ConnectionSender>,
}

/// The process that has passed a connection, and waits to learn whether it gets it back.
pub struct ConnectionSender(UnixStream);

impl ConnectionSender {
    /// Returns the connection, of which nothing may have been read.
    ///
    /// # Errors
    /// Fails if the sender has exited.
    pub async fn give_back(mut self, target: &str) -> io::Result<()> {
        self.0.write_all(format!("{target}\n").as_bytes()).await
    }
}

impl ReceivedConnection {
    /// Returns the bytes that the client has sent so far, without consuming them.
    #[must_use]
    pub fn peek(&self) -> Vec<u8> {
        let mut bytes = vec![0; HEAD_BYTES_MAX];
        let peeked = rustix::net::recv(&self.client, &mut bytes[..], RecvFlags::PEEK | RecvFlags::DONTWAIT);

        bytes.truncate(peeked.map_or(0, |(count, _)| count));
        bytes
    }
}

/// Passes `client` to a process that calls [`receive_connection`].
///
/// # Errors
/// Fails if that process does not respond. It then has no copy, so the caller can serve the client.
pub async fn send_connection(mut to: UnixStream, client: &UnixStream) -> io::Result<SentConnection> {
    timeout(PEER_TIMEOUT, to.read_u8()).await??;
    send_with_fds(&to, &[RETURNABLE], &[client])?;

    Ok(SentConnection(to))
}

/// Receives the connection that another process passes to [`send_connection`].
///
/// # Errors
/// Fails if that process belongs to another user, or sends no connection in time.
pub async fn receive_connection(mut from: UnixStream) -> io::Result<ReceivedConnection> {
    require_same_user(&from)?;
    from.write_u8(0).await?;

    let mut kind = [0];
    let receiving = from.async_io(Interest::READABLE, || receive_with_fds(&from, &mut kind));
    let (_, mut fds) = timeout(PEER_TIMEOUT, receiving).await??;
    let fd = fds.pop().ok_or(io::ErrorKind::UnexpectedEof)?;

    let client = std::os::unix::net::UnixStream::from(fd);
    client.set_nonblocking(true)?;

    let sender = (kind == [RETURNABLE]).then_some(ConnectionSender(from));
    Ok(ReceivedConnection { client: UnixStream::from_std(client)?, sender })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn passed_connection_outlives_the_senders_copy() {
        let (sender, receiver) = UnixStream::pair().unwrap();
        let (mut client, accepted) = UnixStream::pair().unwrap();

        let (sent, received) = tokio::join!(send_connection(sender, &accepted), receive_connection(receiver));
        let ReceivedConnection { client: mut received, .. } = received.unwrap();
        assert_eq!(sent.unwrap().returned().await, None);
        drop(accepted);

        client.write_u8(7).await.unwrap();
        assert_eq!(received.read_u8().await.unwrap(), 7);
    }

    #[tokio::test]
    async fn returned_connection_has_all_of_its_bytes() {
        let (sender, receiver) = UnixStream::pair().unwrap();
        let (mut client, mut accepted) = UnixStream::pair().unwrap();
        client.write_u8(7).await.unwrap();

        let (sent, received) = tokio::join!(send_connection(sender, &accepted), receive_connection(receiver));
        let received = received.unwrap();
        assert_eq!(received.peek(), [7]);
        received.sender.unwrap().give_back("/logs").await.unwrap();

        assert_eq!(sent.unwrap().returned().await.as_deref(), Some("/logs"));
        assert_eq!(accepted.read_u8().await.unwrap(), 7);
    }
}

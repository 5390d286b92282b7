//! Passes an accepted connection to another process, which then sees the client's credentials.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::transfer::require_same_user;
use crate::host::descriptors::{receive_with_fds, send_with_fds};

const PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// Passes `client` to a process that calls [`receive_connection`].
///
/// # Errors
/// Fails if that process does not respond. It then has no copy, so the caller can serve the client.
pub async fn send_connection(mut to: UnixStream, client: &UnixStream) -> io::Result<()> {
    timeout(PEER_TIMEOUT, to.read_u8()).await??;
    send_with_fds(&to, &[0], &[client]).map(drop)
}

/// Receives the connection that another process passes to [`send_connection`].
///
/// # Errors
/// Fails if that process belongs to another user, or sends no connection in time.
pub async fn receive_connection(mut from: UnixStream) -> io::Result<UnixStream> {
    require_same_user(&from)?;
    from.write_u8(0).await?;

    let receiving = from.async_io(Interest::READABLE, || receive_with_fds(&from, &mut [0]));
    let (_, mut fds) = timeout(PEER_TIMEOUT, receiving).await??;
    let fd = fds.pop().ok_or(io::ErrorKind::UnexpectedEof)?;

    let client = std::os::unix::net::UnixStream::from(fd);
    client.set_nonblocking(true)?;
    UnixStream::from_std(client)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn passed_connection_outlives_the_senders_copy() {
        let (sender, receiver) = UnixStream::pair().unwrap();
        let (mut client, accepted) = UnixStream::pair().unwrap();

        let (sent, received) = tokio::join!(send_connection(sender, &accepted), receive_connection(receiver));
        sent.unwrap();
        drop(accepted);

        client.write_u8(7).await.unwrap();
        assert_eq!(received.unwrap().read_u8().await.unwrap(), 7);
    }
}

//! Passes an accepted connection to another process, which then sees the client's credentials.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::time::Duration;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::transfer::require_same_user;

const PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// Passes `client` to a process that calls [`receive_connection`].
///
/// # Errors
/// Fails if that process does not respond. It then has no copy, so the caller can serve the client.
pub async fn send_connection(mut to: UnixStream, client: &UnixStream) -> io::Result<()> {
    timeout(PEER_TIMEOUT, to.read_u8()).await??;

    let (fds, mut space) = ([client.as_fd()], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&fds));
    sendmsg(&to, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Receives the connection that another process passes to [`send_connection`].
///
/// # Errors
/// Fails if that process belongs to another user, or sends no connection in time.
pub async fn receive_connection(mut from: UnixStream) -> io::Result<UnixStream> {
    require_same_user(&from)?;
    from.write_u8(0).await?;

    let receiving = from.async_io(Interest::READABLE, || receive_descriptor(&from));
    let client = std::os::unix::net::UnixStream::from(timeout(PEER_TIMEOUT, receiving).await??);
    client.set_nonblocking(true)?;
    UnixStream::from_std(client)
}

fn receive_descriptor(from: &UnixStream) -> io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(from, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;

    let descriptor = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
        _ => None,
    });
    descriptor.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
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

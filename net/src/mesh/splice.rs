//! Zero-copy transfer between sockets, using `splice(2)` and a pipe.

use std::cell::RefCell;
use std::io;
use std::os::fd::OwnedFd;

use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};
use tokio::io::Interest;
use tokio::net::TcpStream;

/// Requested pipe capacity. The system may not grant it.
const PIPE_BYTES: usize = 256 << 10;
/// Maximum number of pipes in each thread's pool.
const POOL_SIZE_MAX: usize = 16;

thread_local! {
    static POOL: RefCell<Vec<Pipe>> = const { RefCell::new(Vec::new()) };
}

/// A pipe. It must be empty when it is returned to the pool.
struct Pipe {
    read: OwnedFd,
    write: OwnedFd,
}

impl Pipe {
    fn take() -> io::Result<Self> {
        if let Some(spare) = POOL.with_borrow_mut(Vec::pop) {
            return Ok(spare);
        }
        let (read, write) = pipe_with(PipeFlags::NONBLOCK | PipeFlags::CLOEXEC)?;
        // Ignore failures: a smaller pipe only needs more system calls.
        let _ = fcntl_setpipe_size(&write, PIPE_BYTES);
        Ok(Self { read, write })
    }

    fn release(self) {
        POOL.with_borrow_mut(|spare| {
            if spare.len() < POOL_SIZE_MAX {
                spare.push(self);
            }
        });
    }
}

/// Moves up to `most` available bytes from `from` to `to`.
///
/// Returns the number of bytes moved, which is 0 at EOF, or `None` if no data was available. No
/// pipe is held while waiting for input.
pub(super) async fn pass(from: &TcpStream, to: &TcpStream, most: u64) -> io::Result<Option<u64>> {
    let pipe = Pipe::take()?;
    let most = usize::try_from(most).unwrap_or(usize::MAX).min(PIPE_BYTES);
    let flags = SpliceFlags::MOVE | SpliceFlags::NONBLOCK;
    let taken = from.try_io(Interest::READABLE, || Ok(splice(from, None, &pipe.write, None, most, flags)?));
    let taken = match taken {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            pipe.release();
            return Ok(None);
        }
        taken => taken?,
    };
    let mut left = taken;
    while left > 0 {
        let more = || Ok(splice(&pipe.read, None, to, None, left, flags)?);
        match to.async_io(Interest::WRITABLE, more).await? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            moved => left -= moved,
        }
    }
    pipe.release();
    Ok(Some(taken as u64))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialled = TcpStream::connect(listener.local_addr().unwrap());
        let (dialled, accepted) = tokio::join!(dialled, listener.accept());
        (dialled.unwrap(), accepted.unwrap().0)
    }

    #[tokio::test]
    async fn splice_preserves_data_and_respects_limit() {
        let ((mut client, from), (to, mut server)) = (pair().await, pair().await);
        let sent: Vec<u8> = (0..3_000_000u32).map(|number| (number % 251) as u8).collect();
        let all = sent.clone();
        let writer = tokio::spawn(async move {
            client.write_all(&all).await.unwrap();
            client.shutdown().await.unwrap();
        });
        let reader = tokio::spawn(async move {
            let mut got = vec![0; 3_000_000];
            server.read_exact(&mut got).await.unwrap();
            got
        });
        let (mut passed, most) = (0, 100_000);
        loop {
            from.readable().await.unwrap();
            match pass(&from, &to, most).await.unwrap() {
                Some(0) => break,
                Some(count) => {
                    assert!(count <= most);
                    passed += count;
                }
                None => {}
            }
        }
        writer.await.unwrap();
        assert_eq!(passed, 3_000_000);
        assert!(reader.await.unwrap() == sent);
    }

    #[tokio::test]
    async fn splice_to_reset_socket_fails() {
        let ((mut client, from), (to, server)) = (pair().await, pair().await);
        socket2::SockRef::from(&server).set_linger(Some(std::time::Duration::ZERO)).unwrap();
        drop(server);
        let mut failed = false;
        for _ in 0..100 {
            client.write_all(&[0; 1000]).await.unwrap();
            from.readable().await.unwrap();
            failed |= pass(&from, &to, u64::MAX).await.is_err();
        }
        assert!(failed);
    }
}

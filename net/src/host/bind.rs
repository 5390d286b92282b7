//! Binds sockets whose address may be in use, or may not exist yet.

use parking_lot::Mutex;
use shoal_model::Backoff;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{Domain, SockFilter, Socket, Type};
use tokio::net::TcpListener;

/// Length of a listener's accept queue.
const BACKLOG: i32 = 1024;
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(15));

/// Retries `bind` until it succeeds, with exponential backoff.
///
/// `describe` formats each failure, given the delay until the next attempt. `error` holds the
/// latest such message and is cleared on success.
pub async fn bind_with_retry<T>(
    error: &Mutex<String>,
    bind: impl Fn() -> io::Result<T>,
    describe: impl Fn(&io::Error, Duration) -> String,
) -> T {
    let set_error = |text: String| *error.lock() = text;
    let mut backoff = RETRY;
    loop {
        let delay = backoff.next_delay();
        match bind() {
            Ok(bound) => {
                set_error(String::new());
                return bound;
            }
            Err(cause) => set_error(describe(&cause, delay)),
        }
        tokio::time::sleep(delay).await;
    }
}

/// Creates a socket that can bind to `at` before that address is assigned to an interface.
pub(crate) fn socket(at: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(at), kind, None)?;
    socket.set_nonblocking(true)?;
    if at.is_ipv6() {
        socket.set_only_v6(true)?;
        socket.set_freebind_v6(true)?;
    } else {
        socket.set_freebind_v4(true)?;
    }
    Ok(socket)
}

pub(crate) fn drop_all_packets(socket: &Socket) -> io::Result<()> {
    socket.attach_filter(&[SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, 0)])
}

/// Listens on `at`, even if that address is not assigned to an interface yet.
///
/// # Errors
/// Fails if the address is in use.
pub fn bind_tcp(at: SocketAddr) -> io::Result<TcpListener> {
    let socket = socket(at, Type::STREAM)?;
    socket.set_reuse_address(true)?;
    socket.bind(&at.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

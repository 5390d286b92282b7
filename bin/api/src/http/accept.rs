//! The accept loop and the TLS handshake of all of the daemon's HTTP servers.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use shoal_net::handover::Inheritable;
use shoal_net::limits::LogLimit;
use shoal_net::limits::admission::AdmissionPermit;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::shutdown::{handshake_until_stopped, stopped};

/// Delay after a failed accept, for example when out of file descriptors.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A source of connections.
pub trait Listener: Send + Sync {
    type Connection: Send;

    /// Waits for the next connection. Must be cancel safe. A listener whose clients wait at its
    /// connection limit does not accept them until there is room.
    fn next_connection(&self) -> impl Future<Output = io::Result<Self::Connection>> + Send;
}

impl Listener for Inheritable<TcpListener> {
    type Connection = (TcpStream, SocketAddr);

    async fn next_connection(&self) -> io::Result<Self::Connection> {
        self.accept().await
    }
}

/// Accepts connections until `stop` becomes true or its sender is dropped. Then closes the listener
/// and waits for the open connections. Dropping the future closes them at once.
///
/// `admit` returns the task that serves a connection, or `None` to close the connection. `server`
/// names the server in log messages.
pub async fn accept_until_stopped<L: Listener, F: Future<Output = ()> + Send + 'static>(
    server: &'static str,
    listener: L,
    mut stop: watch::Receiver<bool>,
    mut admit: impl FnMut(L::Connection) -> Option<F>,
) {
    let (mut connections, log) = (JoinSet::new(), LogLimit::default());
    loop {
        let accepted = tokio::select! {
            biased;
            () = stopped(&mut stop) => break,
            Some(_) = connections.join_next() => continue,
            accepted = listener.next_connection() => accepted,
        };
        match accepted {
            Ok(connection) => {
                if let Some(serving) = admit(connection) {
                    connections.spawn(serving);
                }
            }
            Err(error) => {
                if let Some(times) = log.should_log() {
                    tracing::warn!(server, %error, times, "failed to accept a connection");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// The reason why a TLS handshake did not complete.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error(transparent)]
    Failed(io::Error),
    #[error("the TLS handshake timed out")]
    TimedOut,
    #[error("too many TLS handshakes")]
    Busy,
    #[error("the server is stopping")]
    Stopped,
}

/// Performs the server's side of a TLS handshake.
///
/// # Errors
/// The handshake fails or takes too long, `ticket` is evicted, or the server stops.
pub async fn accept_tls(
    acceptor: &TlsAcceptor,
    stream: TcpStream,
    ticket: &AdmissionPermit,
    stop: watch::Receiver<bool>,
) -> Result<Box<TlsStream<TcpStream>>, HandshakeError> {
    // The handshake's state is large, and would stay in the task of a long-lived connection.
    let handshake = Box::pin(tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)));
    tokio::select! {
        biased;
        done = handshake_until_stopped(handshake, stop) => {
            let done = done.ok_or(HandshakeError::Stopped)?.map_err(|_| HandshakeError::TimedOut)?;
            done.map(Box::new).map_err(HandshakeError::Failed)
        }
        () = ticket.evicted() => Err(HandshakeError::Busy),
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::{Mutex, mpsc};
    use tokio::time::{Instant, sleep};

    use super::*;

    /// A listener whose connections are the times that it takes to serve them.
    struct Scripted(Mutex<mpsc::Receiver<io::Result<Duration>>>);

    impl Listener for Scripted {
        type Connection = Duration;

        async fn next_connection(&self) -> io::Result<Duration> {
            self.0.lock().await.recv().await.unwrap()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn loop_survives_errors_and_closes_the_listener_before_its_connections_end() {
        let (second, start) = (Duration::from_secs(1), Instant::now());
        let ((clients, pending), (stop, is_stopped)) = (mpsc::channel(4), watch::channel(false));
        for accepted in [Err(io::Error::other("too many open files")), Ok(second * 60), Ok(second * 5)] {
            clients.try_send(accepted).unwrap();
        }
        let admit = move |time: Duration| (time < second * 60).then(|| sleep(time));
        let server = tokio::spawn(accept_until_stopped("test", Scripted(pending.into()), is_stopped, admit));
        sleep(second).await;
        stop.send_replace(true);
        clients.closed().await;
        assert_eq!(start.elapsed(), second);
        server.await.unwrap();
        assert_eq!(start.elapsed(), RETRY_DELAY + second * 5);
    }
}

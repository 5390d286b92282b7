//! Graceful shutdown of HTTP/1 connections, for all of the daemon's HTTP servers.

use std::pin::Pin;
use std::time::Duration;

use hyper::header::{CONNECTION, HeaderValue};
use hyper::{Response, StatusCode};
use tokio::sync::watch;
use tokio::time::timeout;

/// How long a connection still accepts a request after the server has begun to stop. Closing it at
/// once would lose a request that is already on its way.
const LAST_REQUEST_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a TLS handshake may continue after the server has begun to stop.
const LAST_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
/// Default time for requests in progress to finish.
pub const GRACE: Duration = Duration::from_secs(3);

/// Runs a TLS handshake, or returns `None` if it is unfinished shortly after `stop` has become true.
/// Otherwise, any client could delay a restart by staying silent.
pub(super) async fn handshake_until_stopped<T>(
    handshake: impl Future<Output = T>,
    mut stop: watch::Receiver<bool>,
) -> Option<T> {
    let overdue = async {
        stopped(&mut stop).await;
        tokio::time::sleep(LAST_HANDSHAKE_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        done = handshake => Some(done),
        () = overdue => None,
    }
}

/// Makes `response` the last one of its connection if the server is stopping, so that the client
/// sends its next request on a new connection.
pub fn close_if_stopping<B>(response: Response<B>, stop: &watch::Receiver<bool>) -> Response<B> {
    if *stop.borrow() { close_after(response) } else { response }
}

/// Makes `response` the last one of its connection.
pub(crate) fn close_after<B>(mut response: Response<B>) -> Response<B> {
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        response.headers_mut().entry(CONNECTION).or_insert(const { HeaderValue::from_static("close") });
    }
    response
}

/// Drives a connection until it ends. Once `stop` is true, it gets one more request and then `grace`
/// to finish. `shut_down` must call the connection's `graceful_shutdown`.
///
/// # Errors
/// Returns the connection's error. Running out of time is not an error.
pub async fn serve_until_stopped<C: Future<Output = hyper::Result<()>>>(
    mut connection: Pin<&mut C>,
    shut_down: impl FnOnce(Pin<&mut C>),
    mut stop: watch::Receiver<bool>,
    grace: Duration,
) -> hyper::Result<()> {
    tokio::select! {
        biased;
        ended = connection.as_mut() => return ended,
        () = stopped(&mut stop) => {}
    }
    if let Ok(ended) = timeout(LAST_REQUEST_TIMEOUT, connection.as_mut()).await {
        return ended;
    }
    shut_down(connection.as_mut());
    timeout(grace, connection).await.unwrap_or(Ok(()))
}

/// Resolves when the server should stop.
pub(crate) async fn stopped(stop: &mut watch::Receiver<bool>) {
    // An error means that the sender was dropped, which also counts as a stop signal.
    let _ = stop.wait_for(|stop| *stop).await;
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::pin::pin;

    use hyper::server::conn::http1;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// Stops a server that has one open connection, and returns what its client receives.
    async fn after_stop(request: &str) -> String {
        let ((mut client, server), (_sender, stop)) = (tokio::io::duplex(1024), watch::channel(true));
        let service = service_fn(|_| {
            let response = close_if_stopping(Response::new(String::new()), &stop);
            std::future::ready(Ok::<_, Infallible>(response))
        });
        let server = async {
            let connection = pin!(http1::Builder::new().serve_connection(TokioIo::new(server), service));
            serve_until_stopped(connection, |it| it.graceful_shutdown(), stop.clone(), GRACE).await.unwrap();
        };
        let mut response = String::new();
        let client = async {
            tokio::time::sleep(LAST_REQUEST_TIMEOUT / 2).await;
            client.write_all(request.as_bytes()).await.unwrap();
            client.read_to_string(&mut response).await.unwrap();
        };
        tokio::join!(server, client);
        response
    }

    #[tokio::test(start_paused = true)]
    async fn request_that_races_with_stop_gets_final_response() {
        let response = after_stop("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
        assert!(response.starts_with("HTTP/1.1 200") && response.contains("connection: close"), "{response}");
    }

    #[tokio::test(start_paused = true)]
    async fn only_slow_handshake_is_abandoned_after_stop() {
        let (fast, slow) = (LAST_HANDSHAKE_TIMEOUT / 2, LAST_HANDSHAKE_TIMEOUT * 2);
        for (is_stopped, duration, completes) in
            [(false, slow, true), (true, fast, true), (true, slow, false)]
        {
            let (_sender, stop) = watch::channel(is_stopped);
            let result = handshake_until_stopped(tokio::time::sleep(duration), stop).await;
            assert_eq!(result.is_some(), completes, "{is_stopped} {duration:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connection_closes_after_stop() {
        assert_eq!(after_stop("").await, "");
    }
}

//! Accepts the relay's connections, and knows which of them are still open.

use std::convert::Infallible;
use std::io;
use std::path::Path;

use shoal_net::limits::LogLimit;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;

use super::CHECK_INTERVAL;
use super::engine::forward;

pub(super) struct Listener {
    socket: UnixListener,
    connections: JoinSet<()>,
}

impl Listener {
    pub(super) fn new(socket: UnixListener) -> Self {
        Self { socket, connections: JoinSet::new() }
    }

    /// Passes each new connection to `serve`. The connections continue if this future is dropped.
    pub(super) async fn accept<F>(&mut self, serve: impl Fn(UnixStream) -> F) -> Infallible
    where
        F: Future<Output = io::Result<()>> + 'static,
    {
        let log = LogLimit::default();
        loop {
            while self.connections.try_join_next().is_some() {}

            match self.socket.accept().await {
                Ok((client, _)) => {
                    let serving = serve(client);
                    self.connections.spawn_local(async move {
                        if let Err(error) = serving.await {
                            tracing::debug!(%error, "failed to relay a connection");
                        }
                    });
                }
                Err(error) => {
                    if let Some(times) = log.should_log() {
                        tracing::warn!(%error, times, "failed to accept a connection");
                    }
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            }
        }
    }

    /// Forwards new connections to `engine` until `unreachable` completes, and then waits for the end
    /// of all connections.
    pub(super) async fn drain(mut self, engine: &Path, unreachable: impl Future<Output = ()>) {
        let serve = |client| {
            let engine = engine.to_owned();
            async move { forward(client, &engine).await }
        };
        tokio::select! {
            biased;
            never = self.accept(serve) => match never {},
            () = unreachable => {}
        }

        drop(self.socket);
        while self.connections.join_next().await.is_some() {}
    }
}

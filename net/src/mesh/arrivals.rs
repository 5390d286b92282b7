//! Starts to serve the connections that the broker has accepted.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use shoal_agent::mesh::RouteOwner;
use shoal_model::Protocol;
use tokio::net::TcpStream;

use super::client::{self, Client};
use super::stats::add;
use super::{Shared, ingress};

/// Serves a connection on the next traffic thread.
pub(super) fn spawn<F: Future<Output = ()> + Send + 'static>(
    shared: &Arc<Shared>,
    socket: OwnedFd,
    serve: impl FnOnce(Arc<Shared>, TcpStream) -> F,
) {
    let thread = shared.threads.next();
    let _inside = thread.enter();
    match TcpStream::from_std(socket.into()) {
        Ok(stream) => drop(thread.spawn(serve(Arc::clone(shared), stream))),
        Err(error) => tracing::debug!(%error, "failed to accept connection"),
    }
}

/// Serves a client that has connected to `server`.
pub(super) async fn serve_client(
    shared: Arc<Shared>,
    stream: TcpStream,
    from: SocketAddr,
    server: SocketAddr,
) {
    let Some(port) = shared.port_at(Protocol::Tcp, server) else { return client::reset(&stream) };
    let counters = shared.stats.port(port);
    add(&counters.accepted, 1);

    let Some(mut permit) = shared.permits.connection(from.ip().into()) else {
        add(&counters.refused, 1);
        return client::reset(&stream);
    };

    if port.2 == RouteOwner::Ingress && shared.ingress.is_dns_port(port.1) {
        return tokio::select! {
            biased;
            () = permit.evicted() => {}
            () = Box::pin(ingress::entry::serve_queries(&shared, stream, from)) => {}
        };
    }

    let client = Client { stream, from, server, counters };
    if port.2 == RouteOwner::Ingress {
        // Boxed, so that the clients of published ports do not reserve its memory.
        return Box::pin(ingress::serve(shared, client, permit)).await;
    }
    client::serve(shared, client, permit).await;
}

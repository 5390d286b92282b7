//! The listeners on the host and at the gateways of overlay networks. They exist only while the
//! cluster has the API turned on.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use shoal_actors::discovery::AgentInfo;
use shoal_api::accept::{HandshakeError, accept_tls, accept_until_stopped};
use shoal_api::extension::WriteTimeout;
use shoal_api::shutdown::{GRACE, close_if_stopping, serve_until_stopped};
use shoal_model::NetworkId;
use shoal_net::Namespace;
use shoal_net::limits::LogLimit;
use shoal_net::limits::admission::Admission;
use shoal_net::limits::shares::FairLimit;
use shoal_state::discovery::Source;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio_rustls::TlsAcceptor;

use crate::{ConsulApi, routes};

/// The port of the API at gateways.
pub(crate) const GATEWAY_PORT: u16 = 8500;
/// Maximum numbers of connections, as (total, per client address). Each blocking query occupies a
/// connection, and all programs on the host have the same address.
const HOST_CONNECTIONS_MAX: (usize, usize) = (4096, 4096);
const OTHER_CONNECTIONS_MAX: (usize, usize) = (4096, 2048);
/// Size of a connection's buffer, which limits the request line and headers.
const BUFFER_BYTES_MAX: usize = 16 << 10;
/// Timeout for reading request headers, which also limits idle time between requests.
const HEADER_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for sending a response.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// An address of the host on which to serve the API.
#[derive(Clone)]
pub struct HostListener {
    pub addr: SocketAddr,
    /// The caller must provide this for every address other than loopback.
    pub tls: Option<TlsAcceptor>,
}

/// The state that the listeners share.
struct Server {
    api: Arc<ConsulApi>,
    /// The host has its own limit, so that other clients cannot lock out local programs.
    host_connections: Arc<FairLimit<IpAddr>>,
    other_connections: Arc<FairLimit<IpAddr>>,
    handshakes: Admission,
    rejected: LogLimit,
}

/// Serves the API on `hosts` and in the networks that have grants, for as long as it is turned on.
/// An address that is in use is retried. When `stop` becomes true or its sender is dropped, finishes
/// the requests in progress and returns.
pub async fn serve(api: Arc<ConsulApi>, hosts: Vec<HostListener>, mut stop: watch::Receiver<bool>) {
    let mut agent = api.agent.clone();
    let server = Arc::new(Server {
        api,
        host_connections: Arc::new(FairLimit::new(HOST_CONNECTIONS_MAX)),
        other_connections: Arc::new(FairLimit::new(OTHER_CONNECTIONS_MAX)),
        handshakes: Admission::default(),
        rejected: LogLimit::default(),
    });
    let (mut tasks, mut overlay) = (JoinSet::new(), None);
    let mut running: BTreeMap<(SocketAddr, Option<NetworkId>), AbortHandle> = BTreeMap::new();
    loop {
        let info = agent.borrow_and_update().clone();
        let wanted = listeners(&info, &hosts);
        let has_moved = std::mem::replace(&mut overlay, info.overlay) != overlay;
        running
            .extract_if(.., |key, _| !wanted.contains_key(key) || has_moved && key.1.is_some())
            .for_each(|(_, task)| task.abort());
        for (key, tls) in wanted.into_iter().filter(|(key, _)| key.1.is_none() || overlay.is_some()) {
            let network = key.1.zip(overlay.clone());
            running
                .entry(key)
                .or_insert_with(|| tasks.spawn(Arc::clone(&server).listen(key.0, network, tls)));
        }
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => break,
            Ok(()) = agent.changed() => {}
            Some(_) = tasks.join_next() => {}
        }
    }
    server.api.stopping.send_replace(true);
    while tasks.join_next().await.is_some() {}
}

/// Returns the addresses to bind, each with its network if it is a gateway.
fn listeners(
    agent: &AgentInfo,
    hosts: &[HostListener],
) -> BTreeMap<(SocketAddr, Option<NetworkId>), Option<TlsAcceptor>> {
    if !agent.is_enabled {
        return BTreeMap::new();
    }
    let networks = agent.networks.iter();
    let gateways =
        networks.map(|network| ((SocketAddr::new(network.gateway, GATEWAY_PORT), Some(network.id)), None));
    hosts.iter().map(|host| ((host.addr, None), host.tls.clone())).chain(gateways).collect()
}

impl Server {
    /// Serves one address. Aborting the task also closes its connections.
    async fn listen(
        self: Arc<Self>,
        addr: SocketAddr,
        network: Option<(NetworkId, Namespace)>,
        tls: Option<TlsAcceptor>,
    ) {
        let (network, overlay) = network.unzip();
        let describe = |error: &io::Error, retry_in: Duration| {
            tracing::warn!(%addr, %error, ?retry_in, "failed to bind the Consul API listener");
            String::new()
        };
        let bind = || {
            shoal_net::inside(overlay.as_ref(), || {
                shoal_net::handover::tcp_listener(addr, shoal_net::bind_tcp)
            })
        };
        let error = Mutex::default();
        let listener = tokio::select! {
            biased;
            listener = shoal_net::bind_with_retry(&error, bind, describe) => listener,
            () = self.api.stopped() => return,
        };
        tracing::info!(%addr, "Consul API ready");
        accept_until_stopped("Consul API", listener, self.api.stopping.subscribe(), |(stream, peer)| {
            let peer = peer.ip();
            let source = match network {
                Some(network) => Source::Overlay(network, peer),
                None if peer.is_loopback() => Source::Host,
                None => Source::Remote(peer),
            };
            Some(Arc::clone(&self).connection(stream, peer, source, tls.clone()))
        })
        .await;
    }

    fn log_rejection(&self, address: IpAddr, error: &str) {
        if let Some(times) = self.rejected.should_log() {
            tracing::warn!(%address, error, times, "failed to accept a Consul API connection");
        }
    }

    async fn connection(
        self: Arc<Self>,
        stream: TcpStream,
        peer: IpAddr,
        source: Source,
        tls: Option<TlsAcceptor>,
    ) {
        let limit = if source == Source::Host { &self.host_connections } else { &self.other_connections };
        let Some(permit) = limit.take(peer) else {
            return self.log_rejection(peer, "too many connections");
        };
        // The option only affects latency.
        let _ = stream.set_nodelay(true);
        let serving = async {
            let Some(tls) = tls else { return self.http(stream, source).await };
            match self.handshake(stream, peer, &tls).await {
                Ok(stream) => self.http(stream, source).await,
                Err(HandshakeError::Stopped) => {}
                Err(error) => self.log_rejection(peer, &error.to_string()),
            }
        };
        tokio::select! {
            biased;
            () = serving => {}
            () = permit.evicted() => {}
        }
    }

    async fn handshake(
        &self,
        stream: TcpStream,
        peer: IpAddr,
        tls: &TlsAcceptor,
    ) -> Result<Box<tokio_rustls::server::TlsStream<TcpStream>>, HandshakeError> {
        let ticket = self.handshakes.enter(peer).ok_or(HandshakeError::Busy)?;
        accept_tls(tls, stream, &ticket, self.api.stopping.subscribe()).await
    }

    /// Serves requests until the client disconnects, which also cancels its blocking query.
    async fn http(&self, stream: impl AsyncRead + AsyncWrite + Unpin, source: Source) {
        let (api, stop) = (&*self.api, &self.api.stopping.subscribe());
        let service = service_fn(move |request: hyper::Request<Incoming>| async move {
            let response = routes::handle(api, source, request.map(Body::new)).await;
            Ok::<_, Infallible>(close_if_stopping(response, stop))
        });
        let serving = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .max_buf_size(BUFFER_BYTES_MAX)
            .title_case_headers(true)
            .serve_connection(TokioIo::new(WriteTimeout::new(stream, Some(WRITE_TIMEOUT))), service);
        let serving = pin!(serving);
        if let Err(error) =
            serve_until_stopped(serving, |it| it.graceful_shutdown(), stop.clone(), GRACE).await
        {
            tracing::debug!(%error, "Consul API connection failed");
        }
    }
}

//! Sends requests to servers outside the cluster.
//!
//! Like a task, a server that has failed is the last choice. No health check removes it from its
//! route, so it stays the last choice until a probe has connected to it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hyper::body::Incoming;
use hyper::header::{HOST, HeaderValue};
use hyper::{Request, StatusCode};
use parking_lot::Mutex;
use shoal_model::HttpServer;
use shoal_model::ingress::External;
use tokio::time::{Instant, sleep};

use super::body::{self, RequestBody, Response};
use super::downstream::Downstream;
use super::exchange::Exchange;
use super::headers::{items, value};
use super::hop::{self, Tls};
use super::login::{Login, Server};
use super::pool::{ExternalKey, Pool, Sender};
use super::retry::{Attempts, Failure};
use super::tls;
use super::upgrade::{Upgrade, switch_protocols};
use super::watched_body::on_completion;
use crate::limits::LogLimit;
use crate::mesh::Shared;
use crate::mesh::flows::FAILURE_COOLDOWN;

/// How long a request waits for a connection before it also tries the next server (RFC 8305).
const HEAD_START: Duration = Duration::from_millis(250);
/// The header that counts a request's passes through an ingress (RFC 8586). A server's name may
/// resolve to the ingress itself.
const LOOP_HEADER: &str = "cdn-loop";
const LOOP_NAME: &str = "shoal";
const PASSES_MAX: usize = 3;

#[derive(Clone, Copy, Default)]
struct Usage {
    turn: u64,
    /// When to probe the server, if it has failed.
    probe_at: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Servers {
    pool: Pool<ExternalKey>,
    usage: Mutex<BTreeMap<HttpServer, Usage>>,
    log: LogLimit,
}

impl Servers {
    pub(super) fn keep(&self, configured: &BTreeSet<(String, u16)>) {
        self.usage.lock().retain(|server, _| configured.contains(&(server.host.clone(), server.port)));
    }

    pub(super) fn close_expired(&self) {
        self.pool.close(|_| false);
    }

    /// Returns the order in which a request tries servers, and ends the turn of the first.
    fn order<'a>(&self, servers: &'a [HttpServer]) -> Vec<&'a HttpServer> {
        let mut usage = self.usage.lock();

        let mut order = Vec::from_iter(servers);
        order.sort_by_key(|server| {
            let Usage { turn, probe_at } = usage.get(*server).copied().unwrap_or_default();
            (probe_at.is_some(), turn)
        });

        let last_turn = servers.iter().filter_map(|server| usage.get(server)).map(|it| it.turn).max();
        if let Some(first) = order.first() {
            usage.entry(HttpServer::clone(first)).or_default().turn = last_turn.unwrap_or_default() + 1;
        }
        order
    }

    /// Returns whether the caller must probe a server.
    fn claim_probe(&self, server: &HttpServer) -> bool {
        let now = Instant::now();
        let mut usage = self.usage.lock();
        let probe_at = usage.get_mut(server).and_then(|it| it.probe_at.as_mut());
        let Some(probe_at) = probe_at.filter(|at| **at <= now) else { return false };

        *probe_at = now + FAILURE_COOLDOWN;
        true
    }

    fn record_success(&self, server: &HttpServer) {
        if let Some(usage) = self.usage.lock().get_mut(server) {
            usage.probe_at = None;
        }
    }

    fn record_failure(&self, server: &HttpServer, error: impl Display) {
        self.usage.lock().entry(server.clone()).or_default().probe_at =
            Some(Instant::now() + FAILURE_COOLDOWN);
        if let Some(times) = self.log.should_log() {
            tracing::warn!(%server, %error, times, "failed to reach a server outside the cluster");
        }
    }
}

struct Connection {
    key: ExternalKey,
    sender: Sender,
    is_new: bool,
}

/// Takes the connection of a login, if it leads to one of the servers.
fn resume(login: &Login, external: &External) -> Option<Connection> {
    let server = login.server()?;
    match &server {
        Server::External(key)
            if key.verifies == external.verifies && external.servers.contains(&key.server) =>
        {
            Some(Connection { key: key.clone(), sender: login.take(&server)?, is_new: false })
        }
        _ => None,
    }
}

/// Connects to the first server that accepts.
async fn connect(shared: &Arc<Shared>, external: &External, login: Option<&Login>) -> Option<Connection> {
    if let Some(idle) = login.and_then(|login| resume(login, external)) {
        return Some(idle);
    }

    let servers = &shared.ingress.external;
    let order = servers.order(&external.servers);
    let key_of = |server: &HttpServer| ExternalKey { server: server.clone(), verifies: external.verifies };

    for server in order.iter().skip(1).filter(|server| servers.claim_probe(server)) {
        tokio::spawn(probe(Arc::clone(shared), key_of(server)));
    }

    let mut pending = FuturesUnordered::new();
    for (position, server) in order.iter().enumerate() {
        pending.push(connect_to(shared, key_of(server), login.is_none()));
        tokio::select! {
            biased;
            ended = pending.next() => {
                if let Some(connection) = ended.flatten() {
                    return Some(connection);
                }
            }
            () = sleep(HEAD_START), if position + 1 < order.len() => {
                servers.record_failure(server, "it is slow to accept a connection");
            }
        }
    }

    loop {
        if let Some(connection) = pending.next().await? {
            return Some(connection);
        }
    }
}

async fn connect_to(shared: &Shared, key: ExternalKey, reuses: bool) -> Option<Connection> {
    let servers = &shared.ingress.external;
    if reuses && let Some(sender) = servers.pool.take(&key) {
        return Some(Connection { key, sender, is_new: false });
    }

    let opened = Box::pin(open(shared, &key.server, key.verifies)).await;
    let sender = opened.inspect_err(|error| servers.record_failure(&key.server, error)).ok()?;
    servers.record_success(&key.server);
    Some(Connection { key, sender, is_new: true })
}

/// Connects to a server while no request waits for it.
async fn probe(shared: Arc<Shared>, key: ExternalKey) {
    if let Some(Connection { key, sender, .. }) = connect_to(&shared, key, false).await {
        shared.ingress.external.pool.put(key, sender, || true);
    }
}

async fn open(shared: &Shared, server: &HttpServer, verifies: bool) -> io::Result<Sender> {
    let mut settings = None;
    if server.is_https {
        let config = if verifies { tls::public_client()? } else { tls::task_client(false)? };
        settings = Some(Tls { config, server_name: &server.host });
    }
    hop::connect_direct(shared, &server.host, server.port, settings).await
}

/// Sends a request to one of the servers, and to others for as long as that is safe.
pub(super) async fn forward(
    downstream: &Downstream,
    external: &External,
    mut exchange: Exchange,
    body: RequestBody,
) -> Response {
    if items(&exchange.head.headers, LOOP_HEADER).filter(|name| *name == LOOP_NAME).count() >= PASSES_MAX {
        return body::status(StatusCode::LOOP_DETECTED);
    }
    exchange.head.headers.append(LOOP_HEADER, HeaderValue::from_static(LOOP_NAME));

    let upgrade = Upgrade::take_from(&mut exchange);
    let login = exchange.login;
    let mut request = Request::from_parts(exchange.head, body);
    hop::prepare_http1(&mut request);

    match send(&downstream.shared, external, login.as_deref(), request).await {
        Ok((response, _)) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
            switch_protocols(downstream, upgrade, response, None)
        }
        Ok((response, Connection { key, sender, .. })) => {
            let shared = Arc::clone(&downstream.shared);
            let reuse = move || match login {
                Some(login) => login.keep(Server::External(key), sender),
                None => shared.ingress.external.pool.put(key, sender, || true),
            };
            on_completion(hop::relay_direct(response), reuse)
        }
        Err(status) => body::status(status),
    }
}

async fn send(
    shared: &Arc<Shared>,
    external: &External,
    login: Option<&Login>,
    mut request: Request<RequestBody>,
) -> Result<(hyper::Response<Incoming>, Connection), StatusCode> {
    let servers = &shared.ingress.external;
    let mut attempts = Attempts::default();

    loop {
        let mut connection = connect(shared, external, login).await.ok_or(StatusCode::BAD_GATEWAY)?;
        if external.replaces_host {
            request.headers_mut().insert(HOST, value(&connection.key.server.authority()));
        }

        attempts.start(&request);
        let failure = match connection.sender.send(request).await {
            Ok(response) => return Ok((response, connection)),
            Err(error) => Failure::from(error),
        };

        if let Some(error) = failure.server_error().filter(|_| failure.is_disconnect()) {
            servers.pool.close(|key| *key == connection.key);
            // A server may close an idle connection at any time.
            if connection.is_new {
                servers.record_failure(&connection.key.server, error);
            }
        }
        request = attempts.retry(failure)?;
    }
}

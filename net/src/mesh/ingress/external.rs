//! Sends requests to servers outside the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::{HOST, HeaderValue};
use hyper::{Request, StatusCode};
use parking_lot::Mutex;
use shoal_model::HttpServer;
use shoal_model::ingress::External;
use tokio::time::Instant;

use super::body::{self, RequestBody, Response};
use super::downstream::Downstream;
use super::exchange::Exchange;
use super::headers::{items, value};
use super::hop::{self, Tls};
use super::login::{Login, Server};
use super::pool::{ExternalKey, Pool, Sender};
use super::tls;
use super::upgrade::{Upgrade, switch_protocols};
use super::upstream::copy_for_retry;
use super::watched_body::on_completion;
use crate::limits::LogLimit;
use crate::mesh::Shared;

/// How long a server is the last choice after a connection to it has failed.
const AVOIDANCE: Duration = Duration::from_secs(10);
/// The header that counts a request's passes through an ingress (RFC 8586). A server's name may
/// resolve to the ingress itself.
const LOOP_HEADER: &str = "cdn-loop";
const LOOP_NAME: &str = "shoal";
const PASSES_MAX: usize = 3;

#[derive(Clone, Copy, Default)]
struct Usage {
    turn: u64,
    failed_at: Option<Instant>,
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
        let now = Instant::now();
        let mut usage = self.usage.lock();

        let mut order = Vec::from_iter(servers);
        order.sort_by_key(|server| {
            let Usage { turn, failed_at } = usage.get(*server).copied().unwrap_or_default();
            (failed_at.is_some_and(|at| now < at + AVOIDANCE), turn)
        });

        let last_turn = servers.iter().filter_map(|server| usage.get(server)).map(|it| it.turn).max();
        if let Some(first) = order.first() {
            usage.entry(HttpServer::clone(first)).or_default().turn = last_turn.unwrap_or_default() + 1;
        }
        order
    }

    fn record_failure(&self, server: &HttpServer, error: &io::Error) {
        self.usage.lock().entry(server.clone()).or_default().failed_at = Some(Instant::now());
        if let Some(times) = self.log.should_log() {
            tracing::warn!(%server, %error, times, "failed to connect to a server outside the cluster");
        }
    }
}

/// Takes the connection of a login, if it leads to one of the servers.
fn resume(login: &Login, external: &External) -> Option<(ExternalKey, Sender)> {
    let server = login.server()?;
    match &server {
        Server::External(key)
            if key.verifies == external.verifies && external.servers.contains(&key.server) =>
        {
            Some((key.clone(), login.take(&server)?))
        }
        _ => None,
    }
}

/// Connects to the first server that accepts.
async fn connect(
    shared: &Shared,
    external: &External,
    login: Option<&Login>,
    reuses: bool,
) -> Option<(ExternalKey, Sender)> {
    if reuses && let Some(idle) = login.and_then(|login| resume(login, external)) {
        return Some(idle);
    }

    let servers = &shared.ingress.external;
    for server in servers.order(&external.servers) {
        let key = ExternalKey { server: server.clone(), verifies: external.verifies };
        if reuses
            && login.is_none()
            && let Some(sender) = servers.pool.take(&key)
        {
            return Some((key, sender));
        }

        match open(shared, server, external.verifies).await {
            Ok(sender) => return Some((key, sender)),
            Err(error) => servers.record_failure(server, &error),
        }
    }
    None
}

async fn open(shared: &Shared, server: &HttpServer, verifies: bool) -> io::Result<Sender> {
    let mut settings = None;
    if server.is_https {
        let config = if verifies { tls::public_client()? } else { tls::task_client(false)? };
        settings = Some(Tls { config, server_name: &server.host });
    }
    hop::connect_direct(shared, &server.host, server.port, settings).await
}

/// Sends a request to one of the servers, and once more on a new connection if that is safe.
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

    for reuses in [true, false] {
        let Some((key, mut sender)) = connect(&downstream.shared, external, login.as_deref(), reuses).await
        else {
            break;
        };
        if external.replaces_host {
            request.headers_mut().insert(HOST, value(&key.server.authority()));
        }

        let copy = copy_for_retry(&request);
        let mut error = match sender.send(request).await {
            Ok(response) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                return switch_protocols(downstream, upgrade, response, None);
            }
            Ok(response) => {
                let shared = Arc::clone(&downstream.shared);
                let reuse = move || match login {
                    Some(login) => login.keep(Server::External(key), sender),
                    None => shared.ingress.external.pool.put(key, sender, || true),
                };
                return on_completion(hop::relay_direct(response), reuse);
            }
            Err(error) => error,
        };

        let Some(repeated) = error.take_message().or(copy) else { break };
        request = repeated;
    }
    body::status(StatusCode::BAD_GATEWAY)
}

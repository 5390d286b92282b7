//! Sends requests to the tasks of a service.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONTENT_LENGTH, COOKIE, HOST, SET_COOKIE, TRANSFER_ENCODING};
use hyper::{HeaderMap, Request, StatusCode};
use shoal_agent::mesh::{Route, RouteOwner};
use shoal_model::ingress::{Backend, Scheme, StickyCookie};
use shoal_model::{Protocol, ServiceId, TaskId};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::body::{self, RequestBody, Response};
use super::downstream::Downstream;
use super::exchange::{Exchange, is_grpc};
use super::headers::value;
use super::hop;
use super::lease::{Lease, Reusable, TaskBody};
use super::login::{Login, Server};
use super::outcomes::Visit;
use super::pool::{Key, Sender};
use super::probe::HttpProbe;
use super::retry::{Attempts, Failure};
use super::upgrade::{Upgrade, switch_protocols};
use crate::mesh::Shared;
use crate::mesh::client::{self, Attempt, ConnectFailure, Connector, Destination};
use crate::mesh::stats::{PortCounters, add};
use crate::mesh::table::Table;

const SMALL_BODY_BYTES: u64 = 64 << 10;

/// Connects a request to a task of a service.
pub(super) struct Target<'a> {
    pub(super) downstream: &'a Downstream,
    pub(super) service: ServiceId,
    pub(super) backend: &'a Backend,
    pub(super) is_http2: bool,
    pub(super) login: Option<Arc<Login>>,
}

pub(super) struct Connection {
    sender: Sender,
    /// `None` if the connection is for one client only.
    key: Option<Key>,
    is_local: bool,
    is_new: bool,
}

/// The head of a task's response, and the request's use of that task.
pub(super) struct Delivered {
    response: hyper::Response<Incoming>,
    lease: Lease,
}

impl Delivered {
    /// Returns the response for the client.
    pub(super) fn relay(self) -> Response {
        let Self { mut response, lease } = self;
        hop::detach(&mut response);
        response.map(|incoming| TaskBody::new(incoming, lease).boxed_unsync())
    }
}

impl Connector for Target<'_> {
    type Connection = Connection;
    const PROTOCOL: Protocol = Protocol::Tcp;

    fn target(&self, table: &Table) -> Option<(Arc<Route>, u16)> {
        let route = table.route(RouteOwner::Service(self.service))?;
        if self.backend.is_preview
            && let Some(preview) = route.preview()
        {
            return Some((Arc::new(preview), self.backend.port));
        }
        Some((Arc::clone(route), self.backend.port))
    }

    async fn connect(
        &self,
        shared: &Arc<Shared>,
        attempt: Attempt<'_>,
    ) -> Result<Connection, ConnectFailure> {
        let is_local = attempt.backend.node == shared.node;

        // A PROXY header names one client. Other connections serve many, and so have the proxy's
        // address.
        if attempt.route.options.proxy_header {
            let peer = &self.downstream.peer;
            let sender = Box::pin(self.open(shared, attempt, peer.addr, peer.server)).await?;
            return Ok(Connection { sender, key: None, is_local, is_new: true });
        }

        let key = Key {
            task: attempt.backend.task,
            port: attempt.port,
            is_http2: self.is_http2,
            is_tls: self.is_tls(),
        };
        let idle = match &self.login {
            Some(login) => login.take(&Server::Task(key)),
            None => shared.ingress.pool.take(&key),
        };
        if let Some(sender) = idle {
            return Ok(Connection { sender, key: Some(key), is_local, is_new: false });
        }

        let unspecified = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let sender = Box::pin(self.open(shared, attempt, unspecified, unspecified)).await?;
        Ok(Connection { sender, key: Some(key), is_local, is_new: true })
    }
}

impl Target<'_> {
    fn is_tls(&self) -> bool {
        self.backend.scheme == Scheme::Https
    }

    /// Opens a connection on behalf of a `client` that has connected to `server`.
    async fn open(
        &self,
        shared: &Shared,
        attempt: Attempt<'_>,
        client: SocketAddr,
        server: SocketAddr,
    ) -> Result<Sender, ConnectFailure> {
        let (Destination::Local(stream) | Destination::Remote(stream)) =
            attempt.open::<TcpStream>(shared, (client, server)).await?;
        if attempt.backend.node == shared.node {
            hop::limit_window(&stream);
        }

        let started = hop::start_with_task(stream, attempt.route, self.is_tls(), self.is_http2).await;
        started.map_err(|error| ConnectFailure::Failed(error.to_string()))
    }

    /// Sends a request to the next task, and to others for as long as that is safe.
    pub(super) async fn send(
        &self,
        counters: &Arc<PortCounters>,
        mut visit: Option<&mut Visit<'_>>,
        mut session: Option<TaskId>,
        mut request: Request<RequestBody>,
    ) -> Result<Delivered, StatusCode> {
        let shared = &self.downstream.shared;
        let host = request.headers().get(HOST).cloned();
        if self.is_http2 {
            hop::prepare_http2(&mut request, self.is_tls())?;
        } else {
            hop::prepare_http1(&mut request);
        }

        if let Some(Server::Task(key)) = self.login.as_deref().and_then(Login::server) {
            session = session.or(Some(key.task));
        }

        let mut attempts = Attempts::default();
        loop {
            let turn = counters.rotation.next_turn_preferring(session);
            let Some((connection, counted)) = client::find(shared, self, counters, turn).await else {
                add(&counters.refused, 1);
                return Err(StatusCode::SERVICE_UNAVAILABLE);
            };
            if let Some(visit) = &mut visit {
                visit.send_to(counted.task());
            }
            let task = counted.task();
            let lease = Lease::new(shared, counted, counters, connection.is_local);
            let is_new_connection = connection.is_new;

            if !request.body().is_end_stream() {
                request.body_mut().meters = lease.meters.clone();
            }
            attempts.start(&request);

            let probe = HttpProbe { host: host.clone(), is_http2: self.is_http2, is_tls: self.is_tls() };
            if let Some(health) = lease.counted.health.as_ref().filter(|_| !is_upload(&request)) {
                let is_configured = self.is_http2 == (self.backend.scheme == Scheme::H2c);
                health.record_request(is_configured.then_some(&probe));
            }

            let failure = match send_once(connection, lease, self.login.clone(), request, probe).await {
                Ok(delivered) => return Ok(delivered),
                Err(failure) => *failure,
            };
            if let Some(visit) = &mut visit {
                // A task may close an idle connection at any time.
                visit.fail_attempt(is_new_connection && failure.server_error().is_some());
            }

            // The task is not marked as failed for other requests, because this one may be the
            // cause. It has not responded, so it is probed.
            if is_new_connection {
                session = None;
            } else if failure.is_disconnect() {
                // Its other idle connections may be dead too, and would use up the only repetition.
                shared.ingress.close_idle(|other| other == task);
            }

            request = attempts.retry(failure)?;
            add(&counters.retries, 1);
        }
    }
}

/// Returns whether a request can occupy a healthy task for as long as its client takes to send it.
fn is_upload(request: &Request<RequestBody>) -> bool {
    let length = request.headers().get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse::<u64>().ok());
    length > Some(SMALL_BODY_BYTES) || request.headers().contains_key(TRANSFER_ENCODING)
}

async fn send_once(
    mut connection: Connection,
    mut lease: Lease,
    login: Option<Arc<Login>>,
    request: Request<RequestBody>,
    probe: HttpProbe,
) -> Result<Delivered, Box<Failure>> {
    let started = Instant::now();
    // The block defers the subscription until the request has to wait.
    let cut = async { lease.counted.cut().await };
    let health = lease.counted.health.as_ref();
    let watched = health.filter(|_| !is_upload(&request));
    let hung = async {
        watched?.hung().await;
        Some(())
    };
    let sent = tokio::select! {
        biased;
        sent = connection.sender.send(request) => sent,
        () = cut => return Err(Box::default()),
        Some(()) = hung => return Err(Box::new(Failure::hang())),
    };

    let response = sent.map_err(|error| Box::new(Failure::from(error)))?;
    if let Some(health) = health {
        health.record_response(response.status().is_server_error(), Some(probe));
    }

    if let Some(task) = &lease.meters.task {
        task.first_byte.record(started.elapsed());
        add(&task.responses, 1);
        add(&task.errors, response.status().is_server_error().into());
    }

    lease.reusable = connection.key.map(|key| Reusable { key, sender: connection.sender, login });
    Ok(Delivered { response, lease })
}

fn session_of(headers: &HeaderMap, cookie: &StickyCookie) -> Option<TaskId> {
    let cookies = String::from_utf8_lossy(headers.get(COOKIE)?.as_bytes());
    cookies.split(';').find_map(|it| it.trim().strip_prefix(&cookie.name)?.strip_prefix('=')?.parse().ok())
}

/// Sends a client's request to a service.
pub(super) async fn forward(
    downstream: &Downstream,
    service: ServiceId,
    backend: &Backend,
    counters: &Arc<PortCounters>,
    visit: &mut Visit<'_>,
    mut exchange: Exchange,
    body: RequestBody,
) -> Response {
    let is_http2 = exchange.upgrade.is_none() && (backend.scheme == Scheme::H2c || is_grpc(&exchange.head));
    let upgrade = Upgrade::take_from(&mut exchange);
    let session = backend.sticky.as_ref().and_then(|cookie| session_of(&exchange.head.headers, cookie));
    if backend.replaces_host {
        exchange.head.headers.insert(HOST, value(&format!("localhost:{}", backend.port)));
    }

    let target = Target { downstream, service, backend, is_http2, login: exchange.login };
    let delivered =
        match target.send(counters, Some(visit), session, Request::from_parts(exchange.head, body)).await {
            Ok(delivered) => delivered,
            Err(status) => return body::status(status),
        };

    let task = delivered.lease.counted.task();
    let mut response = if delivered.response.status() == StatusCode::SWITCHING_PROTOCOLS {
        switch_protocols(downstream, upgrade, delivered.response, Some(delivered.lease))
    } else {
        delivered.relay()
    };

    if let Some(StickyCookie { name, attributes }) = &backend.sticky
        && session != Some(task)
    {
        response.headers_mut().append(SET_COOKIE, value(&format!("{name}={task}{attributes}")));
    }
    response
}

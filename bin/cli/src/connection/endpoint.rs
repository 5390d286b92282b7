//! Sends requests to one host. Connections are reused if they are expensive to open.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{AUTHORIZATION, HOST, HeaderValue};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use shoal_http_proxy::Proxy;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;

use super::half_close::DropOnShutdown;
use super::ssh;
use super::tls::Credentials;
use crate::host::{Host, SshHost, split_port};
use crate::platform::connect_socket;

/// Maximum size of a response that is not streamed. It holds the list of configs, in base64, of a
/// state with four times the default budget.
const RESPONSE_BYTES_MAX: usize = 1536 << 20;
/// Time after which an unused connection is closed, because a NAT device may have dropped it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for an SSH login, which may wait for a password. It matches sshd's default.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of concurrent requests over SSH, not counting streams. By default, sshd allows 10
/// sessions per login.
const SSH_REQUESTS_MAX: usize = 4;

pub(super) type Body = UnsyncBoxBody<Bytes, io::Error>;

/// Why a request received no response.
#[derive(Debug)]
pub(super) enum Failure {
    /// The host has not received the request.
    NotSent(io::Error),
    /// The host may have received and applied the request.
    NoResponse(String),
    TooLarge,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NotSent(error) => error.fmt(f),
            Self::NoResponse(why) => f.write_str(why),
            Self::TooLarge => write!(f, "the response exceeds {} MiB", RESPONSE_BYTES_MAX >> 20),
        }
    }
}

/// A response body: [`Bytes`] to read all of it before the request counts as successful, or
/// [`Incoming`] to stream it.
pub(super) trait ResponseBody: Sized {
    const IS_STREAM: bool;

    fn receive(body: Incoming) -> impl Future<Output = Result<Self, Failure>> + Send;
}

impl ResponseBody for Bytes {
    const IS_STREAM: bool = false;

    async fn receive(body: Incoming) -> Result<Self, Failure> {
        match Limited::new(body, RESPONSE_BYTES_MAX).collect().await {
            Ok(body) => Ok(body.to_bytes()),
            Err(error) if error.is::<http_body_util::LengthLimitError>() => Err(Failure::TooLarge),
            Err(error) => Err(Failure::NoResponse(with_source(&*error))),
        }
    }
}

impl ResponseBody for Incoming {
    const IS_STREAM: bool = true;

    async fn receive(body: Incoming) -> Result<Self, Failure> {
        Ok(body)
    }
}

/// One HTTP connection.
struct Link {
    sender: SendRequest<Body>,
    ssh: Option<ssh::Process>,
    used_at: Instant,
}

impl Link {
    async fn over(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> io::Result<Self> {
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        // The task ends when the sender has been dropped and the last response is complete.
        tokio::spawn(connection.with_upgrades());
        Ok(Self { sender, ssh: None, used_at: Instant::now() })
    }

    /// Closes a failed connection and returns the most specific description of the cause.
    async fn close(self, why: String) -> String {
        drop(self.sender);
        match self.ssh {
            Some(process) => process.stop().await.unwrap_or(why),
            None => why,
        }
    }
}

pub(super) struct Endpoint {
    pub(super) host: Host,
    credentials: Option<Credentials>,
    connect_timeout: Duration,
    /// Connections that are idle, or will be once their response has been read.
    links: Mutex<Vec<Link>>,
    permits: Semaphore,
    /// The options for sharing an SSH login. The lock is held while ssh starts, so that only one
    /// process logs in and prompts the user.
    ssh_options: tokio::sync::Mutex<Option<Vec<String>>>,
}

impl Endpoint {
    pub(super) fn new(host: Host, credentials: Option<Credentials>, connect_timeout: Duration) -> Self {
        let permits = if matches!(host, Host::Ssh(_)) { SSH_REQUESTS_MAX } else { Semaphore::MAX_PERMITS };
        Self {
            // The token must never be sent without TLS.
            credentials: credentials.filter(|_| matches!(host, Host::Tls(_))),
            host,
            connect_timeout,
            links: Mutex::default(),
            permits: Semaphore::new(permits),
            ssh_options: tokio::sync::Mutex::default(),
        }
    }

    /// Sends a request. `limit` applies from the moment at which there is a connection.
    pub(super) async fn send<B: ResponseBody>(
        &self,
        request: &Request<Bytes>,
        limit: Duration,
    ) -> Result<Response<B>, Failure> {
        let _permit = if B::IS_STREAM { None } else { self.permits.acquire().await.ok() };
        let copy = || request.clone().map(full);
        if let Some(link) = self.take_idle() {
            // The host may have closed the connection in the meantime.
            let started = Instant::now();
            match self.exchange(link, copy(), limit).await {
                Err(Failure::NotSent(_)) => {}
                Err(Failure::NoResponse(_)) if request.method().is_safe() && started.elapsed() < limit => {}
                done => return done,
            }
        }
        self.send_once(copy(), limit).await
    }

    /// Sends a request on a new connection.
    pub(super) async fn send_once<B: ResponseBody>(
        &self,
        request: Request<Body>,
        limit: Duration,
    ) -> Result<Response<B>, Failure> {
        let link = Box::pin(self.connect()).await.map_err(Failure::NotSent)?;
        self.exchange(link, request, limit).await
    }

    fn take_idle(&self) -> Option<Link> {
        let mut links = self.links.lock();
        links.retain(|link| !link.sender.is_closed() && link.used_at.elapsed() < IDLE_TIMEOUT);
        let index = links.iter().rposition(|link| link.sender.is_ready())?;
        Some(links.remove(index))
    }

    async fn exchange<B: ResponseBody>(
        &self,
        mut link: Link,
        mut request: Request<Body>,
        limit: Duration,
    ) -> Result<Response<B>, Failure> {
        self.add_headers(&mut request);
        let exchange = async {
            let response = link.sender.try_send_request(request).await.map_err(|mut error| {
                match (error.take_message(), with_source(&error.into_error())) {
                    (Some(_), why) => Failure::NotSent(io::Error::other(why)),
                    (None, why) => Failure::NoResponse(why),
                }
            })?;
            let (head, body) = response.into_parts();
            Ok(Response::from_parts(head, B::receive(body).await?))
        };
        match timeout(limit, exchange).await {
            Ok(Ok(response)) => {
                if matches!(self.host, Host::Tls(_) | Host::Ssh(_)) {
                    self.links.lock().push(Link { used_at: Instant::now(), ..link });
                }
                Ok(response)
            }
            Ok(Err(Failure::NoResponse(why))) => Err(Failure::NoResponse(link.close(why).await)),
            Ok(Err(failure)) => Err(failure),
            Err(_) => Err(Failure::NoResponse(format!(
                "the request was sent, but there was no response within {} s",
                limit.as_secs()
            ))),
        }
    }

    fn add_headers(&self, request: &mut Request<Body>) {
        let authority = match &self.host {
            Host::Tls(addr) | Host::Plain(addr) => HeaderValue::from_str(addr).ok(),
            Host::Unix(_) | Host::Ssh(_) => None,
        };
        request.headers_mut().insert(HOST, authority.unwrap_or(const { HeaderValue::from_static("shoal") }));
        if let Some(Credentials { authorization: Some(value), .. }) = &self.credentials {
            request.headers_mut().insert(AUTHORIZATION, value.clone());
        }
    }

    async fn connect(&self) -> io::Result<Link> {
        let limit = self.connect_timeout;
        match (&self.host, &self.credentials) {
            (Host::Unix(path), _) => Link::over(within(limit, connect_socket(path)).await?).await,
            (Host::Plain(addr), _) => Link::over(within(limit, connect_tcp(addr, None)).await?).await,
            (Host::Tls(addr), Some(credentials)) => {
                Link::over(handshake(addr, credentials, limit).await?).await
            }
            (Host::Tls(_), None) => Err(io::Error::other("no TLS certificates were specified")),
            (Host::Ssh(host), _) => self.log_in(host).await,
        }
    }

    async fn log_in(&self, host: &SshHost) -> io::Result<Link> {
        let mut options = self.ssh_options.lock().await;
        if options.is_none() {
            *options = Some(host.sharing_options().await);
        }
        let (stream, process) = host
            .spawn(options.as_deref().unwrap_or_default(), self.connect_timeout)
            .map_err(|error| io::Error::other(format!("failed to run ssh: {error}")))?;
        let mut link = Link { ssh: Some(process), ..Link::over(stream).await? };
        // ssh accepts input before it has connected. Only a response proves that it has, so that a
        // failed login is not mistaken for a request that may have been applied.
        let mut ping = get("/_ping").map(full);
        self.add_headers(&mut ping);
        let pong = async {
            let response = link.sender.send_request(ping).await.map_err(io::Error::other)?;
            Bytes::receive(response.into_body()).await.map_err(|why| io::Error::other(why.to_string()))?;
            link.sender.ready().await.map_err(io::Error::other)
        };
        match within(LOGIN_TIMEOUT, pong).await {
            Ok(()) => Ok(link),
            Err(error) => Err(io::Error::other(link.close(error.to_string()).await)),
        }
    }
}

/// Opens a TLS connection to `HOST:PORT` and verifies the server's certificate.
pub(crate) async fn handshake(
    addr: &str,
    credentials: &Credentials,
    limit: Duration,
) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>> {
    let host = split_port(addr).map_or(addr, |(host, _)| host);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let url = format!("https://{addr}").parse().map_err(io::Error::other)?;
    let proxy = Proxy::for_destination(&url).map_err(io::Error::other)?;

    let connect = async {
        // TLS has its own message for the end of input. Most proxies close both directions of a
        // tunnel when TCP closes one, which would cut off the output of `exec`.
        let (read, write) = tokio::io::split(connect_tcp(addr, proxy.as_ref()).await?);
        let stream = tokio::io::join(read, DropOnShutdown::new(write));
        TlsConnector::from(credentials.config.clone()).connect(name, stream).await
    };
    within(limit, connect).await.map_err(|error| match (&proxy, error.kind()) {
        (Some(_), io::ErrorKind::TimedOut) => io::Error::other(format!("{error}, using HTTPS_PROXY")),
        _ => error,
    })
}

async fn connect_tcp(addr: &str, proxy: Option<&Proxy>) -> io::Result<TcpStream> {
    /// Ends an idle stream 30 s after its node has disappeared, which would otherwise go unnoticed.
    const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
        .with_time(Duration::from_secs(10))
        .with_interval(Duration::from_secs(5))
        .with_retries(4);
    let stream = match proxy {
        Some(proxy) => proxy.tunnel(addr).await.map_err(io::Error::other)?,
        None => TcpStream::connect(addr).await?,
    };
    stream.set_nodelay(true)?;
    // Wine and older versions of Windows cannot set the number of retries.
    let _ = SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE);
    Ok(stream)
}

async fn within<T>(limit: Duration, connect: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let timed_out = |_| {
        io::Error::new(io::ErrorKind::TimedOut, format!("connection timed out after {} s", limit.as_secs()))
    };
    timeout(limit, connect).await.map_err(timed_out)?
}

pub(super) fn get(path: &'static str) -> Request<Bytes> {
    let mut request = Request::new(Bytes::new());
    *request.uri_mut() = hyper::Uri::from_static(path);
    request
}

fn full(body: Bytes) -> Body {
    Full::new(body).map_err(|never| match never {}).boxed_unsync()
}

/// Formats an error with its source, where hyper keeps the cause (a rejected certificate, a reset).
fn with_source(error: &dyn std::error::Error) -> String {
    match error.source() {
        Some(source) => format!("{error}: {source}"),
        None => error.to_string(),
    }
}

//! Chooses the manager that receives each request.
//!
//! A read that fails is repeated on another manager. A write is never repeated, because even a 503
//! can mean that it will be applied later. Instead, a read first finds a manager that can serve it.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Incoming};
use hyper::{Request, Response, StatusCode};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::context::ContextFile;
use super::endpoint::{Endpoint, Failure, ResponseBody, get};
use super::tls::{Credentials, TlsFiles};
use crate::error::{ClientError, rejected};
use crate::host::{HOSTS_MAX, Host};

pub(crate) trait RequestBody:
    Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + 'static
{
}
impl<T: Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + 'static> RequestBody for T {}

/// Response header that marks possibly stale data. Its value is the reason.
pub(crate) const STALE: &str = "shoal-stale";

/// A small read that every role may send, and that only a manager with a quorum can serve.
pub(crate) const MANAGER_PROBE: &str = "/nodes?filters=%7B%22role%22%3A%5B%22manager%22%5D%7D";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The connect timeout if there is another manager to try.
const FAILOVER_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to keep probing managers that respond but have no leader, and how often.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
const ELECTION_POLL: Duration = Duration::from_millis(250);
/// Interval at which a manager is checked while a read is waiting for it.
const PING_INTERVAL: Duration = Duration::from_secs(2);

/// The connection to a node, or to any one of several managers of a cluster.
pub(crate) struct Connection {
    /// Never empty. The first one is in use. It changes only if it fails or stops being a manager,
    /// because exec sessions exist on one manager only.
    endpoints: Mutex<Vec<Arc<Endpoint>>>,
    credentials: Option<Credentials>,
    /// The context that lists the hosts, if it follows the managers.
    pub(super) context: Option<ContextFile>,
    /// Whether a manager has served a request.
    is_established: AtomicBool,
    /// A hint for connection errors, if the hosts were not selected explicitly.
    hint: Option<String>,
    /// The source of the credentials, for programs that make their own connections.
    pub(crate) tls_files: Option<Box<TlsFiles>>,
}

impl Connection {
    /// `credentials` are only required for TLS hosts.
    pub(crate) fn new(first: Host, others: Vec<Host>, credentials: Option<&Credentials>) -> Self {
        let limit = if others.is_empty() { CONNECT_TIMEOUT } else { FAILOVER_CONNECT_TIMEOUT };
        let hosts = [first].into_iter().chain(others);
        let endpoints = hosts.map(|host| Arc::new(Endpoint::new(host, credentials.cloned(), limit)));
        Self {
            endpoints: Mutex::new(endpoints.collect()),
            credentials: credentials.cloned(),
            context: None,
            is_established: AtomicBool::new(false),
            hint: None,
            tls_files: None,
        }
    }

    pub(super) fn with_hint(self, hint: String) -> Self {
        Self { hint: Some(hint), ..self }
    }

    /// Returns the host in use.
    pub(crate) fn host(&self) -> Host {
        self.endpoint().host.clone()
    }

    /// Returns the hosts in the order in which they are tried.
    pub(super) fn hosts(&self) -> Vec<Host> {
        self.endpoints.lock().iter().map(|endpoint| endpoint.host.clone()).collect()
    }

    pub(super) fn endpoint(&self) -> Arc<Endpoint> {
        Arc::clone(&self.endpoints.lock()[0])
    }

    pub(super) fn endpoints(&self) -> Vec<Arc<Endpoint>> {
        self.endpoints.lock().clone()
    }

    /// Replaces the hosts. The one in use stays unless another responds, so that addresses that this
    /// machine cannot reach do not lock it out.
    pub(super) async fn replace_hosts(&self, hosts: Vec<Host>) {
        let (old, in_use) = (self.endpoints(), self.endpoint());
        let is_leaving = !hosts.contains(&in_use.host);
        let mut endpoints: Vec<Arc<Endpoint>> = Vec::new();
        for host in hosts {
            endpoints.push(match old.iter().find(|endpoint| endpoint.host == host) {
                Some(endpoint) => Arc::clone(endpoint),
                None => Arc::new(Endpoint::new(host, self.credentials.clone(), FAILOVER_CONNECT_TIMEOUT)),
            });
        }

        let first = if is_leaving && !endpoints.is_empty() {
            self.find_manager(&endpoints, None).await.unwrap_or(in_use)
        } else {
            in_use
        };

        endpoints.retain(|endpoint| endpoint.host != first.host);
        endpoints.insert(0, first);
        endpoints.truncate(HOSTS_MAX);
        *self.endpoints.lock() = endpoints;
    }

    /// Sends a request and reads the whole response within `limit`.
    pub(crate) async fn fetch(
        &self,
        request: Request<Bytes>,
        limit: Duration,
    ) -> Result<Response<Bytes>, ClientError> {
        Box::pin(self.send(&request, limit)).await
    }

    /// Sends a request and returns when the response headers have arrived, within `limit`.
    pub(crate) async fn open(
        &self,
        request: Request<Bytes>,
        limit: Duration,
    ) -> Result<Response<Incoming>, ClientError> {
        Box::pin(self.send(&request, limit)).await
    }

    /// Sends a request with a streamed body to the host in use, without a timeout.
    pub(crate) async fn upload(
        &self,
        request: Request<impl RequestBody>,
    ) -> Result<Response<Bytes>, ClientError> {
        let endpoint = self.endpoint();
        let request = request.map(|body| body.map_err(io::Error::other).boxed_unsync());
        let sent = Box::pin(endpoint.send_once(request, Duration::MAX)).await;
        sent.map_err(|failure| self.error(&endpoint.host, &failure))
    }

    async fn send<B: ResponseBody>(
        &self,
        request: &Request<Bytes>,
        limit: Duration,
    ) -> Result<Response<B>, ClientError> {
        let endpoints = self.endpoints();
        if let [only] = endpoints.as_slice() {
            return only.send(request, limit).await.map_err(|failure| self.error(&only.host, &failure));
        }
        if !request.method().is_safe() {
            let endpoint = self.find_manager(&endpoints, None).await?;
            return endpoint
                .send(request, limit)
                .await
                .map_err(|failure| self.write_error(&endpoint, &failure));
        }
        let lost = match read(&endpoints[0], request, limit).await {
            Ok(response) if can_serve(&response) => {
                self.is_established.store(true, Ordering::Relaxed);
                return Ok(response);
            }
            // A 503 may concern only this request, in which case the probe finds the same manager.
            Ok(_) => None,
            Err(failure) => Some(failure.to_string()),
        };
        let endpoint = self.find_manager(&endpoints, lost).await?;
        read(&endpoint, request, limit).await.map_err(|failure| self.error(&endpoint.host, &failure))
    }

    /// Returns the first of `endpoints` that can serve requests. If there is none, returns one that at
    /// least responds. `lost` is the reason for skipping the first.
    async fn find_manager(
        &self,
        endpoints: &[Arc<Endpoint>],
        lost: Option<String>,
    ) -> Result<Arc<Endpoint>, ClientError> {
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        let mut problems = vec![None; endpoints.len()];
        let mut candidates: Vec<usize> = (0..endpoints.len()).collect();
        if lost.is_some() {
            problems[candidates.remove(0)] = lost;
        }
        loop {
            let mut responding = Vec::new();
            for index in candidates {
                match endpoints[index].send::<Bytes>(&get(MANAGER_PROBE), PROBE_TIMEOUT).await {
                    Ok(response) if can_serve(&response) => {
                        return Ok(self.switch_to(endpoints, index, &problems));
                    }
                    Ok(response) => {
                        problems[index] = Some(describe(&response));
                        responding.push((index, response.status()));
                    }
                    Err(failure) => problems[index] = Some(failure.to_string()),
                }
            }
            // Stale data is more useful than an error.
            match responding.iter().min_by_key(|(_, status)| *status) {
                None => return Err(self.none_reachable(endpoints, &problems)),
                Some((index, _)) if Instant::now() >= deadline => {
                    return Ok(self.switch_to(endpoints, *index, &problems));
                }
                Some(_) => sleep(ELECTION_POLL).await,
            }
            candidates = responding.into_iter().map(|(index, _)| index).collect();
        }
    }

    fn switch_to(&self, tried: &[Arc<Endpoint>], index: usize, problems: &[Option<String>]) -> Arc<Endpoint> {
        let (old, new) = (&tried[0].host, &tried[index].host);

        // The hosts that have failed move to the end.
        let mut endpoints = self.endpoints.lock();
        let position = endpoints.iter().position(|endpoint| endpoint.host == *new);
        endpoints.rotate_left(position.unwrap_or(0));

        // Later switches are silent, because a message would corrupt the progress display or `top`.
        let is_first = !self.is_established.swap(true, Ordering::Relaxed);
        if let Some(why) = problems[0].as_ref().filter(|_| is_first && index != 0) {
            print_status!("warning: using {new}, because {old} is unavailable: {why}");
        }
        Arc::clone(&tried[index])
    }

    fn none_reachable(&self, tried: &[Arc<Endpoint>], problems: &[Option<String>]) -> ClientError {
        let problem = |index: usize| problems[index].as_deref().unwrap_or_default();
        let others = tried.iter().enumerate().skip(1);
        let others: String =
            others.map(|(index, it)| format!("\nor at {}: {}", it.host, problem(index))).collect();
        let why = Failure::NoResponse(format!("{}{others}", problem(0)));
        self.error(&tried[0].host, &why)
    }

    fn write_error(&self, endpoint: &Endpoint, failure: &Failure) -> ClientError {
        let Failure::NoResponse(why) = failure else { return self.error(&endpoint.host, failure) };
        let hint = "The request may have been applied, so it was not sent to another manager. Check its \
             result before you repeat the command.";
        ClientError::Unreachable { host: endpoint.host.to_string(), why: why.clone(), hint: hint.into() }
    }

    fn error(&self, host: &Host, failure: &Failure) -> ClientError {
        let why = failure.to_string();
        let hint = match (failure, host) {
            (Failure::TooLarge, _) => return ClientError::InvalidResponse { host: host.to_string(), why },
            (Failure::NotSent(error), Host::Unix(_)) if error.kind() == ErrorKind::PermissionDenied => {
                "You do not have permission to use this socket: run as root or as a member of the \
                 socket's group."
            }
            (_, Host::Unix(_)) if !cfg!(target_os = "linux") => {
                "Nodes run on Linux. Select a cluster with --context FILE or --host ssh://USER@HOST."
            }
            (_, Host::Unix(_) | Host::Plain(_)) => {
                "Is `node` running there? Use --host or SHOAL_HOST to select another node, or run \
                 `shoal demo up` to start a local cluster."
            }
            (_, Host::Tls(_)) => {
                "Check that the port is reachable, and compare the address and the CA certificate with \
                 `shoal remote status` on a manager."
            }
            (_, Host::Ssh(_)) => "Check that you can log in with ssh and run `shoal info` on that host.",
        };
        let hint = self.hint.as_ref().map_or_else(|| hint.to_owned(), |more| format!("{hint}\n{more}"));
        ClientError::Unreachable { host: host.to_string(), why, hint }
    }
}

/// Sends a read, and abandons it if the host stops responding. A short timeout would not work,
/// because some reads block until something changes.
async fn read<B: ResponseBody>(
    endpoint: &Endpoint,
    request: &Request<Bytes>,
    limit: Duration,
) -> Result<Response<B>, Failure> {
    // ssh detects a lost host by itself, and may be waiting for a password.
    let is_monitored = !matches!(endpoint.host, Host::Ssh(_));
    let unresponsive = async {
        let ping = get("/_ping");
        loop {
            sleep(PING_INTERVAL).await;
            if !matches!(timeout(PROBE_TIMEOUT, endpoint.send::<Bytes>(&ping, limit)).await, Ok(Ok(_))) {
                return Failure::NoResponse("the node does not respond".into());
            }
        }
    };
    tokio::select! {
        biased;
        response = endpoint.send(request, limit) => response,
        failure = unresponsive, if is_monitored => Err(failure),
    }
}

pub(super) fn can_serve<B>(response: &Response<B>) -> bool {
    response.status() != StatusCode::SERVICE_UNAVAILABLE && !response.headers().contains_key(STALE)
}

fn describe(response: &Response<Bytes>) -> String {
    match response.headers().get(STALE) {
        Some(why) => String::from_utf8_lossy(why.as_bytes()).into_owned(),
        None => rejected(response.status(), response.body()).to_string(),
    }
}

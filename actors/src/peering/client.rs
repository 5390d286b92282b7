//! The connection that a manager dials to a peer: heartbeats, imports and forwarded requests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::select_ok;
use shoal_model::Backoff;
use shoal_net::limits::LogLimit;
use shoal_net::pki::Proof;
use shoal_net::pki::peer::PeerCertificate;
use shoal_net::transport::peer::PeerConnection;
use shoal_state::auth::Principal;
use shoal_state::discovery::{Operation, RequestError, Response};
use shoal_state::peering::{self, Importer, Profile, printable};
use shoal_wire::Kind;
use shoal_wire::v1::{AuthenticateResponse, ExportUpdate, PeerHeartbeat, PeerResponse};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::link::{Contact, FORWARDS_MAX, Link, SILENCE};
use super::{Peering, SYNC_INTERVAL};

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Leaves time to connect to another manager before [`SILENCE`] has passed.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long to stay with a manager that knows no leader, if the peer has other managers.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for connecting to one manager, and the delay before the next one is tried in parallel.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const CONNECT_STAGGER: Duration = Duration::from_millis(400);
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// Time for a peer to respond, in addition to the wait of a blocking query.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum rate at which exports are read, in bytes per second.
const IMPORT_RATE: f64 = 4e6;

/// Runs `connect` for each address, with staggered starts, and returns the first success.
pub(super) async fn first_reachable<T, F: Future<Output = Result<T, String>>>(
    addrs: &[SocketAddr],
    connect: impl Fn(SocketAddr) -> F,
) -> Result<T, String> {
    if addrs.is_empty() {
        return Err("no manager addresses are known".into());
    }
    let attempts = addrs.iter().zip(0..).map(|(addr, position)| {
        let attempt = connect(*addr);
        Box::pin(async move {
            sleep(CONNECT_STAGGER * position).await;
            let result = timeout(CONNECT_TIMEOUT, attempt).await.unwrap_or_else(|_| Err("timed out".into()));
            result.map_err(|error| format!("failed to connect to {addr}: {}", printable(&error)))
        })
    });
    select_ok(attempts.collect::<Vec<_>>()).await.map(|(connected, _)| connected)
}

/// Makes a connection available for forwarding, and closes it when dropped.
struct Published<'a>(&'a Link);

impl Drop for Published<'_> {
    fn drop(&mut self) {
        if let Some(connection) = self.0.connection.send_replace(None) {
            connection.close();
        }
    }
}

impl Peering {
    pub(super) async fn stay_connected(self, link: Arc<Link>) {
        let (mut backoff, mut last, log) = (RETRY, None, LogLimit::new(Duration::from_secs(60)));
        // Spreads this cluster's managers over the peer's.
        let offset = self.0.endpoint.identity().map_or(0, |own| own.node_id.as_u128() % 251) as usize;
        loop {
            let profile = link.profile();
            let mut addrs: Vec<_> = profile.addrs().collect();
            let first = addrs.iter().position(|addr| Some(*addr) == last).map_or(offset, |at| at + 1);
            let first = first % addrs.len().max(1);
            addrs.rotate_left(first);
            let error = match first_reachable(&addrs, |addr| self.connect(addr, &profile)).await {
                Ok((connection, certificate)) => {
                    let connected_at = Instant::now();
                    last = Some(connection.remote());
                    let error = self.use_connection(&link, Arc::new(connection), &certificate).await;
                    if connected_at.elapsed() > HEARTBEAT_INTERVAL {
                        backoff.reset();
                    }
                    printable(&error)
                }
                Err(error) => error,
            };
            if let Some(times) = log.should_log() {
                tracing::info!(peer = link.name, error, times, "no connection to a peer; retrying");
            }
            *link.contact.lock() = Contact { connected: None, error };
            sleep(backoff.next_delay()).await;
        }
    }

    async fn connect(
        &self,
        addr: SocketAddr,
        profile: &Profile,
    ) -> Result<(PeerConnection, PeerCertificate), String> {
        let dialed = self.0.endpoint.dial_peer(addr, Proof::PeerRoots(profile.roots.clone())).await;
        let mut connection = dialed.map_err(|error| error.to_string())?;
        let certificate = connection.server().filter(|it| it.is_manager_of(profile, (self.0.clock)()));
        let certificate = certificate.ok_or("the server is not a known manager of the peer")?;
        let proof = self.0.endpoint.credentials().and_then(|own| connection.sign(&own));
        let proof = proof.ok_or("this node has no certificate")?;
        let response = connection.call::<AuthenticateResponse>(Kind::PeerAuthenticate, &proof).await;
        if !response.map_err(|error| error.to_string())? {
            return Err("the peer does not recognize this manager; if this persists, the peering was \
                 removed or needs a new token"
                .into());
        }
        connection.trust_server();
        Ok((connection, certificate))
    }

    /// Uses a connection until it fails, and returns the reason.
    async fn use_connection(
        &self,
        link: &Link,
        connection: Arc<PeerConnection>,
        certificate: &PeerCertificate,
    ) -> String {
        link.connection.send_replace(Some(Arc::clone(&connection)));
        let _published = Published(link);
        let has_imported = AtomicBool::new(false);
        let result = tokio::select! {
            biased;
            () = link.until_revoked(certificate, &*self.0.clock) => {
                Err("the peer has replaced the manager or its certificate".into())
            }
            result = self.send_heartbeats(link, &connection, certificate, &has_imported) => result,
            result = self.import(link, &connection, &has_imported) => result,
        };
        result.err().unwrap_or_default()
    }

    async fn send_heartbeats(
        &self,
        link: &Link,
        connection: &PeerConnection,
        certificate: &PeerCertificate,
        has_imported: &AtomicBool,
    ) -> Result<(), String> {
        let (scale, mut own_profile) = (self.0.time_scale, self.0.profile.subscribe());
        let mut had_leader_at = Instant::now();
        loop {
            own_profile.mark_unchanged();
            let (heartbeat, sent_at) =
                (self.heartbeat().ok_or("the cluster is not initialized")?, Instant::now());
            let call = connection.call::<PeerHeartbeat>(Kind::PeerHeartbeat, &heartbeat);
            let response = timeout(scale.of(HEARTBEAT_TIMEOUT), call).await;
            let response =
                response.map_err(|_| "no response to a heartbeat")?.map_err(|it| it.to_string())?;
            link.receive_profile(response.profile, certificate)?;
            let connected = Some((connection.remote(), sent_at.elapsed()));
            *link.contact.lock() = Contact { connected, error: String::new() };
            link.heard_at.send_replace(Instant::now());
            self.update_import(link, |import| import.is_alive |= has_imported.load(Ordering::Relaxed));
            if response.has_leader || link.profile().managers.len() == 1 {
                had_leader_at = Instant::now();
            } else if had_leader_at.elapsed() > scale.of(LEADERLESS_TIMEOUT) {
                return Err("the peer's manager has no leader".into());
            }
            // Send a changed profile at once. The peer must learn of a new manager before the last
            // one that it knows is demoted.
            let _ = timeout(scale.of(HEARTBEAT_INTERVAL), own_profile.changed()).await;
        }
    }

    async fn import(
        &self,
        link: &Link,
        connection: &PeerConnection,
        has_imported: &AtomicBool,
    ) -> Result<(), String> {
        let (_tx, mut rx) = connection.subscribe(Kind::PeerExports).await.map_err(|it| it.to_string())?;
        let (mut importer, log) = (Importer::default(), LogLimit::default());
        while let Some(frame) = rx.recv().await.map_err(|error| error.to_string())? {
            let (received_at, bytes) = (Instant::now(), frame.body.len());
            let update = frame.decode::<ExportUpdate>().map_err(|error| error.to_string())?;
            let dropped = importer.apply(&update);
            drop((frame, update));
            if dropped > 0 && log.should_log().is_some() {
                tracing::warn!(peer = link.name, dropped, "ignored invalid or excess instances from a peer");
            }
            if let Some(services) = importer.services() {
                has_imported.store(true, Ordering::Relaxed);
                let is_heard = link.heard_at.borrow().elapsed() < self.0.time_scale.of(SILENCE);
                self.update_import(link, |import| {
                    import.services = services.clone();
                    import.is_alive |= is_heard;
                });
            }
            // Limit the updates per second, the bytes per second and the share of CPU time that a
            // peer can cause.
            let transfer = Duration::from_secs_f64(bytes as f64 / IMPORT_RATE);
            sleep((SYNC_INTERVAL / 2).max(transfer).max(received_at.elapsed() * 10)).await;
        }
        Err("the peer ended the stream of exported services".into())
    }

    /// Evaluates an operation in a peer datacenter, with the grants that the peer exports to this
    /// cluster. The caller must authorize its own client, `principal`, and filter the response.
    /// Dropping the future cancels the request.
    ///
    /// # Errors
    /// Returns [`RequestError::NoDatacenter`] if the request was not sent because the datacenter is
    /// unknown or unreachable. After [`RequestError::Unavailable`], a write may still take effect.
    pub async fn forward(
        &self,
        datacenter: &str,
        principal: &Principal,
        mut operation: Operation,
    ) -> Result<Response, RequestError> {
        let no_path = || RequestError::NoDatacenter(datacenter.to_owned());
        let link = self.link(datacenter).await.ok_or_else(no_path)?;
        peering::check_operation(&operation)?;
        let _permit = link.forwards.take(principal.clone()).ok_or_else(|| {
            let (total, each) = FORWARDS_MAX;
            RequestError::Quota(format!(
                "too many requests to datacenter {datacenter}: the limit is {total}, and {each} per client"
            ))
        })?;
        link.forwarded.fetch_add(1, Ordering::Relaxed);
        let mut may_retry = matches!(operation, Operation::Read { .. });
        loop {
            let connection = self.connection(&link).await.ok_or_else(no_path)?;
            let (sent_at, wait) = (Instant::now(), wait_of(&mut operation).map_or(Duration::ZERO, |it| *it));
            let call = connection.call::<PeerResponse>(Kind::PeerRequest, &operation);
            let error = match timeout(wait.saturating_add(self.0.time_scale.of(FORWARD_TIMEOUT)), call).await
            {
                Ok(Ok(result)) => return peering::accept_response(datacenter, &operation, result),
                // A read is repeated once on the next connection.
                Ok(Err(_)) if may_retry && connection.is_closed() => {
                    if let Some(wait) = wait_of(&mut operation) {
                        *wait = wait.saturating_sub(sent_at.elapsed());
                    }
                    may_retry = false;
                    continue;
                }
                Ok(Err(error)) => printable(&error.to_string()),
                Err(_) => "timed out".into(),
            };
            return Err(RequestError::Unavailable(format!(
                "failed to reach datacenter {datacenter}: {error}"
            )));
        }
    }

    /// Returns the link of a peer. The link of a peer that was just added may not exist yet.
    async fn link(&self, name: &str) -> Option<Arc<Link>> {
        self.0.raft.state().peers().get(name)?;
        let mut links = self.0.links.subscribe();
        let links = timeout(SILENCE, links.wait_for(|links| links.contains_key(name))).await.ok()?.ok()?;
        links.get(name).cloned()
    }

    /// Returns an open connection. Waits for one only while the peer counts as alive.
    async fn connection(&self, link: &Link) -> Option<Arc<PeerConnection>> {
        let deadline = *link.heard_at.borrow() + self.0.time_scale.of(SILENCE);
        let mut connections = link.connection.subscribe();
        let open = connections.wait_for(|connection| connection.as_ref().is_some_and(|it| !it.is_closed()));
        timeout_at(deadline, open).await.ok()?.ok()?.clone()
    }
}

fn wait_of(operation: &mut Operation) -> Option<&mut Duration> {
    match operation {
        Operation::Read { blocking: Some(blocking), .. } => Some(&mut blocking.wait),
        _ => None,
    }
}

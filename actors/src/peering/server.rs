//! The connections that the managers of peers dial to this manager.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use shoal_net::Frame;
use shoal_net::limits::RateLimiter;
use shoal_net::pki::peer::PeerCertificate;
use shoal_net::transport::peer::{Budget, PeerConnection, PeerExchange, RespondError};
use shoal_state::auth::Denied;
use shoal_state::discovery::RequestError;
use shoal_state::peering::{self, Exporter, MANAGERS_MAX, RemoteError};
use shoal_wire::Kind;
use shoal_wire::v1::{NodeSignature, PeerHeartbeat, PeerRequest, PeerResponse};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::link::Link;
use super::{Evaluate, Peering, SYNC_INTERVAL};

const SECOND: Duration = Duration::from_secs(1);
/// Maximum number of open connections per peer. Each manager needs one, and a broken one lingers.
const CONNECTIONS_MAX: usize = 2 * MANAGERS_MAX;
/// Maximum number of new connections per peer and window. Each one receives all exported services.
const CONNECTS_MAX: usize = 2 * MANAGERS_MAX;
const CONNECT_WINDOW: Duration = Duration::from_secs(10);
/// Maximum number of heartbeats per peer and second.
const HEARTBEATS_MAX: usize = 25 * MANAGERS_MAX;
/// The rate at which a peer may transfer requests and responses, in bytes per second. Each request
/// counts as at least `REQUEST_COST` bytes, which allows 2,048 requests per second.
const BYTE_RATE: f64 = (16 << 20) as f64;
const REQUEST_COST: usize = 8 << 10;

/// Limits the load that all managers of one peer together put on this manager.
pub(super) struct Quotas {
    budget: Budget,
    connections: Arc<Semaphore>,
    connects: Mutex<RateLimiter<()>>,
    heartbeats: Mutex<RateLimiter<()>>,
    /// The time at which the bytes transferred so far are within `BYTE_RATE`.
    paid_at: Mutex<Instant>,
}

impl Default for Quotas {
    fn default() -> Self {
        Self {
            budget: Budget::default(),
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            connects: Mutex::new(RateLimiter::new(CONNECT_WINDOW, (usize::MAX, CONNECTS_MAX))),
            heartbeats: Mutex::new(RateLimiter::new(SECOND, (usize::MAX, HEARTBEATS_MAX))),
            paid_at: Mutex::new(Instant::now()),
        }
    }
}

impl Quotas {
    fn charge(&self, bytes: usize) {
        let mut paid_at = self.paid_at.lock();
        *paid_at = (*paid_at).max(Instant::now()) + Duration::from_secs_f64(bytes as f64 / BYTE_RATE);
    }

    /// Fails if the peer is more than a second ahead of its rate.
    fn check_rate(&self) -> Result<(), RequestError> {
        if *self.paid_at.lock() <= Instant::now() + SECOND {
            return Ok(());
        }
        Err(RequestError::Quota("too many requests from this datacenter: try again later".into()))
    }
}

impl Peering {
    /// Handles the first exchange of a connection. If it authenticates a manager of a peer, the
    /// connection is then served in the background.
    pub(crate) async fn accept(&self, mut connection: PeerConnection, evaluate: Evaluate) -> Option<()> {
        let mut exchange = connection.accept().await?;
        let frame = exchange.request().await?;
        match frame.kind {
            Kind::PeerRedeem => {
                let response = self.redeem(&connection, frame.decode().ok()?).await;
                if let Err(error) = &response {
                    self.log_rejection(&connection, error);
                }
                exchange.respond(frame.kind, response).await.ok()?;
            }
            Kind::PeerAuthenticate => match self.authenticate(&connection, &frame.decode().ok()?) {
                Some((link, certificate)) => {
                    link.quotas.connects.lock().allows((), Instant::now()).then_some(())?;
                    let permit = Arc::clone(&link.quotas.connections).try_acquire_owned().ok()?;
                    connection.trust_client(link.quotas.budget.clone());
                    exchange.respond(frame.kind, true).await.ok()?;
                    let (peering, scope) = (self.clone(), link.scope.clone());
                    scope.spawn(async move {
                        peering.serve(&link, &connection, &certificate, &evaluate).await;
                        drop(permit);
                    });
                    return Some(());
                }
                None => {
                    self.log_rejection(&connection, "the caller is not a known manager of a peer");
                    exchange.respond(frame.kind, false).await.ok()?;
                }
            },
            _ => {
                self.log_rejection(&connection, "the caller did not authenticate");
                return None;
            }
        }
        // Closing the connection now could discard the response.
        exchange.cancelled().await;
        None
    }

    fn log_rejection(&self, connection: &PeerConnection, error: &str) {
        self.0.rejected.fetch_add(1, Ordering::Relaxed);
        if let Some(times) = self.0.rejection_log.should_log() {
            tracing::info!(addr = %connection.remote(), error, times, "rejected a caller from another cluster");
        }
    }

    fn authenticate(
        &self,
        connection: &PeerConnection,
        proof: &NodeSignature,
    ) -> Option<(Arc<Link>, PeerCertificate)> {
        let certificate = connection.client(proof)?;
        let is_claimed = |link: &&Arc<Link>| link.profile().cluster_id == certificate.claimed_cluster();
        let link = self.0.links.borrow().values().find(is_claimed).cloned()?;
        certificate.is_manager_of(&link.profile(), (self.0.clock)()).then_some((link, certificate))
    }

    async fn serve(
        &self,
        link: &Link,
        connection: &PeerConnection,
        certificate: &PeerCertificate,
        evaluate: &Evaluate,
    ) {
        let is_exporting = AtomicBool::new(false);
        let mut exchanges = FuturesUnordered::new();
        let mut revoked = std::pin::pin!(link.until_revoked(certificate, &*self.0.clock));
        loop {
            tokio::select! {
                biased;
                () = &mut revoked => return,
                Some(_) = exchanges.next() => {}
                accepted = connection.accept() => match accepted {
                    Some(exchange) => {
                        exchanges.push(self.serve_exchange(link, certificate, exchange, evaluate, &is_exporting));
                    }
                    None => return,
                },
            }
            // Let other tasks run, even if the peer always has another request ready.
            tokio::task::coop::consume_budget().await;
        }
    }

    async fn serve_exchange(
        &self,
        link: &Link,
        certificate: &PeerCertificate,
        mut exchange: PeerExchange,
        evaluate: &Evaluate,
        is_exporting: &AtomicBool,
    ) -> Option<()> {
        let frame = exchange.request().await?;
        match frame.kind {
            Kind::PeerHeartbeat => {
                link.quotas.heartbeats.lock().allows((), Instant::now()).then_some(())?;
                let profile = frame.decode::<PeerHeartbeat>().ok()?.profile;
                link.receive_profile(profile, certificate).ok()?;
                exchange.respond(frame.kind, self.heartbeat()?).await.ok()
            }
            Kind::PeerExports if !is_exporting.swap(true, Ordering::Relaxed) => {
                self.export(link, exchange).await
            }
            Kind::PeerRequest => {
                let response = tokio::select! {
                    biased;
                    response = self.evaluate(link, frame, evaluate) => response,
                    () = exchange.cancelled() => return None,
                };
                respond(link, exchange, response).await
            }
            _ => None,
        }
    }

    async fn evaluate(&self, link: &Link, frame: Frame, evaluate: &Evaluate) -> PeerResponse {
        link.quotas.check_rate()?;
        link.quotas.charge(frame.body.len().max(REQUEST_COST));
        link.served.fetch_add(1, Ordering::Relaxed);
        let operation = frame.decode::<PeerRequest>().map_err(|it| RemoteError::Invalid(it.to_string()))?;
        drop(frame);
        peering::check_operation(&operation)?;
        let is_read = matches!(operation, PeerRequest::Read { .. });
        // Exports are found by name. A manager that catches up can see another cluster take the
        // name before it has closed this connection.
        let is_peered =
            || link.peer_in(&self.0.raft.state()).map(drop).ok_or(RequestError::Denied(Denied::NoCredential));
        is_peered()?;
        let response = evaluate(link.name.clone(), operation).await?;
        is_peered()?;
        // One change can wake all blocking queries at once.
        if is_read {
            link.quotas.check_rate()?;
        }
        Ok(peering::export_response(&self.0.raft.state(), response))
    }

    /// Sends the exported services, and then their changes.
    async fn export(&self, link: &Link, mut exchange: PeerExchange) -> Option<()> {
        let (mut exporter, mut applied) = (Exporter::default(), self.0.raft.applied());
        loop {
            applied.mark_unchanged();
            let update = {
                let state = self.0.raft.state();
                exporter.next(&state, &link.peer_in(&state)?.exports)
            };
            let is_complete = update.as_ref().is_none_or(|update| update.is_complete);
            if let Some(update) = update {
                exchange.respond(Kind::PeerExports, update).await.ok()?;
            }
            tokio::time::sleep(SYNC_INTERVAL).await;
            if is_complete {
                tokio::select! {
                    biased;
                    () = exchange.cancelled() => return None,
                    changed = applied.changed() => changed.ok()?,
                }
            }
        }
    }
}

/// Sends a response, or an error if the response exceeds a limit.
async fn respond(link: &Link, mut exchange: PeerExchange, response: PeerResponse) -> Option<()> {
    let charge = |bytes| link.quotas.charge(bytes);
    let error = match exchange.respond_counting(Kind::PeerRequest, response, charge).await.err()? {
        error @ RespondError::TooLarge(_) => RemoteError::TooLarge(error.to_string()),
        // The outcome is unknown to the peer: a write has already taken effect.
        error @ RespondError::OverBudget => RemoteError::Unavailable(error.to_string()),
        RespondError::Lost => return None,
    };
    exchange.respond(Kind::PeerRequest, PeerResponse::Err(error)).await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_beyond_the_rate_are_rejected_until_time_has_passed() {
        let quotas = Quotas::default();
        let admitted =
            (0..10_000).filter(|_| quotas.check_rate().map(|()| quotas.charge(REQUEST_COST)).is_ok());
        assert!((2_048..=2_050).contains(&admitted.count()));
        tokio::time::advance(SECOND).await;
        assert_eq!(quotas.check_rate(), Ok(()));
        quotas.charge(32 << 20);
        assert!(quotas.check_rate().is_err());
    }
}

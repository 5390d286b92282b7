//! Forwards a worker's requests to a manager, preferably the leader.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_model::NodeId;
use shoal_model::time_scale::TimeScale;
use shoal_net::runtime::task_scope::Scope;
use shoal_net::{Endpoint, Peer};
use shoal_state::discovery::{Mutation, Operation, Request, RequestError, Response};
use shoal_wire::Kind;
use tokio::time::Instant;

use super::mux::{Client, Failure};
use crate::peer_addresses::PeerAddresses;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum interval between attempts to connect to one address, and between rounds of retries.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// No further attempt starts this long after a request's first failure.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long other managers are preferred to one that has failed.
const AVOID_FOR: Duration = Duration::from_secs(5);

type Target = (NodeId, SocketAddr);

#[derive(Default)]
struct Link {
    /// Locked while connecting. Holds the result and the end of the last attempt.
    stream: tokio::sync::Mutex<(Option<Arc<Client>>, Option<Instant>)>,
    failed_at: Mutex<Option<Instant>>,
}

pub(crate) struct Forwarder {
    endpoint: Endpoint,
    addresses: PeerAddresses,
    time_scale: TimeScale,
    scope: Scope,
    links: Mutex<BTreeMap<Target, Arc<Link>>>,
}

impl Forwarder {
    pub(crate) fn new(
        endpoint: Endpoint,
        addresses: PeerAddresses,
        time_scale: TimeScale,
        scope: Scope,
    ) -> Self {
        Self { endpoint, addresses, time_scale, scope, links: Mutex::default() }
    }

    /// Sends a request to one manager after another, for as long as that is safe.
    pub(crate) async fn request(&self, mut request: Request) -> Result<Response, RequestError> {
        let mut reason = "no manager is reachable".to_owned();
        let mut deadline = None;
        let mut targets = self.targets().into_iter();
        while deadline.is_none_or(|deadline| Instant::now() < deadline) {
            let started = Instant::now();
            if let Some((target, link)) = targets.next() {
                let attempt = match self.connect(target, &link).await {
                    Some(client) => client.request(&request).await,
                    None => Err(Failure::NotSent),
                };
                let may_retry = may_retry(&request.operation, &attempt);
                match attempt {
                    Ok(Err(RequestError::Unavailable(why))) => reason = why,
                    Ok(reply) => return reply,
                    Err(Failure::Lost) => reason = "the manager did not respond".to_owned(),
                    Err(Failure::NotSent) => {}
                }
                *link.failed_at.lock() = Some(Instant::now());
                if !may_retry {
                    break;
                }
            } else {
                tokio::time::sleep(self.time_scale.of(RETRY_INTERVAL)).await;
                targets = self.targets().into_iter();
            }
            deadline.get_or_insert_with(|| Instant::now() + self.time_scale.of(RETRY_TIMEOUT));
            if let Operation::Read { blocking: Some(blocking), .. } = &mut request.operation {
                blocking.wait = blocking.wait.saturating_sub(started.elapsed());
            }
        }
        Err(RequestError::Unavailable(reason))
    }

    /// Returns the managers in the order to try them.
    fn targets(&self) -> Vec<(Target, Arc<Link>)> {
        let candidates = self.addresses.candidates();
        let mut links = self.links.lock();
        links.retain(|target, _| candidates.contains(target));
        let mut targets: Vec<_> = candidates
            .into_iter()
            .map(|target| (target, Arc::clone(links.entry(target).or_default())))
            .collect();
        let avoid_for = self.time_scale.of(AVOID_FOR);
        targets.sort_by_cached_key(|(_, link)| link.failed_at.lock().filter(|at| at.elapsed() < avoid_for));
        targets
    }

    /// Returns the open stream to a manager, or opens one.
    async fn connect(&self, (manager, addr): Target, link: &Link) -> Option<Arc<Client>> {
        let mut stream = link.stream.lock().await;
        let (client, tried_at) = &mut *stream;
        client.take_if(|client| client.is_closed());
        if client.is_none() && tried_at.is_none_or(|at| at.elapsed() >= self.time_scale.of(RETRY_INTERVAL)) {
            let (peer, timeout) =
                (Peer { node_id: Some(manager), addr }, self.time_scale.of(CONNECT_TIMEOUT));
            let open = async {
                let opened = self.endpoint.open(&peer, Kind::Discovery, &(), timeout).await;
                let (tx, rx) = opened
                    .inspect_err(|error| tracing::debug!(%error, %manager, "failed to connect"))
                    .ok()?;
                Client::start(tx, rx, self.time_scale, &self.scope).await
            };
            *client = tokio::time::timeout(timeout, Box::pin(open)).await.ok().flatten().map(Arc::new);
            *tried_at = Some(Instant::now());
        }
        client.clone()
    }
}

/// Returns whether another attempt is safe. Raft detects a manager's retries, but a request that is
/// sent again becomes a new proposal. A write that may have arrived is therefore never repeated.
fn may_retry<T>(operation: &Operation, attempt: &Result<T, Failure>) -> bool {
    matches!(attempt, Err(Failure::NotSent))
        || matches!(operation, Operation::Read { .. } | Operation::Write(Mutation::SessionRenew(_)))
}

#[cfg(test)]
mod tests {
    use shoal_state::discovery::{Consistency, Query};
    use shoal_state::kv::{Op, Verb};

    use super::*;

    #[test]
    fn write_is_retried_only_if_it_was_not_sent() {
        let write = Operation::Write(Mutation::Key(Op { key: "a".into(), verb: Verb::Delete }));
        let read =
            Operation::Read { query: Query::Nodes, consistency: Consistency::Linearizable, blocking: None };
        let attempts =
            [Err(Failure::NotSent), Err(Failure::Lost), Ok(RequestError::Unavailable(String::new()))];
        assert_eq!(attempts.each_ref().map(|attempt| may_retry(&write, attempt)), [true, false, false]);
        assert!(attempts.iter().all(|attempt| may_retry(&read, attempt)));
    }
}

//! Authenticates requests on a manager and serves reads. Requests run on the caller's task, with a
//! snapshot of the state. No snapshot is held during a wait, because it keeps old data in memory.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand_chacha::ChaCha12Rng;
use shoal_model::time_scale::TimeScale;
use shoal_model::{AuditKind, NodeId};
use shoal_net::limits::RateLimiter;
use shoal_net::pki::sha256;
use shoal_net::runtime::task_scope::Scope;
use shoal_raft::RaftHandle;
use shoal_state::auth::{Caller, Claim, Credential, Denied, Sender};
use shoal_state::catalog;
use shoal_state::discovery::{
    self, Blocking, Consistency, Operation, Query, QueryResult, Request, RequestError, Response, Source,
    Sources, Topic,
};
use shoal_state::store::State;
use tokio::time::Instant;

use super::metrics::DiscoveryMetrics;
use super::quota::{Class, Quotas};
use super::sessions::Sessions;
use super::watches::{Evaluation, Watches};
use crate::clock::Clock;
use crate::peering::Peering;

/// Maximum duration of a blocking query, as in Consul.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(600);
/// Maximum number of separately committed audit records per minute, as (total, per user and kind).
const RECORDS_MAX: (usize, usize) = (1_000, 200);

/// Dependencies for starting a [`Server`].
pub(crate) struct ServerParts {
    pub(crate) raft: RaftHandle,
    pub(crate) clock: Clock,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) peering: Peering,
    pub(crate) metrics: DiscoveryMetrics,
    /// The source of session IDs.
    pub(crate) rng: Mutex<ChaCha12Rng>,
    pub(crate) time_scale: TimeScale,
}

/// Serves the catalog and the key-value store on a manager.
pub(crate) struct Server {
    pub(super) parts: ServerParts,
    pub(super) quotas: Quotas,
    pub(super) records: Mutex<RateLimiter<(String, AuditKind)>>,
    watches: Watches,
}

/// A read whose time limit is fixed, so that it can be repeated.
struct Read {
    /// The peer datacenter that evaluates the query.
    peer: Option<String>,
    query: Query,
    consistency: Consistency,
    /// The index that the client has, and the end of its wait.
    blocking: Option<(u64, Instant)>,
}

impl Read {
    fn needs_leader(&self) -> bool {
        self.consistency == Consistency::Linearizable
            && self.peer.is_none()
            && !matches!(self.query, Query::Status | Query::Datacenters)
    }

    /// Returns the operation to send to the peer.
    fn operation(&self) -> Operation {
        let remaining = |(index, end): (u64, Instant)| Blocking {
            index,
            wait: end.saturating_duration_since(Instant::now()),
        };
        let blocking = self.blocking.map(remaining);
        let query = match &self.query {
            Query::ServiceWithFailover(name) => Query::Service(name.clone()),
            query => query.clone(),
        };
        Operation::Read { query, consistency: self.consistency, blocking }
    }
}

impl Server {
    /// Starts the server. Its watches end when `scope` is aborted.
    pub(crate) fn start(parts: ServerParts, scope: &Scope) -> Self {
        let watches = Watches::start(&parts.raft, parts.time_scale, scope);
        let records = Mutex::new(RateLimiter::new(Duration::from_secs(60), RECORDS_MAX));
        Self { parts, quotas: Quotas::new(), records, watches }
    }

    /// Returns the number of open blocking queries.
    pub(crate) fn open_watches(&self) -> usize {
        self.quotas.open(Class::Watch)
    }

    /// Resolves when the manager has stopped.
    pub(crate) async fn stopped(&self) {
        let mut interrupts = self.watches.interrupts();
        while interrupts.changed().await.is_ok() {}
    }

    /// Authorizes and evaluates a request. See [`super::Discovery::request`].
    pub(crate) async fn request(&self, sender: Sender, request: Request) -> Result<Response, RequestError> {
        let Request { credential, source, datacenter, operation } = request;
        let (class, claim) = (Class::of(&operation), Claim::new(sender, &credential, source, sha256));
        let result = self.serve(class, &claim, datacenter, operation).await;
        if let Err(RequestError::Denied(denied)) = &result {
            Box::pin(self.audit(&claim, AuditKind::Denial, || denied.to_string())).await;
        }
        self.parts.metrics.record(class, &result);
        result
    }

    /// Serves an operation of the peer datacenter with this name, within its exports.
    pub(crate) async fn serve_peer(
        &self,
        name: &str,
        operation: Operation,
    ) -> Result<Response, RequestError> {
        let request =
            Request { credential: Credential::Anonymous, source: Source::Host, datacenter: None, operation };
        self.request(Sender::Peer(name.to_owned()), request).await
    }

    async fn serve(
        &self,
        class: Class,
        claim: &Claim,
        datacenter: Option<String>,
        operation: Operation,
    ) -> Result<Response, RequestError> {
        if let (Operation::Read { query, .. }, None) = (&operation, &datacenter)
            && let Some(response) = self.serve_public(claim, query)
        {
            return Ok(response);
        }
        let caller = self.authenticate(claim).await?;
        let _permit = self.quotas.admit(class, &caller.principal)?;
        let peer = datacenter.filter(|name| !name.eq_ignore_ascii_case(catalog::datacenter(&self.state())));
        match (operation, peer) {
            (Operation::Read { query, consistency, blocking }, peer) => {
                let blocking = blocking.map(|it| (it.index, Instant::now() + it.wait.min(WAIT_MAX)));
                self.read(claim, caller, Read { peer, query, consistency, blocking }).await
            }
            (write, Some(peer)) => {
                let response = Box::pin(self.forward(&caller, &peer, write)).await?;
                Box::pin(
                    self.audit(claim, AuditKind::Change, || format!("sent a write to datacenter {peer:?}")),
                )
                .await;
                Ok(response)
            }
            (Operation::Write(mutation), None) => {
                let body = Box::pin(self.write(claim, &caller, mutation)).await?;
                let state = self.state();
                let result =
                    QueryResult { index: state.discovery_index(), body: body.into(), failover: None };
                Ok(self.response(&state, result, Consistency::Linearizable))
            }
        }
    }

    /// Serves a public query of a client without a credential. It needs no quorum.
    fn serve_public(&self, claim: &Claim, query: &Query) -> Option<Response> {
        let state = self.state();
        let result = discovery::evaluate_public(&state, self.leader(), query)?;
        let is_anonymous = self.verify(claim) == Err(Denied::NoCredential);
        is_anonymous.then(|| self.response(&state, result, Consistency::Stale))
    }

    async fn authenticate(&self, claim: &Claim) -> Result<Caller, RequestError> {
        let denied = match self.verify(claim) {
            Ok(caller) => return Ok(caller),
            Err(denied) => denied,
        };
        // The token or the container may be newer than the local state.
        let Some(_permit) = self.quotas.unverified() else { return Err(denied.into()) };
        self.catch_up().await?;
        Ok(self.verify(claim)?)
    }

    pub(super) fn verify(&self, claim: &Claim) -> Result<Caller, Denied> {
        claim.authenticate(&self.state(), (self.parts.clock)())
    }

    pub(super) fn state(&self) -> State {
        self.parts.raft.state()
    }

    fn leader(&self) -> Option<NodeId> {
        self.parts.raft.leadership().borrow().leader
    }

    /// Waits until the local state includes every write that was acknowledged before this call.
    pub(super) async fn catch_up(&self) -> Result<(), RequestError> {
        let _permit = self.quotas.read_index().await?;
        let confirmed = self.parts.raft.read_index().await;
        confirmed.map(drop).map_err(|error| RequestError::Unavailable(error.to_string()))
    }

    /// Serves a read. The result is returned only if the caller still has the grants that it was
    /// computed with.
    async fn read(&self, claim: &Claim, mut caller: Caller, read: Read) -> Result<Response, RequestError> {
        loop {
            let response = tokio::select! {
                biased;
                response = self.read_as(&caller, &read) => Some(response?),
                ended = self.until_changed(claim, &caller, &read), if read.blocking.is_some() => {
                    ended?;
                    None
                }
            };
            let current = self.verify(claim)?;
            if let Some(response) = response.filter(|_| current == caller) {
                self.quotas.pace_response(&caller.principal, response.body.bytes()).await?;
                return Ok(response);
            }
            caller = current;
        }
    }

    async fn read_as(&self, caller: &Caller, read: &Read) -> Result<Response, RequestError> {
        if let Some(peer) = &read.peer {
            return Box::pin(self.forward(caller, peer, read.operation())).await;
        }
        if read.needs_leader() {
            self.catch_up().await?;
        }
        let result = match read.blocking {
            Some((index, end)) => Box::pin(self.watch(caller, &read.query, index, end)).await?,
            None if matches!(read.query, Query::Key(_)) => self.evaluate(caller, &read.query).1?,
            None => {
                self.quotas
                    .pace_evaluation(&caller.principal, || self.evaluate(caller, &read.query).1)
                    .await??
            }
        };
        Ok(self.response(&self.state(), result, read.consistency))
    }

    /// Waits until the result's index exceeds `index`, or until `end`.
    async fn watch(
        &self,
        caller: &Caller,
        query: &Query,
        index: u64,
        end: Instant,
    ) -> Result<QueryResult, RequestError> {
        let Some(topic) = Topic::of(&self.state(), caller, query) else {
            return self.evaluate(caller, query).1;
        };
        let mut watch = self.watches.register(topic, caller, query);
        let evaluate = || {
            self.parts.metrics.watch_evaluations.inc();
            self.evaluate(caller, query)
        };
        let first = || watch.result(self.state().discovery_index(), evaluate);
        let mut result = self.quotas.pace_evaluation(&caller.principal, first).await??;
        let mut timeout = std::pin::pin!(tokio::time::sleep_until(end));
        while result.index <= index {
            let changed = tokio::select! {
                biased;
                () = &mut timeout => break,
                changed = watch.changed() => changed,
            };
            let next = || watch.result(changed, evaluate);
            result = self.quotas.pace_evaluation(&caller.principal, next).await??;
        }
        Ok(result)
    }

    /// Waits until the caller's identity or grants have changed. Returns an error if a blocking
    /// query cannot continue.
    async fn until_changed(&self, claim: &Claim, caller: &Caller, read: &Read) -> Result<(), RequestError> {
        let mut interrupts = self.watches.interrupts();
        while self.verify(claim)? == *caller {
            let expires_at = claim.expires_at(&self.state());
            let valid_for = expires_at.map_or(WAIT_MAX, |at| at.since((self.parts.clock)()).min(WAIT_MAX));
            match tokio::time::timeout(valid_for, interrupts.changed()).await {
                Ok(Err(_)) => return Err(RequestError::Unavailable("the manager has stopped".into())),
                _ if read.needs_leader() && self.leader().is_none() => self.catch_up().await?,
                _ => {}
            }
        }
        Ok(())
    }

    fn evaluate(&self, caller: &Caller, query: &Query) -> Evaluation {
        let (state, imports) = (self.state(), Arc::clone(&self.parts.peering.imports().borrow()));
        let sources = Sources { state: &state, imports: &imports, leader: self.leader() };
        (state.discovery_index(), discovery::evaluate(sources, caller, query))
    }

    async fn forward(
        &self,
        caller: &Caller,
        peer: &str,
        operation: Operation,
    ) -> Result<Response, RequestError> {
        if !self.state().peers().names().any(|name| name.eq_ignore_ascii_case(peer)) {
            return Err(RequestError::NoDatacenter(peer.to_owned()));
        }
        discovery::authorize_remote(caller, &operation)?;
        let response = self.parts.peering.forward(peer, &caller.principal, operation).await?;
        Ok(Response { body: discovery::filter_remote(caller, response.body), ..response })
    }

    fn response(&self, state: &State, result: QueryResult, consistency: Consistency) -> Response {
        let is_stale = consistency == Consistency::Stale;
        Response {
            index: result.index,
            has_leader: !is_stale || self.leader().is_some(),
            last_contact: if is_stale { self.parts.raft.leader_silence() } else { Duration::ZERO },
            datacenter: result.failover.unwrap_or_else(|| catalog::datacenter(state).to_owned()),
            body: result.body,
        }
    }
}

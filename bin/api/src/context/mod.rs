//! State shared by all request handlers.

mod authenticate;
mod caller;
mod connection;
pub(crate) mod engine_facts;
pub(crate) mod execs;
pub(crate) mod extract;
pub(crate) mod lookups;
mod sessions;
mod unread;
mod user_queues;

use parking_lot::Mutex;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng as _};
use shoal_actors::api::{ApiError, Freshness, NodeApi};
use shoal_core::auth::{AuditKind, Sequence};
use shoal_core::model::{Backoff, ObjectId};
use shoal_core::store::{ApplyError, Command, Expect, State, Write};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tower::util::BoxCloneSyncService;

use self::authenticate::Authenticator;
pub(crate) use self::authenticate::TOKEN_PREFIX;
pub(crate) use self::caller::Caller;
use self::connection::Connection;
use self::engine_facts::FactsCache;
use self::execs::Execs;
use self::lookups::LookupCache;
use self::unread::UnreadResponses;
use self::user_queues::{PlanQueue, UserQueues};
use crate::access::writes::{Attempt, authorize, can_conflict, check_new_ids};
use crate::http::body::HttpResponse;
use crate::http::client::Engine;
use crate::http::error::HttpError;
use crate::http::listen::Access;
use crate::http::rejections::Rejections;
use crate::journal::Journal;
use crate::{audit, clock, permissions};

/// Timeout for committing a write. After it, the client gets a 503.
const WRITE_TIMEOUT: Duration = Duration::from_millis(5_000);
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for repeating a change that conflicts with concurrent ones.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// Bounds of the randomized exponential backoff between these attempts.
const RETRY: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(320));
/// Minimum time between two changes of a deployer. Each one makes the concurrent changes of all
/// other deployers start over, so they would never finish during a flood.
const DEPLOYER_INTERVAL: Duration = Duration::from_millis(100);

/// The server's state, and the client and access level of one request.
#[derive(Clone)]
pub struct Context {
    /// The node that serves the request.
    pub api: Arc<dyn NodeApi>,
    /// In a dry run, the node that `api` stands in for.
    pub(crate) real_api: Option<Arc<dyn NodeApi>>,
    pub(crate) engine: Arc<Engine>,
    pub(crate) rejections: Rejections,
    pub(crate) journal: Arc<Journal>,
    /// Exec sessions started in containers on other nodes.
    pub(crate) execs: Arc<Execs>,
    pub(crate) lookups: Arc<LookupCache>,
    pub(crate) engine_facts: Arc<FactsCache>,
    pub(crate) unread: Arc<UnreadResponses>,
    pub(crate) plan_queue: Arc<PlanQueue>,
    pub(crate) change_queues: Arc<UserQueues>,
    /// Random seed of the dry run that this request belongs to, if any.
    pub(crate) plan_seed: Option<u64>,
    /// Whether a dry run only validates its requests, so that registry lookups can be skipped.
    pub(crate) is_validating: bool,
    /// Whether changes are checked against a Docker Swarm on the engine.
    pub(crate) checks_swarm: bool,
    /// Random number generator for IDs and generated names.
    pub(crate) rng: Arc<Mutex<StdRng>>,
    pub(crate) routers: Routers,
    /// The address on which managers serve the TLS API.
    pub(crate) remote_ip: Option<IpAddr>,
    pub(crate) authenticator: Arc<Authenticator>,
    pub(crate) connection: Arc<Connection>,
    pub(crate) caller: Caller,
    /// The method and path of the request, for errors and audit records.
    pub(crate) request_line: Arc<str>,
    /// Whether the request has added a record to the audit log.
    pub(crate) is_recorded: Arc<AtomicBool>,
    /// Whether the request is a dry run with a substitute role. Its denials are not audited.
    pub(crate) is_probe: bool,
    pub(crate) access: Access,
    /// Becomes `true` when the server stops.
    pub(crate) stop: tokio::sync::watch::Receiver<bool>,
}

/// Routes with their middleware. Each request must have an `Arc<Context>` extension.
pub(crate) type ApiService = BoxCloneSyncService<Request, HttpResponse, Infallible>;

/// The routes, for handlers that send requests of their own.
#[derive(Clone)]
pub(crate) struct Routers {
    /// The service of every listener.
    pub(crate) api: ApiService,
    /// The node endpoint's routes, for requests that have been decoded and authorized.
    pub(crate) node: Router,
    /// The routes that a dry run may use.
    pub(crate) dry_run: ApiService,
}

/// A snapshot of the cluster state for serving a request, with the reason if it may be stale.
pub(crate) struct Snapshot {
    pub(crate) state: State,
    stale: Option<String>,
}

impl Snapshot {
    pub(crate) fn is_fresh(&self) -> bool {
        self.stale.is_none()
    }

    /// Adds the `shoal-stale` header to the response if the snapshot may be stale.
    pub(crate) fn mark(&self, mut response: HttpResponse) -> HttpResponse {
        if let Some(reason) = &self.stale {
            crate::http::stale::mark(response.headers_mut(), reason);
        }
        response
    }
}

impl Context {
    /// Returns a context for a dry run, which reads and writes `cluster` and seeds its random
    /// numbers with `seed`.
    pub(crate) fn planning(&self, cluster: Arc<dyn NodeApi>, seed: u64) -> Self {
        Self {
            api: cluster,
            real_api: Some(Arc::clone(&self.api)),
            rejections: Rejections::default(),
            execs: Arc::default(),
            rng: Arc::new(Mutex::new(StdRng::seed_from_u64(seed))),
            plan_seed: Some(seed),
            access: Access::Full,
            ..self.clone()
        }
    }

    /// Returns a context for a client's connection.
    pub(crate) fn for_client(&self, caller: Caller, peer: Option<IpAddr>, access: Access) -> Self {
        Self { caller, connection: Connection::new(peer), access, ..self.clone() }
    }

    /// Returns a context for one request of `caller`.
    pub(crate) fn for_request(&self, caller: Caller, request_line: String) -> Self {
        Self { caller, request_line: request_line.into(), is_recorded: Arc::default(), ..self.clone() }
    }

    /// Returns the node, also in a dry run.
    pub(crate) fn node(&self) -> &Arc<dyn NodeApi> {
        self.real_api.as_ref().unwrap_or(&self.api)
    }

    /// Calls `f` with the random number generator.
    pub fn with_rng<T>(&self, f: impl FnOnce(&mut dyn RngCore) -> T) -> T {
        f(&mut *self.rng.lock())
    }

    /// Returns a random ID in the engine's format: 64 hexadecimal digits.
    pub(crate) fn random_engine_id(&self) -> String {
        self.with_rng(|rng| (0..4).map(|_| format!("{:016x}", rng.next_u64())).collect())
    }

    /// Reads the state with linearizable consistency if possible, and otherwise marks it as stale.
    pub(crate) async fn read(&self) -> Result<Snapshot, HttpError> {
        match tokio::time::timeout(READ_TIMEOUT, self.api.read()).await {
            Ok(read) => {
                let (state, freshness) = read?;
                let stale = match freshness {
                    Freshness::Fresh => None,
                    Freshness::Stale(reason) => Some(reason),
                };
                Ok(Snapshot { state, stale })
            }
            Err(_) => {
                Ok(Snapshot { state: self.api.state()?, stale: Some("no response from the leader".into()) })
            }
        }
    }

    /// Commits `writes` if the preconditions in `expects` hold.
    ///
    /// # Errors
    /// Same as [`NodeApi::propose`], plus 403 if a service lacks a permission and 503 on timeout.
    pub(crate) async fn propose(
        &self,
        expects: Vec<Expect>,
        mut writes: Vec<Write>,
    ) -> Result<u64, HttpError> {
        if let Ok(state) = self.api.state() {
            permissions::check(&state, &writes)?;
        }
        writes.extend(self.audit_entries(&writes).await);
        Ok(self.commit(expects, writes).await??)
    }

    /// Commits `write` with an audit entry that has the given description.
    pub(crate) async fn propose_described(
        &self,
        write: Write,
        object: ObjectId,
        description: String,
    ) -> Result<(), HttpError> {
        self.propose_described_if(Vec::new(), write, object, description).await
    }

    /// Like [`Self::propose_described`], with preconditions.
    pub(crate) async fn propose_described_if(
        &self,
        expects: Vec<Expect>,
        write: Write,
        object: ObjectId,
        description: String,
    ) -> Result<(), HttpError> {
        let mut writes = vec![write];
        if let Some((state, author)) = self.author().await {
            let record =
                author.record(AuditKind::Change, audit::object_name(object, &state, &state), description);
            writes.extend(audit::writes(Some(object), record));
        }
        self.commit(expects, writes).await??;
        Ok(())
    }

    /// Authorizes and commits `writes` as they are, and starts over if a concurrent change has made
    /// the authorization invalid. The outer error is a denial or a timeout.
    pub(crate) async fn commit(
        &self,
        expects: Vec<Expect>,
        writes: Vec<Write>,
    ) -> Result<Result<u64, ApiError>, HttpError> {
        if self.plan_seed.is_some() || !writes.iter().any(|write| can_conflict(self, write)) {
            Box::pin(authorize(self, &writes, Attempt::First)).await?;
            return self.submit(expects, writes).await;
        }
        let turn = match self.restricted_user() {
            Some(user) => self.change_queues.enter(user).await,
            None => None,
        };
        let result = Box::pin(self.commit_in_sequence(expects, writes)).await;
        if let (Some(turn), Ok(Ok(_))) = (turn, &result) {
            tokio::spawn(async move {
                tokio::time::sleep(DEPLOYER_INTERVAL).await;
                drop(turn);
            });
        }
        result
    }

    async fn commit_in_sequence(
        &self,
        expects: Vec<Expect>,
        writes: Vec<Write>,
    ) -> Result<Result<u64, ApiError>, HttpError> {
        let (deadline, mut backoff) = (Instant::now() + RETRY_TIMEOUT, RETRY);
        let mut attempt = Attempt::First;
        loop {
            let Some(sequence) = authorize(self, &writes, attempt).await? else {
                return self.submit(expects, writes).await;
            };
            let sequenced = writes.iter().cloned().chain([Write::Sequence(sequence)]).collect();
            match self.submit(expects.clone(), sequenced).await? {
                Err(ApiError::Rejected(ApplyError::ConcurrentChange)) if Instant::now() < deadline => {}
                done => return Ok(done),
            }
            tokio::time::sleep(self.with_rng(|rng| backoff.next_delay_with_jitter(rng))).await;
            attempt = Attempt::Repeated;
            if let Sequence::Administrator { .. } = sequence {
                // This also updates the local state, against which the change is checked.
                self.submit(Vec::new(), vec![Write::Sequence(Sequence::Priority)]).await??;
            }
        }
    }

    /// Proposes writes that have been authorized.
    async fn submit(
        &self,
        expects: Vec<Expect>,
        writes: Vec<Write>,
    ) -> Result<Result<u64, ApiError>, HttpError> {
        // Authorization can wait for engines, so this check comes after it.
        if let Ok(state) = self.api.state() {
            check_new_ids(&state, &writes)?;
        }
        let record =
            |write: &Write| if let Write::Audit(record) = write { Some(record.clone()) } else { None };
        let records: Vec<_> = writes.iter().filter_map(record).collect();
        let command = Command { term: None, at: clock::now(), expects, writes };
        match tokio::time::timeout(WRITE_TIMEOUT, self.api.propose(command)).await {
            Ok(done) => {
                for record in records.iter().filter(|_| done.is_ok()) {
                    self.is_recorded.store(true, Ordering::Relaxed);
                    audit::log(record);
                }
                Ok(done)
            }
            Err(_) => Err(HttpError::unavailable(format!(
                "the cluster did not commit the change within {} s: it may have no leader; the \
                 change may or may not be applied later",
                WRITE_TIMEOUT.as_secs()
            ))),
        }
    }
}

impl Context {
    /// Returns the audit entries and records that describe `writes`.
    async fn audit_entries(&self, writes: &[Write]) -> Vec<Write> {
        let Some((state, author)) = self.author().await else { return Vec::new() };
        audit::audit_entries(&state, writes, &author, &self.request_line)
    }

    /// Records an action on `object` that no write of this request describes, such as opening a shell.
    pub async fn record_audit_entry(&self, kind: AuditKind, object: ObjectId, description: String) {
        let _ = self.spawn_record(kind, Some(object), description).await;
    }

    /// Records an action that does not change the state, in the daemon's log, the audit log and the
    /// history of `object`. It is committed in the background, so that the action also works without
    /// a leader. In that case, only the daemon's log has it.
    pub(crate) fn spawn_record(
        &self,
        kind: AuditKind,
        object: Option<ObjectId>,
        description: String,
    ) -> JoinHandle<()> {
        self.is_recorded.store(true, Ordering::Relaxed);
        let api = Arc::clone(self.node());
        let author = self.client();
        tokio::spawn(async move {
            let state = api.state().unwrap_or_default();
            let name = object.map(|object| audit::object_name(object, &state, &state)).unwrap_or_default();
            let record = author.await.record(kind, name, description);
            audit::log(&record);
            let command =
                Command { at: record.at, writes: audit::writes(object, record), ..Command::default() };
            let _ = tokio::time::timeout(WRITE_TIMEOUT, api.propose(command)).await;
        })
    }

    pub(crate) fn is_recorded(&self) -> bool {
        self.is_recorded.load(Ordering::Relaxed)
    }

    /// Returns the names of the client and of this node.
    pub(crate) fn client(&self) -> impl Future<Output = audit::Client> + use<> {
        let caller = self.caller.clone();
        let node = self.api.local().description.map(|host| host.hostname).unwrap_or_default();
        async move {
            let name = tokio::task::spawn_blocking(move || caller.name()).await.unwrap_or_default();
            audit::Client { name, node }
        }
    }

    /// Returns the state and the author of changes, or `None` if this request's are not audited.
    async fn author(&self) -> Option<(State, audit::Client)> {
        let state = self.api.state().ok().filter(|_| self.plan_seed.is_none())?;
        Some((state, self.client().await))
    }
}

impl Context {
    /// Resolves when the server stops.
    pub async fn stopped(&self) {
        crate::http::shutdown::stopped(&mut self.stop.clone()).await;
    }
}

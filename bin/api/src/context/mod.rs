//! The context of a request: the server's state, the client's identity, and the dry run, if any.

mod authenticate;
mod caller;
mod connection;
pub(crate) mod engine_facts;
pub(crate) mod exec_streams;
pub(crate) mod execs;
pub(crate) mod extract;
mod forwards;
pub(crate) mod logged_tasks;
pub(crate) mod lookups;
mod records;
mod server_state;
mod sessions;
mod tenant_api;
mod unread;
mod user_queues;
mod user_threads;

use std::borrow::BorrowMut;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng as _};
use shoal_actors::api::{Freshness, NodeApi};
use shoal_model::labels::{ROUTE_MIDDLEWARES, stack_of};
use shoal_net::pki::sha256;
use shoal_state::stacks::{self, StackWrite, Stacks};
use shoal_state::store::{Command, Expect, State, Write};
use tokio::sync::watch;

pub(crate) use self::authenticate::TOKEN_PREFIX;
pub(crate) use self::caller::{Caller, Rights};
use self::connection::Connection;
pub(crate) use self::server_state::{Routers, ServerState};
use self::tenant_api::TenantApi;
use crate::clock;
use crate::http::body::HttpResponse;
use crate::http::error::HttpError;
use crate::http::listen::Access;

/// Timeout for committing a write. After it, the client gets a 503.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_millis(5_000);
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of further reads after a stale one. All three wait for a leader as long as a write does.
const LEADER_READS_MAX: usize = 2;

/// Everything that a handler needs besides the request. Cheap to clone.
#[derive(Clone)]
pub struct Context {
    /// The node that serves the request. In a dry run, it works on a copy of the state. For a
    /// deployer, it has only the tenant's part of the state.
    pub api: Arc<dyn NodeApi>,
    pub(crate) server: Arc<ServerState>,
    pub(crate) identity: Identity,
    pub(crate) dry_run: Option<Arc<DryRun>>,
    /// Becomes `true` when the request's listener stops.
    pub(crate) stop: watch::Receiver<bool>,
}

/// Identifies a request and its client.
#[derive(Clone)]
pub(crate) struct Identity {
    pub(crate) caller: Caller,
    pub(crate) connection: Arc<Connection>,
    /// The access level of the listener.
    pub(crate) access: Access,
    /// The method and path of the request, for errors and audit records.
    pub(crate) request_line: Arc<str>,
    /// Whether the request has added a record to the audit log.
    is_recorded: Arc<AtomicBool>,
}

/// The state that the calls of one dry run share.
pub(crate) struct DryRun {
    pub(crate) seed: u64,
    /// Whether the calls are only validated, so that registry lookups can be skipped.
    pub(crate) is_validating: bool,
    /// Replaces the server's generator, so that the same seed yields the same IDs and names.
    rng: Mutex<StdRng>,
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
    pub(crate) fn mark<R: BorrowMut<HttpResponse>>(&self, mut response: R) -> R {
        if let Some(reason) = &self.stale {
            crate::http::stale::mark(response.borrow_mut().headers_mut(), reason);
        }
        response
    }
}

impl Context {
    /// Returns the context of a server, which has no client yet.
    pub(crate) fn new(server: ServerState, stop: watch::Receiver<bool>) -> Self {
        let identity = Identity {
            caller: Caller::Unverified(None),
            connection: Arc::default(),
            access: Access::Full,
            request_line: Arc::default(),
            is_recorded: Arc::default(),
        };
        Self { api: Arc::clone(&server.node), server: Arc::new(server), identity, dry_run: None, stop }
    }

    /// Returns a context for a client's connection.
    pub(crate) fn for_client(&self, caller: Caller, peer: Option<IpAddr>, access: Access) -> Self {
        self.with(Identity { caller, connection: Connection::new(peer), access, ..self.identity.clone() })
    }

    /// Returns a context for one request of `caller`.
    pub(crate) fn for_request(&self, caller: Caller, request_line: String) -> Self {
        let request_line = request_line.into();
        let mut context = self.with(Identity {
            caller,
            request_line,
            is_recorded: Arc::default(),
            ..self.identity.clone()
        });
        if context.is_deployer() {
            let tenants = context.tenants().map(str::to_owned).collect();
            context.api = Arc::new(TenantApi { node: Arc::clone(&self.server.node), tenants });
        }
        context
    }

    /// Returns the remembered routes of a stack, even if the client cannot see that stack. The caller
    /// must have checked that the client can see its previews, which need the same routes.
    pub(crate) fn routes_for_previews(&self, stack: &str) -> Result<BTreeMap<String, String>, HttpError> {
        let state = self.server.node.state()?;
        Ok(stacks::settings(&state, stack).map(|settings| settings.routes.clone()).unwrap_or_default())
    }

    /// Returns whether a command may store the record of a stack. The first one ends an upgrade from
    /// 0.4, so it waits until all nodes are upgraded.
    pub(crate) fn can_store_stacks(&self, state: &State) -> bool {
        state.needs() >= Stacks::SINCE || self.server.node.members_run(Stacks::SINCE)
    }

    /// Returns the write that gives a project of version 0.4 its record, if that is possible yet.
    pub(crate) fn conversion(&self, state: &State, stack: &str) -> Option<Write> {
        let is_needed = state.needs() < Stacks::SINCE && state.releases().latest(stack).is_some();
        (is_needed && self.can_store_stacks(state))
            .then(|| StackWrite::Convert { stack: stack.to_owned() }.into())
    }

    /// Like [`Self::routes_for_previews`], for the names of the routes' middlewares.
    pub(crate) fn middlewares_for_previews(
        &self,
        stack: &str,
    ) -> Result<BTreeMap<String, String>, HttpError> {
        let state = self.server.node.state()?;
        let services = state.regular_services().filter(|it| stack_of(&it.spec.labels) == Some(stack));

        let entries = services.filter_map(|service| {
            let key = service.spec.name.strip_prefix(stack)?.strip_prefix('_')?;
            Some((key.to_owned(), ROUTE_MIDDLEWARES.stored(&service.spec.labels)?.join(",")))
        });
        Ok(entries.collect())
    }

    /// Returns a command of this client. That of a deployer can change only one tenant's objects.
    pub(crate) fn command(&self, mut expects: Vec<Expect>, writes: Vec<Write>) -> Command {
        expects.extend(self.author_of(&writes).map(|tenant| Expect::Tenant(tenant.to_owned())));
        Command { term: None, at: clock::now(), expects, writes }
    }

    /// Returns a context for the same client without the restrictions of its listener.
    pub(crate) fn with_full_access(&self) -> Self {
        self.with(Identity { access: Access::Full, ..self.identity.clone() })
    }

    /// Returns a context that is not limited to a deployer's view. The caller must filter what it
    /// reads.
    pub(crate) fn with_whole_cluster(&self) -> Self {
        Self { api: Arc::clone(&self.server.node), ..self.clone() }
    }

    /// Returns a context for a dry run, which reads and writes `cluster` and seeds its random
    /// numbers with `seed`.
    pub(crate) fn planning(&self, cluster: Arc<dyn NodeApi>, seed: u64, is_validating: bool) -> Self {
        // A tenant that knows the seed of another owner's plan must not get the same IDs.
        let rng = if self.is_deployer() {
            let tenants = Vec::from_iter(self.tenants()).join(" ");
            StdRng::from_seed(sha256(format!("{seed} {tenants}").as_bytes()))
        } else {
            StdRng::seed_from_u64(seed)
        };
        let dry_run = DryRun { seed, is_validating, rng: Mutex::new(rng) };
        Self { api: cluster, dry_run: Some(Arc::new(dry_run)), ..self.with_full_access() }
    }

    fn with(&self, identity: Identity) -> Self {
        Self { identity, ..self.clone() }
    }

    /// Calls `f` with the random number generator.
    pub fn with_rng<T>(&self, f: impl FnOnce(&mut dyn Rng) -> T) -> T {
        if let Some(dry_run) = &self.dry_run {
            return f(&mut *dry_run.rng.lock());
        }

        // `f` can take long, and must not hold a lock that other clients need.
        let mut rng = StdRng::from_rng(&mut *self.server.rng.lock());
        f(&mut rng)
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

    /// Waits for a leader before a write that was decided on `snapshot`. The time that a stale read
    /// has already waited then counts toward the write's limit.
    ///
    /// # Errors
    /// 503 if there is still no leader. The write has had no effect.
    pub(crate) async fn await_leader(&self, snapshot: &Snapshot) -> Result<(), HttpError> {
        let mut stale = snapshot.stale.clone().filter(|_| self.dry_run.is_none());
        for _ in 0..LEADER_READS_MAX {
            if stale.is_some() {
                stale = self.read().await?.stale;
            }
        }
        stale.map_or(Ok(()), |reason| Err(HttpError::unavailable(reason)))
    }

    /// Reads the state with linearizable consistency, and waits for a leader if necessary.
    ///
    /// # Errors
    /// 503 if there is no leader.
    pub(crate) async fn read_fresh(&self) -> Result<State, HttpError> {
        let snapshot = self.read().await?;
        if snapshot.is_fresh() {
            return Ok(snapshot.state);
        }

        self.await_leader(&snapshot).await?;
        Ok(self.api.state()?)
    }

    /// Resolves when the server stops.
    pub async fn stopped(&self) {
        crate::http::shutdown::stopped(&mut self.stop.clone()).await;
    }
}

//! State shared by all request handlers.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::HeaderValue;
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng as _};
use shoal_actors::api::{ApiError, Freshness, NodeApi};
use shoal_core::model::{AuditEntry, Author, TaskSpec};
use shoal_core::store::{ApplyError, Command, Expect, ObjectId, State, Write};
use shoal_core::version::{Feature, is_enabled};

use super::audit::{self, Caller};
use super::body::HttpResponse;
use super::clock;
use super::cluster::fleet::FactsCache;
use super::error::HttpError;
use super::execs::Execs;
use super::images::LookupCache;
use super::journal::Journal;
use super::listen::Access;
use super::permissions;
use super::proxy::Engine;
use super::rejections::Rejections;

/// Timeout for committing a write. After it, the client gets a 503.
const WRITE_TIMEOUT: Duration = Duration::from_millis(5_000);
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The server's state, and the client and access level of one connection.
#[derive(Clone)]
pub struct Context {
    /// The node that serves the request.
    pub api: Arc<dyn NodeApi>,
    pub(super) engine: Arc<Engine>,
    pub(super) rejections: Rejections,
    pub(super) journal: Arc<Journal>,
    /// Exec sessions started in containers on other nodes.
    pub(super) execs: Arc<Execs>,
    pub(super) lookups: Arc<LookupCache>,
    pub(super) engine_facts: Arc<FactsCache>,
    /// Random seed of the dry run that this request belongs to, if any.
    pub(super) plan_seed: Option<u64>,
    /// Whether a dry run only validates its requests, so that registry lookups can be skipped.
    pub(super) is_validating: bool,
    /// Whether changes are checked against a Docker Swarm on the engine.
    pub(super) checks_swarm: bool,
    /// Random number generator for IDs and generated names.
    pub(super) rng: Arc<Mutex<StdRng>>,
    /// The client that sent the request, or `None` in a dry run.
    pub(super) caller: Option<Caller>,
    pub(super) access: Access,
    /// Becomes `true` when the server stops.
    pub(super) stop: tokio::sync::watch::Receiver<bool>,
}

/// A snapshot of the cluster state for serving a request, with the reason if it may be stale.
pub(super) struct Snapshot {
    pub(super) state: State,
    stale: Option<String>,
}

impl Snapshot {
    pub(super) fn is_fresh(&self) -> bool {
        self.stale.is_none()
    }

    /// Adds the `shoal-stale` header to the response if the snapshot may be stale.
    pub(super) fn mark(&self, mut response: HttpResponse) -> HttpResponse {
        if let Some(reason) = &self.stale {
            super::stale::mark(response.headers_mut(), reason);
        }
        response
    }
}

impl Context {
    /// Returns a context for a dry run, which reads and writes `cluster` and seeds its random
    /// numbers with `seed`.
    pub(super) fn planning(&self, cluster: Arc<dyn NodeApi>, seed: u64) -> Self {
        Self {
            api: cluster,
            rejections: Rejections::default(),
            execs: Arc::default(),
            rng: Arc::new(Mutex::new(StdRng::seed_from_u64(seed))),
            plan_seed: Some(seed),
            caller: None,
            access: Access::Full,
            ..self.clone()
        }
    }

    /// Returns a context for a client's connection.
    pub(super) fn for_client(&self, caller: Caller, access: Access) -> Self {
        Self { caller: Some(caller), access, ..self.clone() }
    }

    /// Calls `f` with the random number generator.
    pub fn with_rng<T>(&self, f: impl FnOnce(&mut dyn RngCore) -> T) -> T {
        f(&mut *self.rng.lock())
    }

    /// Returns a random ID in the engine's format: 64 hexadecimal digits.
    pub(super) fn random_engine_id(&self) -> String {
        self.with_rng(|rng| (0..4).map(|_| format!("{:016x}", rng.next_u64())).collect())
    }

    /// Reads the state with linearizable consistency if possible, and otherwise marks it as stale.
    pub(super) async fn read(&self) -> Result<Snapshot, HttpError> {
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
    pub(super) async fn propose(
        &self,
        expects: Vec<Expect>,
        mut writes: Vec<Write>,
    ) -> Result<u64, HttpError> {
        if let Ok(state) = self.api.state() {
            permissions::check(&state, &writes)?;
            if !is_enabled(&state, Feature::Notation) {
                writes.iter_mut().filter_map(task_spec).for_each(TaskSpec::remove_notation);
            }
        }
        let audit_entries = self.audit_entries(&writes).await;
        // During an upgrade, older managers cannot read audit entries, resolved images or the
        // client's original spec formatting (`Notation`), so prepare a fallback without them.
        let mut plain = writes.clone();
        let mut is_reduced = !audit_entries.is_empty();
        for spec in plain.iter_mut().filter_map(task_spec) {
            is_reduced |= !spec.notation().is_empty() || spec.container.options.image.is_some();
            spec.remove_notation();
            Arc::make_mut(spec).container.options.image = None;
        }
        if is_reduced {
            match self.commit(expects.clone(), [writes, audit_entries].concat()).await? {
                Err(ApiError::Rejected(ApplyError::TooOld(_))) => {}
                done => return Ok(done?),
            }
        }
        Ok(self.commit(expects, plain).await??)
    }

    /// Commits `write` with an audit entry that has the given description.
    pub(super) async fn propose_described(
        &self,
        write: Write,
        object: ObjectId,
        description: String,
    ) -> Result<(), HttpError> {
        let entry = self.author().await.map(|(_, by)| Box::new(AuditEntry { by, description }.cut()));
        let writes = [write].into_iter().chain(entry.map(|entry| Write::AuditEntry(object, entry)));
        self.commit(Vec::new(), writes.collect()).await??;
        Ok(())
    }

    /// Commits `writes` without checks or audit entries. The outer error is a timeout.
    pub(super) async fn commit(
        &self,
        expects: Vec<Expect>,
        writes: Vec<Write>,
    ) -> Result<Result<u64, ApiError>, HttpError> {
        let command = Command { term: None, at: clock::now(), expects, writes };
        match tokio::time::timeout(WRITE_TIMEOUT, self.api.propose(command)).await {
            Ok(done) => Ok(done),
            Err(_) => Err(HttpError::unavailable(format!(
                "the cluster did not commit the change within {} s: it may have no leader; the \
                 change may or may not be applied later",
                WRITE_TIMEOUT.as_secs()
            ))),
        }
    }
}

impl Context {
    /// Returns audit entries that record what the writes do and who requested them.
    async fn audit_entries(&self, writes: &[Write]) -> Vec<Write> {
        let Some((state, author)) = self.author().await else { return Vec::new() };
        audit::audit_entries(&state, writes, &author)
    }

    /// Writes an audit entry for an action that does not change the state. The entry is lost if
    /// there is no leader.
    pub async fn record_audit_entry(&self, object: ObjectId, description: String) {
        if let Some((_, by)) = self.author().await {
            let _ = self
                .commit(Vec::new(), vec![Write::AuditEntry(object, Box::new(AuditEntry { by, description }))])
                .await;
        }
    }

    /// Returns the state and the author for audit entries, or `None` if this request is not
    /// audited.
    async fn author(&self) -> Option<(State, Author)> {
        let (caller, state) = (self.caller.clone()?, self.api.state().ok()?);
        if !is_enabled(&state, Feature::Changes) {
            return None;
        }
        let node = self.api.local().description.map(|host| host.hostname).unwrap_or_default();
        let name = tokio::task::spawn_blocking(move || caller.name()).await.unwrap_or_default();
        Some((state, Author::Client { name, node }))
    }
}

fn task_spec(write: &mut Write) -> Option<&mut Arc<TaskSpec>> {
    match write {
        Write::ServiceCreate(service) => Some(&mut service.spec.task),
        Write::ServiceSpec(_, spec) => Some(&mut spec.task),
        _ => None,
    }
}

/// Converts text into a header value of at most 512 characters, replacing invalid ones with spaces.
pub(super) fn header_text(text: &str) -> HeaderValue {
    let safe: String =
        text.chars().map(|c| if c.is_ascii_graphic() || c == ' ' { c } else { ' ' }).take(512).collect();
    HeaderValue::from_str(&safe).unwrap_or_else(|_| HeaderValue::from_static("unknown"))
}

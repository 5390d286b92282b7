//! Clients of the key-value store. Each request goes to a random manager or worker.

use std::sync::Arc;
use std::time::Duration;

use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use rand::{RngExt, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use shoal_actors::discovery::Discovery as _;
use shoal_model::Secret;
use shoal_state::auth::Credential;
use shoal_state::catalog::SERF_HEALTH;
use shoal_state::discovery::{
    Blocking, Body, Consistency, Mutation, Operation, Query, Request, RequestError, Response, Source,
};
use shoal_state::kv::{Behavior, Entry, KvError, Op, SessionId, SessionSpec, Value, Verb};
use tokio::time::{Instant, sleep, timeout};

use crate::kv_history::Version;
use crate::report::event::EventKind;
use crate::workload::clients::Workload;

/// The secret of the token that the clients use.
pub(crate) const TOKEN: &str = "5f0c1b7e-2a43-4c1d-9b56-7d1e8a3f6c20";
const PREFIX: &str = "data/";
const KEYS: [&str; 2] = ["data/a", "data/b"];
const LOCKS: [&str; 2] = ["lock/a", "lock/b"];
const TTL: Duration = Duration::from_secs(2);
const WATCH_WAIT: Duration = Duration::from_secs(5);
/// Time after the last fault from which watches must wake promptly.
const SETTLE_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvAction {
    /// Reads, writes, swaps and deletes keys.
    Change,
    /// Follows a key or a prefix with blocking queries.
    Watch,
    /// Competes for a lock and holds it for a while. Then releases it, destroys its session, or
    /// stops renewing.
    Lock,
    /// Creates a session without a TTL that is tied to the health of its node.
    TiedSession,
}

impl Workload {
    pub(super) async fn use_kv(&self, action: KvAction, seed: u64) {
        let mut client = KvClient { workload: self, rng: ChaCha8Rng::seed_from_u64(seed) };
        match action {
            KvAction::Change => client.change_keys().await,
            KvAction::Watch => client.watch().await,
            KvAction::Lock => client.hold_lock().await,
            KvAction::TiedSession => {
                client
                    .create_session(SessionSpec { checks: vec![SERF_HEALTH.into()], ..Default::default() })
                    .await;
            }
        }
    }
}

struct KvClient<'a> {
    workload: &'a Workload,
    rng: ChaCha8Rng,
}

/// Returns a value that holds `number` in its flags, which the results of writes include too.
fn value(number: u64) -> Value {
    Value { bytes: Secret::default(), flags: number }
}

fn entries(response: &Response) -> &[Arc<Entry>] {
    match &*response.body {
        Body::Entries(entries) => entries,
        _ => &[],
    }
}

fn version(entry: &Entry) -> Version {
    Version { index: entry.modify_index, value: Some(entry.value.flags) }
}

impl KvClient<'_> {
    fn choose(&mut self, keys: &[&'static str]) -> &'static str {
        keys.choose(&mut self.rng).copied().unwrap_or_default()
    }

    async fn pause(&mut self, millis_max: u64) {
        sleep(Duration::from_millis(self.rng.random_range(0..millis_max))).await;
    }

    /// Sends a request to a random node. A client that gives up receives `Unavailable`.
    async fn send(&mut self, operation: Operation) -> Result<Response, RequestError> {
        let Workload { nodes, scopes, trace, kv, broken, .. } = self.workload;
        let node = nodes.borrow().iter().choose(&mut self.rng).map(|(host, node)| (*host, node.clone()));
        let (host, node) = node.ok_or_else(|| RequestError::Unavailable("no node is running".into()))?;
        let is_blocking = matches!(operation, Operation::Read { blocking: Some(_), .. });
        let patience =
            if is_blocking { WATCH_WAIT * 2 } else { TTL.mul_f64(self.rng.random_range(0.1..2.0)) };
        let text = format!("{operation:?}");
        let credential = Credential::Token(Secret(TOKEN.into()));
        let request = Request { credential, source: Source::Host, datacenter: None, operation };
        // The request runs in the client's task, which must not make progress on a paused node.
        let scope = scopes.borrow().get(&host).cloned().unwrap_or_default();
        let result = timeout(patience, scope.gated(node.request(request))).await;
        let result = result.unwrap_or_else(|_| Err(RequestError::Unavailable("timed out".into())));
        let answer = match &result {
            Ok(response) => format!("done: {} {:?}", response.index, response.body),
            Err(error @ RequestError::Unavailable(_)) => format!("unknown: {error}"),
            Err(error @ (RequestError::Kv(_) | RequestError::Quota(_))) => format!("refused: {error}"),
            Err(error) => {
                broken.borrow_mut().push(format!("kv: h{host} rejected a valid request: {error}"));
                format!("refused: {error}")
            }
        };
        kv.borrow_mut().successes += u64::from(result.is_ok());
        trace.event(EventKind::Operation { host, text, answer });
        result
    }

    async fn write(&mut self, mutation: Mutation) -> Result<Response, RequestError> {
        self.send(Operation::Write(mutation)).await
    }

    async fn transact(&mut self, key: &str, verb: Verb) -> Result<Response, RequestError> {
        self.write(Mutation::Transaction(vec![Op { key: key.into(), verb }])).await
    }

    async fn change_keys(&mut self) {
        for _ in 0..self.rng.random_range(5..40) {
            self.pause(200).await;
            let key = self.choose(&KEYS);
            let existing = self.workload.kv.borrow().registers.newest_existing(key);
            match self.rng.random_range(0..10) {
                0..=1 => self.set(key, None).await,
                2..=4 => self.set(key, existing).await,
                5 => self.delete(key, existing).await,
                _ => {
                    let query = self.any_query();
                    self.read(query, None).await;
                }
            }
        }
    }

    /// Writes a new value. With `expected`, the write is a compare-and-set.
    async fn set(&mut self, key: &str, expected: Option<u64>) {
        let kv = &self.workload.kv;
        let floor = kv.borrow().registers.floor(key);
        let number = kv.borrow_mut().registers.next_value(key);
        let verb = expected.map_or_else(|| Verb::Set(value(number)), |index| Verb::Cas(value(number), index));
        let result = self.transact(key, verb).await;
        let registers = &mut kv.borrow_mut().registers;
        match (result, expected) {
            (Ok(response), _) => {
                let index = entries(&response).first().map_or(0, |entry| entry.modify_index);
                registers.saw(key, Version { index, value: Some(number) }, floor);
                expected.inspect(|old| registers.swapped(key, *old, index));
            }
            (Err(RequestError::Unavailable(_)), _) => {}
            (Err(RequestError::Kv(KvError::Condition { .. })), Some(index)) => {
                registers.rejected(key, number);
                registers.superseded(key, index);
            }
            (Err(_), _) => registers.rejected(key, number),
        }
    }

    async fn delete(&mut self, key: &str, existing: Option<u64>) {
        let result = self.write(Mutation::Key(Op { key: key.into(), verb: Verb::Delete })).await;
        if let Some(index) = existing.filter(|_| result.is_ok()) {
            self.workload.kv.borrow_mut().registers.superseded(key, index);
        }
    }

    fn any_query(&mut self) -> Query {
        match self.rng.random_range(0..8) {
            0 => Query::Sessions { node: None },
            1..=2 => Query::Tree(PREFIX.into()),
            _ => Query::Key(self.choose(&KEYS).into()),
        }
    }

    /// Reads, checks the result and returns its index. One read in five may be stale.
    async fn read(&mut self, query: Query, blocking: Option<Blocking>) -> Option<u64> {
        let kv = &self.workload.kv;
        let is_stale = self.rng.random_bool(0.2);
        let consistency = if is_stale { Consistency::Stale } else { Consistency::Linearizable };
        let required = |floor: u64| if is_stale { 0 } else { floor };
        let query_floor = required(kv.borrow().watches.floor(&query));
        let key_floors = KEYS.map(|key| (key, required(kv.borrow().registers.floor(key))));
        let response =
            self.send(Operation::Read { query: query.clone(), consistency, blocking }).await.ok()?;
        let mut kv = kv.borrow_mut();
        kv.watches.saw(&query, response.index, &response.body, query_floor);
        for (key, floor) in key_floors {
            match entries(&response).iter().find(|entry| entry.key == key) {
                Some(entry) => kv.registers.saw(key, version(entry), floor),
                None if query == Query::Key(key.into()) => {
                    kv.registers.saw(key, Version { index: response.index, value: None }, floor);
                }
                None => {}
            }
        }
        Some(response.index)
    }

    async fn watch(&mut self) {
        let (query, mut index) = (self.any_query(), 0);
        for _ in 0..self.rng.random_range(2..6) {
            let (blocking, sent_at) = (Blocking { index, wait: WATCH_WAIT }, Instant::now());
            let Some(next) = self.read(query.clone(), Some(blocking)).await else { return };
            let is_calm = self.workload.is_calm_since(sent_at - SETTLE_TIME);
            self.workload.kv.borrow_mut().watches.woke(&query, blocking, sent_at, next, is_calm);
            index = index.max(next);
        }
    }

    async fn create_session(&mut self, spec: SessionSpec) -> Option<SessionId> {
        let sent_at = Instant::now();
        let response = self.write(Mutation::SessionCreate(spec)).await.ok()?;
        let Body::Sessions(sessions) = &*response.body else { return None };
        let session = sessions.first()?;
        self.workload.kv.borrow_mut().sessions.created((**session).clone(), sent_at);
        Some(session.id)
    }

    /// Renews a session and returns whether it may still exist.
    async fn renew(&mut self, id: SessionId) -> bool {
        let sent_at = Instant::now();
        let Ok(response) = self.write(Mutation::SessionRenew(id)).await else { return true };
        let exists = matches!(&*response.body, Body::Sessions(sessions) if !sessions.is_empty());
        if exists {
            self.workload.kv.borrow_mut().sessions.renewed(id, sent_at);
        }
        exists
    }

    async fn hold_lock(&mut self) {
        let (kv, key) = (&self.workload.kv, self.choose(&LOCKS));
        let spec = SessionSpec {
            ttl: Some(TTL),
            lock_delay: TTL * self.rng.random_range(0..2),
            behavior: if self.rng.random() { Behavior::Release } else { Behavior::Delete },
            ..SessionSpec::default()
        };
        let Some(id) = self.create_session(spec).await else { return };
        let mut is_holder = false;
        for _ in 0..self.rng.random_range(2..10) {
            if !is_holder && let Ok(response) = self.transact(key, Verb::Lock(value(0), id)).await {
                let index = entries(&response).first().map_or(0, |entry| entry.modify_index);
                kv.borrow_mut().sessions.acquired(key, id, index);
                is_holder = true;
            }
            // Some renewals arrive just as the session expires.
            match self.rng.random_range(0..10) {
                0 => sleep(TTL.mul_f64(self.rng.random_range(1.95..2.05))).await,
                _ => self.pause(1_500).await,
            }
            if !self.renew(id).await {
                return;
            }
        }
        match self.rng.random_range(0..3) {
            0 if is_holder => {
                kv.borrow_mut().sessions.releasing(id);
                let _ = self.transact(key, Verb::Unlock(value(0), id)).await;
            }
            1 => {
                kv.borrow_mut().sessions.destroying(id);
                let _ = self.write(Mutation::SessionDestroy(id)).await;
            }
            _ => {}
        }
    }
}

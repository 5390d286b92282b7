//! The blocking queries of a manager. A change wakes only the affected ones, and identical ones
//! share one evaluation.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_model::grants::Grants;
use shoal_model::time_scale::TimeScale;
use shoal_model::{NetworkId, NodeId};
use shoal_net::runtime::task_scope::Scope;
use shoal_raft::RaftHandle;
use shoal_state::auth::{self, Caller, Principal};
use shoal_state::discovery::{Changes, Query, QueryResult, RequestError, Topic};
use shoal_state::store::State;
use tokio::sync::watch;

/// How long watches wait for a new leader. A manager that is cut off would otherwise hide changes,
/// such as the loss of a lock, until they time out.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// A result, with the discovery index of the state that it was computed from.
pub(super) type Evaluation = (u64, Result<QueryResult, RequestError>);

/// Everything except the state that determines a result.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    query: Query,
    principal: Principal,
    grants: Arc<Grants>,
    node: Option<NodeId>,
    network: Option<NetworkId>,
}

/// The watches that have the same [`Key`].
#[derive(Default)]
struct Group {
    members: usize,
    /// The discovery index of the state in which the topic was last seen to change.
    changed: watch::Sender<u64>,
    latest: Arc<Mutex<Option<Evaluation>>>,
}

type Groups = BTreeMap<Topic, BTreeMap<Key, Group>>;

pub(super) struct Watches {
    groups: Arc<Mutex<Groups>>,
    interrupts: watch::Receiver<()>,
}

impl Watches {
    pub(super) fn start(raft: &RaftHandle, time_scale: TimeScale, scope: &Scope) -> Self {
        let (interrupt, interrupts) = watch::channel(());
        let groups = Arc::default();
        let (applied, state) = (raft.applied(), raft.state());
        scope.spawn(follow_state(raft.clone(), applied, state, Arc::clone(&groups), interrupt.clone()));
        scope.spawn(follow_leader(raft.clone(), time_scale, interrupt));
        Self { groups, interrupts }
    }

    /// Subscribes to the events after which all watches must be verified again: grants may have
    /// been revoked, or the leader is lost. The channel closes when the manager stops.
    pub(super) fn interrupts(&self) -> watch::Receiver<()> {
        let mut interrupts = self.interrupts.clone();
        interrupts.mark_unchanged();
        interrupts
    }

    /// Registers a watch. It is woken by changes to any state that is read after this call.
    pub(super) fn register(&self, topic: Topic, caller: &Caller, query: &Query) -> Watch<'_> {
        let key = Key {
            query: query.clone(),
            principal: caller.principal.clone(),
            grants: Arc::clone(&caller.grants),
            node: caller.node.filter(|_| *query == Query::Node(None)),
            network: caller.network,
        };
        let mut groups = self.groups.lock();
        let group = groups.entry(topic.clone()).or_default().entry(key.clone()).or_default();
        group.members += 1;
        let (changed, latest) = (group.changed.subscribe(), Arc::clone(&group.latest));
        Watch { groups: &self.groups, topic, key, changed, latest }
    }
}

/// One blocking query. Dropping it removes the registration.
pub(super) struct Watch<'a> {
    groups: &'a Mutex<Groups>,
    topic: Topic,
    key: Key,
    changed: watch::Receiver<u64>,
    latest: Arc<Mutex<Option<Evaluation>>>,
}

impl Watch<'_> {
    /// Waits until the topic changes, and returns a discovery index that includes the change.
    pub(super) async fn changed(&mut self) -> u64 {
        // The sender lives for as long as the group has members.
        let _ = self.changed.changed().await;
        *self.changed.borrow_and_update()
    }

    /// Returns a result that is at least as new as the discovery index `since`. Calls `evaluate`
    /// only if no identical watch has computed one.
    pub(super) fn result(
        &self,
        since: u64,
        evaluate: impl FnOnce() -> Evaluation,
    ) -> Result<QueryResult, RequestError> {
        let mut latest = self.latest.lock();
        latest.take_if(|(index, _)| *index < since);
        latest.get_or_insert_with(evaluate).1.clone()
    }
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        let mut groups = self.groups.lock();
        let Some(of_topic) = groups.get_mut(&self.topic) else { return };
        match of_topic.get_mut(&self.key) {
            Some(group) if group.members > 1 => group.members -= 1,
            _ => drop(of_topic.remove(&self.key)),
        }
        if of_topic.is_empty() {
            groups.remove(&self.topic);
        }
    }
}

async fn follow_state(
    raft: RaftHandle,
    mut applied: watch::Receiver<u64>,
    mut old: State,
    groups: Arc<Mutex<Groups>>,
    interrupt: watch::Sender<()>,
) {
    while applied.changed().await.is_ok() {
        let new = raft.state();
        if auth::may_revoke(&old, &new) {
            interrupt.send_replace(());
        }
        wake(&groups, &old, &new);
        old = new;
    }
}

fn wake(groups: &Mutex<Groups>, old: &State, new: &State) {
    // A watch that registers after this check reads `new` or a later state.
    if groups.lock().is_empty() {
        return;
    }
    let changes = Changes::between(old, new);
    let groups = groups.lock();
    for group in changes.affected(&groups).into_values().flat_map(BTreeMap::values) {
        group.changed.send_replace(new.discovery_index());
    }
}

async fn follow_leader(raft: RaftHandle, time_scale: TimeScale, interrupt: watch::Sender<()>) {
    let mut leadership = raft.leadership();
    while leadership.wait_for(|now| now.leader.is_some()).await.is_ok()
        && leadership.wait_for(|now| now.leader.is_none()).await.is_ok()
    {
        let elected = leadership.wait_for(|now| now.leader.is_some());
        if tokio::time::timeout(time_scale.of(LEADER_TIMEOUT), elected).await.is_err() {
            interrupt.send_replace(());
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use shoal_model::Secret;
    use shoal_state::discovery::Body;
    use shoal_state::kv::{KvWrite, Op, Value, Verb};
    use shoal_state::store::{Command, Write};

    use super::*;

    fn watches() -> Watches {
        Watches { groups: Arc::default(), interrupts: watch::channel(()).1 }
    }

    fn register<'a>(watches: &'a Watches, grants: &str, query: &Query) -> Watch<'a> {
        let caller = Caller {
            principal: Principal::Token("app".into()),
            grants: Arc::new(grants.parse().unwrap()),
            node: None,
            network: None,
            container: None,
            addresses: Vec::new(),
            is_restricted_user: false,
        };
        watches.register(Topic::of(&State::default(), &caller, query).unwrap(), &caller, query)
    }

    fn after(state: &State, key: &str, verb: Verb) -> State {
        let write =
            KvWrite::Transaction { ops: vec![Op { key: key.into(), verb }], owner: Principal::Administrator };
        let mut state = state.clone();
        state.apply(1, 1, Command { writes: vec![Write::Kv(write)], ..Command::default() }).unwrap();
        state
    }

    fn set() -> Verb {
        Verb::Set(Value { bytes: Secret::default(), flags: 0 })
    }

    #[test]
    fn write_wakes_only_affected_watches() {
        let watches = watches();
        let queries = [
            Query::Key("a/1".into()),
            Query::Tree("a/".into()),
            Query::Key("a".into()),
            Query::Tree("b".into()),
        ];
        let mut all = queries.map(|query| register(&watches, "key:*:read", &query));
        let old = State::default();
        wake(&watches.groups, &old, &after(&old, "a/1", set()));
        assert_eq!(
            all.each_mut().map(|watch| watch.changed().now_or_never()),
            [Some(2), Some(2), None, None]
        );
        drop(all);
        assert!(watches.groups.lock().is_empty());
    }

    #[test]
    fn key_that_is_created_and_deleted_between_two_states_wakes_its_watch() {
        let watches = watches();
        let mut watch = register(&watches, "key:*:read", &Query::Key("a".into()));
        let old = State::default();
        wake(&watches.groups, &old, &after(&after(&old, "a", set()), "a", Verb::Delete));
        assert_eq!(watch.changed().now_or_never(), Some(3));
    }

    #[test]
    fn evaluation_is_shared_only_with_equal_grants_and_while_current() {
        let watches = watches();
        let query = Query::Tree(String::new());
        let [first, second, other] =
            ["key:*:read", "key:*:read", "key:a:read"].map(|grants| register(&watches, grants, &query));
        let index = |watch: &Watch<'_>, since, index| {
            let result = QueryResult { index, body: Arc::new(Body::None), failover: None };
            watch.result(since, || (index, Ok(result))).unwrap().index
        };
        assert_eq!([index(&first, 5, 5), index(&second, 5, 6), index(&other, 5, 6)], [5, 5, 6]);
        drop(first);
        assert_eq!(index(&second, 6, 7), 7);
    }
}

//! Tracks each task's open connections, for load balancing and for draining before a stop.

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::mesh::{Backend, Load, OpenConnections, should_move_to};
use shoal_model::{NodeId, TaskId};
use tokio::sync::watch;
use tokio::time::Instant;

use super::outliers::TaskHealth;
use super::table::BackendChanges;

/// How long a failed backend is avoided.
pub(super) const FAILURE_COOLDOWN: Duration = Duration::from_secs(2);
/// How long a node is avoided after it has announced that its daemon stops.
const RESTART_COOLDOWN: Duration = Duration::from_secs(5);
/// How long a drained task is remembered, in case other nodes still route to it.
const DRAINED_RETENTION: Duration = Duration::from_secs(600);
/// Startup period during which a newly added task may not be listening yet.
const STARTUP_PERIOD: Duration = Duration::from_secs(10);
/// How long a task counts as new. Keep-alive connections migrate to the task during this period.
/// The period is long because a task without a health check may be slow to start listening.
const REBALANCE_PERIOD: Duration = Duration::from_secs(120);

/// Minimum number of tracked tasks before stale entries are pruned.
const PRUNE_AT: usize = 1024;

/// Signals to a task's connections whether they may continue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DrainSignal {
    #[default]
    Active,
    /// The task accepts no new traffic. Idle connections should move to another task.
    Draining,
    /// The task will not respond again. All connections are reset.
    Abort,
}

/// The connection state of one task.
#[derive(Debug, Default)]
struct Flow {
    open: u32,
    /// Cloned for each connection while it is plain HTTP/1.
    requests: Arc<()>,
    /// The signal, and the number of calls to [`Flows::vacate`], each of which affects only the
    /// connections that were open at the time.
    signal: watch::Sender<(DrainSignal, u64)>,
    draining: Option<Instant>,
    failed_at: Option<Instant>,
}

impl Flow {
    /// Signals the task's connections. `Abort` is final.
    fn send_signal(&self, signal: DrainSignal) {
        self.signal.send_if_modified(|(now, _)| {
            let is_new = *now != signal && *now != DrainSignal::Abort;
            if is_new {
                *now = signal;
            }
            is_new
        });
    }

    fn matters(&self) -> bool {
        self.open > 0
            || self.draining.is_some_and(|since| since.elapsed() < DRAINED_RETENTION)
            || self.failed_at.is_some_and(|at| at.elapsed() < FAILURE_COOLDOWN)
    }
}

#[derive(Debug, Default)]
struct FlowsState {
    tasks: BTreeMap<TaskId, Flow>,
    /// The time until which each node is avoided.
    nodes: BTreeMap<NodeId, Instant>,
    /// Recently added tasks and the time of their addition.
    young: BTreeMap<TaskId, Instant>,
    /// The latest time in `young`.
    newest: Option<Instant>,
    /// Number of tracked tasks at which stale entries are next pruned.
    prune_at: usize,
}

impl FlowsState {
    fn prune(&mut self) {
        if self.tasks.len() >= self.prune_at.max(PRUNE_AT) {
            self.tasks.retain(|_, flow| flow.matters());
            // Double the threshold, so that pruning does not run on every call when most entries
            // are still needed.
            self.prune_at = self.tasks.len() * 2;
        }
    }

    fn is_new(&self, task: TaskId) -> bool {
        self.young.get(&task).is_some_and(|since| since.elapsed() < REBALANCE_PERIOD)
    }

    fn load(&self, task: TaskId, node: NodeId) -> (u32, bool) {
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| at.elapsed() < FAILURE_COOLDOWN);
        let flow = self.tasks.get(&task);
        let failed = is_recent(flow.and_then(|flow| flow.failed_at))
            || self.nodes.get(&node).is_some_and(|until| Instant::now() < *until);
        (flow.map_or(0, |flow| flow.open), failed)
    }
}

/// All mesh connections on this node, by task.
#[derive(Debug, Default, Clone)]
pub(super) struct Flows(Arc<Mutex<FlowsState>>);

/// Error returned when a task accepts no new connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Draining;

/// Guard that counts a connection as open and receives its drain signals.
#[derive(Debug)]
pub(super) struct ConnectionGuard {
    flows: Flows,
    task: TaskId,
    signal: watch::Receiver<(DrainSignal, u64)>,
    /// How often the task had been vacated when the connection was opened.
    vacated: u64,
    /// Set for a TCP client that has entered through this node.
    pub(super) health: Option<TaskHealth>,
}

impl ConnectionGuard {
    pub(super) const fn task(&self) -> TaskId {
        self.task
    }

    /// Returns whether one of `backends` is new and should take over this connection.
    pub(super) fn should_migrate<'a>(&self, backends: impl Iterator<Item = &'a Backend>) -> bool {
        let inner = self.flows.lock();
        // Fast path: every busy connection calls this once per second, and usually no task is new.
        if inner.newest.is_none_or(|since| since.elapsed() >= REBALANCE_PERIOD) {
            return false;
        }
        let open = inner.tasks.get(&self.task).map_or(0, |flow| flow.open);
        let mut new = backends.filter(|backend| inner.is_new(backend.task));
        new.any(|backend| {
            let (theirs, failed) = inner.load(backend.task, backend.node);
            should_move_to(open, Load { open: theirs, failed, tried: false })
        })
    }

    pub(super) fn signal(&self) -> DrainSignal {
        let (signal, vacated) = *self.signal.borrow();
        if vacated == self.vacated { signal } else { signal.max(DrainSignal::Draining) }
    }

    /// Like [`Self::signal`], but ignores [`Flows::vacate`].
    pub(super) fn task_signal(&self) -> DrainSignal {
        self.signal.borrow().0
    }

    /// Returns a token that counts the connection as plain HTTP/1 until it is dropped.
    pub(super) fn http_token(&self) -> Option<Arc<()>> {
        self.flows.lock().tasks.get(&self.task).map(|flow| Arc::clone(&flow.requests))
    }

    /// Waits for the signal to change and returns it.
    pub(super) async fn next_signal(&mut self) -> DrainSignal {
        if self.signal.changed().await.is_err() {
            return std::future::pending().await;
        }
        self.signal()
    }

    /// Resolves when the connection must be aborted.
    pub(super) fn cut(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut signal = self.signal.clone();
        async move {
            if signal.wait_for(|(signal, _)| *signal == DrainSignal::Abort).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let mut inner = self.flows.lock();
        let Some(flow) = inner.tasks.get_mut(&self.task) else { return };
        flow.open -= 1;
        if !flow.matters() {
            inner.tasks.remove(&self.task);
        }
    }
}

impl Flows {
    fn lock(&self) -> MutexGuard<'_, FlowsState> {
        self.0.lock()
    }

    /// Registers a connection to `task`. Fails if the task is draining.
    pub(super) fn enter(&self, task: TaskId) -> Result<ConnectionGuard, Draining> {
        let mut inner = self.lock();
        inner.prune();
        let flow = inner.tasks.entry(task).or_default();
        if flow.draining.is_some() {
            return Err(Draining);
        }

        flow.open += 1;
        let vacated = flow.signal.borrow().1;
        Ok(ConnectionGuard {
            flows: self.clone(),
            task,
            signal: flow.signal.subscribe(),
            vacated,
            health: None,
        })
    }

    /// Returns how long `task` has been draining, if it is.
    pub(super) fn draining_for(&self, task: TaskId) -> Option<Duration> {
        Some(self.lock().tasks.get(&task)?.draining?.elapsed())
    }

    /// Signals the connections of added and removed backends, and records the added ones as new.
    pub(super) fn follow(&self, changes: &BackendChanges) {
        let mut inner = self.lock();
        inner.young.retain(|id, since| since.elapsed() < REBALANCE_PERIOD && !changes.removed.contains(id));
        inner.young.extend(changes.added.iter().map(|id| (*id, Instant::now())));
        inner.newest = inner.young.values().max().copied();
        let aborted = changes.abandoned.iter().map(|id| (id, DrainSignal::Abort));
        let draining = changes.removed.iter().map(|id| (id, DrainSignal::Draining)).chain(aborted);
        for (id, signal) in draining.chain(changes.added.iter().map(|id| (id, DrainSignal::Active))) {
            if let Some(flow) = inner.tasks.get(id) {
                flow.send_signal(signal);
            }
        }
    }

    /// Returns the task's number of open connections, and whether it or its node failed recently.
    pub(super) fn load(&self, task: TaskId, node: NodeId) -> (u32, bool) {
        self.lock().load(task, node)
    }

    /// Returns whether `task` was added so recently that it may not be listening yet.
    pub(super) fn is_starting(&self, task: TaskId) -> bool {
        self.lock().young.get(&task).is_some_and(|since| since.elapsed() < STARTUP_PERIOD)
    }

    /// Returns whether keep-alive connections should still migrate to `task`.
    pub(super) fn is_new(&self, task: TaskId) -> bool {
        self.lock().is_new(task)
    }

    /// Records a failure to connect to `task`.
    pub(super) fn failed(&self, task: TaskId) {
        self.lock().tasks.entry(task).or_default().failed_at = Some(Instant::now());
    }

    /// Records that `node` did not respond.
    pub(super) fn silent(&self, node: NodeId) {
        self.lock().nodes.insert(node, Instant::now() + FAILURE_COOLDOWN);
    }

    /// Records that the daemon of `node` is about to stop.
    pub(super) fn restarting(&self, node: NodeId) {
        self.lock().nodes.insert(node, Instant::now() + RESTART_COOLDOWN);
    }

    /// Signals the open connections to `tasks` to move once they are idle.
    pub(super) fn vacate(&self, tasks: Vec<TaskId>) {
        let inner = self.lock();
        for flow in tasks.iter().filter_map(|task| inner.tasks.get(task)) {
            flow.signal.send_modify(|(_, vacated)| *vacated += 1);
        }
    }

    /// Stops new connections to `task`, and returns those that are open.
    pub(super) fn drain(&self, task: TaskId) -> OpenConnections {
        let mut inner = self.lock();
        inner.prune();
        let flow = inner.tasks.entry(task).or_default();
        flow.draining.get_or_insert_with(Instant::now);
        let requests = u32::try_from(Arc::strong_count(&flow.requests) - 1).unwrap_or(u32::MAX);
        OpenConnections { requests, all: flow.open }
    }

    pub(super) fn abort_all(&self) {
        self.lock().tasks.values().for_each(|flow| flow.send_signal(DrainSignal::Abort));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TASK: TaskId = TaskId::from_u128(1);
    const NODE: NodeId = NodeId::from_u128(2);

    fn tasks() -> std::collections::BTreeSet<TaskId> {
        [TASK].into()
    }

    #[test]
    fn drain_rejects_new_connections_and_counts_open_ones() {
        let flows = Flows::default();
        let (http, opaque) = (flows.enter(TASK).unwrap(), flows.enter(TASK).unwrap());
        let token = http.http_token();
        assert_eq!(flows.drain(TASK), OpenConnections { requests: 1, all: 2 });
        assert_eq!((flows.enter(TASK).unwrap_err(), opaque.signal()), (Draining, DrainSignal::Active));
        drop((http, token));
        assert_eq!(flows.drain(TASK), OpenConnections { requests: 0, all: 1 });
        drop(opaque);
        assert!(flows.enter(TASK).is_err(), "connections should be refused after the drain finishes");
        assert_eq!(flows.drain(TASK), OpenConnections::default());
    }

    #[test]
    fn signal_follows_the_routes_until_the_task_is_abandoned() {
        let flows = Flows::default();
        let open = flows.enter(TASK).unwrap();
        let removed = || BackendChanges { removed: tasks(), ..BackendChanges::default() };
        let added = || BackendChanges { added: tasks(), ..BackendChanges::default() };
        for (changes, expected) in [
            (removed(), DrainSignal::Draining),
            (added(), DrainSignal::Active),
            (BackendChanges { abandoned: tasks(), ..removed() }, DrainSignal::Abort),
            (removed(), DrainSignal::Abort),
            (added(), DrainSignal::Abort),
        ] {
            flows.follow(&changes);
            assert_eq!(open.signal(), expected, "{changes:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn peer_restart_moves_only_connections_that_were_open() {
        let flows = Flows::default();
        let mut before = flows.enter(TASK).unwrap();
        flows.restarting(NODE);
        flows.vacate(vec![TASK]);
        let after = flows.enter(TASK).unwrap();
        assert_eq!(
            (before.next_signal().await, after.signal()),
            (DrainSignal::Draining, DrainSignal::Active)
        );
        assert_eq!(before.task_signal(), DrainSignal::Active, "UDP flows should stay");
        assert_eq!(flows.load(TASK, NODE), (2, true));
    }

    #[tokio::test(start_paused = true)]
    async fn added_task_counts_as_starting_until_timeout_or_removal() {
        let flows = Flows::default();
        assert!(!flows.is_starting(TASK), "a task without a route should not count as starting");
        flows.follow(&BackendChanges { added: [TASK].into(), ..BackendChanges::default() });
        tokio::time::advance(STARTUP_PERIOD / 2).await;
        flows.follow(&BackendChanges::default());
        assert!(flows.is_starting(TASK));
        tokio::time::advance(STARTUP_PERIOD / 2).await;
        assert!(!flows.is_starting(TASK));
        flows.follow(&BackendChanges { added: [TASK].into(), ..BackendChanges::default() });
        flows.follow(&BackendChanges { removed: [TASK].into(), ..BackendChanges::default() });
        assert!(!flows.is_starting(TASK) && flows.lock().young.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn abort_reaches_connections_and_recorded_failures_expire() {
        let flows = Flows::default();
        let one = flows.enter(TASK).unwrap();
        assert!(tokio::time::timeout(Duration::from_secs(1), one.cut()).await.is_err());
        flows.abort_all();
        one.cut().await;
        flows.failed(TASK);
        assert_eq!(flows.load(TASK, NODE), (1, true));
        tokio::time::advance(FAILURE_COOLDOWN).await;
        assert_eq!(flows.load(TASK, NODE), (1, false));
        flows.silent(NODE);
        assert_eq!(flows.load(TASK, NODE), (1, true));
        tokio::time::advance(FAILURE_COOLDOWN).await;
        assert_eq!(flows.load(TASK, NODE), (1, false));
        drop(one);
        assert!(flows.lock().tasks.is_empty(), "unused entries should be removed");
    }
}

//! Counts the open connections of each task: that decides where the next one goes, and when a task may be stopped.

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_core::mesh::{Backends, Load, is_relieved_by};
use shoal_core::model::{NodeId, TaskId};
use tokio::sync::watch;
use tokio::time::Instant;

use super::table::BackendChanges;

/// A backend that failed is avoided for so long.
const FAILED_FOR: Duration = Duration::from_secs(2);
/// A task that drained is remembered for so long, for nodes whose routes still name it.
const DRAINED_FOR: Duration = Duration::from_secs(600);
/// A task that began to take traffic so lately may not listen yet.
const YOUNG_FOR: Duration = Duration::from_secs(10);
/// For so long kept connections of other tasks move to it: a program without a health check may take a while to listen.
const NEW_FOR: Duration = Duration::from_secs(120);
/// Tasks remembered at least before the old ones are looked through.
const PRUNE_AT: usize = 1024;

/// Tells the connections of a task whether they may go on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DrainSignal {
    #[default]
    Active,
    /// The task takes no more traffic: connections between two exchanges may go to another.
    Draining,
    /// This node takes no more traffic: connections between two exchanges end.
    Closing,
    /// The time to drain is over: all connections are broken off.
    Abort,
}

/// What is known of a task's connections.
#[derive(Debug)]
struct Flow {
    open: watch::Sender<u32>,
    signal: watch::Sender<DrainSignal>,
    draining: Option<Instant>,
    failed_at: Option<Instant>,
}

impl Default for Flow {
    fn default() -> Self {
        Self {
            open: watch::channel(0).0,
            signal: watch::channel(DrainSignal::Active).0,
            draining: None,
            failed_at: None,
        }
    }
}

impl Flow {
    /// Signal its connections. After `Closing` only `Abort` changes anything.
    fn tell(&self, signal: DrainSignal) {
        self.signal.send_if_modified(|now| {
            let is_new = *now != signal && (*now < DrainSignal::Closing || *now < signal);
            if is_new {
                *now = signal;
            }
            is_new
        });
    }

    fn matters(&self) -> bool {
        *self.open.borrow() > 0
            || self.draining.is_some_and(|since| since.elapsed() < DRAINED_FOR)
            || self.failed_at.is_some_and(|at| at.elapsed() < FAILED_FOR)
    }
}

#[derive(Debug, Default)]
struct FlowsState {
    tasks: BTreeMap<TaskId, Flow>,
    nodes: BTreeMap<NodeId, Instant>,
    /// Tasks that began to take traffic lately, and when.
    young: BTreeMap<TaskId, Instant>,
    /// When the last of them did.
    newest: Option<Instant>,
    /// The old ones are looked through once there are so many tasks.
    prune_at: usize,
    /// This node takes no more traffic.
    closing: bool,
}

impl FlowsState {
    fn is_new(&self, task: TaskId) -> bool {
        self.young.get(&task).is_some_and(|since| since.elapsed() < NEW_FOR)
    }

    fn load(&self, task: TaskId, node: NodeId) -> (u32, bool) {
        let lately = |at: Option<Instant>| at.is_some_and(|at| at.elapsed() < FAILED_FOR);
        let flow = self.tasks.get(&task);
        let failed = lately(flow.and_then(|flow| flow.failed_at)) || lately(self.nodes.get(&node).copied());
        (flow.map_or(0, |flow| *flow.open.borrow()), failed)
    }
}

/// All of this node's connections, by task.
#[derive(Debug, Default, Clone)]
pub(super) struct Flows(Arc<Mutex<FlowsState>>);

/// The task takes nothing new.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Draining;

/// Counts a connection as open until this is dropped.
#[derive(Debug)]
pub(super) struct Counted {
    flows: Flows,
    task: TaskId,
    signal: watch::Receiver<DrainSignal>,
}

impl Counted {
    pub(super) const fn task(&self) -> TaskId {
        self.task
    }

    /// Whether one of these backends is new, and should take this connection over.
    pub(super) fn is_relieved(&self, backends: &Backends) -> bool {
        let inner = self.flows.lock();
        // Each busy connection asks each second, and mostly no task is new.
        if inner.newest.is_none_or(|since| since.elapsed() >= NEW_FOR) {
            return false;
        }
        let open = inner.tasks.get(&self.task).map_or(0, |flow| *flow.open.borrow());
        let mut new = backends.iter().filter(|backend| inner.is_new(backend.task));
        new.any(|backend| {
            let (theirs, failed) = inner.load(backend.task, backend.node);
            is_relieved_by(open, Load { open: theirs, failed, tried: false })
        })
    }

    pub(super) fn signal(&self) -> DrainSignal {
        *self.signal.borrow()
    }

    /// The next signal, once there is one.
    pub(super) async fn next_signal(&mut self) -> DrainSignal {
        if self.signal.changed().await.is_err() {
            return std::future::pending().await;
        }
        *self.signal.borrow_and_update()
    }

    /// Returns when the connection is to be broken off.
    pub(super) async fn cut(&mut self) {
        self.reached(DrainSignal::Abort).await;
    }

    /// Returns when its node takes no more traffic, or it is to be broken off.
    pub(super) async fn closed(&mut self) {
        self.reached(DrainSignal::Closing).await;
    }

    /// Returns once the signal is at least this strong.
    async fn reached(&mut self, least: DrainSignal) {
        if self.signal.wait_for(|signal| *signal >= least).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let mut inner = self.flows.lock();
        let Some(flow) = inner.tasks.get_mut(&self.task) else { return };
        flow.open.send_modify(|open| *open = open.saturating_sub(1));
        if !flow.matters() {
            inner.tasks.remove(&self.task);
        }
    }
}

impl Flows {
    fn lock(&self) -> MutexGuard<'_, FlowsState> {
        self.0.lock()
    }

    /// Count a connection to a task, unless that takes nothing new.
    pub(super) fn enter(&self, task: TaskId) -> Result<Counted, Draining> {
        let mut inner = self.lock();
        if inner.tasks.len() >= inner.prune_at.max(PRUNE_AT) {
            inner.tasks.retain(|_, flow| flow.matters());
            // Where most matter, the next look is worth it only when there are many more.
            inner.prune_at = inner.tasks.len() * 2;
        }
        let closing = inner.closing;
        let flow = inner.tasks.entry(task).or_default();
        if flow.draining.is_some() {
            return Err(Draining);
        }
        if closing {
            flow.tell(DrainSignal::Closing);
        }
        flow.open.send_modify(|open| *open += 1);
        Ok(Counted { flows: self.clone(), task, signal: flow.signal.subscribe() })
    }

    /// Whether a task takes nothing new.
    pub(super) fn is_draining(&self, task: TaskId) -> bool {
        self.lock().tasks.get(&task).is_some_and(|flow| flow.draining.is_some())
    }

    /// Tell connections whose task takes traffic no more, and remember which tasks begin to.
    pub(super) fn follow(&self, changes: &BackendChanges) {
        let mut inner = self.lock();
        inner.young.retain(|id, since| since.elapsed() < NEW_FOR && !changes.removed.contains(id));
        inner.young.extend(changes.added.iter().map(|id| (*id, Instant::now())));
        inner.newest = inner.young.values().max().copied();
        let draining = changes.removed.iter().map(|id| (id, DrainSignal::Draining));
        for (id, signal) in draining.chain(changes.added.iter().map(|id| (id, DrainSignal::Active))) {
            if let Some(flow) = inner.tasks.get(id) {
                flow.tell(signal);
            }
        }
    }

    /// Open connections of a task, and whether one to it or its node failed lately.
    pub(super) fn load(&self, task: TaskId, node: NodeId) -> (u32, bool) {
        self.lock().load(task, node)
    }

    /// Whether a task began to take traffic so lately that it may not listen yet.
    pub(super) fn is_young(&self, task: TaskId) -> bool {
        self.lock().young.get(&task).is_some_and(|since| since.elapsed() < YOUNG_FOR)
    }

    /// Whether kept connections of other tasks still move to it.
    pub(super) fn is_new(&self, task: TaskId) -> bool {
        self.lock().is_new(task)
    }

    /// A connection to a task could not be made.
    pub(super) fn failed(&self, task: TaskId) {
        self.lock().tasks.entry(task).or_default().failed_at = Some(Instant::now());
    }

    /// A node does not answer.
    pub(super) fn silent(&self, node: NodeId) {
        self.lock().nodes.insert(node, Instant::now());
    }

    /// A node answers.
    pub(super) fn answers(&self, node: NodeId) {
        self.lock().nodes.remove(&node);
    }

    /// Let a task take nothing new. Returns what ends with its last connection, and how many there are.
    pub(super) fn drain(&self, task: TaskId) -> (impl Future<Output = ()> + use<>, u32) {
        let mut inner = self.lock();
        let flow = inner.tasks.entry(task).or_default();
        flow.draining.get_or_insert_with(Instant::now);
        let mut open = flow.open.subscribe();
        let count = *open.borrow_and_update();
        let idle = async move {
            let _ = open.wait_for(|open| *open == 0).await;
        };
        (idle, count)
    }

    /// Break off all connections of a task. Returns how many.
    pub(super) fn cut(&self, task: TaskId) -> u32 {
        let inner = self.lock();
        let Some(flow) = inner.tasks.get(&task) else { return 0 };
        flow.tell(DrainSignal::Abort);
        *flow.open.borrow()
    }

    /// This node takes no more traffic: all connections get the signal, later ones, too.
    pub(super) fn close(&self) {
        let mut inner = self.lock();
        inner.closing = true;
        inner.tasks.values().for_each(|flow| flow.tell(DrainSignal::Closing));
    }

    /// Whether this node takes no more traffic.
    pub(super) fn is_closing(&self) -> bool {
        self.lock().closing
    }

    /// Break off all connections. Returns how many.
    pub(super) fn cut_all(&self) -> u32 {
        let inner = self.lock();
        inner.tasks.values().for_each(|flow| flow.tell(DrainSignal::Abort));
        inner.tasks.values().map(|flow| *flow.open.borrow()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TASK: TaskId = TaskId::from_u128(1);
    const NODE: NodeId = NodeId::from_u128(2);

    #[tokio::test(start_paused = true)]
    async fn a_drain_ends_with_the_last_connection_and_lets_nobody_in() {
        let flows = Flows::default();
        let (one, two) = (flows.enter(TASK).unwrap(), flows.enter(TASK).unwrap());
        let (idle, open) = flows.drain(TASK);
        assert_eq!((open, flows.enter(TASK).unwrap_err()), (2, Draining));
        let mut idle = tokio::spawn(idle);
        drop(one);
        assert!(tokio::time::timeout(Duration::from_secs(5), &mut idle).await.is_err());
        drop(two);
        idle.await.unwrap();
        assert!(flows.enter(TASK).is_err(), "it was let in again once it was idle");
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_closes_tells_all_connections_and_takes_nothing_back() {
        let flows = Flows::default();
        let mut before = flows.enter(TASK).unwrap();
        flows.close();
        assert!(flows.is_closing());
        before.closed().await;
        let after = flows.enter(TASK).unwrap();
        assert_eq!((before.signal(), after.signal()), (DrainSignal::Closing, DrainSignal::Closing));
        flows.follow(&BackendChanges { removed: [TASK].into(), ..BackendChanges::default() });
        assert_eq!(after.signal(), DrainSignal::Closing, "a task that leaves changes nothing");
        assert_eq!(flows.cut_all(), 2);
        before.cut().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_is_young_for_a_while_after_it_came() {
        let flows = Flows::default();
        assert!(!flows.is_young(TASK), "no route named it");
        flows.follow(&BackendChanges { added: [TASK].into(), ..BackendChanges::default() });
        tokio::time::advance(YOUNG_FOR / 2).await;
        flows.follow(&BackendChanges::default());
        assert!(flows.is_young(TASK));
        tokio::time::advance(YOUNG_FOR / 2).await;
        assert!(!flows.is_young(TASK));
        flows.follow(&BackendChanges { added: [TASK].into(), ..BackendChanges::default() });
        flows.follow(&BackendChanges { removed: [TASK].into(), ..BackendChanges::default() });
        assert!(!flows.is_young(TASK) && flows.lock().young.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_cut_gets_the_signal_and_a_failure_is_soon_forgotten() {
        let flows = Flows::default();
        let mut one = flows.enter(TASK).unwrap();
        assert!(tokio::time::timeout(Duration::from_secs(1), one.cut()).await.is_err());
        assert_eq!(flows.cut(TASK), 1);
        one.cut().await;
        flows.failed(TASK);
        assert_eq!(flows.load(TASK, NODE), (1, true));
        tokio::time::advance(FAILED_FOR).await;
        assert_eq!(flows.load(TASK, NODE), (1, false));
        flows.silent(NODE);
        assert_eq!(flows.load(TASK, NODE), (1, true));
        flows.answers(NODE);
        assert_eq!(flows.load(TASK, NODE), (1, false));
        drop(one);
        assert!(flows.lock().tasks.is_empty(), "what does not matter is kept");
    }
}

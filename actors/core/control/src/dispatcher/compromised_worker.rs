//! Harness for tests and the fuzzer in which a compromised worker sends arbitrary session messages.
//! The worker must be able to change only its own node and tasks.

use std::sync::Arc;

use shoal_model::time_scale::TimeScale;
use shoal_model::{
    Node, NodeDescription, NodeId, NodeState, NodeStatus, ServiceId, Slot, Task, TaskId, TaskSpec, TaskState,
    TaskStatus, Timestamp,
};
use shoal_state::store::{Command, State, Write};

use super::{Dispatcher, Hello, Incoming, SessionId, TEXT_BYTES_MAX};

const COMPROMISED: NodeId = NodeId::from_u128(1);
/// Number of nodes. Node and task IDs start at 1.
const NODES: u128 = 4;
const TASKS: u128 = 8;

/// Returns an unassigned task.
pub(super) fn task(number: u128) -> Task {
    Task::new(
        TaskId::from_u128(number),
        ServiceId::from_u128(9),
        "web",
        Slot::Replica(number as u64),
        Arc::new(TaskSpec::default()),
    )
}

/// Returns `h1` for node 1, and so on.
fn hostname(node: u128) -> String {
    format!("h{node}")
}

/// Builds a cluster in which each node has a hostname and runs some tasks.
fn cluster() -> State {
    let nodes = (1..=NODES).map(|number| {
        Write::NodeCreate(Box::new(Node {
            id: NodeId::from_u128(number),
            description: Some(NodeDescription { hostname: hostname(number), ..NodeDescription::default() }),
            status: NodeStatus { state: NodeState::Ready, ..NodeStatus::default() },
            ..Node::default()
        }))
    });
    let tasks = (1..=TASKS).flat_map(|number| {
        let (id, node) = (TaskId::from_u128(number), NodeId::from_u128(number % NODES + 1));
        let running = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
        [
            Write::TaskCreate(task(number).into()),
            Write::TaskAssign { id, node, ports: Vec::new(), message: String::new(), at: Timestamp(1) },
            Write::TaskStatus(id, running),
        ]
    });
    let mut state = State::default();
    for write in nodes.chain(tasks) {
        apply(&mut state, Command { writes: vec![write], ..Command::default() })
            .expect("the write should be valid");
    }
    state
}

fn apply(state: &mut State, command: Command) -> Result<(), shoal_state::store::ApplyError> {
    state.apply(state.applied() + 1, 1, command).map(drop)
}

/// Returns all nodes and tasks except those of the compromised worker.
fn others(state: &State) -> (Vec<Arc<Node>>, Vec<Arc<Task>>) {
    let nodes = state.nodes().filter(|node| node.id != COMPROMISED).cloned();
    let tasks = state.tasks().filter(|task| task.node_id != Some(COMPROMISED)).cloned();
    (nodes.collect(), tasks.collect())
}

/// The leader of a small cluster with one compromised worker.
#[derive(Debug)]
pub struct Leader {
    before: State,
    state: State,
    dispatcher: Dispatcher,
    now: Timestamp,
    sessions: u64,
}

impl Default for Leader {
    fn default() -> Self {
        let (state, now) = (cluster(), Timestamp(1_000));
        let dispatcher = Dispatcher::new(&state, 1, now, TimeScale::DEFAULT);
        Self { before: state.clone(), state, dispatcher, now, sessions: 0 }
    }
}

impl Leader {
    /// Opens a session with `description`, replacing the previous session.
    pub fn open(&mut self, description: NodeDescription) {
        self.sessions += 1;
        let (session, hello) =
            (SessionId(self.sessions), Hello { incarnation: self.sessions, description, ..Hello::default() });
        self.dispatcher
            .open(&self.state, COMPROMISED, session, hello, self.now)
            .expect("a cluster member should be able to open a session");
        self.dispatcher.begin(&self.state, COMPROMISED);
        self.commit();
    }

    /// Processes a message from the worker and commits the resulting writes.
    pub fn receive(&mut self, incoming: Incoming) {
        if !self.dispatcher.is_open(COMPROMISED, SessionId(self.sessions)) {
            self.open(NodeDescription { hostname: hostname(1), ..NodeDescription::default() });
        }
        let _ = self.dispatcher.receive(&self.state, COMPROMISED, incoming, self.now);
        self.commit();
    }

    fn commit(&mut self) {
        self.now = Timestamp(self.now.0 + 1);
        while let Some(batch) = self.dispatcher.next_batch(&self.state, self.now) {
            for command in &batch.commands {
                let _ = apply(&mut self.state, command.clone());
            }
            self.dispatcher.committed(&self.state, &batch, true);
        }
        self.dispatcher.outputs();
    }

    /// Asserts that only the worker's own node and tasks changed, and that status texts are within
    /// the size limit.
    pub fn assert_others_unchanged(&self) {
        assert_eq!(others(&self.state), others(&self.before));
        let own = self.state.node(COMPROMISED).expect("the worker should still be a member");
        let belongs_to_other_node =
            (2..=NODES).any(|other| own.hostname().eq_ignore_ascii_case(&hostname(other)));
        assert!(!belongs_to_other_node, "the worker took another node's hostname: {}", own.hostname());
        for (name, volume) in self.state.volumes() {
            assert!(
                volume.pins.is_empty() && volume.copies.keys().eq([&COMPROMISED]),
                "volume {name} should have no pins and a copy only on the compromised worker"
            );
        }
        for task in self.state.tasks() {
            let longest = task.status.message.len().max(task.status.error.len());
            assert!(
                longest <= TEXT_BYTES_MAX,
                "expected at most {TEXT_BYTES_MAX} bytes of status text, got {longest}"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use shoal_model::{NetworkId, Resources, VolumeScope};

    use super::*;

    fn any_status() -> impl Strategy<Value = TaskStatus> {
        let states = prop::sample::select(vec![
            TaskState::Pending,
            TaskState::Assigned,
            TaskState::Running,
            TaskState::Complete,
            TaskState::Failed,
            TaskState::Shutdown,
            TaskState::Remove,
        ]);
        let text = prop_oneof![9 => ".{0,9}".boxed(), 1 => Just("ä".repeat(9_000)).boxed()];
        (states, any::<u64>(), text).prop_map(|(state, at, text)| TaskStatus {
            state,
            at: Timestamp(at),
            message: text.clone(),
            error: text,
            container: None,
        })
    }

    fn any_description() -> impl Strategy<Value = NodeDescription> {
        ("[hH][0-5]|.{0,9}", "10.0.0.[1-4]:2377|.{0,9}", any::<u64>()).prop_map(
            |(hostname, addr, nano_cpus)| NodeDescription {
                hostname,
                addr,
                resources: Resources { nano_cpus, ..Resources::default() },
                ..NodeDescription::default()
            },
        )
    }

    fn any_incoming() -> impl Strategy<Value = Incoming> {
        let report =
            (1..TASKS + 3, any_status()).prop_map(|(task, status)| (TaskId::from_u128(task), status));
        let reports = (any::<u64>(), prop::collection::vec(report, 0..9));
        let networks = prop::collection::vec((0..9u128).prop_map(NetworkId::from_u128), 0..9);
        let probed = (0..9u64, (0..NODES + 2).prop_map(NodeId::from_u128), any::<bool>());
        prop_oneof![
            4 => reports.prop_map(|(number, reports)| Incoming::Reports { number, reports }),
            4 => any_description().prop_map(|it| Incoming::Described(Box::new(it))),
            1 => Just(Incoming::Heartbeat),
            2 => probed.prop_map(|(number, node, is_reachable)| Incoming::Probed { number, node, is_reachable }),
            1 => networks.prop_map(Incoming::NetworksCleared),
            1 => Just(Incoming::Leaving),
            2 => prop::collection::btree_map(".{0,9}", Just(VolumeScope::Local.into()), 0..9).prop_map(Incoming::Volumes),
            1 => any::<u64>().prop_map(Incoming::RenewLease),
        ]
    }

    proptest! {
        #[test]
        fn compromised_worker_cannot_change_other_nodes_or_their_tasks(
            messages in prop::collection::vec((any_incoming(), prop::option::weighted(0.1, any_description())), 1..60),
        ) {
            let mut leader = Leader::default();
            for (incoming, opened_with) in messages {
                if let Some(description) = opened_with {
                    leader.open(description);
                }
                leader.receive(incoming);
            }
            leader.assert_others_unchanged();
        }
    }
}

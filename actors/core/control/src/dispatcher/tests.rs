//! Tests of the dispatcher's rules.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use shoal_model::{
    ContainerStatus, Meta, Node, NodeId, ObjectId, Task, TaskId, TaskState, TaskStatus, Timestamp,
    is_assigned_to_node,
};
use shoal_state::store::{Command, Event, EventKind, State, Write};

use super::*;

const NODE: NodeId = NodeId::from_u128(1);
const OTHER: NodeId = NodeId::from_u128(2);

fn id(number: u128) -> TaskId {
    TaskId::from_u128(number)
}

fn apply(state: &mut State, write: Write) {
    let index = state.applied() + 1;
    state.apply(index, 1, Command { writes: vec![write], ..Command::default() }).unwrap();
}

fn task(number: u128) -> Arc<Task> {
    Arc::new(compromised_worker::task(number))
}

fn state() -> State {
    let mut state = State::default();
    for node in [NODE, OTHER] {
        apply(&mut state, Write::NodeCreate(Box::new(Node { id: node, ..Node::default() })));
        apply(&mut state, Write::NodeKey { node, proven: [1; 32], issued: [1; 32] });
    }
    state
}

fn place(state: &mut State, number: u128, node: NodeId) {
    apply(state, Write::TaskCreate(task(number).into()));
    let write = Write::TaskAssign {
        id: id(number),
        node,
        ports: Vec::new(),
        message: String::new(),
        at: Timestamp(1),
    };
    apply(state, write);
}

fn status(state: TaskState) -> TaskStatus {
    TaskStatus { state, at: Timestamp(5), ..TaskStatus::default() }
}

fn ids(tasks: &[Arc<Task>]) -> Vec<TaskId> {
    tasks.iter().map(|task| task.id).collect()
}

#[test]
fn truncating_task_status_frees_excess_capacity() {
    use shoal_model::limits::PORTS_MAX;
    let port = shoal_model::ChosenPort { protocol: Default::default(), target: 1, published: 1 };
    let container = Some(ContainerStatus { ports: vec![port; 500_000], ..ContainerStatus::default() });
    let mut status = TaskStatus { error: "x".repeat(1 << 20), container, ..TaskStatus::default() };
    shorten(&mut status);
    assert!(status.error.capacity() <= TEXT_BYTES_MAX);
    assert_eq!(status.container.unwrap().ports.capacity(), PORTS_MAX);
}

mod assignments {
    use super::*;

    #[test]
    fn first_assignment_message_is_complete_task_set_even_if_empty() {
        let state = state();
        let mut set = AssignmentSet::new(NODE);
        assert_eq!(set.next(&state), Some(Assignments::Complete { sequence: 1, tasks: vec![] }));
        assert_eq!(set.next(&state), None);
    }

    #[test]
    fn node_receives_only_tasks_assigned_to_it() {
        let mut state = state();
        place(&mut state, 1, NODE);
        place(&mut state, 2, OTHER);
        apply(&mut state, Write::TaskCreate(task(3).into()));
        let Some(Assignments::Complete { tasks, .. }) = AssignmentSet::new(NODE).next(&state) else {
            panic!("expected complete assignments")
        };
        assert_eq!(ids(&tasks), [id(1)]);
    }

    #[test]
    fn later_assignment_messages_contain_only_changed_tasks() {
        let mut state = state();
        place(&mut state, 1, NODE);
        place(&mut state, 2, NODE);
        let mut set = AssignmentSet::new(NODE);
        set.next(&state).unwrap();
        place(&mut state, 3, NODE);
        apply(&mut state, Write::TaskDesired(id(1), TaskState::Shutdown));
        apply(&mut state, Write::TaskStatus(id(2), status(TaskState::Failed)));
        let Some(Assignments::Incremental { sequence, changed, removed }) = set.next(&state) else {
            panic!("expected incremental assignments")
        };
        // A terminated task stays assigned, preserving its logs, until it is deleted from the
        // state.
        assert_eq!((sequence, ids(&changed), removed), (2, vec![id(1), id(3)], vec![]));
        assert_eq!(changed[0].desired, TaskState::Shutdown);
        apply(&mut state, Write::TaskRemove(id(2)));
        let Some(Assignments::Incremental { removed, .. }) = set.next(&state) else {
            panic!("expected incremental assignments")
        };
        assert_eq!(removed, vec![id(2)]);
        assert_eq!(set.next(&state), None);
    }

    #[test]
    fn task_status_change_is_not_sent_back_to_node() {
        let mut state = state();
        place(&mut state, 1, NODE);
        let mut set = AssignmentSet::new(NODE);
        set.next(&state).unwrap();
        apply(&mut state, Write::TaskStatus(id(1), status(TaskState::Running)));
        assert_eq!(set.next(&state), None);
    }

    #[test]
    fn returning_node_receives_shutdown_of_replaced_task() {
        let mut state = state();
        place(&mut state, 1, NODE);
        apply(&mut state, Write::TaskStatus(id(1), status(TaskState::Running)));
        apply(&mut state, Write::TaskDesired(id(1), TaskState::Shutdown));
        let Some(Assignments::Complete { tasks, .. }) = AssignmentSet::new(NODE).next(&state) else {
            panic!("expected complete assignments")
        };
        assert_eq!(tasks[0].desired, TaskState::Shutdown);
    }

    #[test]
    fn resetting_assignments_resends_all_tasks() {
        let mut state = state();
        place(&mut state, 1, NODE);
        let mut set = AssignmentSet::new(NODE);
        set.next(&state).unwrap();
        set.reset();
        assert!(
            matches!(set.next(&state), Some(Assignments::Complete { sequence: 2, tasks }) if tasks.len() == 1)
        );
    }

    #[test]
    fn large_assignment_change_is_split_into_several_messages() {
        let mut state = state();
        let mut set = AssignmentSet::new(NODE);
        set.next(&state).unwrap();
        for number in 1..=(INCREMENT_MAX as u128 + 5) {
            place(&mut state, number, NODE);
        }
        let mut received = 0;
        while let Some(Assignments::Incremental { changed, .. }) = set.next(&state) {
            assert!(changed.len() <= INCREMENT_MAX);
            received += changed.len();
        }
        assert_eq!(received, INCREMENT_MAX + 5);
    }

    /// Applies a message to `known`, as a node would.
    fn follow(known: &mut Vec<(TaskId, TaskState)>, message: Assignments) {
        let upsert = |known: &mut Vec<(TaskId, TaskState)>, task: &Task| {
            known.retain(|(id, _)| *id != task.id);
            known.push((task.id, task.desired));
        };
        match message {
            Assignments::Complete { tasks, .. } => {
                known.clear();
                tasks.iter().for_each(|task| upsert(known, task));
            }
            Assignments::Incremental { changed, removed, .. } => {
                known.retain(|(id, _)| !removed.contains(id));
                changed.iter().for_each(|task| upsert(known, task));
            }
        }
        known.sort();
    }

    proptest! {
        #[test]
        fn replaying_assignment_messages_yields_all_tasks_of_node(
            ops in proptest::collection::vec((0..6u8, 1..8u128), 1..60),
        ) {
            let mut state = state();
            let mut set = AssignmentSet::new(NODE);
            let mut dirty_only = AssignmentSet::new(NODE);
            let mut known = Vec::new();
            let mut last = 0;
            for (act, number) in ops {
                match act {
                    0 if state.task(id(number)).is_none() => place(&mut state, number, NODE),
                    1 if state.task(id(number)).is_none() => place(&mut state, number, OTHER),
                    2 => apply(&mut state, Write::TaskDesired(id(number), TaskState::Shutdown)),
                    3 => apply(&mut state, Write::TaskStatus(id(number), status(TaskState::Running))),
                    4 => apply(&mut state, Write::TaskStatus(id(number), status(TaskState::Complete))),
                    5 if number == 1 => {
                        set.reset();
                        dirty_only.reset();
                    }
                    _ => apply(&mut state, Write::TaskRemove(id(number))),
                }
                while let Some(message) = set.next(&state) {
                    prop_assert_eq!(set.sequence(), last + 1);
                    last = set.sequence();
                    prop_assert_eq!(dirty_only.next_of(&state, &BTreeSet::from([id(number)])), Some(message.clone()));
                    follow(&mut known, message);
                }
                prop_assert_eq!(dirty_only.next(&state), None);
                let wanted: Vec<_> = state
                    .tasks()
                    .filter(|task| is_assigned_to_node(task, NODE))
                    .map(|task| (task.id, task.desired))
                    .collect();
                prop_assert_eq!(&known, &wanted);
            }
        }
    }
}

mod sessions {
    use shoal_agent::mesh::Routes;
    use shoal_model::time_scale::TimeScale;
    use shoal_model::version::ShoalVersion;
    use shoal_model::{Cluster, ClusterId, ClusterSpec, JoinTokens, NodeDescription, NodeState, RootCa};

    use super::*;

    const FIRST: SessionId = SessionId(1);
    const SECOND: SessionId = SessionId(2);

    fn hello(incarnation: u64) -> Hello {
        let mut description = NodeDescription::default();
        description.engine.version = "1".into();
        Hello { incarnation, description, ..Hello::default() }
    }

    fn dispatcher(state: &State) -> Dispatcher {
        Dispatcher::new(state, 1, Timestamp(0), TimeScale::DEFAULT)
    }

    /// Returns a dispatcher with one session that has received its initial state.
    fn with_session(state: &State) -> Dispatcher {
        let mut dispatcher = dispatcher(state);
        dispatcher.open(state, NODE, FIRST, hello(1), Timestamp(0)).unwrap();
        dispatcher.begin(state, NODE);
        dispatcher.outputs();
        let opened = dispatcher.next_batch(state, Timestamp(0)).unwrap();
        dispatcher.committed(state, &opened, true);
        dispatcher
    }

    fn report(number: u64, task: u128, next: TaskState) -> Incoming {
        Incoming::Reports { number, reports: vec![(id(task), status(next))] }
    }

    #[test]
    fn restarted_node_replaces_its_session_and_older_process_is_rejected() {
        let state = state();
        let mut dispatcher = dispatcher(&state);
        dispatcher.open(&state, NODE, FIRST, hello(5), Timestamp(0)).unwrap();
        dispatcher.open(&state, NODE, SECOND, hello(6), Timestamp(1)).unwrap();
        assert!(!dispatcher.is_open(NODE, FIRST) && dispatcher.is_open(NODE, SECOND));
        assert_eq!(
            dispatcher.open(&state, NODE, SessionId(3), hello(5), Timestamp(2)),
            Err(SessionError::Stale { node: NODE, known: 6, offered: 5 })
        );
        assert!(dispatcher.is_open(NODE, SECOND));
    }

    #[test]
    fn closing_replaced_session_keeps_new_session() {
        let state = state();
        let mut dispatcher = dispatcher(&state);
        for session in [FIRST, SECOND] {
            dispatcher.open(&state, NODE, session, hello(5), Timestamp(0)).unwrap();
        }
        assert!(!dispatcher.close(NODE, FIRST) && dispatcher.close(NODE, SECOND));
        assert_eq!(dispatcher.sessions(), 0);
    }

    #[test]
    fn unknown_and_removed_nodes_cannot_open_a_session() {
        let mut state = state();
        let outsider = NodeId::from_u128(77);
        let mut dispatcher = dispatcher(&state);
        let mut open = |state: &State, node| dispatcher.open(state, node, FIRST, hello(1), Timestamp(0));
        assert_eq!(open(&state, outsider), Err(SessionError::Unknown(outsider)));
        apply(&mut state, Write::NodeRemove(NODE));
        assert_eq!(open(&state, NODE), Err(SessionError::Removed(NODE)));
    }

    #[test]
    fn new_session_receives_cluster_then_routes_then_tasks() {
        let mut state = state();
        place(&mut state, 1, NODE);
        let mut dispatcher = dispatcher(&state);
        dispatcher.open(&state, NODE, FIRST, hello(1), Timestamp(0)).unwrap();
        assert_eq!(dispatcher.outputs(), [], "expected no output before `begin` is called");
        dispatcher.begin(&state, NODE);
        let outputs = dispatcher.outputs();
        let [Output::Send(_, cluster), Output::SendRoutes(_, routes), Output::Send(_, tasks)] = &outputs[..]
        else {
            panic!("{outputs:?}")
        };
        assert!(matches!(cluster, Message::Cluster { .. }) && matches!(routes, Routes::Complete(_)));
        assert!(matches!(tasks, Message::Tasks(Assignments::Complete { tasks, .. }) if tasks.len() == 1));
    }

    /// Assigns a task whose `ContainerSpec` has a field of the next version.
    fn place_with_new_field(state: &mut State, number: u128) {
        let mut new = compromised_worker::task(number);
        Arc::make_mut(&mut new.spec).container.next_version_field = true;
        apply(state, Write::TaskCreate(Arc::new(new).into()));

        let (ports, message) = Default::default();
        apply(state, Write::TaskAssign { id: id(number), node: NODE, ports, message, at: Timestamp(1) });
    }

    fn assignments(dispatcher: &mut Dispatcher) -> Assignments {
        let found = dispatcher.outputs().into_iter().find_map(|output| match output {
            Output::Send(_, Message::Tasks(assignments)) => Some(assignments),
            _ => None,
        });
        found.unwrap()
    }

    /// Opens a session of `version`, and returns the tasks that the node gets.
    fn first_tasks(dispatcher: &mut Dispatcher, state: &State, version: ShoalVersion) -> Vec<TaskId> {
        dispatcher.open(state, NODE, FIRST, Hello { version, ..hello(1) }, Timestamp(0)).unwrap();
        dispatcher.begin(state, NODE);
        let Assignments::Complete { tasks, .. } = assignments(dispatcher) else { panic!("not complete") };
        ids(&tasks)
    }

    #[test]
    fn old_worker_gets_all_tasks_except_those_with_a_new_field() {
        let mut state = state();
        place(&mut state, 1, NODE);
        place_with_new_field(&mut state, 2);
        assert_eq!(first_tasks(&mut dispatcher(&state), &state, ShoalVersion::NEXT), [id(1), id(2)]);

        let mut dispatcher = dispatcher(&state);
        assert_eq!(first_tasks(&mut dispatcher, &state, ShoalVersion::EARLIEST), [id(1)]);

        place_with_new_field(&mut state, 3);
        place(&mut state, 4, NODE);
        dispatcher.observe(&state, Change::Unknown, Timestamp(1));
        let Assignments::Incremental { changed, removed, .. } = assignments(&mut dispatcher) else {
            panic!("not incremental")
        };
        assert_eq!((ids(&changed), removed), (vec![id(4)], vec![id(3)]));
    }

    #[test]
    fn upgraded_node_gets_all_tasks_once_more_when_the_minimum_version_rises() {
        let mut state = state();
        place(&mut state, 1, NODE);
        let mut dispatcher = dispatcher(&state);
        first_tasks(&mut dispatcher, &state, ShoalVersion::CURRENT);

        let state = state.needing(ShoalVersion::CURRENT);
        dispatcher.observe(&state, Change::Events(&[]), Timestamp(1));
        let Assignments::Complete { tasks, .. } = assignments(&mut dispatcher) else {
            panic!("not complete")
        };
        assert_eq!(ids(&tasks), [id(1)]);

        dispatcher.observe(&state, Change::Events(&[]), Timestamp(2));
        assert_eq!(dispatcher.outputs(), []);
    }

    #[test]
    fn task_that_an_old_worker_cannot_read_is_rejected_even_after_a_failed_commit() {
        let mut state = state();
        place(&mut state, 1, NODE);
        place_with_new_field(&mut state, 2);
        let mut dispatcher = dispatcher(&state);
        first_tasks(&mut dispatcher, &state, ShoalVersion::EARLIEST);

        for (now, is_committed) in [(Timestamp(10), false), (Timestamp(20), true)] {
            dispatcher.tick(&state, now, Duration::ZERO, |_| true);
            let batch = dispatcher.next_batch(&state, now).unwrap();
            for command in batch.commands.iter().filter(|_| is_committed) {
                state.apply(state.applied() + 1, 1, command.clone()).unwrap();
            }
            dispatcher.committed(&state, &batch, is_committed);
        }

        let status = |number| &state.task(id(number)).unwrap().status;
        assert_eq!((status(1).state, status(2).state), (TaskState::Assigned, TaskState::Rejected));
        assert!(status(2).error.ends_with("its node runs version 0.3: upgrade the node"), "{:?}", status(2));
        assert!(dispatcher.is_open(NODE, FIRST));
    }

    #[test]
    fn task_status_report_is_acknowledged_only_after_commit() {
        let mut state = state();
        place(&mut state, 1, NODE);
        let mut dispatcher = with_session(&state);
        dispatcher.receive(&state, NODE, report(7, 1, TaskState::Running), Timestamp(1)).unwrap();
        let batch = dispatcher.next_batch(&state, Timestamp(2)).unwrap();
        assert_eq!(batch.commands[0].writes, [Write::TaskStatus(id(1), status(TaskState::Running))]);
        dispatcher.receive(&state, NODE, report(8, 1, TaskState::Failed), Timestamp(3)).unwrap();
        assert!(
            dispatcher.next_batch(&state, Timestamp(3)).is_none(),
            "expected no second batch while one is in flight"
        );
        assert_eq!(dispatcher.outputs(), []);
        dispatcher.committed(&state, &batch, true);
        assert_eq!(dispatcher.outputs(), [Output::Send(NODE, Message::Acknowledged(7))]);
        assert!(dispatcher.next_batch(&state, Timestamp(4)).is_some());
    }

    #[test]
    fn session_is_closed_if_its_status_report_fails_to_commit() {
        let mut state = state();
        place(&mut state, 1, NODE);
        let mut dispatcher = with_session(&state);
        dispatcher.receive(&state, NODE, report(7, 1, TaskState::Running), Timestamp(1)).unwrap();
        let batch = dispatcher.next_batch(&state, Timestamp(2)).unwrap();
        dispatcher.committed(&state, &batch, false);
        assert_eq!((dispatcher.outputs(), dispatcher.sessions()), (vec![Output::Close(NODE)], 0));
    }

    #[test]
    fn silent_node_is_declared_down_once_and_loses_session() {
        let state = state();
        let mut dispatcher = with_session(&state);
        let mut tick = |at| {
            let declared = dispatcher.tick(&state, Timestamp(at), Duration::ZERO, |_| true);
            let of_node = declared.into_iter().filter(|declared| declared.node == NODE);
            (of_node.map(|declared| declared.state).collect::<Vec<_>>(), dispatcher.outputs())
        };
        assert_eq!(tick(100), (vec![], vec![]));
        assert_eq!(tick(5_000), (vec![NodeState::Down], vec![Output::Close(NODE)]));
        assert_eq!(tick(5_050), (vec![], vec![]));
    }

    #[test]
    fn leader_without_majority_declares_no_node_down() {
        let state = state();
        let mut dispatcher = with_session(&state);
        assert_eq!(dispatcher.tick(&state, Timestamp(5_000), Duration::ZERO, |_| false), []);
        assert_eq!(dispatcher.sessions(), 1);
    }

    #[test]
    fn removed_node_is_notified_before_session_closes() {
        let mut state = state();
        let mut dispatcher = with_session(&state);
        apply(&mut state, Write::NodeRemove(NODE));
        dispatcher.observe(&state, Change::Unknown, Timestamp(1));
        let outputs = dispatcher.outputs();
        assert_eq!(outputs[..2], [Output::Send(NODE, Message::Removed), Output::Close(NODE)]);
        assert_eq!(dispatcher.sessions(), 0);
    }

    #[test]
    fn heartbeat_period_change_is_sent_to_nodes() {
        let mut state = state();
        let mut dispatcher = with_session(&state);
        let mut cluster = Cluster {
            meta: Meta::default(),
            id: ClusterId::from_u128(1),
            spec: ClusterSpec::default(),
            root_ca: RootCa::default(),
            tokens: JoinTokens::default(),
        };
        cluster.spec.dispatcher.heartbeat_period = Duration::from_secs(3);
        apply(&mut state, Write::Cluster(Box::new(cluster)));
        dispatcher.observe(&state, Change::Unknown, Timestamp(1));
        assert_eq!(dispatcher.outputs()[0], Output::Send(NODE, Message::Heartbeat(Duration::from_secs(3))));
    }

    #[test]
    fn deleted_task_is_unassigned_from_its_node() {
        let mut state = state();
        place(&mut state, 1, NODE);
        let mut dispatcher = with_session(&state);
        apply(&mut state, Write::TaskRemove(id(1)));
        let event = Event {
            index: state.applied(),
            at: Timestamp(1),
            object: ObjectId::Task(id(1)),
            kind: EventKind::Removed,
        };
        dispatcher.observe(&state, Change::Events(&[event]), Timestamp(1));
        let removed = Assignments::Incremental { sequence: 2, changed: vec![], removed: vec![id(1)] };
        assert_eq!(dispatcher.outputs(), [Output::Send(NODE, Message::Tasks(removed))]);
    }
}

mod reports {
    use super::*;

    #[test]
    fn reports_for_unknown_or_other_nodes_tasks_are_rejected() {
        let mut state = state();
        place(&mut state, 1, OTHER);
        apply(&mut state, Write::TaskCreate(task(2).into()));
        let mut reports = Reports::new();
        for number in [1, 2] {
            let rejected = reports.take(&state, NODE, id(number), status(TaskState::Running));
            assert_eq!(rejected, Err(ReportRejection::NotAssignedToNode { task: id(number), node: NODE }));
        }
        let rejected = reports.take(&state, NODE, id(3), status(TaskState::Running));
        assert_eq!(rejected, Err(ReportRejection::UnknownTask(id(3))));
        assert!(reports.is_empty());
    }

    #[test]
    fn reports_of_manager_only_task_states_are_rejected() {
        let mut state = state();
        place(&mut state, 1, NODE);
        let mut reports = Reports::new();
        for forbidden in [TaskState::New, TaskState::Pending, TaskState::Remove, TaskState::Orphaned] {
            let rejected = reports.take(&state, NODE, id(1), status(forbidden));
            assert_eq!(rejected, Err(ReportRejection::ManagerOnlyState { task: id(1), state: forbidden }));
        }
    }

    #[test]
    fn queued_status_reports_of_a_task_are_merged_into_one_write() {
        let mut state = state();
        place(&mut state, 1, NODE);
        let mut reports = Reports::new();
        let mut starting = status(TaskState::Starting);
        starting.container = Some(ContainerStatus { container_id: "c".into(), ..ContainerStatus::default() });
        for next in [
            status(TaskState::Preparing),
            starting.clone(),
            status(TaskState::Accepted),
            status(TaskState::Running),
        ] {
            reports.take(&state, NODE, id(1), next).unwrap();
        }
        assert_eq!(reports.len(), 1);
        let wanted = TaskStatus { container: starting.container, ..status(TaskState::Running) };
        assert_eq!(reports.drain(&state, 10), [Write::TaskStatus(id(1), wanted)]);
        assert!(reports.is_empty());
    }

    #[test]
    fn container_start_is_stored_only_without_older_managers() {
        use shoal_model::version::ShoalVersion;

        for (version, is_stored) in [(ShoalVersion::BASE, false), (ShoalVersion::CURRENT, true)] {
            let mut state = state().needing(version);
            place(&mut state, 1, NODE);
            let mut started = status(TaskState::Starting);
            started.container = Some(ContainerStatus { pid: Some(7), ..ContainerStatus::default() });

            let mut reports = Reports::new();
            reports.take(&state, NODE, id(1), started).unwrap();

            let writes = reports.drain(&state, 1);
            assert!(matches!(&writes[0], Write::TaskStatus(_, it) if it.has_started() == is_stored));
        }
    }

    #[test]
    fn repeated_or_outdated_task_status_report_is_dropped() {
        let mut state = state();
        place(&mut state, 1, NODE);
        apply(&mut state, Write::TaskStatus(id(1), status(TaskState::Running)));
        let mut reports = Reports::new();
        reports.take(&state, NODE, id(1), status(TaskState::Running)).unwrap();
        reports.take(&state, NODE, id(1), status(TaskState::Ready)).unwrap();
        assert!(reports.is_empty());
        apply(&mut state, Write::TaskStatus(id(1), status(TaskState::Complete)));
        reports.take(&state, NODE, id(1), status(TaskState::Failed)).unwrap();
        assert!(reports.is_empty(), "expected the report for an already completed task to be ignored");
    }

    #[test]
    fn report_that_changes_only_the_status_message_is_accepted() {
        let mut state = state();
        place(&mut state, 1, NODE);
        let mut reports = Reports::new();
        for message in ["pulling layer 1 of 2", "pulling layer 2 of 2"] {
            let status = TaskStatus { message: message.into(), ..status(TaskState::Preparing) };
            reports.take(&state, NODE, id(1), status).unwrap();
        }
        let status = TaskStatus { message: "pulling layer 2 of 2".into(), ..status(TaskState::Preparing) };
        assert_eq!(reports.drain(&state, 10), [Write::TaskStatus(id(1), status)]);
    }

    #[test]
    fn status_writes_are_batched_with_terminal_states_first() {
        let mut state = state();
        let mut reports = Reports::new();
        for number in 1..=4 {
            place(&mut state, number, NODE);
            let next = if number == 4 { TaskState::Failed } else { TaskState::Running };
            reports.take(&state, NODE, id(number), status(next)).unwrap();
        }
        let first = reports.drain(&state, 2);
        assert_eq!(first.len(), 2);
        assert_eq!(first[0], Write::TaskStatus(id(4), status(TaskState::Failed)));
        assert_eq!(reports.drain(&state, 10).len(), 2);
    }

    #[test]
    fn report_for_deleted_task_is_dropped() {
        let mut state = state();
        place(&mut state, 1, NODE);
        let mut reports = Reports::new();
        reports.take(&state, NODE, id(1), status(TaskState::Running)).unwrap();
        apply(&mut state, Write::TaskRemove(id(1)));
        assert_eq!(reports.drain(&state, 10), []);
        assert!(reports.is_empty());
    }

    #[test]
    fn long_task_error_is_truncated_at_char_boundary() {
        let mut state = state();
        place(&mut state, 1, NODE);
        let mut reports = Reports::new();
        let long = TaskStatus { error: "ä".repeat(TEXT_BYTES_MAX), ..status(TaskState::Failed) };
        reports.take(&state, NODE, id(1), long).unwrap();
        let Some(Write::TaskStatus(_, kept)) = reports.drain(&state, 1).pop() else {
            panic!("expected a status write")
        };
        assert_eq!(kept.error.len(), TEXT_BYTES_MAX);
    }
}

use std::sync::Arc;

use proptest::prelude::*;
use shoal_model::*;

use super::*;
use crate::testkit::{service, task};

fn node(id: u128) -> Box<Node> {
    Box::new(Node { id: NodeId::from_u128(id), ..Node::default() })
}

fn content(id: u128, kind: ContentKind, name: &str) -> Box<Content> {
    let spec = ContentSpec {
        kind,
        name: name.into(),
        labels: Default::default(),
        is_template: false,
        data: Secret(vec![1]),
    };
    Box::new(Content { meta: Meta::default(), id: ContentId::from_u128(id), spec })
}

fn command(writes: Vec<Write>) -> Command {
    Command { writes, ..Command::default() }
}

fn with(writes: Vec<Write>) -> State {
    let mut state = State::default();
    state.apply(1, 1, command(writes)).unwrap();
    state
}

#[test]
fn rejected_command_changes_nothing() {
    let mut state = with(vec![Write::ServiceCreate(Box::new(service(1, "web")))]);
    let before = state.clone();
    let writes = vec![Write::NodeCreate(node(1)), Write::ServiceCreate(Box::new(service(2, "web")))];
    assert_eq!(state.apply(2, 1, command(writes)), Err(ApplyError::NameTaken("web".into())));
    assert_eq!(state.nodes().len(), before.nodes().len());
    assert_eq!(state.applied(), 2);
}

#[test]
fn secret_and_config_names_are_unique_per_kind() {
    use ContentKind::{Config, Secret};
    let mut state = with(vec![
        Write::ContentCreate(content(1, Secret, "Key")),
        Write::ContentCreate(content(2, Config, "key")),
    ]);
    let taken = state.apply(2, 1, command(vec![Write::ContentCreate(content(3, Secret, "kEY"))]));
    assert_eq!(taken, Err(ApplyError::ContentNameTaken { kind: Secret, name: "kEY".into() }));
    let again = State::from_records(state.records()).unwrap();
    assert_eq!((&again.contents, &again.contents_by_name), (&state.contents, &state.contents_by_name));

    let labels = [("a".to_owned(), "b".to_owned())].into();
    state.apply(3, 1, command(vec![Write::ContentLabels(ContentId::from_u128(1), labels)])).unwrap();
    let changed = state.content(ContentId::from_u128(1)).unwrap();
    assert_eq!((changed.meta.spec_version, changed.spec.labels.len()), (3, 1));
    state.apply(4, 1, command(vec![Write::ContentRemove(ContentId::from_u128(1))])).unwrap();
    state.apply(5, 1, command(vec![Write::ContentCreate(content(3, Secret, "key"))])).unwrap();
    assert_eq!((state.contents(Secret).count(), state.contents(Config).count()), (1, 1));
}

#[test]
fn status_change_does_not_invalidate_spec_version() {
    let mut state = with(vec![Write::NodeCreate(node(1))]);
    let id = NodeId::from_u128(1);
    let version = state.node(id).unwrap().meta.spec_version;
    state.apply(2, 1, command(vec![Write::NodeStatus(id, NodeStatus::default())])).unwrap();
    let update = |spec_version| Command {
        expects: vec![Expect::SpecVersion(ObjectId::Node(id), spec_version)],
        writes: vec![Write::NodeSpec(id, NodeSpec::default())],
        ..Command::default()
    };
    state.apply(3, 1, update(version)).unwrap();
    assert_eq!(state.apply(4, 1, update(version)), Err(ApplyError::OutOfSequence(ObjectId::Node(id))));
}

#[test]
fn command_is_rejected_if_expected_node_state_or_role_has_changed() {
    let mut state = with(vec![Write::NodeCreate(node(1))]);
    let id = NodeId::from_u128(1);
    let version = state.node(id).unwrap().meta.spec_version;
    let role = |role| Command { expects: vec![Expect::Role(id, role)], ..Command::default() };
    let placed = |version| Command { expects: vec![Expect::Placeable(id, version)], ..Command::default() };
    let status = |state| Write::NodeStatus(id, NodeStatus { state, ..NodeStatus::default() });
    let late = Err(ApplyError::OutOfSequence(ObjectId::Node(id)));
    state.apply(2, 1, command(vec![status(NodeState::Ready)])).unwrap();
    state.apply(3, 1, placed(version)).unwrap();
    state.apply(4, 1, command(vec![status(NodeState::Down)])).unwrap();
    assert_eq!(state.apply(5, 1, placed(version)), late);
    let back = vec![status(NodeState::Ready), Write::NodeSpec(id, NodeSpec::default())];
    state.apply(6, 1, command(back)).unwrap();
    assert_eq!(state.apply(7, 1, placed(version)), late);
    state.apply(8, 1, role(Role::Worker)).unwrap();
    assert_eq!(state.apply(9, 1, role(Role::Manager)), late);
    state.apply(10, 1, command(vec![Write::NodeRemove(id)])).unwrap();
    assert_eq!(state.apply(11, 1, placed(version)), Err(ApplyError::NotFound(ObjectId::Node(id))));
}

#[test]
fn command_from_stale_term_is_rejected() {
    let mut state = State::default();
    let late = Command { term: Some(3), writes: vec![Write::NodeCreate(node(1))], ..Command::default() };
    assert_eq!(state.apply(1, 4, late), Err(ApplyError::StaleTerm { proposed: 3, committed: 4 }));
}

#[test]
fn removed_node_id_cannot_be_reused() {
    let mut state = with(vec![Write::NodeCreate(node(1))]);
    let id = NodeId::from_u128(1);
    state.apply(2, 1, command(vec![Write::NodeRemove(id)])).unwrap();
    assert_eq!(
        state.apply(3, 1, command(vec![Write::NodeCreate(node(1))])),
        Err(ApplyError::NodeRemoved(id))
    );
}

#[test]
fn node_cannot_take_the_tunnel_address_of_another() {
    let (mut state, twin) = (with(vec![Write::NodeCreate(node(1))]), node(1 + 134_217_689));
    assert_eq!(twin.id.tunnel_address(), node(1).id.tunnel_address());
    assert_eq!(
        state.apply(2, 1, command(vec![Write::NodeCreate(twin.clone())])),
        Err(ApplyError::NodeIdCollides(twin.id))
    );
    state.apply(3, 1, command(vec![Write::NodeRemove(node(1).id), Write::NodeCreate(twin)])).unwrap();
}

#[test]
fn observed_task_state_never_moves_backwards() {
    let mut state = with(vec![Write::TaskCreate(task(1, 1).into())]);
    let id = TaskId::from_u128(1);
    let report = |state| Write::TaskStatus(id, TaskStatus { state, ..TaskStatus::default() });
    for (index, wanted) in
        [(2, TaskState::Running), (3, TaskState::Starting), (4, TaskState::Failed), (5, TaskState::Running)]
    {
        state.apply(index, 1, command(vec![report(wanted)])).unwrap();
    }
    assert_eq!(state.task(id).unwrap().status.state, TaskState::Failed);
}

#[test]
fn task_is_assigned_only_once() {
    let mut state = with(vec![
        Write::NodeCreate(node(1)),
        Write::NodeCreate(node(2)),
        Write::TaskCreate(task(1, 1).into()),
    ]);
    let id = TaskId::from_u128(1);
    let assign = |node| Write::TaskAssign {
        id,
        node: NodeId::from_u128(node),
        ports: vec![],
        message: String::new(),
        at: Timestamp(1),
    };
    state.apply(2, 1, command(vec![assign(1), assign(2)])).unwrap();
    assert_eq!(state.task(id).unwrap().node_id, Some(NodeId::from_u128(1)));
    assert_eq!(state.tasks_of_node(NodeId::from_u128(1)).count(), 1);
    assert_eq!(state.tasks_of_node(NodeId::from_u128(2)).count(), 0);
}

#[test]
fn scaling_does_not_change_task_spec_version() {
    let mut state = with(vec![Write::ServiceCreate(Box::new(service(1, "web")))]);
    let id = ServiceId::from_u128(1);
    let mut spec = service(1, "web").spec;
    spec.mode = ServiceMode::Replicated { replicas: 9 };
    state.apply(2, 1, command(vec![Write::ServiceSpec(id, spec.clone())])).unwrap();
    let scaled = state.service(id).unwrap();
    assert_eq!((scaled.task_spec_version, scaled.meta.spec_version), (1, 2));
    Arc::make_mut(&mut spec.task).force_update = 1;
    state.apply(3, 1, command(vec![Write::ServiceSpec(id, spec)])).unwrap();
    assert_eq!(state.service(id).unwrap().task_spec_version, 3);
}

#[test]
fn checker_detects_task_missing_from_index() {
    let placed = Arc::new(Task { node_id: Some(NodeId::from_u128(1)), ..(*task(7, 1)).clone() });
    let state = with(vec![
        Write::NodeCreate(node(1)),
        Write::ServiceCreate(Box::new(service(1, "web"))),
        Write::TaskCreate(placed.into()),
    ]);
    let found = |corrupt: fn(&mut State)| {
        let mut corrupted = state.clone();
        corrupt(&mut corrupted);
        crate::testkit::check::check(&corrupted)
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join("; ")
    };
    assert!(!found(|_| ()).contains("'s index"), "{}", found(|_| ()));
    assert!(found(|state| state.tasks_by_service.clear()).contains("is missing from its service's index"));
    assert!(
        found(|state| state.tasks_by_service.clear()).contains("the service index has 0 tasks, expected 1")
    );
    assert!(found(|state| state.tasks_by_node.clear()).contains("is missing from its node's index"));
}

#[test]
fn cloned_state_is_unaffected_by_later_writes() {
    let mut state = with(vec![Write::NodeCreate(node(1))]);
    let snapshot = state.clone();
    state.apply(2, 1, command(vec![Write::NodeRemove(NodeId::from_u128(1))])).unwrap();
    assert!(snapshot.node(NodeId::from_u128(1)).is_some());
}

fn any_state() -> impl Strategy<Value = TaskState> {
    (0..TaskState::ALL.len()).prop_map(|at| TaskState::ALL[at])
}

fn any_write() -> impl Strategy<Value = Write> {
    let (nodes, services, tasks) = (0u128..4, 0u128..4, 0u128..8);
    prop_oneof![
        nodes.clone().prop_map(|id| Write::NodeCreate(node(id))),
        nodes.clone().prop_map(|id| Write::NodeRemove(NodeId::from_u128(id))),
        (services.clone(), "[ab]").prop_map(|(id, name)| Write::ServiceCreate(Box::new(service(id, &name)))),
        (services.clone(), "[ab]")
            .prop_map(|(id, name)| Write::ServiceSpec(ServiceId::from_u128(id), service(id, &name).spec)),
        services.clone().prop_map(|id| Write::ServiceRemove(ServiceId::from_u128(id))),
        (tasks.clone(), services).prop_map(|(id, service)| Write::TaskCreate(task(id, service).into())),
        (tasks.clone(), nodes).prop_map(|(id, node)| Write::TaskAssign {
            id: TaskId::from_u128(id),
            node: NodeId::from_u128(node),
            ports: vec![],
            message: String::new(),
            at: Timestamp(0),
        }),
        (tasks.clone(), any_state()).prop_map(|(id, state)| Write::TaskDesired(TaskId::from_u128(id), state)),
        (tasks.clone(), any_state()).prop_map(|(id, state)| Write::TaskStatus(
            TaskId::from_u128(id),
            TaskStatus { state, ..TaskStatus::default() }
        )),
        tasks.prop_map(|id| Write::TaskRemove(TaskId::from_u128(id))),
        (0u128..4, "[abAB]", any::<bool>()).prop_map(|(id, name, is_secret)| {
            let kind = if is_secret { ContentKind::Secret } else { ContentKind::Config };
            Write::ContentCreate(content(id, kind, &name))
        }),
        (0u128..4).prop_map(|id| Write::ContentRemove(ContentId::from_u128(id))),
    ]
}

proptest! {
    #[test]
    fn indexes_stay_consistent_with_objects(
        commands in prop::collection::vec(prop::collection::vec(any_write(), 1..4), 1..60),
    ) {
        let mut state = State::default();
        for (index, writes) in commands.into_iter().enumerate() {
            let before = state.clone();
            let rejected = state.apply(index as u64 + 1, 1, command(writes)).is_err();
            if rejected {
                prop_assert_eq!(state.tasks().collect::<Vec<_>>(), before.tasks().collect::<Vec<_>>());
                prop_assert_eq!(state.services().collect::<Vec<_>>(), before.services().collect::<Vec<_>>());
            }
            let by_service: usize = state.services_with_tasks().map(|id| state.tasks_of_service(id).count()).sum();
            prop_assert_eq!(by_service, state.tasks().len());
            for task in state.tasks() {
                if let Some(node) = task.node_id {
                    prop_assert!(state.tasks_of_node(node).any(|t| t.id == task.id));
                }
            }
            let loaded = State::from_records(state.records()).unwrap();
            prop_assert_eq!(&loaded, &state);
            for service in state.services() {
                prop_assert_eq!(state.service_named(&service.spec.name).map(|s| s.id), Some(service.id));
            }
        }
    }

    #[test]
    fn applying_same_commands_yields_same_state(
        commands in prop::collection::vec(prop::collection::vec(any_write(), 1..4), 1..40),
    ) {
        let run = || {
            let mut state = State::default();
            let results: Vec<_> = commands.iter().enumerate().map(|(i, w)| state.apply(i as u64 + 1, 1, command(w.clone()))).collect();
            (state, results)
        };
        prop_assert_eq!(run(), run());
    }
}

/// Returns the messages in an object's change history.
fn audit_log(state: &State, object: ObjectId) -> Vec<String> {
    state.changes(object).iter().map(|change| change.description.clone()).collect()
}

#[test]
fn audit_log_records_node_outages_and_keeps_entries_of_removed_service() {
    let (mut state, id, web) = (State::default(), NodeId::from_u128(1), ServiceId::from_u128(2));
    let write = |state: &mut State, writes: Vec<Write>| {
        let index = state.applied() + 1;
        state.apply(index, 1, Command { writes, ..Command::default() }).unwrap();
    };
    let status = |state, message: &str| NodeStatus { state, reason: message.into(), ..NodeStatus::default() };
    let node =
        Node { id, spec: NodeSpec { name: Some("h1".into()), ..NodeSpec::default() }, ..Node::default() };
    write(&mut state, vec![Write::NodeCreate(Box::new(node))]);
    write(&mut state, vec![Write::NodeStatus(id, status(NodeState::Down, "not responding"))]);
    let audit_entry =
        |description: &str| Write::audit(ObjectId::Service(web), AuditRecord::by_cluster(description));
    let created = Write::ServiceCreate(Box::new(service(2, "web")));
    write(&mut state, vec![created, audit_entry("made")]);
    write(&mut state, vec![Write::NodeStatus(id, status(NodeState::Ready, ""))]);
    write(&mut state, vec![Write::NodeStatus(id, status(NodeState::Down, "silent"))]);
    assert_eq!(
        audit_log(&state, ObjectId::Node(id)),
        ["is down: not responding", "is back", "is down: silent"]
    );
    write(&mut state, vec![Write::ServiceRemove(web), audit_entry("removed")]);
    assert_eq!(audit_log(&state, ObjectId::Cluster), ["web: made", "removed"]);
    assert!(audit_log(&state, ObjectId::Service(web)).is_empty());
}

#[test]
fn scaling_autoscaled_service_does_not_change_rollback_image() {
    for (label, image, replicas) in [("shoal.scale", "a", 5), ("other", "b", 1)] {
        let (mut state, id) = (State::default(), ServiceId::from_u128(2));
        let mut write = |write: Write| {
            let index = state.applied() + 1;
            state.apply(index, 1, Command { writes: vec![write], ..Command::default() }).unwrap();
        };
        let of = |image: &str, replicas| {
            let mut spec = service(2, "web").spec;
            spec.labels = [(label.to_owned(), "1..9".to_owned())].into();
            Arc::make_mut(&mut spec.task).container.image = image.into();
            ServiceSpec { mode: ServiceMode::Replicated { replicas }, ..spec }
        };
        write(Write::ServiceCreate(Box::new(Service::new(id, of("a", 1)))));
        write(Write::ServiceSpec(id, of("b", 1)));
        write(Write::ServiceSpec(id, of("b", 5)));
        let previous = state.service(id).unwrap().previous_spec.clone();
        assert_eq!(previous, Some(of(image, replicas)), "{label}");
    }
}

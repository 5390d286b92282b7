//! Tests for the size of the state and its budget.

use std::sync::Arc;

use proptest::prelude::*;
use proptest::strategy::Strategy;
use shoal_model::labels::STATE_BUDGET;
use shoal_model::*;

use crate::auth::{AUDIT_RECORDS_MAX, Principal};
use crate::kv::{KvWrite, Op, Value, Verb};
use crate::store::{ApplyError, Command, State, Write};

const BUDGET: u64 = 1 << 20;
const WEB: ServiceId = ServiceId::from_u128(1);
const NODE: NodeId = NodeId::from_u128(1);
const FULL: Result<(), ApplyError> = Err(ApplyError::OverBudget(BUDGET));

fn apply(state: &mut State, writes: Vec<Write>) -> Result<(), ApplyError> {
    state.apply(state.applied() + 1, 1, Command { writes, ..Command::default() }).map(drop)
}

fn budget(size: &str) -> Write {
    let mut cluster = Cluster {
        meta: Meta::default(),
        id: ClusterId::default(),
        spec: ClusterSpec::default(),
        root_ca: RootCa::default(),
        tokens: JoinTokens::default(),
    };
    cluster.spec.labels.insert(STATE_BUDGET.key.into(), size.into());
    Write::Cluster(Box::new(cluster))
}

fn spec(replicas: u64, image: &str) -> ServiceSpec {
    let mut task = TaskSpec::default();
    task.container.image = image.into();
    ServiceSpec {
        name: "web".into(),
        labels: Default::default(),
        mode: ServiceMode::Replicated { replicas },
        task: Arc::new(task),
        update: None,
        rollback: None,
        endpoint: EndpointSpec::default(),
    }
}

fn update(replicas: u64, image: &str) -> Write {
    Write::ServiceSpec(WEB, spec(replicas, image))
}

/// Returns an update to the first image, from a client that writes the spec differently.
fn rewrite(replicas: u64, written: &str) -> Write {
    let mut spec = spec(replicas, "app:1");
    let field = FieldOverride { pointer: "/Labels".into(), rendered: None, written: written.into() };
    Arc::make_mut(&mut spec.task).notation.overrides.push(field);
    Write::ServiceSpec(WEB, spec)
}

fn create(replicas: u64) -> Write {
    Write::ServiceCreate(Box::new(Service::new(WEB, spec(replicas, "app:1"))))
}

fn task(id: u128, spec_version: u64, image: &str) -> Write {
    let task = Task::new(TaskId::from_u128(id), WEB, "web", Slot::Replica(1), spec(1, image).task);
    Write::TaskCreate(Task { spec_version, ..task }.into())
}

fn failure(id: u128) -> Write {
    let status =
        TaskStatus { state: TaskState::Failed, error: "exit status 1".into(), ..TaskStatus::default() };
    Write::TaskStatus(TaskId::from_u128(id), status)
}

fn config(id: u128, bytes: usize) -> Write {
    let spec = ContentSpec {
        kind: ContentKind::Config,
        name: format!("config-{id}"),
        labels: Default::default(),
        is_template: false,
        data: Secret(vec![0; bytes]),
    };
    Write::ContentCreate(Box::new(Content { meta: Meta::default(), id: ContentId::from_u128(id), spec }))
}

fn kv(key: &str, verb: Verb) -> Write {
    Write::Kv(KvWrite::Transaction {
        ops: vec![Op { key: key.into(), verb }],
        owner: Principal::Administrator,
    })
}

fn set(key: &str, bytes: usize) -> Write {
    kv(key, Verb::Set(Value { bytes: Secret(vec![0; bytes]), flags: 0 }))
}

fn audit(user: &str) -> Write {
    let by = Author::Client { name: user.into(), node: "h1".into() };
    Write::Audit(Some(ObjectId::Service(WEB)), Box::new(AuditRecord::new(by, "changed something")))
}

fn node() -> Write {
    Write::NodeCreate(Box::new(Node { id: NODE, ..Node::default() }))
}

/// Returns a state with three replicas that has exactly reached its budget.
fn full() -> State {
    let mut state = State::default();
    apply(&mut state, vec![budget("1m"), create(3), set("key", 10), config(1, 0)]).unwrap();
    let mut probe = state.clone();
    apply(&mut probe, vec![config(2, 0)]).unwrap();
    apply(&mut state, vec![config(2, (BUDGET - probe.usage().size) as usize)]).unwrap();
    assert_eq!((state.usage().size, state.usage().percent()), (BUDGET, 100));
    state
}

#[test]
fn growth_beyond_the_budget_is_rejected_and_changes_nothing() {
    let state = full();
    for write in [config(3, 1), set("other", 1), set("key", 11), update(4, "app:1"), update(3, "app:10")] {
        let mut changed = state.clone();
        assert_eq!(apply(&mut changed, vec![node(), write.clone()]), FULL, "{write:?}");
        changed.skip(state.applied());
        assert!(changed == state, "{write:?}");
    }
    let message = ApplyError::OverBudget(BUDGET).to_string();
    assert!(message.contains("budget of 1 MiB") && message.contains("--state-budget"), "{message}");
}

#[test]
fn full_state_accepts_removals_shrinking_and_housekeeping() {
    let mut state = full();
    for write in [
        node(),
        task(1, 1, "app:1"),
        failure(1),
        task(2, 1, "app:1"),
        update(2, "app:1"),
        update(2, "app:2"),
        set("key", 10),
        set("key", 9),
        kv("key", Verb::Delete),
        Write::ContentRemove(ContentId::from_u128(1)),
    ] {
        assert!(state.usage().size >= BUDGET);
        assert_eq!(apply(&mut state, vec![write.clone(), audit("eva")]), Ok(()), "{write:?}");
    }
}

#[test]
fn full_state_accepts_scaling_down_in_a_longer_notation() {
    let written = " ".repeat(1000);
    assert_eq!(apply(&mut full(), vec![rewrite(3, &written)]), FULL);
    assert_eq!(apply(&mut full(), vec![rewrite(2, &written)]), Ok(()));
}

#[test]
fn removal_or_larger_budget_makes_room() {
    for write in [Write::ContentRemove(ContentId::from_u128(2)), budget("2m")] {
        let mut state = full();
        apply(&mut state, vec![write]).unwrap();
        assert_eq!(apply(&mut state, vec![config(3, 1000)]), Ok(()));
    }
}

#[test]
fn replicas_count_before_their_tasks_exist() {
    let mut state = State::default();
    apply(&mut state, vec![budget("1m")]).unwrap();
    assert_eq!(apply(&mut state, vec![create(5000)]), FULL);
    apply(&mut state, vec![create(1000)]).unwrap();
    assert_eq!(apply(&mut state, vec![update(5000, "app:1")]), FULL);
    let scale = ScaleStatus { at: Timestamp(1), from: 1000, to: 5000, why: String::new() };
    assert_eq!(apply(&mut state, vec![Write::Scale(WEB, scale)]), FULL);
    let reserved = state.usage().size;
    apply(&mut state, (0..1000).map(|id| task(id, 1, "app:1")).collect()).unwrap();
    assert!(state.usage().size <= reserved, "the tasks must use their reservation");
}

#[test]
fn only_the_leader_can_update_a_service_beyond_twice_the_budget() {
    let mut state = full();
    // Each task keeps the spec of its own revision.
    apply(&mut state, (0..4).map(|id| task(id, id as u64, &"x".repeat(300_000))).collect()).unwrap();
    assert!(state.usage().percent() > 200);
    assert_eq!(apply(&mut state, vec![update(3, "app:2")]), FULL);
    assert_eq!(apply(&mut state.clone(), vec![update(2, "app:1")]), Ok(()));
    let rollback = Command { term: Some(1), writes: vec![update(3, "app:10")], ..Command::default() };
    assert!(state.apply(9, 1, rollback).is_ok());
}

#[test]
fn size_of_a_full_audit_log_survives_a_snapshot() {
    let mut state = State::default();
    apply(&mut state, vec![audit("eva"); AUDIT_RECORDS_MAX]).unwrap();
    for (user, count) in [("eva", 1), ("bob", 1), ("eva", 3), ("bob", 40), ("eva", 40)] {
        apply(&mut state, vec![audit(user); count]).unwrap();
        assert_eq!(State::from_records(state.records()).unwrap().usage(), state.usage());
    }
}

#[test]
fn size_survives_a_snapshot_if_specs_differ_only_in_their_notation() {
    let mut state = State::default();
    for writes in [
        vec![create(3), task(1, 1, "app:1")],
        vec![rewrite(3, "{}")],
        vec![task(2, 1, "app:1")],
        vec![Write::TaskRemove(TaskId::from_u128(1))],
        vec![rewrite(3, "null"), Write::TaskRemove(TaskId::from_u128(2)), task(3, 1, "app:1")],
    ] {
        apply(&mut state, writes).unwrap();
        assert_eq!(State::from_records(state.records()).unwrap().usage(), state.usage());
    }
}

fn any_write() -> impl Strategy<Value = Write> {
    prop_oneof![
        (0..20u64).prop_map(create),
        (0..20u64, "[ab]{1,2}").prop_map(|(replicas, image)| update(replicas, &image)),
        Just(Write::ServiceRemove(WEB)),
        (0..60u128, 0..3u64, "[ab]{1,2}").prop_map(|(id, version, image)| task(id, version, &image)),
        (0..60u128).prop_map(failure),
        (0..60u128).prop_map(|id| Write::TaskRemove(TaskId::from_u128(id))),
        (0..4u128, 0..100usize).prop_map(|(id, bytes)| config(id, bytes)),
        (0..4u128).prop_map(|id| Write::ContentRemove(ContentId::from_u128(id))),
        ("[a-h]{2}", 0..100usize).prop_map(|(key, bytes)| set(&key, bytes)),
        "[a-h]".prop_map(|key| kv(&key, Verb::DeleteTree)),
        "[ab]".prop_map(|user| audit(&user)),
        prop_oneof![Just(node()), Just(Write::NodeRemove(NODE)), Just(budget("2m"))],
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn incremental_size_equals_the_size_after_a_snapshot(
        commands in prop::collection::vec(prop::collection::vec(any_write(), 1..4), 1..120),
    ) {
        let mut state = State::default();
        for writes in commands {
            let _ = apply(&mut state, writes);
            let loaded = State::from_records(state.records()).unwrap();
            prop_assert_eq!(loaded.usage(), state.usage());
            prop_assert_eq!(&loaded, &state);
        }
    }
}

//! Tests of scaling, service removal and task history.

use shoal_state::testkit::cluster_record;

use super::*;

#[test]
fn new_service_numbers_slots_from_one() {
    let mut world = World::new(3);
    world.replicated(3, spec("a"));
    let plan = world.decide();
    assert_eq!(plan.steps.len(), 1, "{plan:#?}");
    assert_eq!(plan.steps[0].writes.len(), 3);
    let version = world.state.service(S).unwrap().meta.spec_version;
    assert_eq!(plan.steps[0].expects, [Expect::SpecVersion(ObjectId::Service(S), version)]);
    world.settle();
    world.assert_converged();
    let slots: Vec<_> = world.live().iter().map(|task| task.slot).collect();
    assert_eq!(slots, [Slot::Replica(1), Slot::Replica(2), Slot::Replica(3)]);
    assert_eq!(world.state.service(S).unwrap().update, None);
}

#[test]
fn new_task_is_pending_with_scheduling_message() {
    let mut world = World::new(0);
    world.replicated(1, spec("a"));
    world.orchestrate();
    let task = world.live_in(1);
    assert_eq!((task.desired, task.status.state), (TaskState::Running, TaskState::Pending));
    assert_eq!(task.status.message, "pending task scheduling");
    assert_eq!((task.node_id, task.start_after), (None, None));
}

#[test]
fn scale_up_fills_lowest_free_slots() {
    let mut world = World::new(2);
    world.replicated(4, spec("a"));
    world.settle();
    world.scale(S, 2);
    world.settle();
    world.scale(S, 5);
    world.settle();
    world.assert_converged();
    let slots: BTreeSet<_> = world.live().iter().map(|task| task.slot).collect();
    assert_eq!(slots, (1..=5).map(Slot::Replica).collect());
}

#[test]
fn scale_down_removes_from_fullest_nodes_first() {
    let mut world = World::new(3);
    world.availability(n(2), Availability::Pause);
    world.availability(n(3), Availability::Pause);
    world.replicated(3, spec("a"));
    world.settle();
    world.availability(n(2), Availability::Active);
    world.scale(S, 4);
    world.settle();
    world.scale(S, 2);
    world.settle();
    world.assert_converged();
    let nodes: BTreeSet<_> = world.live().iter().map(|task| task.node_id).collect();
    assert_eq!(nodes, [Some(n(1)), Some(n(2))].into());
}

#[test]
fn scale_down_removes_non_running_tasks_first() {
    let mut world = World::new(1);
    world.replicated(3, spec("a"));
    world.settle();
    world.availability(n(1), Availability::Pause);
    let killed = world.live_in(1);
    world.report(killed.id, TaskState::Failed);
    world.settle();
    assert_eq!(world.live_in(1).status.state, TaskState::Pending);
    world.scale(S, 2);
    world.settle();
    assert!(world.in_slot(1).is_empty(), "expected the removed slot's task history to be deleted");
    world.assert_converged();
}

#[test]
fn tasks_of_removed_service_are_stopped_and_deleted() {
    let mut world = World::new(2);
    world.replicated(3, spec("a"));
    world.settle();
    world.write(Write::ServiceRemove(S));
    world.orchestrate();
    assert_eq!(world.tasks().len(), 3, "expected tasks to be kept until their nodes have stopped them");
    assert!(world.tasks().iter().all(|task| task.desired == TaskState::Remove));
    world.settle();
    assert!(world.tasks().is_empty());
    assert!(world.containers.is_empty());
}

#[test]
fn unscheduled_tasks_of_removed_service_are_deleted_at_once() {
    let mut world = World::new(0);
    world.replicated(3, spec("a"));
    world.orchestrate();
    world.write(Write::ServiceRemove(S));
    world.orchestrate();
    assert!(world.tasks().is_empty());
}

#[test]
fn task_history_is_kept_up_to_the_limit() {
    let mut world = World::new(1);
    world.replicated(1, spec("a"));
    world.settle();
    for _ in 0..9 {
        let task = world.live_in(1);
        world.report(task.id, TaskState::Failed);
        world.settle();
    }
    assert_eq!(world.tasks().len(), 6, "expected five terminated tasks and one running task");
    world.assert_converged();
}

#[test]
fn duplicate_task_from_repeated_plan_is_shut_down() {
    let mut world = World::new(1);
    world.replicated(1, spec("a"));
    let first = world.decide();
    let second = world.decide();
    for step in first.steps.into_iter().chain(second.steps) {
        let index = world.state.applied() + 1;
        let command = Command { writes: step.writes, ..Command::default() };
        world.state.apply(index, 1, command).unwrap();
    }
    assert_eq!(world.live().len(), 2);
    let index = world.state.applied() + 1;
    let plan = world.decide();
    let command = Command { writes: plan.steps[0].writes.clone(), ..Command::default() };
    world.state.apply(index, 1, command).unwrap();
    world.settle();
    world.assert_converged();
    assert_eq!(world.live().len(), 1);
}

#[test]
fn plan_for_outdated_spec_is_rejected() {
    let mut world = World::new(1);
    world.replicated(5, spec("a"));
    let plan = world.decide();
    world.scale(S, 1);
    let step = plan.steps[0].clone();
    let rejected = world.try_commit(step.expects, step.writes);
    assert_eq!(rejected, Err(ApplyError::OutOfSequence(ObjectId::Service(S))));
    world.settle();
    world.assert_converged();
}

#[test]
fn orchestrator_repeats_plan_that_was_not_committed() {
    let mut world = World::new(1);
    world.replicated(2, spec("a"));
    let lost = world.decide();
    assert!(lost.wake_at.is_some());
    assert!(!world.decide().is_empty());
}

#[test]
fn scaling_queues_only_that_service_for_reconciliation() {
    let mut world = World::new(1);
    for number in 1..=20 {
        world.create(ServiceId::from_u128(number), ServiceMode::Replicated { replicas: 1 }, spec("a"));
    }
    world.settle();
    assert!(world.observer.services.is_empty());
    world.scale(ServiceId::from_u128(3), 2);
    assert_eq!(world.observer.services.len(), 1);
    let waits = world.state.tasks_of_service(ServiceId::from_u128(4)).next().unwrap().id;
    world.settle();
    let message =
        TaskStatus { state: TaskState::Running, message: "healthy".into(), ..TaskStatus::default() };
    world.write(Write::TaskStatus(waits, message));
    assert!(
        world.observer.services.is_empty(),
        "expected a new status message not to mark the service dirty"
    );
}

#[test]
fn tasks_of_large_service_are_created_in_bounded_batches() {
    let mut world = World::new(0);
    world.replicated(20_000, spec("a"));
    let mut plans = 0;
    loop {
        let plan = world.cluster.observer.decide(&world.cluster.state, world.cluster.now, &mut world.rng);
        if plan.is_empty() {
            break;
        }
        plans += 1;
        for step in plan.steps {
            assert!(step.writes.len() <= 256);
            let index = world.state.applied() + 1;
            let command = Command { expects: step.expects, writes: step.writes, ..Command::default() };
            world.state.apply(index, 1, command).unwrap();
        }
    }
    assert_eq!((plans, world.state.tasks().len()), (3, 20_000));
}

#[test]
fn tasks_created_per_pass_are_capped_for_huge_replica_count() {
    let mut world = World::new(3);
    world.write(Write::Cluster(cluster_record(&[("shoal.state-budget", "1t")])));
    for replicas in [1_000_000_000, 100_000_000] {
        world.create(ServiceId::from_u128(replicas.into()), ServiceMode::Replicated { replicas }, spec("a"));
        let plan = world.decide();
        let made = plan.steps.iter().map(|step| step.writes.len()).sum::<usize>();
        assert!((1..=2 * super::super::pass::CREATED_PER_PASS).contains(&made), "{made}");
    }
}

#[test]
fn new_tasks_share_service_spec_instead_of_copying_it() {
    let mut world = World::new(3);
    let mut large = spec("a");
    large.container.env = vec!["X=".to_owned() + &"x".repeat(100_000)];
    world.replicated(30, large);
    let plan = world.decide();
    let bytes = plan.steps.iter().flat_map(|step| &step.writes).map(|write| write.bytes_max().unwrap());
    assert!(bytes.sum::<usize>() < 100_000);
    world.act();
    assert_eq!(world.live().len(), 30);
    let service = world.state.service(S).unwrap();
    assert!(
        world.live().iter().all(|task| Arc::ptr_eq(&task.spec, &service.spec.task)),
        "expected all tasks to share the service's spec instead of copying it"
    );
}

#[test]
fn large_service_keeps_fewer_terminated_tasks_per_slot() {
    let mut state = State::default();
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let apply = |state: &mut State, writes| {
        state.apply(state.applied() + 1, 1, Command { writes, ..Command::default() }).unwrap();
    };
    let mut service = shoal_state::testkit::service(900, "a");
    service.spec.mode = ServiceMode::Replicated { replicas: 2_500 };
    apply(&mut state, vec![Write::ServiceCreate(Box::new(service))]);
    // Each slot has five failed tasks and one pending task.
    let tasks = (1..=15_000u128).map(|number| {
        let mut task = shoal_state::testkit::task(number, 900);
        let new = Arc::make_mut(&mut task);
        new.slot = Slot::Replica(u64::try_from(number).unwrap() % 2_500 + 1);
        new.node_id = Some(n(1));
        if number <= 12_500 {
            (new.desired, new.status.state) = (TaskState::Shutdown, TaskState::Failed);
        }
        Write::TaskCreate(task.into())
    });
    apply(&mut state, tasks.collect());
    let plan = Orchestrator::new(&state, Timestamp(1)).decide(&state, Timestamp(1), &mut rng);
    let writes = plan.steps.iter().flat_map(|step| &step.writes);
    assert_eq!(writes.filter(|write| matches!(write, Write::TaskRemove(_))).count(), 2_500);
}

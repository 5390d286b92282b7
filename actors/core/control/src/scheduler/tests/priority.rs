//! Tests of service priorities and preemption.

use shoal_model::{
    NodeId, PortConfig, PortMode, Service, Slot, Task, TaskId, TaskSpec, TaskState, TaskStatus,
};
use shoal_state::store::{State, Write};

use super::cluster::{CPU, NOW, apply, node, placed, service, task};
use crate::scheduler::Scheduler;

fn id(number: u128) -> TaskId {
    TaskId::from_u128(number)
}

/// Returns a service whose tasks each reserve `cpus` CPUs.
fn needing(number: u128, cpus: u64, priority: &str) -> Service {
    let mut spec = TaskSpec::default();
    spec.resources.reservations.nano_cpus = cpus * CPU;
    let mut service = service(number, spec, None);
    service.spec.labels.insert("shoal.priority".into(), priority.into());
    service
}

/// Builds two 4-CPU nodes filled with 1-CPU tasks: low-priority tasks 1 to 4 on the first, and
/// medium-priority tasks 5 to 8 on the second.
fn full() -> (State, Service, Service) {
    let (low, middle, high) = (needing(1, 1, "0"), needing(2, 1, "3"), needing(3, 2, "5"));
    let mut state = State::default();
    let mut writes: Vec<Write> = (1..=2).map(|number| Write::NodeCreate(Box::new(node(number)))).collect();
    writes.extend([&low, &middle, &high].map(|service| Write::ServiceCreate(Box::new(service.clone()))));
    apply(&mut state, writes);
    for number in 1..=8 {
        let (of, on) = if number <= 4 { (&low, 1) } else { (&middle, 2) };
        let task = placed(task(number, of), of, on, TaskState::Running);
        apply(&mut state, vec![Write::TaskCreate(task.into())]);
    }
    (state, low, high)
}

fn create(state: &mut State, task: Task) {
    apply(state, vec![Write::TaskCreate(task.into())]);
}

fn decide(state: &mut State) {
    for step in Scheduler::new(state).decide(state, NOW).steps {
        apply(state, step.writes);
    }
}

fn stopping(state: &State) -> Vec<u128> {
    state.tasks().filter(|task| task.desired == TaskState::Shutdown).map(|task| task.id.as_u128()).collect()
}

fn end(state: &mut State, number: u128, how: TaskState) {
    let status = TaskStatus { state: how, at: NOW, ..TaskStatus::default() };
    apply(
        state,
        vec![Write::TaskDesired(id(number), TaskState::Shutdown), Write::TaskStatus(id(number), status)],
    );
}

fn place(state: &State, number: u128) -> Option<NodeId> {
    state.task(id(number)).unwrap().node_id
}

#[test]
fn preemption_stops_lowest_priority_tasks_and_reserves_their_resources() {
    let (mut state, low, high) = full();
    let explained = Scheduler::new(&state).explain(&state, &high, NOW);
    let victims: Vec<_> = explained.iter().map(|node| node.preempts.join(" ")).collect();
    assert_eq!(victims, ["s1.1 s1.2", "s2.5 s2.6"]);
    create(&mut state, task(20, &high));
    decide(&mut state);
    assert_eq!(stopping(&state), [1, 2]);
    let victim = state.task(id(1)).unwrap();
    let why = "was preempted by s3.20, which has a higher priority";
    assert_eq!(victim.status.error, why);
    let waiting = &state.task(id(20)).unwrap().status;
    assert_eq!(waiting.error, "waiting for preempted tasks on h1 to stop");
    // Each `decide` call uses a new scheduler, as after a leader change.
    decide(&mut state);
    end(&mut state, 1, TaskState::Shutdown);
    assert_eq!(
        state.task(id(1)).unwrap().status.error,
        why,
        "expected the preemption reason to survive a status report without an error"
    );
    create(&mut state, task(21, &low));
    decide(&mut state);
    assert_eq!((stopping(&state), place(&state, 20), place(&state, 21)), (vec![1, 2], None, None));
    end(&mut state, 2, TaskState::Shutdown);
    decide(&mut state);
    assert_eq!((place(&state, 20), place(&state, 21)), (Some(NodeId::from_u128(1)), None));
}

#[test]
fn crash_looping_task_does_not_preempt_again() {
    let (mut state, low, high) = full();
    create(&mut state, Task { slot: Slot::Replica(1), ..task(20, &high) });
    decide(&mut state);
    [1, 2].into_iter().for_each(|number| end(&mut state, number, TaskState::Shutdown));
    decide(&mut state);
    assert!(place(&state, 20).is_some());
    end(&mut state, 20, TaskState::Failed);
    [21, 22].into_iter().for_each(|number| create(&mut state, task(number, &low)));
    decide(&mut state);
    assert!(place(&state, 21).is_some() && place(&state, 22).is_some());
    create(&mut state, Task { slot: Slot::Replica(1), restarts: 2, ..task(23, &high) });
    decide(&mut state);
    assert_eq!((stopping(&state), place(&state, 23)), (vec![1, 2, 20], None));
    // A task in another slot with no restarts may still preempt.
    create(&mut state, Task { slot: Slot::Replica(2), ..task(24, &high) });
    decide(&mut state);
    assert_eq!(stopping(&state).len(), 5);
}

#[test]
fn equal_priority_task_does_not_preempt_and_higher_priority_is_placed_first() {
    let (mut state, low, _) = full();
    create(&mut state, task(20, &low));
    decide(&mut state);
    assert_eq!(stopping(&state), []);
    end(&mut state, 7, TaskState::Failed);
    let important = state.services().find(|service| service.spec.name == "s2").unwrap().clone();
    create(&mut state, task(21, &important));
    decide(&mut state);
    assert_eq!((place(&state, 20), place(&state, 21)), (None, Some(NodeId::from_u128(2))));
}

#[test]
fn preemption_prefers_tasks_that_are_already_stopping() {
    let (mut state, _, high) = full();
    apply(&mut state, [5, 6].map(|number| Write::TaskDesired(id(number), TaskState::Shutdown)).into());
    create(&mut state, task(20, &high));
    decide(&mut state);
    assert_eq!(stopping(&state), [5, 6]);
    [5, 6].into_iter().for_each(|number| end(&mut state, number, TaskState::Shutdown));
    decide(&mut state);
    assert_eq!(place(&state, 20), Some(NodeId::from_u128(2)));
}

#[test]
fn preempted_port_is_reserved_for_one_task_which_moves_if_port_is_taken() {
    let port =
        PortConfig { target_port: 80, published_port: 80, mode: PortMode::Host, ..PortConfig::default() };
    let (mut low, mut high) = (needing(1, 1, "0"), needing(2, 1, "5"));
    [&mut low, &mut high].into_iter().for_each(|service| service.spec.endpoint.ports.push(port.clone()));
    let mut state = State::default();
    let writes = [low.clone(), high.clone()].map(|service| Write::ServiceCreate(Box::new(service)));
    apply(&mut state, [vec![Write::NodeCreate(Box::new(node(1)))], writes.into()].concat());
    let with_port = |task: Task| Task { ports: vec![port.clone()], ..task };
    create(&mut state, with_port(placed(task(1, &low), &low, 1, TaskState::Running)));
    for number in [20, 21] {
        create(&mut state, with_port(task(number, &high)));
    }
    decide(&mut state);
    let kept =
        |state: &State| [20, 21].map(|number| state.preemption(state.task(id(number)).unwrap()).is_some());
    assert_eq!((stopping(&state), kept(&state)), (vec![1], [true, false]));
    // Another task takes the port first.
    end(&mut state, 1, TaskState::Shutdown);
    create(&mut state, with_port(placed(task(2, &high), &high, 1, TaskState::Running)));
    apply(&mut state, vec![Write::NodeCreate(Box::new(node(2)))]);
    decide(&mut state);
    assert_eq!(place(&state, 20), Some(NodeId::from_u128(2)));
}

//! Tests of replicated and global jobs.

use shoal_model::{RollbackCause, UpdateStatus};

use super::*;

fn job(completions: u64, concurrent: u64, max_attempts: u64) -> World {
    let mut world = World::new(2);
    let restart = RestartPolicy { max_attempts, ..RestartPolicy::default() };
    world.create(
        S,
        ServiceMode::ReplicatedJob { completions, concurrent },
        TaskSpec { restart, ..spec("a") },
    );
    world.settle();
    world
}

fn running(world: &World) -> Vec<Arc<Task>> {
    world.live().into_iter().filter(|task| task.status.state == TaskState::Running).collect()
}

/// Terminates all running tasks with `state`.
fn end(world: &mut World, state: TaskState) {
    running(world).iter().for_each(|task| world.report(task.id, state));
    world.settle();
}

fn done(world: &World) -> usize {
    world.tasks().iter().filter(|task| task.status.state == TaskState::Complete).count()
}

#[test]
fn job_runs_each_slot_once_within_concurrency_limit() {
    let mut world = job(5, 2, 0);
    for left in [5, 3, 1] {
        assert_eq!((running(&world).len(), done(&world)), (left.min(2), 5 - left));
        world.elect();
        end(&mut world, TaskState::Complete);
    }
    world.assert_converged();
    for number in 1..=2 {
        world.node_state(n(number), NodeState::Down);
        world.settle();
    }
    world.elect();
    world.settle();
    assert_eq!((world.tasks().len(), done(&world)), (5, 5), "expected completed slots not to run again");
}

#[test]
fn job_slot_is_not_retried_after_max_attempts() {
    let mut world = job(2, 1, 1);
    end(&mut world, TaskState::Failed);
    assert_eq!(world.live_in(1).attempts, 1);
    end(&mut world, TaskState::Failed);
    world.elect();
    end(&mut world, TaskState::Complete);
    world.settle();
    let last = world.in_slot(1).pop().unwrap();
    assert_eq!((last.status.state, last.desired, done(&world)), (TaskState::Failed, TaskState::Running, 1));
    assert_eq!(world.live(), []);
    world.assert_converged();
}

#[test]
fn rerun_of_unchanged_job_completes_each_slot_once_more() {
    let mut world = job(2, 2, 0);
    end(&mut world, TaskState::Complete);
    world.write(Write::JobRerun(S));
    world.settle();
    assert_eq!((running(&world).len(), done(&world)), (2, 0));
    end(&mut world, TaskState::Complete);
    assert_eq!((world.live().len(), done(&world)), (0, 2));
    world.assert_converged();
}

#[test]
fn rerun_waits_for_a_task_that_is_assigned_while_it_is_being_removed() {
    let mut world = job(1, 1, 0);
    end(&mut world, TaskState::Complete);
    world.write(Write::JobRerun(S));
    world.orchestrate();
    let first = world.live_in(1);

    // This plan is made before the task is assigned and committed afterwards.
    world.write(Write::JobRerun(S));
    let late = world.decide();
    world.schedule();
    world.commit_steps(late.steps);
    world.orchestrate();

    assert!(world.state.task(first.id).unwrap().occupies_node());
    assert_eq!(world.live_in(1).desired, TaskState::Ready);

    world.settle();
    assert_eq!(running(&world).len(), 1);
}

#[test]
fn job_reruns_on_forced_update_but_not_label_change() {
    let mut world = job(2, 2, 0);
    end(&mut world, TaskState::Complete);
    world.change(S, |spec| drop(spec.labels.insert("a".into(), "b".into())));
    world.settle();
    assert_eq!((world.live().len(), done(&world)), (0, 2));
    world.change_task(S, |task| task.force_update += 1);
    world.settle();
    assert_eq!(
        (running(&world).len(), done(&world)),
        (2, 0),
        "expected the previous run's tasks to be deleted"
    );
    world.change(S, |spec| spec.mode = ServiceMode::ReplicatedJob { completions: 1, concurrent: 1 });
    world.settle();
    assert_eq!(running(&world).len(), 1);
}

#[test]
fn job_task_on_lost_node_restarts_elsewhere() {
    let mut world = job(2, 2, 1);
    world.cut_off.insert(n(1));
    world.node_state(n(1), NodeState::Down);
    world.settle();
    assert!(running(&world).iter().all(|task| task.node_id == Some(n(2)) && task.attempts == 0));
    assert_eq!(running(&world).len(), 2);
    end(&mut world, TaskState::Complete);
    world.assert_converged();
}

#[test]
fn global_job_runs_once_per_node_including_new_ones() {
    let mut world = World::new(2);
    world.create(S, ServiceMode::GlobalJob, spec("a"));
    world.settle();
    end(&mut world, TaskState::Complete);
    world.availability(n(1), Availability::Drain);
    world.settle();
    world.availability(n(1), Availability::Active);
    world.add_node(3);
    world.settle();
    let nodes: Vec<_> = running(&world).iter().filter_map(|task| task.node_id).collect();
    assert_eq!((nodes, done(&world)), (vec![n(3)], 2));
    end(&mut world, TaskState::Complete);
    world.assert_converged();
}

#[test]
fn job_rollback_clears_update_status() {
    let mut world = job(1, 1, 0);
    world.change_task(S, |task| task.container.image = "b".into());
    world.settle();
    let former = world.state.service(S).unwrap().previous_spec.clone().unwrap();
    world.write(Write::ServiceSpec(S, former));
    let back = UpdateState::RollbackStarted(RollbackCause::User);
    world.cluster.write(Write::ServiceUpdate(S, Some(UpdateStatus::new(back, world.now))));
    world.settle();
    end(&mut world, TaskState::Complete);
    assert_eq!((world.update_state(), done(&world)), (None, 1));
    world.assert_converged();
}

#[test]
fn completed_job_slots_do_not_rerun_after_scaling_down_and_up() {
    let mut world = job(3, 3, 0);
    end(&mut world, TaskState::Complete);
    for completions in [0, 3] {
        world.change(S, |spec| spec.mode = ServiceMode::ReplicatedJob { completions, concurrent: 3 });
        world.settle();
        world.assert_converged();
    }
    assert_eq!((world.tasks().len(), done(&world)), (3, 3));
}

#[test]
fn job_task_completing_during_shutdown_is_not_rerun() {
    let mut world = job(1, 1, 0);
    let first = running(&world)[0].clone();
    let scale = |world: &mut World, completions| {
        world.change(S, |spec| spec.mode = ServiceMode::ReplicatedJob { completions, concurrent: 1 });
    };
    scale(&mut world, 0);
    world.orchestrate();
    scale(&mut world, 1);
    // This plan is made before the task completes and committed afterwards.
    let late = world.decide();
    let mut other = World::new(2);
    other.state = world.state.clone();
    other.report(first.id, TaskState::Complete);
    let rejected = late.steps.into_iter().all(|step| other.try_commit(step.expects, step.writes).is_err());
    assert!(rejected);
    world.orchestrate();
    assert_eq!(world.live().len(), 1, "expected the replacement to wait for the first task to stop");
    world.set_history(0);
    world.report(first.id, TaskState::Complete);
    world.settle();
    world.elect();
    world.settle();
    assert_eq!((world.live().len(), done(&world)), (0, 1));
    world.assert_converged();
}

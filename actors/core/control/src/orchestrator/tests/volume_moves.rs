//! Tests the decisions of volume moves together with the orchestrator and the scheduler.

use shoal_model::{
    FoundCopy, Mount, MountKind, MoveId, MovePhase, MoveWrite, StampChange, VolumeMove, VolumeScope,
};
use shoal_state::storage::{PinError, PinRequest, VolumeError, forget, images_of_move, is_moving_to, pin};

use super::with_scheduler::*;
use super::*;
use crate::volume_moves::{
    MoveAction, MoveError, MoveJob, MoveRequest, cancel_moves, finish_job, next_action, plan_moves,
};

/// Runs the service on node 3.
fn cluster(replicas: u64, task: TaskSpec) -> World {
    let mut world = World::scheduled(3);
    (1..=2).for_each(|node| world.availability(n(node), Availability::Pause));
    world.replicated(replicas, task);
    world.settle();
    (1..=2).for_each(|node| world.availability(n(node), Availability::Active));
    world
}

impl World {
    fn start_moves(&mut self, name: Option<&str>, target: Option<u128>) -> Result<Vec<MoveId>, MoveError> {
        let request = MoveRequest { name, source: None, target: target.map(n) };
        let moves = plan_moves(&self.cluster.state, request, self.cluster.now, &mut self.rng)?;
        let ids = moves.iter().map(|it| it.id).collect();
        moves.into_iter().for_each(|it| self.write(Write::VolumeMove(Box::new(MoveWrite::Start(it)))));
        Ok(ids)
    }

    fn pin_step(&self, volume: &str, node: u128) -> Result<shoal_state::plan::Step, PinError> {
        let node = self.state.node(n(node)).unwrap();
        pin(
            &self.state,
            PinRequest { volume, node, service: None, allow_empty: false, force: true },
            self.now,
        )
    }

    fn cancel(&mut self, name: &str, force: bool) -> Result<(), MoveError> {
        let (step, _) = cancel_moves(&self.state, name, force, self.now)?;
        self.try_commit(step.expects, step.writes).unwrap();
        Ok(())
    }

    fn moving(&self, id: MoveId) -> Arc<VolumeMove> {
        Arc::clone(self.state.volume_move(id).unwrap())
    }

    /// Commits the move's writes until it waits or needs a job.
    fn next_job(&mut self, id: MoveId) -> Option<MoveJob> {
        loop {
            self.settle();
            match next_action(&self.state, &self.moving(id), self.now) {
                MoveAction::Wait => return None,
                MoveAction::Run(job) => return Some(job),
                MoveAction::Commit(writes) => self.try_commit(Vec::new(), writes).unwrap(),
            }
        }
    }

    fn end_job(&mut self, id: MoveId, job: MoveJob, result: Result<(), VolumeError>) {
        assert_eq!(self.next_job(id), Some(job));
        let (moving, has_copied) = (self.moving(id), job == MoveJob::Sync && result.is_ok());
        for volume in &moving.volumes {
            match job {
                MoveJob::Sync if has_copied => {
                    self.report_copy(moving.target, volume, self.found(moving.source, volume))
                }
                MoveJob::Seal => self.restamp(moving.source, volume, StampChange::Seal),
                _ => {}
            }
        }
        self.cluster.write(finish_job(&self.state, &moving, job, result, self.now).unwrap());
        if has_copied {
            self.end_job(id, MoveJob::Seal, Ok(()));
        }
    }
}

/// Returns a cluster whose move of the volume `data` to node 1 has finished its live copy.
fn copied() -> (World, MoveId) {
    let mut world = cluster(1, with_volume("data"));
    let id = world.start_moves(Some("data"), Some(1)).unwrap()[0];
    world.end_job(id, MoveJob::Copy, Ok(()));
    assert_eq!(world.placement(S), [3]);
    (world, id)
}

#[test]
fn task_is_stopped_during_final_copy_and_then_starts_on_target() {
    let (mut world, id) = copied();
    assert_eq!(world.next_job(id), Some(MoveJob::Sync));
    assert!(world.containers.is_empty());
    assert!(world.live_in(1).status.error.contains("volume data is being moved"));
    world.end_job(id, MoveJob::Sync, Ok(()));
    assert_eq!(next_action(&world.state, &world.moving(id), world.now), MoveAction::Wait);
    world.end_job(id, MoveJob::Retire, Ok(()));
    assert_eq!((world.placement(S), world.moving(id).phase), (vec![1], MovePhase::Completed));
}

#[test]
fn interrupted_move_runs_task_on_source_and_resumes() {
    let interruptions: [fn(&mut World, MoveId); 2] = [
        |world, id| world.end_job(id, MoveJob::Sync, Err(VolumeError::Unavailable("no response".into()))),
        |world, id| {
            world.node_state(n(1), NodeState::Down);
            assert_eq!(world.next_job(id), None);
            world.node_state(n(1), NodeState::Ready);
        },
    ];
    for interrupt in interruptions {
        let (mut world, id) = copied();
        world.next_job(id);
        interrupt(&mut world, id);
        assert_eq!((world.next_job(id), world.placement(S)), (Some(MoveJob::Copy), vec![3]));
        world.end_job(id, MoveJob::Copy, Ok(()));
        world.end_job(id, MoveJob::Sync, Ok(()));
        world.next_job(id);
        assert_eq!(world.placement(S), [1]);
    }
}

#[test]
fn failed_move_restarts_task_on_source() {
    let interruptions: [fn(&mut World, MoveId); 2] = [
        |world, id| world.end_job(id, MoveJob::Sync, Err(VolumeError::Disk("full".into()))),
        |world, _| world.cancel("s900", false).unwrap(),
    ];
    for interrupt in interruptions {
        let (mut world, id) = copied();
        world.next_job(id);
        let before = world.moving(id);
        interrupt(&mut world, id);
        world.next_job(id);
        assert_eq!((world.placement(S), world.moving(id).phase), (vec![3], MovePhase::Aborting));
        let late = finish_job(&world.state, &before, MoveJob::Sync, Ok(()), world.now).unwrap();
        assert!(world.try_commit(Vec::new(), vec![late]).is_err());
    }
}

#[test]
fn pins_do_not_move_while_task_may_run_on_source() {
    let (mut world, id) = copied();
    world.cut_off.insert(n(3));
    assert_eq!(world.next_job(id), None);
    let early = finish_job(&world.state, &world.moving(id), MoveJob::Sync, Ok(()), world.now).unwrap();
    assert!(world.try_commit(Vec::new(), vec![early]).is_err());
}

#[test]
fn assignment_to_source_is_rejected_during_final_copy() {
    let (mut world, id) = copied();
    world.next_job(id);
    let (id, at) = (world.live_in(1).id, world.now);
    let late = Write::TaskAssign { id, node: n(3), ports: Vec::new(), message: String::new(), at };
    assert!(world.try_commit(Vec::new(), vec![late]).is_err());
}

#[test]
fn volumes_that_are_mounted_together_move_together() {
    let mut task = with_volume("data");
    task.container.mounts.push(Mount { target: "/log".into(), ..data_mount(MountKind::Volume, "log") });
    let mut world = cluster(1, task);
    world.create(OTHER, ServiceMode::Replicated { replicas: 1 }, with_volume("log"));
    world.settle();
    let id = world.start_moves(Some("data"), Some(2)).unwrap()[0];
    assert_eq!(Vec::from_iter(&world.moving(id).volumes), ["data", "log"]);
    [MoveJob::Copy, MoveJob::Sync, MoveJob::Retire]
        .into_iter()
        .for_each(|job| world.end_job(id, job, Ok(())));
    assert_eq!([world.placement(S), world.placement(OTHER)], [[2], [2]]);
}

#[test]
fn slots_move_one_at_a_time_to_different_nodes() {
    let mut world = cluster(2, with_volume("data-{{.Task.Slot}}"));
    let ids = world.start_moves(None, None).unwrap();
    assert_eq!((world.next_job(ids[0]), world.next_job(ids[1])), (Some(MoveJob::Copy), None));
    for id in ids {
        world.end_job(id, MoveJob::Copy, Ok(()));
        world.next_job(id);
        assert_eq!(world.containers.len(), 1);
        world.end_job(id, MoveJob::Sync, Ok(()));
    }
    world.settle();
    assert_eq!(world.placement(S), [1, 2]);
}

#[test]
fn impossible_move_is_rejected() {
    let mut task = with_volume("data");
    task.placement.constraints.push("node.hostname!=h2".parse().unwrap());
    let mut world = cluster(1, task);
    assert!(matches!(world.start_moves(Some("other"), Some(1)), Err(MoveError::NotFound(_))));
    assert!(matches!(world.start_moves(Some("data"), Some(3)), Err(MoveError::AlreadyThere { .. })));
    assert!(matches!(world.start_moves(Some("data"), Some(2)), Err(MoveError::Unsuitable { .. })));
    world.start_moves(Some("data"), Some(1)).unwrap();
    assert!(matches!(world.start_moves(Some("data"), Some(1)), Err(MoveError::InProgress(_))));
    world.cancel("data", false).unwrap();
    world.report_volume(n(1), "data", VolumeScope::Local);
    assert!(matches!(world.start_moves(Some("data"), Some(1)), Err(MoveError::Exists { .. })));
    world.create(OTHER, ServiceMode::Global, with_volume("data"));
    world.settle();
    assert!(matches!(world.start_moves(Some("data"), Some(1)), Err(MoveError::InUse { .. })));
}

#[test]
fn task_keeps_running_if_target_becomes_unsuitable_during_copy() {
    let mut world = cluster(1, with_volume("data"));
    let (tasks, id) = (world.live_ids(), world.start_moves(Some("data"), Some(1)).unwrap()[0]);
    world.availability(n(1), Availability::Drain);
    world.end_job(id, MoveJob::Copy, Ok(()));
    world.end_job(id, MoveJob::Discard, Ok(()));
    assert_eq!((world.live_ids(), world.moving(id).phase), (tasks, MovePhase::Failed));
}

#[test]
fn move_whose_task_fails_on_target_waits_and_fails_if_pinned_back() {
    let (mut world, id) = copied();
    world.cut_off.insert(n(1));
    world.end_job(id, MoveJob::Sync, Ok(()));
    assert_eq!(world.next_job(id), None);
    world.cluster.report(world.live_in(1).id, TaskState::Failed);
    assert_eq!(next_action(&world.state, &world.moving(id), world.now), MoveAction::Wait);

    let step = world.pin_step("data", 3).unwrap();
    world.try_commit(step.expects, step.writes).unwrap();
    world.end_job(id, MoveJob::Discard, Ok(()));
    assert_eq!((world.placement(S), world.moving(id).phase), (vec![3], MovePhase::Failed));
}

#[test]
fn move_whose_task_is_rejected_on_target_returns_to_source() {
    let (mut world, id) = copied();
    world.cut_off.insert(n(1));
    world.end_job(id, MoveJob::Sync, Ok(()));
    assert_eq!(world.next_job(id), None);
    world.cluster.report(world.live_in(1).id, TaskState::Rejected);

    let MoveAction::Commit(writes) = next_action(&world.state, &world.moving(id), world.now) else {
        panic!("the move was not taken back");
    };
    world.try_commit(Vec::new(), writes).unwrap();
    world.wait(seconds(60));
    world.end_job(id, MoveJob::Discard, Ok(()));
    assert_eq!((world.placement(S), world.moving(id).phase), (vec![3], MovePhase::Failed));
}

#[test]
fn cancelled_move_needs_force_once_a_task_may_have_used_the_target() {
    for has_started in [false, true] {
        let (mut world, id) = copied();
        world.end_job(id, MoveJob::Sync, Ok(()));
        if has_started {
            world.settle();
            let refused = world.cancel("data", false).unwrap_err().to_string();
            assert!(refused.contains("older copy") && refused.contains("--force"), "{refused}");
        }
        world.cancel("data", has_started).unwrap();
        world.end_job(id, MoveJob::Discard, Ok(()));
        assert_eq!(world.placement(S), [3]);
    }
}

#[test]
fn source_keeps_its_copy_if_that_of_the_target_disappears() {
    let (mut world, id) = copied();
    world.scale(S, 0);
    world.end_job(id, MoveJob::Sync, Ok(()));
    assert_eq!(forget(&world.state, "data", n(1), world.found(n(1), "data")), []);
    world.report_copy(n(1), "data", FoundCopy::Missing);
    assert_eq!(world.next_job(id), None);
    world.scale(S, 1);
    world.settle();
    assert!(world.live_in(1).status.error.contains("volume data on node h1 is missing"));
    world.cancel("data", false).unwrap();
    world.settle();
    assert_eq!(world.placement(S), [3]);
}

#[test]
fn task_returns_to_a_sealed_source_if_the_move_fails() {
    let (mut world, id) = copied();
    world.next_job(id);
    world
        .cluster
        .write(finish_job(&world.state, &world.moving(id), MoveJob::Sync, Ok(()), world.now).unwrap());
    assert!(matches!(world.cancel("data", false), Err(MoveError::HandingOver(_))));
    world.end_job(id, MoveJob::Seal, Err(VolumeError::Disk("failed to flush".into())));
    world.settle();
    assert_eq!((world.placement(S), world.moving(id).phase), (vec![3], MovePhase::Aborting));
}

#[test]
fn copy_of_aborted_move_cannot_be_pinned() {
    let (mut world, id) = copied();
    world.cut_off.insert(n(1));
    world.end_job(id, MoveJob::Sync, Ok(()));
    world.settle();
    let (task, step) = (world.live_in(1).id, world.pin_step("data", 3).unwrap());
    world.try_commit(step.expects, step.writes).unwrap();
    let late = world.pin_step("data", 1).unwrap();
    // The target renames its copy only after the task has stopped there.
    assert_eq!((world.next_job(id), world.moving(id).phase), (None, MovePhase::Aborting));
    assert!(matches!(world.pin_step("data", 1), Err(PinError::Outdated { .. })));
    assert!(world.try_commit(Vec::new(), late.writes).is_err());
    world.report(task, TaskState::Shutdown);
    assert_eq!(world.next_job(id), Some(MoveJob::Discard));
}

#[test]
fn only_target_may_fetch_image_and_gets_no_other_settings() {
    let mut task = with_volume("data");
    task.container.env.push("PASSWORD=1".into());
    let mut world = cluster(1, task);
    let (task, id) = (world.live_in(1).id, world.start_moves(Some("data"), Some(1)).unwrap()[0]);
    let images = images_of_move(&world.state, &world.moving(id));
    assert_eq!(
        Vec::from_iter(images.iter().map(|it| (it.task, &*it.container.image, it.container.env.len()))),
        [(task, "a", 0)]
    );
    let may_fetch =
        |world: &World, node| is_moving_to(&world.state, world.state.task(task).unwrap(), n(node));
    assert!(may_fetch(&world, 1) && !may_fetch(&world, 2));
    world.cancel("data", false).unwrap();
    assert!(!may_fetch(&world, 1));
}

#[test]
fn target_needs_the_shared_volumes_of_the_task() {
    let mut world = World::scheduled(3);
    world.report_volume(n(3), "nfs", VolumeScope::Shared);
    let mut task = with_volume("data");
    task.container.mounts.push(Mount { target: "/nfs".into(), ..data_mount(MountKind::Volume, "nfs") });
    world.replicated(1, task);
    world.settle();
    assert!(matches!(world.start_moves(Some("data"), Some(1)), Err(MoveError::Unsuitable { .. })));
    world.report_volume(n(1), "nfs", VolumeScope::Shared);
    world.start_moves(Some("data"), Some(1)).unwrap();
}

#[test]
fn drain_skips_deleted_volume_that_is_no_longer_mounted() {
    let mut world = cluster(1, with_volume("old"));
    world.change_task(S, |task| task.container.mounts = with_volume("data").container.mounts);
    world.settle();
    world.write(Write::NodeVolumes { node: n(3), added: Vec::new(), removed: vec!["old".into()] });
    let ids = world.start_moves(None, None).unwrap();
    assert_eq!(ids.len(), 1);
    assert_eq!(Vec::from_iter(&world.moving(ids[0]).volumes), ["data"]);
}

#[test]
fn pin_of_service_that_no_longer_mounts_volume_does_not_block_move() {
    let mut world = cluster(1, with_volume("data"));
    world.create(OTHER, ServiceMode::Replicated { replicas: 1 }, with_volume("data"));
    world.settle();
    world.change_task(OTHER, |task| {
        task.container.mounts.clear();
        task.placement.constraints.push("node.hostname==h3".parse().unwrap());
    });
    world.settle();
    let id = world.start_moves(None, None).unwrap()[0];
    world.cancel("data", false).unwrap();
    world.end_job(id, MoveJob::Discard, Ok(()));

    world.change_task(S, |task| task.container.mounts.clear());
    world.settle();
    assert_eq!(world.start_moves(None, None), Ok(Vec::new()));
    assert_eq!(world.start_moves(Some("data"), Some(1)).unwrap().len(), 1);
}

#[test]
fn drain_skips_pinned_volume_that_has_become_shared() {
    let mut world = cluster(1, with_volume("data"));
    world.report_volume(n(3), "data", VolumeScope::Shared);
    assert_eq!(world.start_moves(None, None), Ok(Vec::new()));
}

#[test]
fn move_survives_snapshot() {
    let (world, id) = copied();
    let restored = State::from_records(world.state.records()).unwrap();
    assert_eq!(restored.volume_move(id), world.state.volume_move(id));
}

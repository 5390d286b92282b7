//! Tests of cron jobs and job deadlines.

use shoal_model::SkipReason;

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

/// Returns a cluster with an hourly job of two slots. The clock starts at 00:16.
fn hourly(labels: &[(&str, &str)]) -> World {
    let mut world = World::new(2);
    world.create(S, ServiceMode::ReplicatedJob { completions: 2, concurrent: 2 }, spec("a"));
    let service = world.state.service(S).unwrap().spec.clone();
    world.write(Write::ServiceRemove(S));
    let mut spec = ServiceSpec { name: "nightly".into(), ..service };
    spec.labels.insert("shoal.schedule".into(), "0 * * * *".into());
    spec.labels.extend(labels.iter().map(|(key, value)| ((*key).into(), (*value).into())));
    world.write(Write::ServiceCreate(Box::new(Service::new(S, spec))));
    world.act();
    world
}

/// Advances to the next full hour and runs the cluster.
fn next_hour(world: &mut World) {
    world.now = Timestamp((world.now.0 / 3_600_000 + 1) * 3_600_000);
    world.act();
}

fn running(world: &World) -> Vec<Arc<Task>> {
    world.live().into_iter().filter(|task| task.status.state == TaskState::Running).collect()
}

fn end(world: &mut World, state: TaskState) {
    running(world).iter().for_each(|task| world.report(task.id, state));
    world.act();
}

fn skipped(world: &World) -> Vec<(SkipReason, u64)> {
    world.state.schedule(S).unwrap().skipped.iter().map(|skip| (skip.why, skip.count)).collect()
}

fn runs(world: &World) -> usize {
    world.state.schedule(S).unwrap().active().count()
}

#[test]
fn scheduled_run_starts_once_across_leader_changes() {
    let mut world = hourly(&[]);
    assert_eq!((world.tasks().len(), world.wake_at), (0, Some(Timestamp(3_600_000))));
    next_hour(&mut world);
    assert_eq!((running(&world).len(), runs(&world)), (2, 1));
    world.elect();
    world.act();
    end(&mut world, TaskState::Complete);
    assert_eq!((world.tasks().len(), runs(&world)), (2, 0));
    // A leader whose clock is behind does not repeat the run.
    world.now = Timestamp(world.now.0 - 60_000);
    world.elect();
    world.act();
    world.pass(Duration::from_secs(60));
    world.act();
    assert_eq!((running(&world).len(), world.tasks().len()), (0, 2));
    next_hour(&mut world);
    assert_eq!(
        (running(&world).len(), world.tasks().len()),
        (2, 4),
        "expected the previous run's tasks to be kept as history"
    );
    end(&mut world, TaskState::Complete);
    world.assert_converged();
}

#[test]
fn overlapping_scheduled_runs_are_allowed_skipped_or_replaced_per_policy() {
    let mut world = hourly(&[]);
    next_hour(&mut world);
    next_hour(&mut world);
    assert_eq!((running(&world).len(), runs(&world)), (4, 2));
    // Each run retries its own failed tasks.
    let first = running(&world)[0].clone();
    world.report(first.id, TaskState::Failed);
    world.settle_within(Duration::from_secs(60));
    assert_eq!(running(&world).len(), 4);
    assert!(running(&world).iter().any(|task| task.restarts == 1 && task.spec_version == first.spec_version));

    let mut world = hourly(&[("shoal.schedule.overlap", "forbid")]);
    (0..4).for_each(|_| next_hour(&mut world));
    assert_eq!((running(&world).len(), skipped(&world)), (2, vec![(SkipReason::Busy, 3)]));
    end(&mut world, TaskState::Complete);
    next_hour(&mut world);
    assert_eq!(running(&world).len(), 2);

    let mut world = hourly(&[("shoal.schedule.overlap", "replace")]);
    next_hour(&mut world);
    let before = running(&world);
    next_hour(&mut world);
    let after = running(&world);
    assert_eq!((after.len(), runs(&world), skipped(&world)), (2, 1, vec![]));
    assert!(before.iter().all(|old| after.iter().all(|new| new.id != old.id)));
}

#[test]
fn run_replaced_before_placement_is_recorded_as_skipped() {
    let mut world = hourly(&[("shoal.schedule.overlap", "replace")]);
    let next = |world: &mut World| {
        world.now = Timestamp((world.now.0 / 3_600_000 + 1) * 3_600_000);
        for _ in 0..3 {
            world.orchestrate();
        }
    };
    (0..3).for_each(|_| next(&mut world));
    assert_eq!(skipped(&world), [(SkipReason::Replaced, 2)]);
    world.act();
    next(&mut world);
    assert_eq!(
        skipped(&world),
        [(SkipReason::Replaced, 2)],
        "expected two skipped runs, because the third run was placed"
    );
}

#[test]
fn only_latest_missed_run_starts_and_only_within_lateness_limit() {
    let mut world = hourly(&[("shoal.schedule.late", "600s")]);
    world.pass(HOUR * 4);
    world.elect();
    world.act();
    // It is now 04:16, which is past the 10-minute limit.
    assert_eq!(running(&world).len(), 0);
    assert_eq!(skipped(&world), [(SkipReason::Missed, 3), (SkipReason::Late, 1)]);
    let mut world = hourly(&[]);
    world.pass(HOUR * 4);
    world.elect();
    world.act();
    assert_eq!((running(&world).len(), skipped(&world)), (2, vec![(SkipReason::Missed, 3)]));
}

#[test]
fn scheduled_run_with_zero_completions_does_not_block_next_run() {
    let mut world = hourly(&[("shoal.schedule.overlap", "forbid")]);
    let scale = |world: &mut World, completions| {
        world.change(S, |spec| spec.mode = ServiceMode::ReplicatedJob { completions, concurrent: 2 });
        world.act();
    };
    scale(&mut world, 0);
    next_hour(&mut world);
    assert_eq!((running(&world).len(), runs(&world)), (0, 0));
    world.assert_converged();
    scale(&mut world, 2);
    next_hour(&mut world);
    assert_eq!((running(&world).len(), skipped(&world)), (2, vec![]));
}

#[test]
fn scheduled_job_runs_on_forced_update_but_not_on_spec_change() {
    let mut world = hourly(&[]);
    next_hour(&mut world);
    world.change_task(S, |task| task.container.image = "b".into());
    world.act();
    assert!(running(&world).iter().all(|task| task.spec.container.image == "a"));
    end(&mut world, TaskState::Complete);
    assert_eq!(running(&world).len(), 0);
    world.change_task(S, |task| task.force_update += 1);
    world.act();
    assert!(running(&world).iter().all(|task| task.spec.container.image == "b"));
    assert_eq!((running(&world).len(), runs(&world)), (2, 1));
}

#[test]
fn schedule_can_be_added_changed_and_removed() {
    let mut world = World::new(2);
    world.create(S, ServiceMode::ReplicatedJob { completions: 1, concurrent: 1 }, spec("a"));
    world.act();
    assert_eq!(running(&world).len(), 1);
    world.change(S, |spec| drop(spec.labels.insert("shoal.schedule".into(), "0 * * * *".into())));
    world.act();
    assert_eq!((running(&world).len(), runs(&world)), (1, 1), "expected the run in progress to continue");
    end(&mut world, TaskState::Complete);
    // The new schedule does not catch up on times before it was set.
    world.pass(HOUR * 24);
    world.change(S, |spec| drop(spec.labels.insert("shoal.schedule".into(), "*/5 * * * *".into())));
    world.elect();
    world.act();
    assert_eq!((running(&world).len(), skipped(&world)), (0, vec![]));
    world.change(S, |spec| drop(spec.labels.remove("shoal.schedule")));
    world.act();
    assert_eq!(
        (running(&world).len(), world.state.schedule(S)),
        (0, None),
        "expected a finished job not to run again when its schedule is removed"
    );
}

#[test]
fn job_slot_fails_permanently_at_deadline() {
    let mut world = World::new(1);
    world.create(S, ServiceMode::ReplicatedJob { completions: 2, concurrent: 2 }, spec("a"));
    world.change(S, |spec| drop(spec.labels.insert("shoal.job.deadline".into(), "10m".into())));
    world.act();
    let quick = running(&world)[0].id;
    world.report(quick, TaskState::Complete);
    world.pass(Duration::from_secs(600));
    world.act();
    assert_eq!(running(&world).len(), 0);
    let slow = world.tasks().into_iter().find(|task| task.id != quick).unwrap();
    assert_eq!((slow.desired, slow.status.state), (TaskState::Failed, TaskState::Shutdown));
    assert_eq!(slow.status.error, "its slot exceeded the deadline of 600 s");
    // A leader whose clock is behind does not retry the slot.
    world.now = Timestamp(world.now.0 - 300_000);
    world.elect();
    world.settle();
    assert_eq!(world.tasks().len(), 2);
    world.assert_converged();
}

#[test]
fn job_deadline_error_says_why_task_was_not_scheduled() {
    let mut world = World::new(0);
    world.create(S, ServiceMode::ReplicatedJob { completions: 1, concurrent: 1 }, spec("a"));
    world.change(S, |spec| drop(spec.labels.insert("shoal.job.deadline".into(), "1m".into())));
    world.act();
    let waiting = world.tasks()[0].clone();
    let error = "no suitable node".to_owned();
    world.write(Write::TaskStatus(
        waiting.id,
        TaskStatus { state: TaskState::Pending, error, ..TaskStatus::default() },
    ));
    world.settle();
    let given_up = world.tasks()[0].clone();
    assert_eq!((given_up.status.state, world.tasks().len()), (TaskState::Rejected, 1));
    assert_eq!(given_up.status.error, "its slot exceeded the deadline of 60 s: no suitable node");
    world.assert_converged();
}

#[test]
fn clock_that_is_set_back_neither_repeats_an_early_run_nor_stops_the_schedule() {
    for (minutes, added) in [(5, 0), (50, 0), (170, 1)] {
        let mut world = hourly(&[]);
        for _ in 0..4 {
            next_hour(&mut world);
            end(&mut world, TaskState::Complete);
        }
        let started = |world: &World| world.state.schedule(S).unwrap().started;
        let (before, now) = (started(&world), Timestamp(world.now.0 - minutes * 60_000));
        world.cluster.now = now;
        world.elect();
        world.act();
        next_hour(&mut world);
        assert_eq!(started(&world), before + added, "{minutes} minutes back");
    }
}

#[test]
fn run_is_not_repeated_after_a_slow_clock_is_corrected() {
    let mut world = hourly(&[]);
    for _ in 0..4 {
        next_hour(&mut world);
        end(&mut world, TaskState::Complete);
    }
    for now in [Timestamp(world.now.0 - 10_000_000), Timestamp(world.now.0 + 60_000)] {
        world.cluster.now = now;
        world.elect();
        world.act();
    }
    assert_eq!(world.state.schedule(S).unwrap().started, 4);
}

#[test]
fn forced_run_waits_for_active_run_when_overlap_is_forbidden() {
    let mut world = hourly(&[("shoal.schedule.overlap", "forbid")]);
    next_hour(&mut world);
    let first = running(&world);
    world.change_task(S, |task| task.force_update += 1);
    world.act();
    assert_eq!((running(&world), runs(&world)), (first.clone(), 1));
    first.iter().for_each(|task| world.report(task.id, TaskState::Complete));
    world.act();
    assert_eq!((running(&world).len(), world.tasks().len(), runs(&world)), (2, 4, 1));
}

#[test]
fn active_scheduled_run_is_not_stopped_to_make_room_for_an_updated_one() {
    let mut world = hourly(&[]);
    world.uses_scheduler = true;
    world.change_task(S, |task| task.placement.max_replicas = 1);
    next_hour(&mut world);
    let first = running(&world);

    world.change_task(S, |task| task.container.image = "b".into());
    next_hour(&mut world);

    assert_eq!((first.len(), world.live().len()), (2, 4));
    assert_eq!(running(&world), first);
}

#[test]
fn active_scheduled_run_keeps_its_spec_when_job_is_updated() {
    let mut world = hourly(&[]);
    world.change(S, |spec| spec.mode = ServiceMode::ReplicatedJob { completions: 3, concurrent: 1 });
    next_hour(&mut world);
    world.change_task(S, |task| task.container.image = "b".into());
    end(&mut world, TaskState::Complete);
    end(&mut world, TaskState::Failed);
    world.settle_within(Duration::from_secs(60));
    end(&mut world, TaskState::Complete);
    end(&mut world, TaskState::Complete);
    assert_eq!((world.tasks().len(), runs(&world)), (4, 0));
    assert!(world.tasks().iter().all(|task| task.spec.container.image == "a"));
    next_hour(&mut world);
    assert_eq!(running(&world)[0].spec.container.image, "b");
}

#[test]
fn changed_job_runs_immediately_only_without_schedule() {
    let mut world = hourly(&[]);
    next_hour(&mut world);
    end(&mut world, TaskState::Complete);
    let change = |world: &mut World, image: &str, schedule: Option<&str>| {
        world.change(S, |spec| {
            spec.labels.remove("shoal.schedule");
            spec.labels.extend(schedule.map(|text| ("shoal.schedule".into(), text.into())));
            Arc::make_mut(&mut spec.task).container.image = image.into();
        });
        world.act();
    };
    change(&mut world, "b", None);
    assert_eq!(running(&world).len(), 2);
    end(&mut world, TaskState::Complete);
    change(&mut world, "c", Some("0 * * * *"));
    assert_eq!((running(&world).len(), runs(&world)), (0, 0));
    next_hour(&mut world);
    assert!(running(&world).iter().all(|task| task.spec.container.image == "c"));
    assert_eq!(running(&world).len(), 2);
}

#[test]
fn rolling_back_forced_update_does_not_run_scheduled_job_again() {
    let mut world = hourly(&[]);
    world.change_task(S, |task| task.force_update += 1);
    world.act();
    end(&mut world, TaskState::Complete);
    world.change_task(S, |task| task.force_update -= 1);
    world.act();
    assert_eq!(running(&world).len(), 0);
}

#[test]
fn timed_out_run_ends_once_its_tasks_stop() {
    let mut world = hourly(&[("shoal.schedule.overlap", "forbid"), ("shoal.job.deadline", "60s")]);
    next_hour(&mut world);
    world.pass(Duration::from_secs(60));
    world.orchestrate();
    assert_eq!(runs(&world), 1, "expected the run to stay active while its tasks are stopping");
    world.act();
    assert_eq!(runs(&world), 0);
}

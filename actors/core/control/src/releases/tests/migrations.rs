//! `pre_start` commands, and jobs that other services await.

use shoal_model::JoinTokens;
use shoal_state::apply::Restoration;
use shoal_state::releases::Progress;
use shoal_state::store::Write;
use shoal_state::testkit::{cluster_record, node_id};

use super::*;

/// Returns a stack for each way to declare a migration. The worker does not depend on it.
fn stacks(version: u32, migration: &str) -> [Vec<Entry>; 2] {
    let (web, worker) = (app("web", &format!("web:{version}")), app("worker", &format!("worker:{version}")));
    [
        vec![worker.clone(), web.clone().after("db").pre_start(migration), app("db", "db")],
        vec![
            worker,
            web.needs("job", Condition::Completed),
            job("job", migration).after("db"),
            app("db", "db"),
        ],
    ]
}

/// Returns clusters that run version 1, each with the entries of version 2.
fn upgrades(migration: &str) -> impl Iterator<Item = (World, Vec<Entry>)> {
    stacks(1, "migrate").map(|entries| World::running(&entries)).into_iter().zip(stacks(2, migration))
}

#[test]
fn migration_runs_once_before_all_new_code() {
    for (mut world, entries) in upgrades("migrate") {
        assert_eq!(world.deploy(&entries), ReleasePhase::Succeeded);
        assert!(is_unchanged(&world.state, STACK, &world.latest().services, true));
        assert_eq!(world.deploy(&entries), ReleasePhase::Succeeded);

        assert_eq!((world.started[0].as_str(), world.started.len()), ("migrate", 3));
        assert_eq!(world.state.services().count(), entries.len());
    }
}

#[test]
fn failed_migration_leaves_the_old_version_and_runs_again_only_in_the_next_release() {
    for (mut world, entries) in upgrades("bad") {
        assert_eq!(world.deploy(&entries), ReleasePhase::Failed);
        world.run_for(600 * SECOND);

        assert_eq!(world.started, ["bad"]);
        assert_eq!(world.images(), ["db", "web:1", "worker:1"]);
        assert!(matches!(world.cause(), FailureCause::Migration(_)));
        let problem = world.stack_problem().unwrap();
        assert_eq!(problem.kind, ProblemKind::ReleaseFailed);
        assert!(world.state.task(problem.task.unwrap()).is_some());

        assert_eq!(world.deploy(&entries), ReleasePhase::Failed);
        assert_eq!(world.started, ["bad", "bad"]);
    }
}

#[test]
fn unchanged_migration_is_judged_only_by_its_new_run() {
    for orchestrator_lag in 0..3 {
        for (mut world, entries) in upgrades("manual") {
            world.orchestrator_lag = orchestrator_lag;

            for (exit, expected) in [
                (TaskState::Failed, ReleasePhase::Failed),
                (TaskState::Failed, ReleasePhase::Failed),
                (TaskState::Complete, ReleasePhase::Succeeded),
            ] {
                world.submit(&entries);
                world.run_for(SECOND);
                assert_eq!(world.latest().status.phase, ReleasePhase::Running, "lag {orchestrator_lag}");

                let task = world.state.tasks().find(|it| it.status.state == TaskState::Starting).unwrap().id;
                world.report(task, exit);
                assert_eq!(world.settle(), expected);
            }
        }
    }
}

#[test]
fn migration_on_a_lost_node_fails_the_release_without_a_second_run() {
    for (mut world, entries) in upgrades("hang") {
        world.submit(&entries);
        world.run_for(SECOND);

        let node = world.state.tasks().find(|it| it.spec.container.image == "hang").unwrap().node_id.unwrap();
        world.node_state(node, NodeState::Down);

        assert_eq!(world.settle(), ReleasePhase::Failed);
        world.run_for(600 * SECOND);
        assert_eq!(world.started.iter().filter(|image| *image == "hang").count(), 1);
    }
}

#[test]
fn lost_migration_runs_again_only_for_a_release_that_is_submitted_afterwards() {
    for (mut world, entries) in upgrades("hang") {
        let runs = |world: &World| world.started.iter().filter(|image| *image == "hang").count();
        world.submit(&entries);
        world.run_for(SECOND);
        world.submit(&entries);

        let node = world.state.tasks().find(|it| it.spec.container.image == "hang").unwrap().node_id.unwrap();
        world.node_state(node, NodeState::Down);
        world.run_for(300 * SECOND);
        assert_eq!((world.latest().status.phase, runs(&world)), (ReleasePhase::Failed, 1));

        world.submit(&entries);
        world.run_for(60 * SECOND);
        assert_eq!(runs(&world), 2);
    }
}

#[test]
fn cancel_stops_a_running_migration() {
    for (mut world, entries) in upgrades("hang") {
        world.submit(&entries);
        world.run_for(SECOND);
        assert!(world.images().contains(&"hang"));

        world.cancel();
        world.run_for(SECOND);

        assert_eq!(world.latest().status.phase, ReleasePhase::Canceled);
        assert_eq!(world.images(), ["db", "web:1", "worker:1"]);
    }
}

#[test]
fn rollback_runs_no_migration() {
    for (mut world, entries) in upgrades("bad") {
        let release = Release { origin: Origin::Rollback { to: 1 }, ..world.release(&entries) };
        world.write(ReleaseWrite::Submit(release).into());

        assert_eq!(world.settle(), ReleasePhase::Succeeded);
        assert_eq!(world.started.len(), 2);
    }
}

#[test]
fn job_of_a_failed_release_stops_retrying() {
    let mut world = World::new();

    assert_eq!(world.deploy(&[job("job", "bad").restart(RestartCondition::Any)]), ReleasePhase::Failed);
    world.run_for(600 * SECOND);

    assert_eq!(world.started.len(), 3);
    assert!(matches!(world.cause(), FailureCause::Job(_)));
    assert!(world.problems().iter().any(|problem| problem.kind == ProblemKind::JobFailed));
}

#[test]
fn migration_that_was_deployed_as_an_ordinary_service_becomes_a_job() {
    let (old, new) = (app("job", "exit"), job("job", "exit"));
    let global = [old.clone().mode(ServiceMode::Global), new.clone().mode(ServiceMode::GlobalJob)];

    for (versions, expected) in [([old, new], "exit web:2"), (global, "exit exit web:2")] {
        let [old, new] = versions.map(|it| it.restart(RestartCondition::OnFailure));
        let mut world = World::running(&[old, app("web", "web:1")]);
        world.write(ReleaseWrite::RemoveAll { stack: STACK.into() }.into());

        let entries = [new, app("web", "web:2").needs("job", Condition::Completed)];
        for _ in 0..2 {
            assert_eq!(world.deploy(&entries), ReleasePhase::Succeeded);
            assert_eq!(world.started.join(" "), expected);
        }
        assert!(world.service("job").spec.mode.is_job());
    }
}

#[test]
fn failed_migration_with_a_restart_policy_is_not_skipped_by_the_next_release() {
    let entries = |migration, web| {
        let job = job("job", migration).restart(RestartCondition::OnFailure);
        [job.with(|it| it.specifies_replicas = false), app("web", web).needs("job", Condition::Completed)]
    };
    let mut world = World::running(&entries("exit:1", "web:1"));

    for _ in 0..2 {
        assert_eq!(world.deploy(&entries("bad", "web:2")), ReleasePhase::Failed);
    }

    world.started.clear();
    assert_eq!(world.deploy(&entries("exit:2", "web:2")), ReleasePhase::Succeeded);
    assert_eq!(world.started, ["exit:2", "web:2"]);
}

fn awaited(migration: &str) -> [Entry; 2] {
    [job("job", migration), app("web", "web").needs("job", Condition::Completed)]
}

#[test]
fn release_that_never_started_does_not_change_what_is_a_migration() {
    let mut world = World::running(&awaited("migrate"));

    // The second release supersedes the first.
    world.submit(&[job("job", "migrate")]);
    world.submit(&[job("job", "migrate")]);

    assert!(world.state.runs_at_most_once(world.service("job")));
}

#[test]
fn migration_that_succeeds_after_its_step_was_canceled_does_not_run_again() {
    let mut world = World::running(&awaited("migrate"));
    world.submit(&awaited("hang"));
    world.run_for(SECOND);
    let task = world.step("job").task.unwrap();

    let progress = Progress { phase: Some(ReleasePhase::Failed), ..Progress::of(world.latest()) };
    world.write(ReleaseWrite::Progress(progress).into());
    world.report(task, TaskState::Complete);

    assert_eq!(world.deploy(&awaited("hang")), ReleasePhase::Succeeded);
    assert_eq!(world.started, ["hang"]);
}

#[test]
fn job_whose_release_is_newer_than_the_backup_runs_at_most_once() {
    let mut world = World::running(&[job("earlier", "earlier")]);
    world.write(Write::Cluster(cluster_record(&[])));
    let (backup, earlier) = (world.state.clone(), world.service("earlier").clone());
    world.submit(&awaited("hang"));
    world.run_for(SECOND);

    let restoration = Restoration {
        epoch: 1_000_000,
        backup_at: world.term_start,
        now: world.now,
        node: node_id(1),
        hostname: "h1".into(),
        addr: "192.0.2.1:2377".into(),
        key: [1; 32],
        tokens: JoinTokens::default(),
        next_tokens: None,
    };
    let restored = backup.restored(restoration).unwrap();

    assert!(restored.runs_at_most_once(world.service("job")));
    assert!(!restored.runs_at_most_once(&earlier));
}

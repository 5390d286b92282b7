//! What "succeeded" and "up to date" require of the tasks.

use shoal_model::problems::{ProblemKind, Severity};
use shoal_state::releases::data_restored;

use super::*;

impl World {
    fn is_up_to_date(&self, entries: &[Entry]) -> bool {
        is_unchanged(&self.state, STACK, &Vec::from_iter(entries.iter().map(|it| &it.0)), true)
    }

    fn problem_of(&self, kind: ProblemKind) -> Option<Problem> {
        self.problems().into_iter().find(|problem| problem.kind == kind)
    }
}

#[test]
fn deployment_starts_only_the_tasks_that_have_stopped() {
    for exit in [TaskState::Complete, TaskState::Failed] {
        let stack = [app("web", "web").port(8080).replicas(2).restart(RestartCondition::None)];
        let mut world = World::running(&stack);

        let stopped = world.live_task("web").id;
        world.report(stopped, exit);
        world.run_for(20 * SECOND);
        assert!(!world.is_up_to_date(&stack));
        assert!(world.problem_of(ProblemKind::ServiceDegraded).is_some());

        assert_eq!(world.deploy(&stack), ReleasePhase::Succeeded);
        assert_eq!((world.started.len(), world.images().len()), (1, 2));
        assert!(world.is_up_to_date(&stack));
    }
}

#[test]
fn server_that_exits_without_an_error_is_down() {
    let mut world = World::new();

    let result = world.deploy(&[app("web", "exit").port(8080).restart(RestartCondition::None)]);

    assert_eq!(result, ReleasePhase::Failed);
    assert_eq!(world.problem_of(ProblemKind::ServiceDown).unwrap().severity, Severity::Critical);
}

#[test]
fn restore_makes_later_migrations_due_again() {
    let db = app("db", "db").volume("data", "/data");
    let awaited =
        vec![db.clone(), job("migrate", "migrate"), app("web", "web").needs("migrate", Condition::Completed)];

    for stack in [awaited, vec![db, app("web", "web").pre_start("migrate")]] {
        let before = Timestamp(1);
        let mut world = World::running(&stack);

        let later = data_restored(&world.state, "data", world.now.plus(SECOND)).unwrap();
        world.write(later);
        assert!(world.is_up_to_date(&stack));

        let earlier = data_restored(&world.state, "data", before).unwrap();
        world.write(earlier);
        assert!(!world.is_up_to_date(&stack) && world.problem_of(ProblemKind::MigrationsDue).is_some());

        assert_eq!(world.deploy(&stack), ReleasePhase::Succeeded);
        assert_eq!(world.started, ["migrate"]);
        assert!(world.is_up_to_date(&stack) && world.problem_of(ProblemKind::MigrationsDue).is_none());
    }
}

#[test]
fn crashes_soon_after_a_release_name_it_until_they_stop() {
    for (pause, is_reported) in [(0, true), (600, false)] {
        let mut world = World::running(&[app("web", "web:1")]);
        world.deploy(&[app("web", "web:2")]);
        world.run_for(pause * SECOND);

        for _ in 0..3 {
            assert!(world.problem_of(ProblemKind::ReleaseCrashing).is_none());
            let task = world.live_task("web").id;
            world.report(task, TaskState::Failed);
            world.run_for(40 * SECOND);
        }

        let problem = world.problem_of(ProblemKind::ReleaseCrashing);
        assert_eq!(problem.is_some(), is_reported);
        assert!(problem.is_none_or(|it| it.cause.contains("release 2") && it.remedy().contains("--to 1`")));

        world.run_for(600 * SECOND);
        assert!(world.problem_of(ProblemKind::ReleaseCrashing).is_none());
    }
}

#[test]
fn service_that_keeps_crashing_has_to_outlive_its_last_task() {
    for recovers in [false, true] {
        let stack = [app("web", "web")];
        let mut world = World::running(&stack);
        let crash = |world: &mut World| {
            let task = world.live_task("web").id;
            world.report(task, TaskState::Failed);
            world.run_for(30 * SECOND);
        };

        (0..3).for_each(|_| crash(&mut world));
        assert!(!world.is_up_to_date(&stack));

        world.submit(&stack);
        world.run_for(SECOND);
        (0..3).filter(|_| !recovers).for_each(|_| crash(&mut world));

        assert_eq!(world.settle() == ReleasePhase::Succeeded, recovers);
        assert_eq!(world.is_up_to_date(&stack), recovers);
    }
}

#[test]
fn only_a_server_crashes_by_exiting_with_code_0() {
    for (entry, is_reported) in [(app("web", "web").port(8080), true), (app("web", "web"), false)] {
        let mut world = World::running(&[entry]);

        for _ in 0..3 {
            let task = world.live_task("web").id;
            world.report(task, TaskState::Complete);
            world.run_for(40 * SECOND);
        }

        assert_eq!(world.problem_of(ProblemKind::ReleaseCrashing).is_some(), is_reported);
    }
}

#[test]
fn rollback_skips_a_crashing_release_that_was_deployed_again() {
    let mut world = World::running(&[app("web", "web:1")]);
    let crashing = [app("web", "web:2")];
    world.deploy(&crashing);

    for round in 0..6 {
        if round == 3 {
            world.submit(&crashing);
            world.run_for(SECOND);
        }
        let task = world.live_task("web").id;
        world.report(task, TaskState::Failed);
        world.run_for(30 * SECOND);
    }
    assert_ne!(world.settle(), ReleasePhase::Succeeded);

    let target = crate::release_admission::rollback_target(&world.cluster.state, STACK, None, &mut world.rng);
    assert_eq!(target.unwrap().number, 1);
}

#[test]
fn release_warns_of_a_service_that_stays_scaled_to_0() {
    let mut world = World::running(&[app("web", "web:1").replicas(0)]);
    let release = world.release(&[app("web", "web:2").with(|it| it.specifies_replicas = false)]);

    let admitted = admit_release(&world.cluster.state, None, &release, world.cluster.now, &mut world.rng);
    assert!(admitted.unwrap().warnings.iter().any(|it| it.contains("scaled to 0")));
}

//! Releases that fail, and how they are reported.

use shoal_model::{MountKind, TaskStatus};
use shoal_state::notifications::{Level, NotificationWrite, Target};
use shoal_state::store::Write;
use shoal_state::testkit::{data_mount, node_id};

use super::*;
use crate::notify::{Notifier, Observation};

fn chain(version: u32, last: Entry) -> [Entry; 3] {
    [app("a", &format!("a:{version}")), app("b", &format!("b:{version}")).after("a"), last.after("b")]
}

#[test]
fn services_follow_a_rollback_in_reverse_order() {
    let mut world = World::running(&chain(1, app("c", "c:1")));

    assert_eq!(world.deploy(&chain(2, app("c", "bad").rolls_back())), ReleasePhase::RolledBack);

    assert_eq!(world.started, ["a:2", "b:2", "bad", "c:1", "b:1", "a:1"]);
    assert_eq!(world.stack_problem().unwrap().kind, ProblemKind::ReleaseFailed);
}

#[test]
fn paused_update_leaves_the_stack_between_releases_until_one_succeeds() {
    let mut world = World::running(&chain(1, app("c", "c:1")));

    for _ in 0..2 {
        assert_eq!(world.deploy(&chain(2, app("c", "bad").pauses())), ReleasePhase::Failed);
        let problem = world.stack_problem().unwrap();
        assert!(problem.cause.contains("remains deployed to a, b, c"), "{problem:?}");
        assert!(problem.remedy().contains("`shoal stack rollback shop` to return to release 1"));
    }

    assert_eq!(world.deploy(&chain(1, app("c", "c:1"))), ReleasePhase::Succeeded);
    assert_eq!(world.stack_problem(), None);
}

#[test]
fn service_with_data_is_not_rolled_back() {
    let db =
        |image| app("db", image).task(|it| it.container.mounts.push(data_mount(MountKind::Volume, "data")));
    let mut world = World::running(&[db("db:1"), app("web", "web")]);

    world.deploy(&[db("db:2"), app("web", "bad").after("db").rolls_back()]);

    assert_eq!((world.step("db").phase, world.images()), (StepPhase::Kept, vec!["db:2", "web"]));
    assert_eq!(world.stack_problem().unwrap().kind, ProblemKind::StackBetweenReleases);
}

#[test]
fn rollback_restores_the_service_that_was_pruned_for_its_port() {
    let mut world = World::running(&[app("old", "old").port(8080), app("other", "other")]);

    assert_eq!(world.deploy(&[app("new", "bad").port(8080).rolls_back()]), ReleasePhase::RolledBack);

    assert_eq!(world.images(), ["old", "other"]);
    assert!(!world.started.contains(&"other".to_owned()));
}

#[test]
fn update_without_a_node_is_undone_and_does_not_go_live_later() {
    let mut world = World::running(&[app("web", "web:1")]);

    assert_eq!(world.deploy(&[app("web", "web:2").unplaceable()]), ReleasePhase::RolledBack);
    assert!(matches!(world.cause(), FailureCause::NoProgress(_)));

    world.label(node_id(1), "gpu", "yes");
    world.run_for(60 * SECOND);
    assert_eq!(world.images(), ["web:1"]);
}

#[test]
fn failed_first_release_that_goes_live_is_announced() {
    let mut world = World::new();
    assert_eq!(world.deploy(&[app("web", "web").unplaceable()]), ReleasePhase::Failed);

    world.label(node_id(1), "gpu", "yes");
    world.run_for(60 * SECOND);

    assert!(world.stack_problem().unwrap().cause.contains("has since gone live"));
}

#[test]
fn service_that_was_already_broken_does_not_undo_the_others() {
    let mut world = World::new();

    for image in ["web:1", "web:2"] {
        assert_eq!(world.deploy(&[app("web", image), app("gpu", "gpu").unplaceable()]), ReleasePhase::Failed);
        assert_eq!(world.images(), [image]);
    }
}

#[test]
fn download_fails_a_release_only_once_it_stalls() {
    let mut world = World::new();
    world.submit(&[app("web", "slow")]);

    for megabytes in 0..5 {
        world.run_for(300 * SECOND);
        let task = Arc::clone(world.state.tasks().next().unwrap());
        let status = TaskStatus { message: format!("{megabytes} MB"), at: world.now, ..task.status.clone() };
        world.write(Write::TaskStatus(task.id, status));
    }

    assert_eq!(world.latest().status.phase, ReleasePhase::Running);
    assert_eq!(world.settle(), ReleasePhase::Failed);
}

#[test]
fn direct_change_fails_the_release_and_is_kept() {
    let mut world = World::running(&[app("web", "web:1").rolls_back()]);
    let id = world.service("web").id;
    world.submit(&[app("web", "web:2").rolls_back()]);
    world.run_for(SECOND);

    world.change_task(id, |task| task.container.image = "hotfix".into());
    world.run_for(60 * SECOND);

    assert_eq!((world.cause(), world.images()), (&FailureCause::Changed, vec!["hotfix"]));
}

#[test]
fn scaling_neither_fails_a_release_nor_prevents_its_rollback() {
    let mut world = World::running(&[app("web", "web:1")]);
    let id = world.service("web").id;
    world.submit(&[app("web", "web:2")]);
    world.run_for(SECOND);

    world.scale(id, 2);
    world.run_for(SECOND);
    world.cancel();

    assert_eq!(world.settle(), ReleasePhase::Canceled);
    assert_eq!(world.images(), ["web:1", "web:1"]);
}

#[test]
fn port_that_was_taken_since_the_submission_fails_the_release() {
    let mut world = World::new();
    world.submit(&[app("web", "web").port(8080)]);

    let Entry(other) = app("other", "other").port(8080).label(STACK_LABEL, "other");
    world.write(Write::ServiceCreate(Box::new(Service::new(other.id, other.spec))));

    assert_eq!(world.settle(), ReleasePhase::Failed);
    assert!(matches!(world.cause(), FailureCause::Rejected(why) if why.contains("8080")));
}

fn notify_for(world: &mut World, notifier: &mut Notifier, seconds: u32) {
    for _ in 0..seconds {
        let observe = || Observation { problems: world.problems(), ..Observation::default() };
        for write in notifier.decide(&world.state, observe, world.now) {
            world.write(write.into());
        }
        world.run_for(SECOND);
    }
}

#[test]
fn failure_with_a_waiting_successor_is_critical_until_that_succeeds() {
    let mut world = World::running(&[app("web", "web:1")]);
    let target = Target { name: "ops".into(), stacks: vec![STACK.into()], ..Target::default() };
    world.write(NotificationWrite::AddTarget(target).into());

    world.submit(&[app("web", "web:2").pre_start("bad")]);
    world.tick(SECOND);
    world.submit(&[app("web", "web:3")]);
    notify_for(&mut world, &mut Notifier::default(), 90);

    let queue = &world.state.notifications().outboxes["ops"].queue;
    assert_eq!(Vec::from_iter(queue.values().map(|it| it.level)), [Level::Critical, Level::Resolved]);
}

#[test]
fn each_result_is_one_notification() {
    let mut world = World::new();
    let target =
        Target { name: "ops".into(), gets_all: true, stacks: vec![STACK.into()], ..Target::default() };
    world.write(NotificationWrite::AddTarget(target).into());
    let mut notifier = Notifier::default();

    for image in ["web", "bad"] {
        world.submit(&[app("web", image).rolls_back()]);
        notify_for(&mut world, &mut notifier, 60);
    }

    let queue = format!("{:?}", world.state.notifications().outboxes["ops"].queue);
    assert_eq!(queue.matches("release 1 of stack shop by ci on h1 succeeded").count(), 1, "{queue}");
    assert_eq!(queue.matches("release 2 of stack shop failed and was rolled back").count(), 1, "{queue}");
    assert_eq!(queue.matches("Critical").count(), 1, "{queue}");
}

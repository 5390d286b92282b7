//! Which services a failed release returns, and to what.

use shoal_model::labels::VOLUME_SINGLE_HOST;
use shoal_model::release::UndoObstacle;
use shoal_model::{Backing, StopCause, UpdateOrder, WritableKind, WritableMount};

use super::*;
use crate::releases::describe_obstacle;

fn slowly(entry: Entry) -> Entry {
    entry.with(|it| it.spec.update.get_or_insert_default().delay = 60 * SECOND)
}

#[test]
fn built_services_with_data_return_together() {
    let stack = |web: &str, worker: &str| {
        let web = slowly(app("web", web).replicas(2).rolls_back());
        [web, app("worker", worker).rolls_back()].map(|it| it.built().volume("uploads", "/up"))
    };
    let mut world = World::running(&stack("web:1", "worker:1"));

    assert_eq!(world.deploy(&stack("web:2", "bad")), ReleasePhase::RolledBack);
    world.run_for(300 * SECOND);

    assert_eq!(world.images(), ["web:1", "web:1", "worker:1"]);
    assert!(world.started.iter().filter(|it| *it == "web:2").count() <= 1, "{:?}", world.started);
    assert!(world.latest().status.replaced.is_empty());
}

#[test]
fn newer_third_party_image_stays_on_its_data_and_stops_spreading() {
    let stack = |db: &str, web: &str| {
        let db = slowly(app("db", db).replicas(3).volume("db-{{.Task.Slot}}", "/data"));
        [db, app("web", web).needs("db", Condition::Started)]
    };
    let mut world = World::running(&stack("db:1", "web:1"));

    assert_eq!(world.deploy(&stack("db:2", "bad")), ReleasePhase::Failed);
    world.run_for(300 * SECOND);

    assert_eq!(world.images(), ["db:1", "db:1", "db:2", "web:1"]);
    assert_eq!(world.latest().status.phase_name(), "partly_rolled_back");
    assert_eq!(world.step("db").obstacle, Some(UndoObstacle::NewerData));

    let text = describe_obstacle(&world.state, world.latest(), world.step("db")).unwrap();
    assert!(text.contains("`shoal stack rollback shop --to 1`"), "{text}");
}

#[test]
fn third_party_service_returns_if_only_its_settings_have_changed() {
    let db =
        |value: &str| app("db", "db").volume("db", "/data").task(|it| it.container.env = vec![value.into()]);
    let mut world = World::running(&[db("A=1"), app("web", "web").after("db")]);

    assert_eq!(world.deploy(&[db("A=2"), app("web", "bad").after("db")]), ReleasePhase::RolledBack);
    assert_eq!(world.service("db").spec.task.container.env, ["A=1"]);
}

#[test]
fn release_that_is_not_rolled_back_replaces_no_further_task() {
    let stack =
        |web: &str, worker: &str| [slowly(app("web", web).replicas(3)), app("worker", worker).pauses()];
    let mut world = World::running(&stack("web:1", "worker:1"));

    assert_eq!(world.deploy(&stack("web:2", "bad")), ReleasePhase::Failed);
    world.run_for(300 * SECOND);

    let tasks = world.state.tasks_of_service(world.service("web").id);
    let replaced = tasks
        .filter_map(|task| world.state.stop_record(task.id))
        .filter(|it| it.cause() == StopCause::Update);
    assert_eq!(replaced.count(), 1);
    assert_eq!(world.step("web").obstacle, Some(UndoObstacle::Paused));

    assert_eq!(world.deploy(&stack("web:2", "worker:2")), ReleasePhase::Succeeded);
    assert_eq!(world.images(), ["web:2", "web:2", "web:2", "worker:2"]);
}

#[test]
fn plan_from_before_a_failure_is_rejected() {
    let mut world = World::running(&[app("web", "web:1").replicas(2)]);
    world.submit(&[app("web", "web:2").replicas(2)]);
    (0..2).for_each(|_| _ = world.advance_releases());

    let plan = world.cluster.observer.decide(&world.cluster.state, world.cluster.now, &mut world.rng);
    assert!(!plan.steps.is_empty());
    world.cancel();

    for step in plan.steps {
        let command = shoal_state::store::Command {
            term: None,
            at: world.now,
            expects: step.expects,
            writes: step.writes,
        };
        assert!(world.state.clone().apply(world.state.applied() + 1, 0, command).is_err());
    }
}

#[test]
fn earlier_version_that_does_not_run_is_not_reported_as_rolled_back() {
    let mut world = World::running(&[app("web", "web")]);

    world.submit(&[app("web", "bad")]);
    world.broken_image = Some("web");

    assert_eq!(world.settle(), ReleasePhase::Failed);
    assert!(matches!(world.step("web").obstacle, Some(UndoObstacle::NotRunning(_))));
}

#[test]
fn anonymous_volume_of_the_failed_image_is_unpinned() {
    let db = |image| app("db", image).label(VOLUME_SINGLE_HOST.key, "true").rolls_back();
    let mut world = World::running(&[db("db")]);

    for expected in ["shop_db.1.new", "shop_db.1.new-2"] {
        world.submit(&[db("manual")]);
        world.run_for(5 * SECOND);

        let (task, source) = (world.live_task("db"), "a".repeat(64));
        let mount = WritableMount {
            kind: WritableKind::Anonymous,
            source,
            target: "/new".into(),
            backing: Backing::Local,
        };
        let container = Some(ContainerStatus { mounts: vec![mount], ..ContainerStatus::default() });
        world.write(Write::TaskStatus(task.id, TaskStatus { container, ..task.status.clone() }));
        assert!(world.state.volume_pin(expected, "shop_db").is_some());

        world.report(task.id, TaskState::Failed);
        assert_eq!(world.settle(), ReleasePhase::RolledBack);

        assert!(world.live_task("db").implicit_volumes.is_empty());
        assert_eq!(Vec::from_iter(&world.latest().status.unpinned_volumes), [expected]);
        assert!(world.state.task(task.id).unwrap().implicit_volumes.contains_key(expected));
    }
}

#[test]
fn cluster_with_managers_of_version_0_4_returns_to_the_previous_spec() {
    let mut world = World::mixed();
    world.deploy(&[app("web", "web:1"), app("worker", "worker:1").after("web")]);

    let result = world.deploy(&[app("web", "web:2"), app("worker", "bad").after("web").rolls_back()]);

    assert_eq!((result, world.images()), (ReleasePhase::RolledBack, vec!["web:1", "worker:1"]));
}

#[test]
fn crashing_task_of_a_paused_release_never_replaces_the_healthy_one() {
    let web = |image| {
        app("web", image).with(|it| it.spec.update.get_or_insert_default().order = UpdateOrder::StartFirst)
    };
    let mut world = World::running(&[web("web:1")]);

    world.broken_image = Some("web:2");
    assert_eq!(world.deploy(&[web("web:2")]), ReleasePhase::Failed);
    world.broken_image = None;
    world.run_for(300 * SECOND);

    assert_eq!(world.images(), ["web:1"]);
}

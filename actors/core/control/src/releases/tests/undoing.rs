//! The state of a stack after a release is undone.

use shoal_model::labels::SCALE;

use shoal_model::release::Origin;

use super::*;
use crate::release_admission::rollback;

#[test]
fn undoing_a_replica_count_does_not_restore_an_older_image() {
    let web = |image, replicas| {
        app("web", image).label(SCALE.key, "1-5").mode(ServiceMode::Replicated { replicas })
    };
    let worker = |image| app("worker", image).after("web").rolls_back();
    let mut world = World::running(&[web("web:1", 1), worker("worker")]);
    world.deploy(&[web("web:2", 1), worker("worker")]);

    assert_eq!(world.deploy(&[web("web:2", 2), worker("bad")]), ReleasePhase::RolledBack);

    assert_eq!(world.images(), ["web:2", "web:2", "worker"]);
}

#[test]
fn ports_and_labels_return_although_the_service_was_scaled() {
    let mut world = World::running(&[app("web", "web:1").port(8080).label("version", "1")]);
    let before = world.service("web").clone();
    world.submit(&[app("web", "web:2").port(9090).label("version", "2")]);
    world.run_for(SECOND);

    world.scale(before.id, 2);
    world.cancel();

    assert_eq!(world.settle(), ReleasePhase::Canceled);
    let after = &world.service("web").spec;
    assert_eq!((&after.labels, &after.endpoint), (&before.spec.labels, &before.spec.endpoint));
    assert_eq!(world.images(), ["web:1", "web:1"]);
}

#[test]
fn undoing_a_fix_does_not_restore_the_version_that_failed() {
    let stack = |web, worker| [app("web", web).pauses(), app("worker", worker).after("web").rolls_back()];
    let mut world = World::running(&stack("web:1", "worker:1"));
    assert_eq!(world.deploy(&stack("bad", "worker:1")), ReleasePhase::Failed);

    assert_eq!(world.deploy(&stack("web:3", "bad")), ReleasePhase::RolledBack);

    assert_eq!(world.images(), ["web:1", "worker:1"]);
}

#[test]
fn waiting_rollback_keeps_a_database_that_was_added_meanwhile() {
    let db = app("db", "db").task(|it| it.container.mounts.push(data_mount(MountKind::Volume, "data")));
    let mut world = World::running(&[app("web", "web")]);
    world.submit(&[app("web", "web"), app("cache", "cache"), db.after("cache")]);
    world.tick(SECOND);

    let release = Release { origin: Origin::Rollback { to: 1 }, ..world.release(&[app("web", "web")]) };
    world.write(ReleaseWrite::Submit(release).into());

    assert_eq!(world.settle(), ReleasePhase::Succeeded);
    assert_eq!(world.images(), ["db", "web"]);
}

#[test]
fn undoing_the_removal_of_a_job_does_not_run_it() {
    let mut world = World::running(&[app("web", "web"), job("seed", "seed")]);
    world.submit(&[app("web", "web")]);
    while world.state.service_named("shop_seed").is_some() {
        world.tick(SECOND);
    }

    world.cancel();
    world.run_for(60 * SECOND);

    assert_eq!(world.latest().status.phase, ReleasePhase::Canceled);
    assert!(world.started.is_empty(), "{:?}", world.started);
}

#[test]
fn repeated_rollback_keeps_its_target() {
    let mut world = World::running(&[app("web", "first")]);
    world.deploy(&[app("web", "second")]);

    for _ in 0..2 {
        let planned =
            rollback(&world.state, STACK, None, None, Author::Cluster, &mut world.rng.clone()).unwrap();
        assert_eq!(planned.release.origin, Origin::Rollback { to: 1 });

        let id = ReleaseId::random(&mut world.rng);
        world.write(ReleaseWrite::Submit(Release { id, ..planned.release }).into());
        world.write(ReleaseWrite::Cancel { id, by: Author::Cluster }.into());
    }
}

/// Returns a stack in which the failure of `worker` has paused the update of `web`.
fn paused_by_other_service(web: impl Fn(&str) -> Entry) -> World {
    let mut world = World::running(&[web("web:1"), app("worker", "worker:1").pauses()]);

    assert_eq!(world.deploy(&[web("web:2"), app("worker", "bad").pauses()]), ReleasePhase::Failed);
    assert_eq!(world.images(), ["web:1", "web:1", "web:2"]);
    world
}

fn slow_web(image: &str) -> Entry {
    let config = UpdateConfig { delay: 600 * SECOND, ..UpdateConfig::default() };
    app("web", image).replicas(3).with(|it| it.spec.update = Some(config))
}

#[test]
fn resumed_update_stops_with_its_release() {
    let mut world = paused_by_other_service(slow_web);

    assert_eq!(world.deploy(&[slow_web("web:2"), app("worker", "bad:2").pauses()]), ReleasePhase::Failed);
    let images = world.images().join(" ");
    world.run_for(3600 * SECOND);

    assert!(images.contains("web:1") && world.images().join(" ") == images, "{images}");
}

#[test]
fn undoing_a_resumed_update_never_completes_it() {
    for has_data in [false, true] {
        let web =
            |image: &str| if has_data { slow_web(image).volume("data", "/data") } else { slow_web(image) };
        let mut world = paused_by_other_service(web);

        let result = world.deploy(&[web("web:2"), app("worker", "bad:2").rolls_back()]);
        world.run_for(3600 * SECOND);

        assert_eq!(result == ReleasePhase::RolledBack, !has_data);
        assert!(world.images().contains(&"web:1") && world.images().contains(&"web:2") == has_data);
    }
}

#[test]
fn database_is_not_downgraded_because_a_client_with_its_image_fails() {
    for client in [job, app] {
        let db = |image| app("db", image).volume("data", "/data");
        let mut world = World::running(&[db("db:1")]);
        world.submit(&[db("db:2"), client("init", "db:2").after("db").rolls_back()]);
        while !world.images().contains(&"db:2") {
            world.tick(SECOND);
        }

        world.broken_image = Some("db:2");

        assert_eq!(world.settle(), ReleasePhase::Failed);
        assert_eq!(world.images(), ["db:2"]);
    }
}

#[test]
fn rollback_whose_tasks_fail_is_no_success_in_a_mixed_cluster() {
    let mut world = World::mixed();
    world.deploy(&[app("web", "web:1").rolls_back()]);
    world.broken_image = Some("web:1");

    assert_eq!(world.deploy(&[app("web", "bad").rolls_back()]), ReleasePhase::Failed);
    assert_eq!(world.step("web").phase, StepPhase::Kept);
}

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

//! What a stack returns to when a release is undone.

use shoal_model::labels::SCALE;

use super::*;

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
    let stack = |web, worker| [app("web", web), app("worker", worker).after("web").rolls_back()];
    let mut world = World::running(&stack("web:1", "worker:1"));
    assert_eq!(world.deploy(&stack("bad", "worker:1")), ReleasePhase::Failed);

    assert_eq!(world.deploy(&stack("web:3", "bad")), ReleasePhase::RolledBack);

    assert_eq!(world.images(), ["web:1", "worker:1"]);
}

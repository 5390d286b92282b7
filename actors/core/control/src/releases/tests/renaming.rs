//! Releases in which a new service takes over the volume of a removed one.

use super::*;
use crate::release_admission::rollback;

fn database(key: &str, image: &str) -> Entry {
    app(key, image).task(|it| it.container.mounts.push(data_mount(MountKind::Volume, "data")))
}

/// Replaces the service `before` with `after`, and checks that the two never exist together.
fn rename(after: Entry) -> World {
    let mut world = World::new();
    world.submit(&[database("before", "db:1")]);
    world.run_for(30 * SECOND);

    let release = Release { project: Some(Arc::default()), ..world.release(&[after]) };
    world.write(ReleaseWrite::Submit(release).into());

    for _ in 0..1_000 {
        world.tick(SECOND);
        assert!(world.state.services().count() <= 1, "{:#?}", world.latest().status);
    }
    world
}

#[test]
fn renamed_service_is_created_after_the_removal_of_the_old_one() {
    let world = rename(database("after", "db:2"));

    assert_eq!(world.latest().status.phase, ReleasePhase::Succeeded);
    assert_eq!(world.images(), ["db:2"]);
}

#[test]
fn old_service_returns_after_the_removal_of_a_failed_one() {
    let world = rename(database("after", "bad").rolls_back());

    assert_eq!(world.latest().status.phase, ReleasePhase::RolledBack);
    assert_eq!(world.images(), ["db:1"]);
}

#[test]
fn old_service_returns_after_the_removal_of_one_that_never_starts() {
    let world = rename(database("after", "slow"));

    assert_eq!(world.latest().status.phase, ReleasePhase::RolledBack);
    assert_eq!(world.images(), ["db:1"]);
}

#[test]
fn rollback_hands_the_volume_back_to_the_earlier_name() {
    let mut world = rename(database("after", "db:2"));

    let release =
        rollback(&world.cluster.state, STACK, None, None, Author::Cluster, &mut world.rng).unwrap().release;
    assert_eq!(world.rejection(&release), None);
    world.write(ReleaseWrite::Submit(release).into());

    assert_eq!(world.settle(), ReleasePhase::Succeeded);
    assert_eq!(world.images(), ["db:1"]);
}

//! The checks that refuse a release before it changes anything.

use shoal_model::labels::{PROGRESS_DEADLINE, VOLUME_DISPOSABLE};
use shoal_model::{VolumeCopy, VolumeScope};
use shoal_state::testkit::node_id;

use super::*;
use crate::release_admission::rollback;

fn web() -> Entry {
    app("web", "web")
}

#[test]
fn service_starts_on_other_data_only_after_a_confirmation() {
    let read_only = |entry: Entry| entry.task(|task| task.container.mounts[0].read_only = true);
    let part = |entry: Entry| entry.task(|task| task.container.mounts[0].subpath = "sub".into());

    for (next, is_refused) in [
        (web().volume("new", "/data"), true),
        (web(), true),
        (part(web().volume("old", "/data")), true),
        (web().volume("old", "/data").volume("new", "/data/uploads"), true),
        (web().volume("new", "/data").volume("old", "/backup"), true),
        (web().volume("old", "/srv"), true),
        (web().volume("old", "/data").volume("new", "/cache"), false),
        (read_only(web().volume("old", "/data")), false),
        (web().label(VOLUME_DISPOSABLE.key, "/data"), false),
    ] {
        let mut world = World::running(&[web().volume("old", "/data")]);
        let mut release = world.release(&[next]);

        let rejection = world.rejection(&release);
        assert_eq!(rejection.is_some(), is_refused, "{:?}", release.services[0].spec.task.container.mounts);
        assert!(rejection.is_none_or(|it| it.ends_with("--leave-data old")));

        release.accepted.left_data.insert("old".into());
        assert_eq!(world.rejection(&release), None);
    }
}

#[test]
fn rollback_past_a_renamed_volume_is_refused() {
    let mut world = World::running(&[web().volume("old", "/data")]);
    let mut release = world.release(&[web().volume("new", "/data")]);
    release.accepted.left_data.insert("old".into());
    world.write(ReleaseWrite::Submit(release).into());
    assert_eq!(world.settle(), ReleasePhase::Succeeded);

    let back = rollback(&world.state, STACK, None, None, Author::Cluster, &mut world.rng.clone()).unwrap();

    assert!(world.rejection(&back.release).unwrap().contains("stays in the volume new"));
}

#[test]
fn leader_repeats_the_check_for_a_release_that_has_waited() {
    let mut world = World::running(&[web().volume("old", "/data")]);

    assert_eq!(world.deploy(&[web().volume("new", "/data")]), ReleasePhase::Failed);
    assert!(world.started.is_empty());
}

#[test]
fn release_that_cannot_be_placed_is_refused_with_the_remedy() {
    let mut world = World::new();
    for (node, volume) in [(1, "a"), (2, "b")] {
        let added =
            vec![(volume.into(), VolumeCopy { scope: VolumeScope::Local, stamp: None, created_by: None })];
        world.write(Write::NodeVolumes { node: node_id(node), added, removed: Vec::new() });
    }
    let media = app("media", "media").volume("b", "/data");
    world.deploy(&[web().volume("a", "/data"), media.clone()]);

    let joined = world.release(&[web().volume("a", "/data").volume("b", "/media"), media]);

    let name = world.state.node(node_id(1)).unwrap().name().to_owned();
    assert!(world.rejection(&joined).unwrap().contains(&format!("`shoal volume move b {name}`")));
}

#[test]
fn forecast_ignores_unchanged_services_and_those_that_wait_on_purpose() {
    let stuck = app("gpu", "gpu").unplaceable();
    let mut world = World::new();

    let first = world.release(std::slice::from_ref(&stuck));
    assert!(world.rejection(&first).is_some());
    let patient = world.release(&[stuck.clone().label(PROGRESS_DEADLINE.key, "1h")]);
    assert_eq!(world.rejection(&patient), None);

    world.deploy(&[stuck.clone(), web()]);
    let repair = world.release(&[stuck, app("web", "web:2")]);
    assert_eq!(world.rejection(&repair), None);
}

#[test]
fn renamed_service_needs_a_confirmation_unless_it_keeps_its_volume() {
    for (next, is_refused) in [
        (app("pg", "db:2"), true),
        (app("pg", "other").volume("new", "/data"), true),
        (app("pg", "db:2").volume("old", "/data"), false),
        (app("cache", "other"), false),
    ] {
        let mut world = World::running(&[app("db", "db:1").volume("old", "/data")]);
        let release = world.release(&[next]);

        assert_eq!(world.rejection(&release).is_some(), is_refused, "{}", release.services[0].key);
    }
}

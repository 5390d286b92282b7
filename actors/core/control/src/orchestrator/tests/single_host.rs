//! Tests the placement of services that share data as on a single host.

use shoal_model::labels::{MIN_VERSION, VOLUME_SINGLE_HOST};
use shoal_model::{MountKind, VolumeScope};

use super::with_scheduler::*;
use super::*;

fn cluster() -> World {
    let mut world = World::scheduled(3);
    world.write(Write::Cluster(shoal_state::testkit::cluster_record(&[(MIN_VERSION.key, "0.4")])));
    world
}

/// Runs services with these replicas and mounts, and returns the nodes that have their tasks.
fn run(world: &mut World, services: &[(u64, &[&str])]) -> BTreeSet<u128> {
    let ids = || (1..).map(ServiceId::from_u128).zip(services);
    for (id, (replicas, sources)) in ids() {
        let mut task = spec("a");
        for source in *sources {
            let kind = if source.starts_with('/') { MountKind::Bind } else { MountKind::Volume };
            task.container.mounts.extend(with_mount(kind, source).container.mounts);
        }
        world.create(id, ServiceMode::Replicated { replicas: *replicas }, task);
        world.change(id, |spec| drop(spec.labels.insert(VOLUME_SINGLE_HOST.key.into(), "true".into())));
    }
    world.wait(seconds(10));

    for (id, (replicas, _)) in ids() {
        assert_eq!(world.placement(id).len() as u64, *replicas);
    }
    ids().flat_map(|(id, _)| world.placement(id)).collect()
}

#[test]
fn tasks_that_share_data_run_on_one_node() {
    let cases: [&[(u64, &[&str])]; 6] = [
        &[(1, &["/etc/letsencrypt"]), (1, &["/etc/letsencrypt/live"])],
        &[(3, &["media"])],
        &[(3, &["/srv/media"])],
        &[(2, &["media"]), (2, &["media"])],
        &[(1, &["/srv/media"]), (1, &["/srv/media/films"])],
        &[(1, &["db"]), (1, &["media"]), (0, &["db", "media"])],
    ];
    for services in cases {
        assert_eq!(run(&mut cluster(), services).len(), 1, "{services:?}");
    }
}

#[test]
fn tasks_with_separate_data_are_spread() {
    let cases: [&[(u64, &[&str])]; 3] = [
        &[(1, &["db"]), (1, &["media"])],
        &[(1, &["/srv/db"]), (1, &["/srv/db2"])],
        &[(2, &["/var/run/docker.sock", "/etc/localtime", "/var/lib/docker"])],
    ];
    for services in cases {
        assert_eq!(run(&mut cluster(), services).len(), 2, "{services:?}");
    }
}

#[test]
fn imports_and_new_volumes_follow_the_existing_data() {
    let mut world = cluster();
    world.report_volume(n(3), "media", VolumeScope::Local);

    let choose = |beside: &[&str], constraints| {
        crate::scheduler::Scheduler::new(&world.state).node_for_data(
            &world.state,
            beside,
            constraints,
            world.now,
        )
    };

    assert_eq!(choose(&["db", "media"], Vec::new()), Some(n(3)));
    assert_eq!(choose(&["db", "media"], vec!["node.labels.disk==ssd".parse().unwrap()]), None);
    assert_eq!(run(&mut world, &[(1, &["db"]), (0, &["db", "media"])]), BTreeSet::from([3]));
}

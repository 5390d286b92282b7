//! Tests that each mount which a node reports is a pinned volume, or is named as unprotected.

use proptest::prelude::*;
use shoal_model::labels::{MIN_VERSION, STACK_LABEL, VOLUME_BACKUP, VOLUME_DISPOSABLE, VOLUME_SINGLE_HOST};
use shoal_model::one_off::{Overrides, Purpose, derive};
use shoal_model::release::{Release, ReleasePhase, ReleaseService};
use shoal_model::{
    Author, Backing, ContainerStatus, MountKind, ProjectFiles, ReleaseId, UpdateOrder, UploadRef,
    WritableKind, WritableMount,
};
use shoal_state::protection::{
    Group, ServiceCheck, TakeoverError, check_replaceable, unprotected_mounts, warnings,
};
use shoal_state::releases::{Progress, ReleaseWrite};
use shoal_state::storage::{PinError, PinRequest, Uncovered, is_implicit_name, pin};

use super::with_scheduler::*;
use super::*;
use crate::volume_moves::{MoveRequest, plan_moves};
use crate::volume_protection::{plan_check, takeover_warnings};

const KEPT_PATH: &str = "/var/lib/db";

/// Runs a service on node 3, which the scheduler would choose last.
fn running(replicas: u64, task: TaskSpec) -> World {
    let mut world = World::scheduled(3);
    world.write(Write::Cluster(shoal_state::testkit::cluster_record(&[(MIN_VERSION.key, "0.4")])));

    (1..=2).for_each(|node| world.availability(n(node), Availability::Pause));
    world.replicated(replicas, task);
    world.settle();
    (1..=2).for_each(|node| world.availability(n(node), Availability::Active));
    world
}

fn with_bind() -> TaskSpec {
    with_mount(MountKind::Bind, "/srv/db/")
}

fn bind(backing: Backing) -> WritableMount {
    WritableMount { kind: WritableKind::Bind, source: "/srv/db".into(), target: "/data".into(), backing }
}

fn anonymous(target: &str) -> WritableMount {
    WritableMount {
        kind: WritableKind::Anonymous,
        source: "a".repeat(64),
        target: target.into(),
        backing: Backing::Local,
    }
}

/// Reports the mounts of all live tasks, and then the volumes that they have become.
fn report(world: &mut World, mounts: &[WritableMount]) {
    for id in world.live_ids() {
        let container = Some(ContainerStatus { mounts: mounts.to_vec(), ..ContainerStatus::default() });
        let status = TaskStatus { container, ..world.state.task(id).unwrap().status.clone() };
        world.write(Write::TaskStatus(id, status));

        let task = Arc::clone(world.state.task(id).unwrap());
        world.create_volumes(task.node_id.unwrap(), &task);
    }
}

fn implicit(world: &World) -> Vec<String> {
    world.live().iter().flat_map(|task| task.implicit_volumes.keys().cloned()).collect()
}

fn reasons(world: &World) -> Vec<Uncovered> {
    unprotected_mounts(&world.state, world.state.service(S).unwrap())
        .into_iter()
        .map(|it| it.reason)
        .collect()
}

fn lose_node(world: &mut World) {
    world.node_state(n(3), NodeState::Down);
    world.wait(seconds(600));
}

fn with_copy(is_disposable: bool) -> TaskSpec {
    let mut task = with_mount(MountKind::Volume, "app_files-src");
    let files =
        ProjectFiles { upload: UploadRef::PENDING, path: "src".into(), is_file: false, is_disposable };
    task.container.mounts[0].files = Some(files);
    task
}

#[test]
fn written_copy_of_version_0_4_keeps_its_task() {
    let mut world = running(1, with_copy(false));
    assert_eq!(reasons(&world), [Uncovered::ProjectFiles]);

    // The copy can be traced to its stack.
    world.report_volume(n(3), "app_files-src", shoal_model::VolumeScope::Local);
    assert!(shoal_state::storage::creators(&world.state, n(3)).contains_key("app_files-src"));

    lose_node(&mut world);
    assert!(world.live().iter().all(|task| task.node_id.is_none_or(|node| node == n(3))));
}

#[test]
fn conversion_follows_the_copy_with_data() {
    use shoal_state::storage::{VolumeConflict, requirement};

    let mut world = running(1, with_copy(false));
    let nodes = |world: &World| {
        let mut service = Service::clone(world.state.service(S).unwrap());
        let mount = &mut Arc::make_mut(&mut service.spec.task).container.mounts[0];
        mount.files = None;
        mount.checkout =
            Some(shoal_model::Checkout { upload: UploadRef::PENDING, path: "src".into(), is_file: false });

        let task = Task::sample(S, &service.spec, Slot::Replica(1));
        requirement(&world.state, &service, &task).map(|it| it.nodes.unwrap())
    };
    assert_eq!(nodes(&world), Ok([n(3)].into()));

    world.report_volume(n(1), "app_files-src", shoal_model::VolumeScope::Local);
    assert_eq!(nodes(&world), Ok([n(1)].into()));

    world.report_volume(n(3), "app_files-src", shoal_model::VolumeScope::Local);
    assert!(matches!(nodes(&world), Err(VolumeConflict::Ambiguous { .. })));
}

#[test]
fn disposable_copy_never_pins_a_task() {
    let mut world = running(1, with_copy(true));
    report(&mut world, &[WritableMount { kind: WritableKind::Named, ..bind(Backing::Local) }]);
    assert_eq!(reasons(&world), []);

    lose_node(&mut world);
    assert!(world.live().iter().any(|task| task.node_id.is_some_and(|node| node != n(3))));
}

#[test]
fn only_a_local_directory_of_a_single_replica_prevents_a_failover() {
    for (replicas, backing, stays) in [
        (1, Backing::Local, true),
        (2, Backing::Local, false),
        (1, Backing::Shared, false),
        (1, Backing::File, false),
        (1, Backing::Volatile, false),
    ] {
        let mut world = running(replicas, with_bind());
        report(&mut world, &[bind(backing)]);
        lose_node(&mut world);
        assert_eq!(world.placement(S).contains(&3), stays, "{replicas} {backing:?}");
    }
}

#[test]
fn directory_stops_pinning_once_it_is_disposable_or_shared() {
    let changes: [fn(&mut World); 2] = [
        |world| world.set_label(VOLUME_DISPOSABLE.key, "/srv/db"),
        |world| report(world, &[bind(Backing::Shared)]),
    ];
    for change in changes {
        let mut world = running(1, with_bind());
        report(&mut world, &[bind(Backing::Local)]);
        change(&mut world);
        lose_node(&mut world);
        assert_eq!(world.placement(S), [1]);
    }
}

#[test]
fn directory_of_another_node_is_used_only_with_force() {
    let mut world = running(1, with_bind());
    report(&mut world, &[bind(Backing::Local)]);
    let volume = implicit(&world).remove(0);

    let node = Arc::clone(world.state.node(n(2)).unwrap());
    let request =
        |force| PinRequest { volume: &volume, node: &node, service: None, allow_empty: false, force };
    assert!(matches!(pin(&world.state, request(false), world.now), Err(PinError::UnknownDirectory { .. })));

    let step = pin(&world.state, request(true), world.now).unwrap();
    world.commit_steps([step]);
    world.settle();
    assert_eq!((world.placement(S), implicit(&world)), (vec![2], vec![volume]));
}

#[test]
fn directory_is_not_replaced_while_an_unpinned_task_writes_into_it() {
    let mut world = running(1, with_bind());
    report(&mut world, &[bind(Backing::Local)]);
    let volume = implicit(&world).remove(0);
    world.create(OTHER, ServiceMode::Global, spec("a"));
    world.settle();
    let other = world.state.tasks_of_node(n(3)).find(|task| task.service_id == OTHER).cloned().unwrap();

    for (source, is_in_use) in [("/srv/db2", false), ("/srv/db/logs", true)] {
        let mounts = vec![WritableMount { source: source.into(), ..bind(Backing::Local) }];
        let container = Some(ContainerStatus { mounts, ..ContainerStatus::default() });
        world.write(Write::TaskStatus(other.id, TaskStatus { container, ..other.status.clone() }));

        let result = check_replaceable(&world.state, &volume, world.state.node(n(3)).unwrap());
        assert_eq!(matches!(result, Err(TakeoverError::InUse { .. })), is_in_use, "{source}");
    }
}

/// Runs a service with `/srv/db`, and with `source` as its node reports it, in a cluster with this
/// minimum version.
fn running_with_second_directory(version: &str, source: &str, reported: &str) -> World {
    let mut task = with_mount(MountKind::Bind, source);
    task.container.mounts[0].target = "/wal".into();
    task.container.mounts.extend(with_bind().container.mounts);
    let mut world = running(1, task);
    world.write(Write::Cluster(shoal_state::testkit::cluster_record(&[(MIN_VERSION.key, version)])));

    let inner = WritableMount { source: reported.into(), target: "/wal".into(), ..bind(Backing::Local) };
    report(&mut world, &[inner, bind(Backing::Local)]);
    world
}

/// Returns the number of volumes, and the warnings.
fn with_second_directory(version: &str, source: &str, reported: &str) -> (usize, Vec<Uncovered>) {
    let world = running_with_second_directory(version, source, reported);
    (implicit(&world).len(), reasons(&world))
}

#[test]
fn move_of_a_directory_whose_link_is_mounted_is_rejected_by_the_path_in_the_spec() {
    for (reported, is_linked) in [("/disk/wal", true), ("/srv/db/wal", false)] {
        let mut world = running_with_second_directory("0.5", "/srv/db/wal", reported);
        let volume = implicit(&world).remove(0);

        let request = MoveRequest { name: Some(&volume), source: None, target: Some(n(1)) };
        let error = plan_moves(&world.cluster.state, request, world.cluster.now, &mut world.rng).err();
        assert_eq!(error.is_some_and(|it| it.to_string().contains("mount of /srv/db/wal in")), is_linked);
    }
}

#[test]
fn only_the_spec_decides_whether_a_directory_is_part_of_another_ones_volume() {
    for (source, reported, volumes, warnings) in [
        ("/srv/db/wal", "/srv/db/wal", 1, Vec::new()),
        ("/srv/db/wal", "/etc/cron.d", 1, vec![Uncovered::Linked]),
        ("/srv/db/wal", "/a", 1, vec![Uncovered::Linked]),
        ("/srv/db-wal", "/srv/db/wal", 2, Vec::new()),
        ("/srv/db/../wal", "/srv/wal", 2, Vec::new()),
    ] {
        assert_eq!(
            with_second_directory("0.5", source, reported),
            (volumes, warnings),
            "{source} {reported}"
        );
    }
}

#[test]
fn report_decides_about_nested_directories_while_managers_of_0_4_can_apply_it() {
    for (reported, volumes) in [("/srv/db/wal", 1), ("/srv/db-wal", 2)] {
        assert_eq!(with_second_directory("0.4", "/srv/db/wal", reported), (volumes, Vec::new()));
    }
}

#[test]
fn label_adds_the_anonymous_volume_of_a_running_task_to_its_group() {
    let mut world = running(1, with_volume("data"));
    report(&mut world, &[anonymous(KEPT_PATH)]);
    assert_eq!(reasons(&world), [Uncovered::NotKept]);

    let tasks = world.live_ids();
    world.set_label(VOLUME_BACKUP.key, "daily");
    world.settle();
    assert_eq!((world.live_ids(), reasons(&world)), (tasks, Vec::new()));

    let kept = format!("{}.var-lib-db", world.live_in(1).slot_name());
    assert_eq!(Group::of(&world.state, "data").unwrap().volumes, ["data".into(), kept].into());
}

#[test]
fn anonymous_volume_is_kept_through_an_update_and_a_redeployment() {
    let mut world = running(1, spec("a"));
    world.set_label(VOLUME_BACKUP.key, "daily");
    report(&mut world, &[anonymous(KEPT_PATH)]);
    let expected = (vec![3], implicit(&world));

    world.force_update();
    world.settle();
    assert_eq!((world.placement(S), implicit(&world)), expected);

    world.write(Write::ServiceRemove(S));
    world.settle();
    world.replicated(1, spec("a"));
    world.settle();
    assert_eq!((world.placement(S), implicit(&world)), expected);
}

#[test]
fn single_host_service_keeps_its_anonymous_volume_and_stops_first() {
    let mut world = running(1, spec("a"));
    world.set_label(VOLUME_SINGLE_HOST.key, "true");
    world.set_order(UpdateOrder::StartFirst, 1);
    report(&mut world, &[anonymous(KEPT_PATH)]);
    let kept = implicit(&world);
    assert_eq!(kept.len(), 1);

    let old = world.live_ids();
    world.force_update();
    world.orchestrate();
    assert!(world.live_ids().is_disjoint(&old));

    world.settle();
    assert_eq!((world.placement(S), implicit(&world)), (vec![3], kept));
}

/// Returns the implicit volumes of a new service, whose step with `image` had two anonymous ones.
fn kept_from_step(image: &str, is_single_host: bool) -> Vec<String> {
    let mut world = World::scheduled(3);
    world.write(Write::Cluster(shoal_state::testkit::cluster_record(&[(MIN_VERSION.key, "0.4")])));

    let mut web = shoal_state::testkit::service(1, "shop_web").spec;
    web.mode = ServiceMode::Replicated { replicas: 1 };
    web.task = Arc::new(with_mount(MountKind::Volume, ""));
    web.labels.insert(STACK_LABEL.into(), "shop".into());
    web.labels.insert(VOLUME_SINGLE_HOST.key.into(), is_single_host.to_string());

    let (id, parent) = (ReleaseId::from_u128(1), ServiceId::from_u128(800));
    let services = vec![ReleaseService::new("web", parent, web.clone())];
    world.write(ReleaseWrite::Submit(Release::new(id, "shop", Author::Cluster, services)).into());
    let progress = Progress::of(world.state.releases().get(id).unwrap());
    world.write(ReleaseWrite::Progress(Progress { phase: Some(ReleasePhase::Running), ..progress }).into());

    let overrides = Overrides { image: image.into(), ..Overrides::default() };
    world.write(Write::ServiceCreate(Box::new(derive(S, &web, Purpose::PreStart, &overrides))));
    world.wait(seconds(2));
    report(&mut world, &[anonymous("/data"), anonymous(KEPT_PATH)]);
    let step = world.live_in(1);
    world.report(step.id, TaskState::Complete);

    world.write(Write::ServiceCreate(Box::new(Service::new(parent, web))));
    world.wait(seconds(2));
    world.state.tasks_of_service(parent).flat_map(|task| task.implicit_volumes.keys().cloned()).collect()
}

#[test]
fn new_service_keeps_its_own_anonymous_volumes_from_its_step() {
    assert_eq!(kept_from_step("", true), ["shop_web.1.data", "shop_web.1.var-lib-db"]);
    assert_eq!(kept_from_step("tools", true), ["shop_web.1.data"]);
    assert!(kept_from_step("", false).is_empty());
}

#[test]
fn directory_pins_all_replicas_of_a_single_host_service() {
    let mut world = running(2, with_bind());
    world.set_label(VOLUME_SINGLE_HOST.key, "true");
    report(&mut world, &[bind(Backing::Local)]);

    lose_node(&mut world);
    assert_eq!(world.placement(S), [3, 3]);
}

#[test]
fn names_of_implicit_volumes_are_recognized() {
    let mut world = running(1, with_bind());
    world.set_label(VOLUME_BACKUP.key, "daily");
    report(&mut world, &[bind(Backing::Local), anonymous(KEPT_PATH), anonymous("/app/v1.2")]);
    assert_eq!(implicit(&world).iter().filter(|name| is_implicit_name(name)).count(), 3);

    for name in ["shop_data", "data.1", "bind-data", "www.example.com"] {
        assert!(!is_implicit_name(name), "{name}");
    }
}

#[test]
fn report_chooses_no_host_path_and_adds_a_limited_number_of_volumes() {
    let mut world = running(1, with_bind());
    world.set_label(VOLUME_BACKUP.key, "daily");

    let forged = WritableMount { source: "/root".into(), ..bind(Backing::Local) };
    let foreign = WritableMount { source: "other_data".into(), ..anonymous(KEPT_PATH) };
    report(&mut world, &[WritableMount { target: "/other".into(), ..forged.clone() }, forged, foreign]);
    let directories: Vec<_> = world.state.volumes().map(|(_, volume)| volume.directory()).collect();
    assert_eq!(directories, [Some("/srv/db")]);

    for number in 0..20 {
        report(&mut world, &[anonymous(&format!("/{number}"))]);
    }
    assert_eq!((world.state.volumes().len(), reasons(&world)), (17, vec![Uncovered::Limit]));
}

#[test]
fn cluster_that_is_not_finalized_names_a_bind_mount_as_unprotected() {
    let mut world = World::scheduled(1);
    world.replicated(1, with_bind());
    world.set_label(VOLUME_BACKUP.key, "daily");
    world.settle();

    assert_eq!(reasons(&world), [Uncovered::Unknown]);
    let warnings = warnings(&world.state, &world.state.service(S).unwrap().spec);
    assert!(warnings.iter().any(|it| it.contains("the bind mount of /srv/db")), "{warnings:?}");
    assert!(warnings.iter().any(|it| it.contains("lack anonymous volumes")), "{warnings:?}");
}

#[test]
fn drill_lets_its_node_check_the_paths_that_only_a_worker_has_reported() {
    let mut world = running(1, with_bind());
    world.set_label(VOLUME_BACKUP.key, "daily");
    report(&mut world, &[bind(Backing::Local), anonymous("/bin")]);

    let state = &world.state;
    let group = Group::of(state, &implicit(&world)[0]).unwrap();
    let scratch = group.volumes.iter().map(|name| (name.clone(), format!("scratch-{name}"))).collect();
    let check = ServiceCheck { service: group.services[0], command: "true".into(), timeout: seconds(1) };
    let task = plan_check(state, &group, state.node(n(1)).unwrap(), &scratch, check).unwrap().task;

    assert_eq!(task.spec.container.mounts.len(), 2);
    assert_eq!(Vec::from_iter(task.implicit_volumes.values().map(|it| it.target.as_str())), ["/bin"]);
}

#[test]
fn takeover_names_the_anonymous_volume_that_it_leaves_out() {
    let mut world = running(1, with_volume("data"));
    report(&mut world, &[anonymous(KEPT_PATH)]);
    let warning = |world: &World| {
        let group = Group::of(&world.state, "data").unwrap();
        takeover_warnings(&world.state, &group, &["data".to_owned()].into()).concat()
    };
    assert!(warning(&world).contains("each task starts with an empty one"));

    world.set_label(VOLUME_BACKUP.key, "daily");
    world.settle();
    assert!(warning(&world).contains("/var/lib/db), which keeps its present data"));
}

proptest! {
    #[test]
    fn mount_of_a_protected_service_is_either_copied_or_named(
        replicas in 1..3u64,
        is_bind: bool,
        backing in prop::sample::select(vec![
            Backing::Local, Backing::Shared, Backing::File, Backing::System, Backing::Unknown,
        ]),
    ) {
        let mut world = running(replicas, if is_bind { with_bind() } else { spec("a") });
        world.set_label(VOLUME_BACKUP.key, "daily");
        let mount = if is_bind { bind(backing) } else { WritableMount { backing, ..anonymous(KEPT_PATH) } };
        report(&mut world, &[mount]);

        let has_round = |name: &String| Group::of(&world.state, name).and_then(|it| it.round(n(1))).is_some();
        let copied = implicit(&world).into_iter().filter(has_round).count() as u64;
        prop_assert_eq!(copied, if reasons(&world).is_empty() { replicas } else { 0 });
    }
}

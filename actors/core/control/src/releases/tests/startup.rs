//! Projects whose tasks are slow to become healthy.

use shoal_model::{HealthConfig, Startup, UpdateFailure, UploadRef};

use super::super::merged;
use shoal_model::labels::VOLUME_SINGLE_HOST;

use super::*;

const MINUTE: Duration = Duration::from_secs(60);

fn live_task<'a>(world: &'a World, key: &str) -> &'a Task {
    world.state.tasks_of_service(world.service(key).id).find(|task| task.is_live()).unwrap()
}

fn has_problem(world: &World) -> bool {
    world.problems().iter().any(|problem| problem.kind == ProblemKind::TaskNeverHealthy)
}

#[test]
fn only_projects_in_upgraded_clusters_have_the_startup_of_compose() {
    let startups = |mut world: World| {
        ["db:1", "db:2"].map(|image| {
            world.deploy(&[app("db", image)]);
            live_task(&world, "db").startup
        })
    };

    assert_eq!(
        startups(World::project()),
        [false, true].map(|is_replacement| Startup::Compose { is_replacement, awaits_engine: false })
    );
    assert_eq!(startups(World::new()), [Startup::Swarm; 2]);
    assert_eq!(startups(World { is_project: true, ..World::mixed() }), [Startup::Swarm; 2]);
}

#[test]
fn first_deployment_fails_at_the_deadline_and_leaves_its_task_running() {
    let entries = [app("db", "sick").rolls_back(), app("web", "web").after("db")];
    let mut world = World::project();
    world.submit(&entries);
    world.run_for(9 * MINUTE);
    assert!(world.latest().status.phase.is_active() && !has_problem(&world));

    assert_eq!(world.settle(), ReleasePhase::Failed);
    let task = live_task(&world, "db").id;
    assert_eq!(*world.cause(), FailureCause::NoProgress("shop_db.1: started, but not healthy yet".into()));
    assert_eq!(world.latest().status.failure.as_ref().unwrap().task, Some(task));
    assert!(has_problem(&world));

    world.report(task, TaskState::Running);
    assert_eq!(world.deploy(&entries), ReleasePhase::Succeeded);
    assert_eq!(world.started, ["sick", "web"]);
    assert!(!has_problem(&world));
}

#[test]
fn update_that_is_not_healthy_by_its_deadline_is_rolled_back() {
    let mut world = World::project();
    world.deploy(&[app("web", "web").rolls_back()]);

    assert_eq!(world.deploy(&[app("web", "sick").rolls_back()]), ReleasePhase::RolledBack);

    assert!(matches!(world.cause(), FailureCause::Update(UpdateFailure::NoProgress { .. })));
    assert_eq!(world.images(), ["web"]);
}

#[test]
fn started_dependency_need_not_be_ready() {
    let mut world = World::project();
    world.submit(&[app("db", "sick"), app("web", "web").needs("db", Condition::Started)]);

    world.run_for(MINUTE);

    assert_eq!(world.images(), ["web"]);
}

#[test]
fn job_need_not_pass_the_health_check_of_its_image() {
    let mut world = World::project();
    world.submit(&[job("migrate", "sick"), app("web", "web").needs("migrate", Condition::Completed)]);
    world.run_for(30 * MINUTE);

    let task = live_task(&world, "migrate").id;
    world.report(task, TaskState::Complete);

    assert_eq!(world.settle(), ReleasePhase::Succeeded);
}

fn restarting(image: &str) -> Entry {
    app("web", image).with(|it| it.tolerates_exits = true)
}

#[test]
fn first_deployment_tolerates_exits_until_the_database_is_ready() {
    let mut world = World::project();
    world.submit(&[app("db", "sick"), restarting("early")]);
    world.run_for(3 * MINUTE);

    let db = live_task(&world, "db").id;
    world.report(db, TaskState::Running);

    assert_eq!(world.settle(), ReleasePhase::Succeeded);
}

#[test]
fn tolerated_exits_count_at_the_deadline() {
    let mut world = World::project();
    world.submit(&[restarting("early")]);
    world.run_for(9 * MINUTE);
    assert!(world.latest().status.phase.is_active());

    world.run_for(2 * MINUTE);

    assert!(matches!(world.cause(), FailureCause::Tasks(_)));
}

#[test]
fn exits_count_at_once_without_a_policy_without_a_start_and_in_an_update() {
    for (before, entry) in
        [(None, app("web", "early")), (None, restarting("bad")), (Some("web"), restarting("early"))]
    {
        let mut world = World::project();
        if let Some(image) = before {
            world.deploy(&[restarting(image)]);
        }

        world.submit(&[entry]);
        world.run_for(MINUTE);

        let expected = if before.is_some() { ReleasePhase::RolledBack } else { ReleasePhase::Failed };
        assert_eq!(world.latest().status.phase, expected);
    }
}

#[test]
fn former_default_start_interval_replaces_no_task() {
    let built = |start_interval, upload| {
        app("web", "web").task(|task| {
            let upload = UploadRef { id: Digest([upload; 32]), manifest: Digest([upload; 32]) };
            task.container.uploaded_image = [("amd64".to_owned(), upload)].into();
            task.container.healthcheck = Some(HealthConfig { start_interval, ..HealthConfig::default() });
        })
    };
    let deployed = Service::new(ServiceId::default(), built(SECOND, 1).0.spec);

    assert_eq!(merged(&deployed, &built(Duration::ZERO, 1).0), deployed.spec);
    for changed in [built(Duration::ZERO, 2), built(2 * SECOND, 1)] {
        assert_eq!(merged(&deployed, &changed.0), changed.0.spec);
    }
}

#[test]
fn task_behind_a_proxy_of_its_project_awaits_the_engine() {
    let routed = app("web", "web").label(VOLUME_SINGLE_HOST.key, "true");
    let routed = routed.task(|task| _ = task.container.labels.insert("traefik.enable".into(), "true".into()));
    let proxy = app("proxy", "proxy").label(VOLUME_SINGLE_HOST.key, "true");
    let proxy =
        proxy.task(|task| task.container.mounts.push(data_mount(MountKind::Bind, "/var/run/docker.sock")));

    for (entries, awaits_engine) in [(vec![routed.clone()], false), (vec![routed, proxy], true)] {
        let mut world = World::project();
        world.deploy(&entries);

        let task = world.state.tasks_of_service(world.service("web").id).next().unwrap();
        assert_eq!(task.startup, Startup::Compose { is_replacement: false, awaits_engine });
    }
}

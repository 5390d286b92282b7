//! Releases that succeed.

use shoal_model::labels::{SCALE, SCALE_REQUESTS, SCHEDULE, UPDATE_STRATEGY};
use shoal_model::{ContainerStatus, ObjectId, Promote, TaskId, TaskStatus};
use shoal_state::store::Write;

use super::*;
use crate::dry_run::{ObjectChange, prediction};
use crate::orchestrator::promote;
use crate::releases::order;

#[test]
fn dependencies_start_first_and_share_one_monitor_period() {
    let mut world = World::new();

    let phase = world.deploy(&[app("a", "a").after("b"), app("b", "b").after("c"), app("c", "c")]);

    assert_eq!(phase, ReleasePhase::Succeeded);
    assert_eq!(world.started, ["c", "b", "a"]);
    assert_eq!(world.now.since(world.term_start), 5 * SECOND);
}

#[test]
fn services_without_running_tasks_satisfy_their_dependents() {
    let world = World::running(&[
        app("zero", "zero").mode(ServiceMode::Replicated { replicas: 0 }),
        app("global", "global").mode(ServiceMode::Global).unplaceable(),
        job("cron", "cron").label(SCHEDULE.key, "0 3 * * *"),
        app("once", "exit").restart(RestartCondition::None),
        app("web", "web").after("zero").after("global").after("cron").after("once"),
    ]);

    assert_eq!(world.images(), ["web"]);
}

#[test]
fn unchanged_release_keeps_the_replica_count_and_takes_no_time() {
    let entries = [app("web", "web").with(|it| it.specifies_replicas = false)];
    let mut world = World::running(&entries);
    let id = world.service("web").id;

    world.scale(id, 2);
    assert!(!is_unchanged(&world.state, STACK, &world.latest().services, true));
    world.run_for(SECOND);
    assert!(is_unchanged(&world.state, STACK, &world.latest().services, true));

    let began = world.now;
    assert_eq!(world.deploy(&entries), ReleasePhase::Succeeded);
    assert_eq!((world.now, world.images()), (began, vec!["web", "web"]));
}

#[test]
fn service_that_is_scaled_to_zero_starts_only_for_a_new_version() {
    let web = |image| {
        let scaled = app("web", image).port(8080).label(SCALE.key, "0..1").label(SCALE_REQUESTS.key, "100");
        [scaled.with(|it| it.specifies_replicas = false)]
    };
    let mut world = World::running(&web("web:1"));
    let id = world.service("web").id;

    for (image, succeeds, replicas) in [("web:1", true, 0), ("web:2", true, 1), ("bad", false, 1)] {
        world.scale(id, 0);
        world.run_for(SECOND);

        assert_eq!(world.deploy(&web(image)) == ReleasePhase::Succeeded, succeeds, "{image}");
        assert_eq!(world.service("web").spec.mode.slots(), Some(replicas), "{image}");
    }
}

#[test]
fn port_moves_after_its_owner_has_released_it() {
    let mut world = World::running(&[app("a", "a"), app("b", "b").port(8080)]);

    let cyclic =
        world.release(&[app("a", "a").port(8080), app("b", "b").after("a"), app("c", "c").after("a")]);
    assert_eq!(order(&world.state, &cyclic).unwrap_err(), ["a", "b"]);

    assert_eq!(world.deploy(&[app("a", "a").port(8080), app("b", "b")]), ReleasePhase::Succeeded);
}

#[test]
fn cycle_is_found_behind_a_long_chain_of_dependents() {
    let mut world = World::new();
    let link = |number: usize| {
        let previous = number.checked_sub(1).unwrap_or(1);
        app(&format!("s{number}"), "app").after(&format!("s{previous}"))
    };

    let chain = world.release(&Vec::from_iter((0..3_000).map(link)));

    assert_eq!(order(&world.state, &chain).unwrap_err(), ["s0", "s1"]);
}

#[test]
fn waiting_release_parses_each_spec_once() {
    let mut world = World::running(&[app("a", "a"), app("b", "b").port(8080)]);
    let entries = [app("a", "a").port(8080), app("b", "b").after("stuck"), app("stuck", "slow")];

    world.submit(&entries);
    world.run_for(SECOND);
    let parses = world.labels.endpoints.parses;
    world.run_for(5 * SECOND);
    world.tick(Duration::ZERO);

    let outlook = Outlook::new(&world.state, world.latest());
    let reasons: Vec<_> = outlook.services().skip(1).filter_map(|it| outlook.waiting_reason(it)).collect();
    assert_eq!(reasons, ["waiting for stuck to be healthy", "waiting for b to release a port or route"]);
    assert_eq!(world.labels.endpoints.parses, parses);
}

#[test]
fn only_service_of_a_stack_can_be_renamed_with_its_port() {
    let mut world = World::running(&[app("old", "old").port(8080)]);

    assert_eq!(world.deploy(&[app("new", "new").port(8080)]), ReleasePhase::Succeeded);
    assert_eq!((world.latest().number, world.images()), (2, vec!["new"]));
}

fn with_canary(version: u32) -> [Entry; 2] {
    let web = app("web", &format!("web:{version}")).label(UPDATE_STRATEGY.key, "canary");
    [
        web.mode(ServiceMode::Replicated { replicas: 2 }),
        app("worker", &format!("worker:{version}")).after("web"),
    ]
}

#[test]
fn canary_holds_its_release_until_it_is_promoted_or_replaced() {
    let mut world = World::running(&with_canary(1));

    assert_eq!(world.deploy(&with_canary(2)), ReleasePhase::AwaitingPromotion);
    world.run_for(3600 * SECOND);
    let reason = Outlook::new(&world.state, world.latest()).waiting_reason(&world.latest().services[1]);
    assert_eq!(reason.unwrap(), "waiting for web to be healthy");

    assert_eq!(world.deploy(&with_canary(3)), ReleasePhase::AwaitingPromotion);
    assert_eq!(world.state.releases().numbered(STACK, 2).unwrap().status.phase, ReleasePhase::Superseded);

    world.run_for(3600 * SECOND);
    let writes = promote(&world.state, world.service("web"), Promote::All).unwrap();
    world.write_all(writes);
    world.run_for(60 * SECOND);
    assert_eq!(world.latest().status.phase, ReleasePhase::Succeeded);
    assert_eq!(world.images(), ["web:3", "web:3", "worker:3"]);
}

#[test]
fn canceled_canary_is_rolled_back() {
    let mut world = World::running(&with_canary(1));
    world.deploy(&with_canary(2));
    world.run_for(3600 * SECOND);

    world.cancel();

    assert_eq!(world.settle(), ReleasePhase::Canceled);
    assert_eq!(world.images(), ["web:1", "web:1", "worker:1"]);
    assert_eq!(world.stack_problem(), None);
}

#[test]
fn dry_run_carries_out_a_submitted_release() {
    let mut world = World::running(&[app("old", "old"), app("web", "web:1")]);
    world.deploy(&[app("web", "web:2").pre_start("bad")]);
    let release = world.release(&[app("db", "db"), app("web", "web:2").after("db").pre_start("migrate")]);

    let writes = vec![ReleaseWrite::Submit(release).into()];
    let result = prediction(&world.cluster.state, writes, world.cluster.now, &mut world.rng).unwrap();

    let changes = Vec::from_iter(result.services.iter().map(|it| (it.object_change, it.tasks.len())));
    assert_eq!(changes, [(ObjectChange::Created, 1), (ObjectChange::Removed, 1), (ObjectChange::Changed, 1)]);
    assert_eq!(result.objects[&ObjectId::Service(world.service("old").id)], ObjectChange::Removed);
}

/// Reports that the container of the starting task runs, and is not healthy yet.
fn start_container(world: &mut World) -> TaskId {
    let task = world.state.tasks().find(|it| it.status.state == TaskState::Starting).unwrap().clone();
    let container = Some(ContainerStatus { pid: Some(7), ..ContainerStatus::default() });
    world.write(Write::TaskStatus(task.id, TaskStatus { container, ..task.status.clone() }));
    task.id
}

#[test]
fn service_started_waits_for_the_container_but_not_for_its_health() {
    let mut world = World::new();
    world.submit(&[
        app("db", "manual"),
        app("a", "a").needs("db", Condition::Started),
        app("b", "b").after("db"),
    ]);
    world.run_for(SECOND);
    assert_eq!(world.started, ["manual"]);

    start_container(&mut world);
    world.run_for(SECOND);
    assert_eq!(world.started, ["manual", "a"]);
}

#[test]
fn wait_for_health_does_not_reset_the_restart_backoff() {
    let mut world = World::new();
    world.submit(&[app("db", "manual")]);

    for restarts in 0..2 {
        world.run_for(10 * SECOND);
        let id = start_container(&mut world);
        world.run_for(10 * SECOND);
        world.report(id, TaskState::Failed);

        assert_eq!(world.state.task(id).unwrap().restarts, restarts);
    }
}

#[test]
fn rollback_awaits_no_promotion() {
    let mut world = World::running(&with_canary(1));
    world.deploy(&with_canary(2));
    let web = world.service("web").clone();
    let writes = promote(&world.state, &web, Promote::All).unwrap();
    world.write_all(writes);
    world.run_for(60 * SECOND);
    assert_eq!(world.settle(), ReleasePhase::Succeeded);

    let target = crate::release_admission::rollback(
        &world.cluster.state,
        STACK,
        Some(1),
        None,
        Author::Cluster,
        &mut world.rng,
    );
    world.write(ReleaseWrite::Submit(target.unwrap().release).into());
    assert_eq!(world.settle(), ReleasePhase::Succeeded);
    assert!(world.images().iter().all(|image| image.ends_with(":1")), "{:?}", world.images());
}

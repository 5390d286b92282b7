//! The traffic check during a rollout.

use shoal_agent::metrics_cache::NodeMetrics;
use shoal_agent::traffic::{ClosedPort, PortCheck, RouteReport};
use shoal_model::UpdateOrder;
use shoal_state::ingress::{IngressSettings, IngressWrite};

use super::*;

/// Reports that the tasks whose image contains `wrong` listen on another port.
fn reports(world: &World) -> MetricsCache {
    let check = |task: &Arc<Task>| {
        let closed = ClosedPort { duration: SECOND, listeners: vec![([0, 0, 0, 0], 81).into()] };
        PortCheck {
            task: task.id,
            port: 80,
            closed: task.spec.container.image.contains("wrong").then_some(closed),
        }
    };

    let mut cache = MetricsCache::default();
    for node in world.state.nodes() {
        let ports = world.state.tasks_of_node(node.id).map(check).collect();
        let routes = Some(RouteReport { ports, ..RouteReport::default() });
        cache.take(node.id, NodeMetrics { routes, ..NodeMetrics::default() }, world.now);
    }
    cache
}

#[test]
fn old_task_serves_until_a_new_one_listens_or_the_release_is_rolled_back() {
    for (order, replicas) in [(UpdateOrder::StopFirst, 3), (UpdateOrder::StartFirst, 1)] {
        let web = |image: &str| {
            app("web", image)
                .label("shoal.route", "a.test:80/http")
                .mode(ServiceMode::Replicated { replicas })
                .with(|it| it.spec.update = Some(UpdateConfig { order, ..UpdateConfig::default() }))
        };
        let mut world = World::new();
        world.write(
            IngressWrite::Settings(IngressSettings { is_enabled: true, ..IngressSettings::default() }).into(),
        );
        world.reports = Some(reports);
        world.deploy(&[web("web:1")]);

        world.submit(&[web("wrong:2")]);
        for _ in 0..200 {
            world.tick(SECOND);
            world.pass(SECOND);
            assert!(world.images().contains(&"web:1"), "{order:?}: {:#?}", world.latest().status);
        }
        assert_eq!(world.latest().status.phase, ReleasePhase::RolledBack);
        assert!(matches!(world.cause(), FailureCause::Traffic(cause) if cause.contains("0.0.0.0:81")));

        assert_eq!(world.deploy(&[web("web:3")]), ReleasePhase::Succeeded);
        assert_eq!(world.images(), vec!["web:3"; replicas as usize]);
    }
}

#[test]
fn only_a_step_with_a_route_polls_the_metrics_and_names_its_port() {
    for has_route in [false, true] {
        let mut world = World::new();
        world.write(
            IngressWrite::Settings(IngressSettings { is_enabled: true, ..IngressSettings::default() }).into(),
        );
        world.reports = Some(reports);

        let web = app("web", "wrong:1");
        world.submit(&[if has_route { web.label("shoal.route", "a.test:80/http") } else { web }]);
        for _ in 0..20 {
            world.tick(Duration::ZERO);
        }

        let plan = decide(&world.state, Some(&reports(&world)), world.term_start, world.now);
        assert_eq!(plan.wake_at.unwrap() < world.now.plus(SECOND), has_route);

        let reason = Outlook::new(&world.state, world.latest()).waiting_reason(&world.latest().services[0]);
        assert_eq!(reason.is_some_and(|it| it.contains("listen on port 80 within 3 min")), has_route);
    }
}

#[test]
fn running_steps_resolve_their_routes_only_after_a_change() {
    let web = |key: &str| app(key, "slow").label("shoal.route", &format!("{key}.test:80/http"));
    let mut world = World::new();
    world.write(
        IngressWrite::Settings(IngressSettings { is_enabled: true, ..IngressSettings::default() }).into(),
    );
    world.reports = Some(reports);

    world.submit(&[web("a"), web("b"), web("c")]);
    for _ in 0..20 {
        world.tick(SECOND);
    }

    assert_eq!(world.latest().status.phase, ReleasePhase::Running);
    assert_eq!(world.labels.routes.resolutions.get(), 1);
}

#[test]
fn release_fails_if_a_published_port_is_no_longer_served() {
    let web = |image| [app("web", image).port(8080)];
    let mut world = World::new();
    world.reports = Some(reports);

    // Nothing has answered on the port so far.
    assert_eq!(world.deploy(&web("wrong:1")), ReleasePhase::Succeeded);
    let warning = world.step("web").warning.clone().unwrap();
    assert!(warning.contains("port 8080") && warning.contains("0.0.0.0:81"), "{warning}");

    assert_eq!(world.deploy(&web("web:2")), ReleasePhase::Succeeded);
    assert_eq!(world.step("web").warning, None);

    assert_eq!(world.deploy(&web("wrong:3")), ReleasePhase::RolledBack);
    assert_eq!(world.deploy(&[app("web", "wrong:4").port(8081)]), ReleasePhase::RolledBack);
    assert_eq!(world.images(), ["web:2"]);
}

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use proptest::prelude::*;
use shoal_agent::metrics_cache::{MetricsCache, NodeMetrics};
use shoal_agent::traffic::Outcome::{self, Abandoned, Error, Success};
use shoal_agent::traffic::{
    ClientGroup, Counts, Outlier, PortWatch, ProbeFailure, RepeatableRequest, Responses, RouteLog,
    RouteReport, RouteResponses,
};
use shoal_model::labels::INGRESS;
use shoal_model::problems::{ProblemKind, Severity};
use shoal_model::{Role, ServiceId, TaskId, TaskState, Timestamp};
use shoal_state::ingress::{self, IngressSettings, IngressWrite};
use shoal_state::store::Write;
use shoal_state::testkit::catalog::new_task;
use shoal_state::testkit::{Cluster, node_id, service};

use super::*;

const WEB: ServiceId = ServiceId::from_u128(1);
const OLD: u128 = 1;
const NEW: u128 = 2;
const SECOND: Duration = Duration::from_secs(1);

/// A service with a route to port 80. Its tasks run on node 1, and nodes 1 and 2 of four serve the
/// ingress.
struct Site {
    cluster: Cluster,
    cache: MetricsCache,
    logs: BTreeMap<u128, RouteLog>,
    listeners: BTreeMap<TaskId, Vec<SocketAddr>>,
    watch: PortWatch,
    /// The node that reports the port checks.
    checker: u128,
    released_at: Timestamp,
    allows_rejections: bool,
}

impl Site {
    fn new() -> Self {
        Self::listening_on("0.0.0.0:80")
    }

    fn listening_on(listeners: &str) -> Self {
        Self::with_labels(listeners, &[])
    }

    fn with_labels(listeners: &str, labels: &[(&str, &str)]) -> Self {
        let mut cluster = Cluster::at(Timestamp(1_000_000));
        (1..=4).for_each(|node| cluster.add_node(node));
        (1..=2).for_each(|node| cluster.label(node_id(node), INGRESS.key, "true"));
        let settings = IngressSettings { is_enabled: true, ..IngressSettings::default() };
        cluster.write(IngressWrite::Settings(settings).into());

        let mut web = service(1, "web");
        web.spec.labels.insert("shoal.route".into(), "a.test:80/http".into());
        web.spec.labels.extend(labels.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())));
        cluster.write(Write::ServiceCreate(web.into()));

        let mut site = Self {
            released_at: cluster.now,
            cluster,
            cache: MetricsCache::default(),
            logs: (1..=4).map(|node| (node, RouteLog::default())).collect(),
            listeners: BTreeMap::new(),
            watch: PortWatch::default(),
            checker: 1,
            allows_rejections: false,
        };
        site.start(OLD, listeners);
        site.wait(1);
        site
    }

    fn start(&mut self, task: u128, listeners: &str) {
        self.cluster.write_all(new_task(task, 1, 1));
        self.cluster.report(TaskId::from_u128(task), TaskState::Running);
        self.listen(task, listeners);
    }

    fn listen(&mut self, task: u128, listeners: &str) {
        let listeners = listeners.split_whitespace().map(|addr| addr.parse().unwrap());
        self.listeners.insert(TaskId::from_u128(task), listeners.collect());
    }

    fn release(&mut self, listeners: &str) {
        self.released_at = self.cluster.now;
        self.cluster.change_task(WEB, |task| task.container.image = "web:2".into());
        self.start(NEW, listeners);
    }

    /// Sends a request of each of `clients` through `node` to `task`.
    fn send(&mut self, node: u128, task: u128, clients: &[u8], outcome: Outcome) {
        let log = self.logs.get_mut(&node).unwrap();
        for client in clients.iter().map(|client| ClientGroup::of([192, 0, 2, *client].into())) {
            log.record(client, outcome, self.cluster.now);
            log.record_task(TaskId::from_u128(task), client, outcome, self.cluster.now);
        }
    }

    /// Records that `task` has answered the request with this fingerprint through `node`.
    fn answer(&mut self, node: u128, task: u128, request: Option<u64>, status: u16) {
        self.answer_client(node, task, 1, request, status);
    }

    /// The fingerprint `ROOT` stands for the path `/`.
    fn answer_client(&mut self, node: u128, task: u128, client: u8, request: Option<u64>, status: u16) {
        self.send(node, task, &[client], Success);

        let client = ClientGroup::of([192, 0, 2, client].into());
        let request = request.map(|fingerprint| RepeatableRequest {
            fingerprint,
            client,
            is_for_root: fingerprint == ROOT,
        });
        let log = self.logs.get_mut(&node).unwrap();
        log.record_status(TaskId::from_u128(task), request, status, self.cluster.now);
    }

    /// Lets time pass, after which all nodes report.
    fn wait(&mut self, seconds: u32) {
        self.cluster.pass(SECOND * seconds);
        let (now, route) = (self.cluster.now, ingress::routes(&self.cluster.state).remove(0));
        let ports = Vec::from_iter(self.listeners.keys().map(|task| (*task, 80)));
        let checks =
            self.watch.check(&ports, SECOND * seconds, |_| false, |it| self.listeners.get(&it).cloned());

        for (node, log) in &mut self.logs {
            let responses = Vec::from_iter(log.report(WEB, &route.name, now));
            let ports = if *node == self.checker { checks.clone() } else { Vec::new() };
            let routes = Some(RouteReport { responses, ports, ..RouteReport::default() });
            self.cache.take(node_id(*node), NodeMetrics { routes, ..NodeMetrics::default() }, now);
        }
    }

    fn each_second(&mut self, seconds: u32, step: impl Fn(&mut Self)) {
        for _ in 0..seconds {
            step(self);
            self.wait(1);
        }
    }

    /// Replaces the report of node 2, a worker without tasks.
    fn forge(&mut self, tasks: Vec<(TaskId, Responses)>) {
        let name = ingress::routes(&self.cluster.state).remove(0).name;
        let responses = vec![RouteResponses { service: WEB, name, all: Responses::default(), tasks }];
        let routes = Some(RouteReport { responses, ..RouteReport::default() });
        self.cache.take(node_id(2), NodeMetrics { routes, ..NodeMetrics::default() }, self.cluster.now);
    }

    fn problem(&self) -> Option<String> {
        let all = crate::problems::problems(&self.cluster.state, None, &self.cache, None, self.cluster.now);
        let problem = all.into_iter().find(|problem| problem.kind == ProblemKind::RouteFailing)?;
        assert_eq!(problem.severity, Severity::Critical);
        Some(problem.cause)
    }

    fn verdict(&self) -> Verdict {
        let state = &self.cluster.state;
        let routes = RouteCache::default().routes_to(state, state.service(WEB).unwrap());
        let (since, now) = (self.released_at, self.cluster.now);
        TrafficCheck { state, cache: &self.cache, since, now, allows_rejections: self.allows_rejections }
            .routes(&routes)
    }

    fn has_failed(&self) -> bool {
        matches!(self.verdict(), Verdict::Failed(_))
    }
}

#[test]
fn wrong_port_of_error_pages_is_a_fault() {
    for (listener, is_fault) in [("0.0.0.0:80", false), ("0.0.0.0:8000", true)] {
        let mut site = Site::with_labels(listener, &[("shoal.route.servers", "http://192.0.2.7")]);
        let mut settings = site.cluster.state.ingress().settings.as_deref().unwrap().clone();
        settings.middlewares.insert("m.errors.status".into(), "502".into());
        settings.middlewares.insert("m.errors.service".into(), "http://web:80".into());
        settings.default_middlewares.push("m".into());
        site.cluster.write(IngressWrite::Settings(settings).into());
        site.each_second(20, |_| {});

        let state = &site.cluster.state;
        let fault = page_fault(state, &site.cache, &ingress::routes(state)[0], site.cluster.now);
        assert_eq!(fault.is_some(), is_fault, "{listener}");
    }
}

#[test]
fn outside_server_is_healthy_only_after_a_recent_success() {
    let mut site = Site::with_labels("", &[("shoal.route.servers", "http://192.0.2.7:5000")]);
    let route = ingress::routes(&site.cluster.state).remove(0);
    for (outcome, seconds, is_in_doubt) in [(Success, 1, false), (Error, 1, true), (Success, 61, true)] {
        site.send(1, OLD, &[1], outcome);
        site.wait(seconds);
        let health = route_health(&site.cluster.state, &site.cache, &route, site.cluster.now).unwrap();
        assert_eq!((health.doubt.is_some(), health.fault), (is_in_doubt, None));
    }

    site.each_second(35, |site| site.send(1, OLD, &[1], Error));
    assert!(site.problem().unwrap().ends_with("gets no response"));
}

#[test]
fn steady_failures_of_one_client_are_a_problem_until_a_request_succeeds() {
    for (interval, requests, outcome) in [(1, 33, Error), (10, 5, Error), (300, 5, Error), (5, 7, Abandoned)]
    {
        let mut site = Site::new();
        site.send(1, OLD, &[1; 500], Success);
        site.wait(1);

        for request in 0..requests {
            site.send(1 + request % 2, OLD, &[1], outcome);
            site.wait(interval);
        }
        assert!(site.problem().is_some_and(|cause| cause.contains("every request fails")), "{interval}");

        site.send(1, OLD, &[1], Success);
        site.wait(1);
        assert_eq!(site.problem(), None);
    }
}

#[test]
fn mostly_failing_route_is_a_problem_despite_forged_successes_and_recovers() {
    let mut site = Site::new();
    site.each_second(10, |site| {
        site.send(1, OLD, &[1, 1, 1, 2, 2, 2], Error);
        site.send(1, OLD, &[1, 2], Success);
        site.send(2, OLD, &[3; 100], Success);
    });
    assert!(site.problem().unwrap().contains("75% of the responses"));

    site.each_second(30, |site| site.send(1, OLD, &[1], Success));
    assert_eq!(site.problem(), None);
}

#[test]
fn few_errors_neither_alert_nor_fail_a_release() {
    let mut site = Site::new();
    site.release("0.0.0.0:80");
    site.send(1, NEW, &[1, 2, 3, 4, 5, 6, 7, 8], Error);

    site.each_second(60, |site| assert!(site.problem().is_none() && !site.has_failed()));
    assert_eq!(site.verdict(), Verdict::Passed);
}

#[test]
fn errors_of_one_client_among_successes_neither_alert_nor_fail_a_release() {
    let mut site = Site::new();
    site.send(1, OLD, &[2; 200], Success);
    site.release("0.0.0.0:80");

    for _ in 0..10 {
        site.each_second(10, |site| site.send(1, NEW, &[1; 50], Error));
        assert!(site.problem().is_none() && !site.has_failed());
        site.send(2, NEW, &[2], Success);
    }
    assert_eq!(site.verdict(), Verdict::Passed);
}

#[test]
fn node_without_the_ingress_or_the_task_is_not_believed() {
    let mut site = Site::listening_on("0.0.0.0:81");
    site.checker = 3;
    site.release("0.0.0.0:81");

    site.each_second(60, |site| site.send(3, NEW, &[1, 2, 3], Error));

    assert_eq!((site.problem(), site.verdict()), (None, Verdict::Passed));
}

#[test]
fn wrong_port_and_loopback_are_problems_without_visitors() {
    for (listeners, cause) in [
        ("0.0.0.0:3000", "task web.1 does not listen on port 80; it listens on 0.0.0.0:3000"),
        ("127.0.0.1:80", "listens on 127.0.0.1:80, but loopback is unreachable; listen on 0.0.0.0:80"),
    ] {
        let mut site = Site::listening_on(listeners);
        assert_eq!(site.problem(), None);

        site.wait(15);
        assert!(site.problem().unwrap().ends_with(cause));
    }
}

#[test]
fn wrong_port_fails_a_release_without_visitors() {
    let cases = [("[::]:80", "[::]:81", 45), ("[::]:80", "[::1]:80", 15), ("[::]:81", "[::]:81", 3)];
    for (old, new, seconds) in cases {
        let mut site = Site::listening_on(old);
        site.release(new);
        site.wait(1);
        assert_eq!(site.verdict(), Verdict::Pending);

        site.wait(seconds);
        assert!(site.has_failed(), "{new}");
    }
}

#[test]
fn slow_starter_has_three_minutes_or_its_own_progress_deadline() {
    for (deadline, listeners, seconds) in
        [(None, "", 180), (Some("10m"), "", 600), (Some("10m"), "[::]:81", 600)]
    {
        let mut site = Site::new();
        if let Some(deadline) = deadline {
            site.cluster.change(WEB, |spec| {
                _ = spec.labels.insert("shoal.progress-deadline".into(), deadline.into())
            });
        }
        site.release(listeners);
        site.each_second(2, |site| assert_eq!(site.verdict(), Verdict::Pending));

        site.wait(seconds - 5);
        assert_eq!((site.verdict(), site.problem()), (Verdict::Pending, None));
        site.wait(5);
        assert!(site.has_failed());

        site.listen(NEW, "0.0.0.0:80");
        site.wait(1);
        assert_eq!(site.verdict(), Verdict::Passed);
    }
}

#[test]
fn task_on_a_node_that_checks_no_ports_passes_at_once() {
    let mut site = Site::new();
    site.release("");
    site.cache.take(node_id(1), NodeMetrics::default(), site.cluster.now);

    assert_eq!(site.verdict(), Verdict::Passed);
}

#[test]
fn release_fails_only_with_clearly_more_errors_than_before() {
    for (before, since, fails) in [(0, 2, true), (4, 9, true), (2, 3, false), (9, 9, false), (10, 10, false)]
    {
        let serve = |site: &mut Site, task, errors| {
            for tenth in 0..10 {
                site.send(1, task, &[1, 2, 3], if tenth < errors { Error } else { Success });
            }
        };
        let mut site = Site::new();
        site.each_second(20, |site| serve(site, OLD, before));

        site.release("0.0.0.0:80");
        site.each_second(20, |site| serve(site, NEW, since));

        assert_eq!(site.has_failed(), fails, "from {before} to {since} errors in 10");
    }
}

#[test]
fn new_task_without_any_success_never_passes_and_then_fails() {
    let mut site = Site::new();
    site.release("0.0.0.0:80");

    site.each_second(18, |site| {
        assert_ne!(site.verdict(), Verdict::Passed);
        site.send(1, OLD, &[1], Success);
        site.send(1, NEW, &[1], Error);
    });

    assert!(site.has_failed());
}

#[test]
fn errors_that_only_one_of_two_workers_sees_do_not_fail_a_release() {
    let mut site = Site::new();
    site.release("0.0.0.0:80");

    site.each_second(60, |site| {
        site.send(1, NEW, &[1], Success);
        site.send(2, NEW, &[1, 2, 3, 4, 5, 6], Error);
        assert!(!site.has_failed());
    });

    assert_eq!(site.verdict(), Verdict::Passed);
}

#[test]
fn only_visited_worker_fails_a_release_despite_a_stray_error_elsewhere() {
    for clients in [&[1][..], &[1, 2, 3]] {
        let mut site = Site::new();
        site.release("0.0.0.0:80");
        site.send(1, NEW, &[1], Error);

        site.each_second(20, |site| site.send(2, NEW, clients, Error));

        assert!(site.has_failed(), "{clients:?}");
    }
}

#[test]
fn one_client_on_an_otherwise_unvisited_manager_does_not_fail_a_release() {
    let mut site = Site::new();
    site.cluster.write(Write::NodeRole(node_id(1), Role::Manager));
    site.release("0.0.0.0:80");

    site.each_second(60, |site| {
        site.send(1, NEW, &[1; 50], Error);
        site.send(2, NEW, &[2], Success);
    });

    assert_eq!((site.problem(), site.verdict()), (None, Verdict::Passed));
}

#[test]
fn errors_of_one_client_before_a_release_do_not_excuse_it() {
    let mut site = Site::new();
    site.send(1, OLD, &[1; 500], Error);
    site.send(1, OLD, &[2; 50], Success);
    site.release("0.0.0.0:80");

    site.each_second(20, |site| site.send(1, NEW, &[2, 3], Error));

    assert!(site.has_failed());
}

#[test]
fn forged_successes_do_not_hide_an_outage_with_light_traffic() {
    let mut site = Site::new();
    for client in 1..=5 {
        site.send(1, OLD, &[client], Error);
        site.send(2, OLD, &[9], Success);
        site.wait(10);
    }

    assert!(site.problem().is_some());
}

#[test]
fn success_overrules_a_closed_port_unless_only_another_worker_reports_it() {
    for (node, is_only_ingress, fails) in [(1, false, false), (2, false, true), (2, true, false)] {
        let mut site = Site::new();
        site.cluster.label(node_id(1), INGRESS.key, if is_only_ingress { "false" } else { "true" });
        site.release("127.0.0.1:80");

        site.each_second(20, |site| site.send(node, NEW, &[1], Success));

        assert_eq!(site.has_failed(), fails, "node {node}");
    }
}

#[test]
fn closed_port_of_one_old_task_does_not_shorten_the_time_of_a_new_one() {
    let mut site = Site::new();
    site.start(3, "[::]:81");
    site.release("[::]:81");

    site.each_second(10, |site| assert_eq!(site.verdict(), Verdict::Pending));
}

/// Any responses of the old task, the new task and an invented one.
fn forged_tasks() -> impl Strategy<Value = Vec<(TaskId, Responses)>> {
    let count = || prop_oneof![Just(0_u32), 0..1_000_u32, Just(u32::MAX)];
    let age = || (0..100_u64).prop_map(Duration::from_secs);
    let ages = (prop::option::of(age()), prop::option::of(age()), prop::collection::vec(age(), 0..20));

    let task = (1..=3_u128, count(), count(), 1..=16_usize, ages).prop_map(
        |(id, successes, errors, clients, ages)| {
            let (success_age, error_age, failure_ages) = ages;
            let mut responses = Responses { success_age, error_age, failure_ages, ..Responses::default() };
            responses.groups[..clients].fill(Counts { successes, errors });
            (TaskId::from_u128(id), responses)
        },
    );
    prop::collection::vec(task, 0..5)
}

proptest! {
    #[test]
    fn forged_report_of_a_worker_does_not_change_the_result(
        forged in forged_tasks(),
        // A manager, the worker that runs the tasks, or two other workers.
        (role, honest) in prop::sample::select(vec![
            (Role::Manager, vec![3_u128]),
            (Role::Worker, vec![1]),
            (Role::Worker, vec![3, 4]),
        ]),
        errors in prop_oneof![0..3_usize, 20..=100_usize],
    ) {
        let mut site = Site::new();
        site.cluster.write(Write::NodeRole(node_id(3), role));
        site.release("0.0.0.0:80");

        for node in honest {
            site.cluster.label(node_id(node), INGRESS.key, "true");
            site.send(node, OLD, &[1, 2, 3].repeat(100), Success);
            site.send(node, NEW, &[1, 2, 3].repeat(100 - errors), Success);
            site.send(node, NEW, &[1, 2, 3].repeat(errors), Error);
        }

        for seconds in [1, 60] {
            site.wait(seconds);
            site.forge(forged.clone());
            prop_assert_eq!(site.has_failed(), errors >= 20);
        }
        prop_assert_ne!(site.verdict(), Verdict::Pending);
    }
}

/// Returns a site whose old task has served the request 7, and which now has a new task.
fn released_after_success(node: u128) -> Site {
    let mut site = Site::new();
    site.answer(node, OLD, Some(7), 200);
    site.answer(node, OLD, Some(8), 404);
    site.wait(1);

    site.release("0.0.0.0:80");
    site
}

#[test]
fn release_fails_if_served_requests_are_now_all_rejected() {
    let mut site = released_after_success(1);

    site.each_second(1, |site| site.answer(1, NEW, Some(7), 400));
    assert_eq!(site.verdict(), Verdict::Pending);
    site.each_second(3, |site| site.answer(1, NEW, Some(7), 400));
    assert_eq!(site.verdict(), Verdict::Failed(TrafficFault::Rejections { status: 400 }));

    site.allows_rejections = true;
    assert_eq!(site.verdict(), Verdict::Passed);
}

#[test]
fn bad_requests_fail_no_release() {
    // A request that has failed before, a new one, one with a session, and one that is rate-limited.
    for (request, status) in [(Some(8), 404), (Some(9), 400), (None, 401), (Some(7), 429)] {
        let mut site = released_after_success(1);

        site.each_second(5, |site| site.answer(1, NEW, request, status));
        assert_eq!(site.verdict(), Verdict::Passed, "{request:?}");
    }
}

#[test]
fn removed_page_fails_no_release_while_others_are_served() {
    let mut site = released_after_success(1);

    site.each_second(5, |site| site.answer(1, NEW, Some(7), 404));
    site.each_second(1, |site| site.answer(2, NEW, None, 200));

    assert_eq!(site.verdict(), Verdict::Passed);
}

#[test]
fn rejections_that_one_worker_reports_fail_no_release() {
    let mut site = released_after_success(2);

    for _ in 0..70 {
        site.each_second(1, |site| site.answer(2, NEW, Some(7), 400));
        assert!(!site.has_failed());
    }
    assert_eq!(site.verdict(), Verdict::Passed);
}

/// The fingerprint of a request for the path `/`.
const ROOT: u64 = 1;

#[test]
fn one_client_fails_a_release_with_a_missing_page_only_at_the_root() {
    for (request, clients, fails) in [(7, &[1][..], false), (ROOT, &[1], true), (7, &[1, 2, 3], true)] {
        let mut site = released_after_success(1);
        site.answer(1, OLD, Some(request), 200);

        site.each_second(5, |site| {
            clients.iter().for_each(|it| site.answer_client(1, NEW, *it, Some(request), 404))
        });

        assert_eq!(site.has_failed(), fails, "{request} {clients:?}");
    }
}

#[test]
fn one_worker_cannot_hide_the_rejection_of_several_clients() {
    let mut site = released_after_success(1);
    site.answer(2, NEW, None, 200);

    site.each_second(5, |site| (1..4).for_each(|client| site.answer_client(1, NEW, client, Some(7), 400)));

    assert!(site.has_failed());
}

#[test]
fn outlier_is_critical_if_it_hangs_or_keeps_its_traffic() {
    let report = |task, failure, is_ejected| {
        let mut site = Site::new();
        let outlier = Outlier { task: TaskId::from_u128(task), port: 80, failure, is_ejected };
        let routes = Some(RouteReport { outliers: vec![outlier], ..RouteReport::default() });
        site.cache.take(node_id(2), NodeMetrics { routes, ..NodeMetrics::default() }, site.cluster.now);

        let all = crate::problems::problems(&site.cluster.state, None, &site.cache, None, site.cluster.now);
        all.into_iter().find(|problem| problem.kind == ProblemKind::TaskNotServing).map(|it| it.severity)
    };

    assert_eq!(report(OLD, ProbeFailure::Failed, true), Some(Severity::Warning));
    assert_eq!(report(OLD, ProbeFailure::TimedOut, true), Some(Severity::Critical));
    assert_eq!(report(OLD, ProbeFailure::Failed, false), Some(Severity::Critical));
    assert_eq!(report(NEW, ProbeFailure::Failed, false), None, "the task does not exist");
}

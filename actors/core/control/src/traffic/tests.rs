use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use shoal_agent::metrics_cache::{MetricsCache, NodeMetrics};
use shoal_agent::traffic::Outcome::{self, Abandoned, Error, Success};
use shoal_agent::traffic::{ClientGroup, PortWatch, RouteLog, RouteReport};
use shoal_model::labels::INGRESS;
use shoal_model::problems::{ProblemKind, Severity};
use shoal_model::{ServiceId, TaskId, TaskState, Timestamp};
use shoal_state::ingress::{self, IngressSettings, IngressWrite};
use shoal_state::store::Write;
use shoal_state::testkit::catalog::new_task;
use shoal_state::testkit::{Cluster, node_id, service};

use super::*;

const WEB: ServiceId = ServiceId::from_u128(1);
const OLD: u128 = 1;
const NEW: u128 = 2;
const SECOND: Duration = Duration::from_secs(1);

/// A service with a route to port 80. Its tasks run on node 1, and nodes 1 and 2 of three serve the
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
}

impl Site {
    fn new() -> Self {
        Self::listening_on("0.0.0.0:80")
    }

    fn listening_on(listeners: &str) -> Self {
        let mut cluster = Cluster::at(Timestamp(1_000_000));
        (1..=3).for_each(|node| cluster.add_node(node));
        (1..=2).for_each(|node| cluster.label(node_id(node), INGRESS.key, "true"));
        let settings = IngressSettings { is_enabled: true, ..IngressSettings::default() };
        cluster.write(IngressWrite::Settings(settings).into());

        let mut web = service(1, "web");
        web.spec.labels.insert("shoal.route".into(), "a.test:80/http".into());
        cluster.write(Write::ServiceCreate(web.into()));

        let mut site = Self {
            released_at: cluster.now,
            cluster,
            cache: MetricsCache::default(),
            logs: (1..=3).map(|node| (node, RouteLog::default())).collect(),
            listeners: BTreeMap::new(),
            watch: PortWatch::default(),
            checker: 1,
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
            let routes = Some(RouteReport { responses, ports });
            self.cache.take(node_id(*node), NodeMetrics { routes, ..NodeMetrics::default() }, now);
        }
    }

    fn each_second(&mut self, seconds: u32, step: impl Fn(&mut Self)) {
        for _ in 0..seconds {
            step(self);
            self.wait(1);
        }
    }

    fn problem(&self) -> Option<String> {
        let all = crate::problems::problems(&self.cluster.state, None, &self.cache, None, self.cluster.now);
        let problem = all.into_iter().find(|problem| problem.kind == ProblemKind::RouteFailing)?;
        assert_eq!(problem.severity, Severity::Critical);
        Some(problem.cause)
    }

    fn verdict(&self) -> Verdict {
        let state = &self.cluster.state;
        verdict(state, &self.cache, state.service(WEB).unwrap(), self.released_at, self.cluster.now)
    }

    fn has_failed(&self) -> bool {
        matches!(self.verdict(), Verdict::Failed(_))
    }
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
fn slow_starter_has_until_the_progress_deadline() {
    let mut site = Site::new();
    site.release("");
    site.each_second(2, |site| assert_eq!(site.verdict(), Verdict::Pending));

    site.wait(500);
    assert_eq!((site.verdict(), site.problem()), (Verdict::Pending, None));
    site.wait(100);
    assert!(site.has_failed());

    site.listen(NEW, "0.0.0.0:80");
    site.wait(1);
    assert_eq!(site.verdict(), Verdict::Passed);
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

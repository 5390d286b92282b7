use std::sync::Arc;
use std::time::Duration;

use shoal_agent::metrics::Sample;
use shoal_agent::metrics_cache::NodeMetrics;
use shoal_agent::problems::ProblemReport;
use shoal_agent::task::HOST_STOPPING;
use shoal_model::host::{Disk, DiskSpace};
use shoal_model::labels::STACK_LABEL;
use shoal_model::problems::Severity;
use shoal_model::{
    Maintenance, ManagerStatus, Metric, Network, NetworkAttachment, NetworkId, NetworkSpec, NodeState, Pool,
    Role, ServiceId, ServiceMode, Slot, TaskId, TaskState, TaskStatus,
};
use shoal_state::store::{NewTask, Write};
use shoal_state::testkit::{Cluster, assign, cluster_record, create_node, node, node_id, service};

use super::*;

const NOW: Timestamp = Timestamp(1_000_000);

/// Creates a cluster whose first nodes are managers. The last one is a worker.
fn cluster(managers: u128) -> Cluster {
    let mut cluster = Cluster::at(NOW);
    for number in 1..=managers {
        let mut manager = node(number);
        manager.role = Role::Manager;
        manager.spec.role = Role::Manager;
        manager.manager = Some(ManagerStatus { addr: String::new() });
        cluster.write(create_node(manager));
    }
    cluster.add_node(managers + 1);
    cluster
}

fn find(cluster: &Cluster, cache: &MetricsCache) -> Vec<Problem> {
    problems(&cluster.state, Some(node_id(1)), cache, Some(node_id(1)), NOW)
}

fn sentences(cluster: &Cluster, cache: &MetricsCache) -> Vec<String> {
    find(cluster, cache).iter().map(Problem::sentence).collect()
}

fn report(cache: &mut MetricsCache, node: u128, problems: &[Problem]) {
    cache.take_problems(node_id(node), ProblemReport::new(problems.to_vec()), NOW);
}

#[test]
fn reported_problem_concerns_only_its_sender_and_expires() {
    let cluster = cluster(1);
    let mut cache = MetricsCache::default();
    let other_node = node_subject(&node(1));
    report(&mut cache, 2, &[Problem::new(ProblemKind::OverlayFailed, other_node, "no tunnel")]);
    report(&mut cache, 9, &[Problem::local(ProblemKind::OverlayFailed, "of a removed node")]);
    assert_eq!(sentences(&cluster, &cache), ["node h2: no tunnel"]);

    let key = find(&cluster, &cache)[0].key();
    assert!(!undecided_keys(&cluster.state, &cache).contains(&key));

    cache.forget(NOW.plus(Duration::from_secs(45)));
    assert_eq!(find(&cluster, &cache), []);
    assert!(undecided_keys(&cluster.state, &cache).contains(&key));
}

#[test]
fn peer_is_lost_only_if_all_reporting_managers_agree() {
    let cluster = cluster(3);
    let mut cache = MetricsCache::default();
    let lost = |name: &str| {
        Problem::local(ProblemKind::PeerUnreachable, format!("{name} is lost")).with_instance(name)
    };

    report(&mut cache, 4, &[lost("east")]);
    assert_eq!(find(&cluster, &cache), [], "a worker should not decide about the cluster");

    report(&mut cache, 1, &[lost("east"), lost("west")]);
    report(&mut cache, 2, &[lost("west")]);
    assert_eq!(sentences(&cluster, &cache), ["west is lost"]);
}

#[test]
fn inconsistent_state_of_one_manager_is_reported() {
    let mut cache = MetricsCache::default();
    report(&mut cache, 1, &[]);
    report(&mut cache, 2, &[Problem::local(ProblemKind::StateInconsistent, "a task has no service")]);

    assert_eq!(sentences(&cluster(3), &cache), ["node h2: a task has no service"]);
}

#[test]
fn disk_has_the_same_severity_on_its_node_and_on_the_managers() {
    let cluster = cluster(1);
    let expected = [
        (89, None),
        (90, Some(Severity::Warning)),
        (97, Some(Severity::Warning)),
        (98, Some(Severity::Critical)),
    ];

    for (percent, severity) in expected {
        let space = DiskSpace { used_bytes: percent, free_bytes: 100 - percent, ..DiskSpace::default() };
        let on_node = Disk { path: "/".into(), space: Ok(space) }.problems();

        let mut cache = MetricsCache::default();
        let sample = Sample::default().with(Metric::Disk, percent as f32 / 100.0);
        cache.take(node_id(2), NodeMetrics { node: sample, ..NodeMetrics::default() }, NOW);

        for found in [on_node, find(&cluster, &cache)] {
            assert_eq!(found.first().map(|problem| problem.severity), severity, "{percent}%: {found:?}");
        }
    }
}

#[test]
fn two_managers_and_a_missing_backup_key_are_warnings_with_a_remedy() {
    let mut cluster = cluster(2);
    cluster.write(Write::Cluster(cluster_record(&[])));

    let found = find(&cluster, &MetricsCache::default());
    assert!(found.iter().all(|problem| problem.severity == Severity::Warning), "{found:?}");
    assert!(
        matches!(&found[..], [two, key] if two.remedy().contains("shoal node ") && key.remedy().contains("shoal cluster backup key")),
        "{found:?}"
    );
}

#[test]
fn remedy_names_a_worker_for_promotion_only_if_there_is_no_choice() {
    let mut cluster = cluster(2);
    let remedy = |cluster: &Cluster| {
        let found = find(cluster, &MetricsCache::default());
        found.iter().find(|it| it.kind == ProblemKind::TwoManagers).unwrap().remedy()
    };

    let workers = |cluster: &Cluster| {
        Vec::from_iter(cluster.state.nodes().filter(|it| it.manager.is_none()).map(|it| it.id))
    };
    (101..=102).for_each(|number| cluster.add_node(number));
    assert!(remedy(&cluster).contains("promote WORKER`. WORKER is one of"), "{}", remedy(&cluster));

    let all = workers(&cluster);
    all[1..].iter().for_each(|id| cluster.availability(*id, shoal_model::Availability::Drain));
    assert!(remedy(&cluster).ends_with(&format!("promote {}`", cluster.state.node(all[0]).unwrap().name())));

    cluster.availability(all[0], shoal_model::Availability::Drain);
    assert!(remedy(&cluster).contains("shoal node add HOST"));
}

#[test]
fn job_that_finds_no_node_is_a_problem_after_15_minutes() {
    let mut cluster = cluster(1);
    let mut job = service(1, "job");
    job.spec.mode = ServiceMode::ReplicatedJob { completions: 1, concurrent: 1 };
    cluster.write(Write::ServiceCreate(Box::new(job)));
    let task = NewTask::new(TaskId::from_u128(1), ServiceId::from_u128(1), Slot::Replica(1));
    cluster.write(Write::TaskCreate(task));

    let kinds_after = |minutes| {
        let now = NOW.plus(Duration::from_mins(minutes));
        let found = problems(&cluster.state, Some(node_id(1)), &MetricsCache::default(), None, now);
        Vec::from_iter(found.iter().map(|problem| problem.kind))
    };
    assert_eq!([kinds_after(14), kinds_after(15)], [vec![], vec![ProblemKind::TaskPending]]);
}

#[test]
fn worker_that_claims_the_name_of_a_lost_node_does_not_hide_its_loss() {
    let mut cluster = cluster(1);
    cluster.write(Write::NodeStatus(node_id(2), shoal_model::NodeStatus::new(NodeState::Down, "", NOW)));
    cluster.pass(Duration::from_secs(1));
    cluster.write(create_node(Node { id: node_id(3), ..node(2) }));

    let found = find(&cluster, &MetricsCache::default());
    let kinds = Vec::from_iter(found.iter().map(|problem| (problem.kind, problem.severity)));
    assert_eq!(
        kinds,
        [(ProblemKind::NodeDown, Severity::Critical), (ProblemKind::NodeStale, Severity::Warning)]
    );
}

#[test]
fn failing_tasks_are_a_problem_of_their_node_only_if_they_belong_to_many_services() {
    let is_node_blamed = |services: u64, minutes| {
        let mut cluster = cluster(1);
        for number in 0..services {
            let created = service(u128::from(number + 1), &format!("s{number}"));
            cluster.write(Write::ServiceCreate(Box::new(created)));
        }

        for number in 1..=11_u64 {
            let id = TaskId::from_u128(u128::from(number));
            let service_id = ServiceId::from_u128(u128::from(number % services + 1));
            cluster.write(Write::TaskCreate(NewTask::new(id, service_id, Slot::Replica(number))));
            cluster.write(assign(id, node_id(2), NOW));
            cluster.report(id, TaskState::Rejected);
        }

        let now = NOW.plus(Duration::from_mins(minutes));
        let found = problems(&cluster.state, Some(node_id(1)), &MetricsCache::default(), None, now);
        found.iter().any(|problem| problem.kind == ProblemKind::TasksFailing)
    };

    assert!(!is_node_blamed(1, 0));
    assert!(is_node_blamed(5, 14));
    assert!(!is_node_blamed(5, 15));
}

#[test]
fn report_without_an_inspection_of_the_host_resolves_nothing() {
    let cluster = cluster(1);
    let key = Problem::new(ProblemKind::TlsFileExpiring, node_subject(&node(2)), "").key();
    let mut cache = MetricsCache::default();

    report(&mut cache, 2, &[Problem::local(ProblemKind::HostUnchecked, "timed out")]);
    assert!(undecided_keys(&cluster.state, &cache).contains(&key));

    report(&mut cache, 2, &[]);
    assert!(!undecided_keys(&cluster.state, &cache).contains(&key));
}

#[test]
fn overview_keeps_the_warning_of_a_node_during_an_outage_of_many_services() {
    let outage = Problem::new(ProblemKind::ServiceDown, Subject::service(&service(1, "web")), "is down");
    let warning = Problem::new(ProblemKind::DiskFull, node_subject(&node(1)), "is low on disk space");
    let mut found = vec![outage; 40];
    found.push(warning.clone());

    let shown = shown_problems(&found);
    assert_eq!(shown.len(), SHOWN_MAX);
    assert_eq!(shown.last().copied(), Some(&warning));
}

/// Starts the maintenance of a node, and returns its deadline.
fn open_window(cluster: &mut Cluster, node: u128) -> Timestamp {
    let until = NOW.plus(Duration::from_mins(15));
    cluster.write(Write::NodeMaintenance(node_id(node), Some(Maintenance { started_at: NOW, until })));
    until
}

#[test]
fn maintenance_explains_only_its_node_and_the_stacks_and_networks_that_it_interrupts() {
    let mut cluster = cluster(3);
    let shared = NetworkId::from_u128(1);
    let pools = vec![Pool::new("10.9.0.0/24".parse().unwrap(), None).unwrap()];
    let spec = NetworkSpec { name: "shared".into(), pools, ..NetworkSpec::default() };
    cluster.write(Write::NetworkCreate(Box::new(Network { id: shared, spec, ..Network::default() })));

    let services = [
        ("db", "shop", 2, TaskState::Running),
        ("web", "shop", 1, TaskState::Failed),
        ("cache", "shop", 4, TaskState::Running),
        ("blog", "blog", 1, TaskState::Failed),
        ("wiki", "wiki", 1, TaskState::Failed),
    ];
    for (number, (name, stack, node, status)) in (1..).zip(services) {
        let mut created = service(number, name);
        created.spec.labels.insert(STACK_LABEL.into(), stack.into());
        if matches!(name, "db" | "wiki") {
            Arc::make_mut(&mut created.spec.task).networks = vec![NetworkAttachment::new(shared, Vec::new())];
        }
        cluster.write(Write::ServiceCreate(Box::new(created)));

        let task = TaskId::from_u128(number);
        cluster.write(Write::TaskCreate(NewTask::new(task, ServiceId::from_u128(number), Slot::Replica(1))));
        cluster.write(assign(task, node_id(node), NOW));
        cluster.report(task, status);
    }

    open_window(&mut cluster, 2);
    cluster.node_state(node_id(2), NodeState::Down);
    cluster.node_state(node_id(4), NodeState::Down);

    let found = find(&cluster, &MetricsCache::default());
    let names = |severity: Severity| {
        Vec::from_iter(found.iter().filter(|it| it.severity == severity).map(|it| it.subject.object().name()))
    };
    assert_eq!(names(Severity::Notice), ["h2", "db", "web", "wiki"]);
    assert_eq!(names(Severity::Critical), ["h4", "blog", "cache"]);
}

#[test]
fn loss_of_the_leader_is_planned_only_if_the_quorum_needs_the_node() {
    for (managers, is_planned) in [(2, true), (3, false)] {
        let mut cluster = cluster(managers);
        let deadline = open_window(&mut cluster, 2);

        assert_eq!(is_leader_loss_planned(&cluster.state, node_id(1), NOW), is_planned);
        assert!(!is_leader_loss_planned(&cluster.state, node_id(1), deadline));
    }
}

#[test]
fn scheduled_run_that_ends_with_its_host_is_only_a_warning() {
    for (error, severity) in [(HOST_STOPPING, Severity::Warning), ("exit code 1", Severity::Critical)] {
        let mut cluster = cluster(1);
        let mut job = service(1, "job");
        job.spec.mode = ServiceMode::ReplicatedJob { completions: 1, concurrent: 1 };
        job.spec.labels.insert("shoal.schedule".into(), "0 2 * * *".into());
        cluster.write(Write::ServiceCreate(Box::new(job)));

        let task = TaskId::from_u128(1);
        let status = TaskStatus { state: TaskState::Failed, error: error.into(), ..TaskStatus::default() };
        cluster.write(Write::TaskCreate(NewTask::new(task, ServiceId::from_u128(1), Slot::Replica(1))));
        cluster.write(assign(task, node_id(2), NOW));
        cluster.write(Write::TaskStatus(task, status));

        let found = find(&cluster, &MetricsCache::default());
        assert_eq!((found[0].kind, found[0].severity), (ProblemKind::JobFailed, severity));
    }
}

/// Runs for the problems of every test in this package.
pub(super) fn assert_objects_are_named(problems: &[Problem]) {
    for problem in problems {
        assert_eq!(problem.unfilled_placeholder(), None, "{:?}: {}", problem.kind, problem.remedy());
    }
}

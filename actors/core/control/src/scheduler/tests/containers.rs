//! Tests for cluster containers, and for services with strategies and affinities.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use shoal_model::labels::{
    Labels, PLACEMENT_AFFINITY, PLACEMENT_CONSTRAINT, PLACEMENT_OVERCOMMIT, PLACEMENT_STRATEGY, PRIORITY,
};
use shoal_model::{
    ClusterContainer, ClusterContainerSpec, ClusterVolume, ContainerId, ContainerState, Digest, EngineImage,
    Expression, ExpressionKind, Node, NodeDescription, NodeId, NodeRestriction, Platform, ResolvedImage,
    Resources, RestrictionCause, ServiceId, TaskSpec, Timestamp, VolumeCopy, VolumeScope,
};
use shoal_state::store::{Command, ContainerChange, Event, State, Write};
use shoal_state::testkit::check::{Violation, check, check_transition};
use shoal_state::testkit::{Cluster, Observer, cluster_record, create_node};

use super::cluster::{
    CPU, NOW, any_cluster, any_container, apply, container, create, host_port, node, numbered, service, task,
};
use crate::scheduler::Scheduler;

const MIB: u64 = 1 << 20;

impl Observer for Scheduler {
    fn follow(&mut self, state: &State, events: &[Event], _: Timestamp) {
        for event in events {
            self.observe(state, event);
        }
    }
}

/// Creates `count` nodes with 2 GiB of memory. `edit` gets each node's number.
fn cluster_with(count: u128, edit: impl Fn(u128, &mut Node)) -> Cluster<Scheduler> {
    let mut cluster = Cluster::at(NOW);
    for number in 1..=count {
        let mut node = node(number);
        description(&mut node).resources.memory_bytes = 2048 * MIB;
        edit(number, &mut node);
        cluster.write(create_node(node));
    }
    cluster.observed_by(|state, _| Scheduler::indexed(state))
}

fn cluster_of(count: u128) -> Cluster<Scheduler> {
    cluster_with(count, |_, _| {})
}

/// Steps that create and schedule workloads.
trait Scheduling {
    /// Commits one plan and checks the invariants. Returns the number of writes.
    fn decide(&mut self) -> usize;
    fn configure(&mut self, pairs: &[(&str, &str)]);
    /// Creates the next container, named `cN`.
    fn create_container(&mut self, spec: ClusterContainerSpec, port: Option<u16>) -> u128;
    fn get(&self, number: u128) -> Arc<ClusterContainer>;
    fn change_container(&mut self, number: u128, change: ContainerChange);
    /// Returns a container's node number, or the reason why it is pending.
    fn outcome(&self, number: u128) -> Result<u128, String>;
    /// Creates and schedules a container. Removes it if it does not fit.
    fn run_on_port(&mut self, spec: ClusterContainerSpec, port: Option<u16>) -> Result<u128, String>;
    fn run(&mut self, spec: ClusterContainerSpec) -> Result<u128, String>;
    /// Returns the numbers of the nodes that would accept a container.
    fn eligible(&mut self, spec: ClusterContainerSpec) -> Vec<u128>;
    /// Creates the service `sN` with pending tasks that each reserve `mebibytes`.
    fn deploy(&mut self, number: u128, replicas: u128, mebibytes: u64, pairs: &[(&str, &str)]);
    /// Returns the sorted node numbers of a service's tasks, with 0 for a pending task.
    fn nodes_of(&self, service: u128) -> Vec<u128>;
}

impl Scheduling for Cluster<Scheduler> {
    fn decide(&mut self) -> usize {
        let mut count = 0;
        for step in self.observer.decide(&self.state, self.now).steps {
            let before = self.state.clone();
            count += step.writes.len();
            self.write_all(step.writes);
            assert_eq!([check(&self.state), check_transition(&before, &self.state)].concat(), []);
        }
        count
    }

    fn configure(&mut self, pairs: &[(&str, &str)]) {
        self.write(Write::Cluster(cluster_record(pairs)));
    }

    fn create_container(&mut self, spec: ClusterContainerSpec, port: Option<u16>) -> u128 {
        let number = self.next_id();
        let ports = port.map(host_port).into_iter().collect();
        self.write_all(vec![create(ClusterContainer { ports, ..container(number, spec) })]);
        number
    }

    fn get(&self, number: u128) -> Arc<ClusterContainer> {
        Arc::clone(self.state.container(ContainerId::from_u128(number)).unwrap())
    }

    fn change_container(&mut self, number: u128, change: ContainerChange) {
        self.write_all(vec![change.to(&self.get(number))]);
    }

    fn outcome(&self, number: u128) -> Result<u128, String> {
        let container = self.get(number);
        container.node.map(NodeId::as_u128).ok_or_else(|| container.message.clone())
    }

    fn run_on_port(&mut self, spec: ClusterContainerSpec, port: Option<u16>) -> Result<u128, String> {
        let number = self.create_container(spec, port);
        self.decide();
        self.outcome(number).inspect_err(|_| self.change_container(number, ContainerChange::Remove))
    }

    fn run(&mut self, spec: ClusterContainerSpec) -> Result<u128, String> {
        self.run_on_port(spec, None)
    }

    fn eligible(&mut self, spec: ClusterContainerSpec) -> Vec<u128> {
        let verdicts = self.observer.explain_container(&self.state, &container(999, spec));
        verdicts.iter().filter(|verdict| verdict.fits()).map(|verdict| verdict.node.as_u128()).collect()
    }

    fn deploy(&mut self, number: u128, replicas: u128, mebibytes: u64, pairs: &[(&str, &str)]) {
        let mut spec = TaskSpec::default();
        spec.resources.reservations.memory_bytes = mebibytes * MIB;
        spec.container.labels = labels(&[("tier", "back")]);
        let mut service = service(number, spec, None);
        service.spec.labels = labels(pairs);
        let tasks = (1..=replicas).map(|slot| Write::TaskCreate(task(number * 100 + slot, &service).into()));
        self.write_all([Write::ServiceCreate(Box::new(service.clone()))].into_iter().chain(tasks).collect());
    }

    fn nodes_of(&self, service: u128) -> Vec<u128> {
        let tasks = self.state.tasks_of_service(ServiceId::from_u128(service));
        let mut nodes: Vec<u128> = tasks.map(|task| task.node_id.map_or(0, NodeId::as_u128)).collect();
        nodes.sort_unstable();
        nodes
    }
}

fn description(node: &mut Node) -> &mut NodeDescription {
    node.description.as_mut().unwrap()
}

fn labels(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect()
}

fn plain() -> ClusterContainerSpec {
    ClusterContainerSpec::default()
}

fn memory(mebibytes: u64) -> ClusterContainerSpec {
    let resources = Resources { memory_bytes: mebibytes * MIB, ..Resources::default() };
    ClusterContainerSpec { resources, ..plain() }
}

/// Returns a spec with space-separated expressions. Affinities start with `@`.
fn matching(texts: &str) -> ClusterContainerSpec {
    let parse = |text: &str| match text.strip_prefix('@') {
        Some(text) => Expression::parse(ExpressionKind::Affinity, text).unwrap(),
        None => Expression::parse(ExpressionKind::Constraint, text).unwrap(),
    };
    ClusterContainerSpec { expressions: texts.split(' ').map(parse).collect(), ..plain() }
}

fn restricted(cause: RestrictionCause, nodes: &[u128]) -> ClusterContainerSpec {
    let nodes = nodes.iter().copied().map(NodeId::from_u128).collect();
    ClusterContainerSpec { restrictions: vec![NodeRestriction { cause, nodes }], ..plain() }
}

#[test]
fn spread_prefers_lowest_weight_then_fewest_containers() {
    let mut cluster = cluster_of(4);
    assert_eq!([(); 8].map(|()| cluster.run(plain()).unwrap()), [1, 2, 3, 4, 1, 2, 3, 4]);
    let mut cluster = cluster_of(2);
    assert_eq!([1024, 100, 100, 100].map(|size| cluster.run(memory(size)).unwrap()), [1, 2, 2, 2]);
}

#[test]
fn binpack_fills_a_node_up_to_its_overcommit() {
    for (mebibytes, overcommit, expected) in [
        (512, None, [1, 1, 1, 1, 2]),
        (560, None, [1, 1, 1, 2, 2]),
        (560, Some("0.10"), [1, 1, 1, 1, 2]),
        (512, Some("-0.5"), [1, 1, 2, 2, 3]),
    ] {
        let mut cluster = cluster_of(3);
        let overcommit = overcommit.map(|value| (PLACEMENT_OVERCOMMIT.key, value));
        cluster.configure(
            &[(PLACEMENT_STRATEGY.key, "binpack")].into_iter().chain(overcommit).collect::<Vec<_>>(),
        );
        assert_eq!([(); 5].map(|()| cluster.run(memory(mebibytes)).unwrap()), expected, "{overcommit:?}");
    }
}

#[test]
fn small_reservation_on_a_large_node_affects_the_ranking() {
    for (strategy, expected) in [("binpack", 1), ("spread", 2)] {
        let mut cluster =
            cluster_with(2, |_, node| description(node).resources.memory_bytes = 24 * 1024 * MIB);
        // The second node has more containers, but only the first has a reservation.
        assert_eq!(cluster.run(memory(64)), Ok(1));
        let nodes = [NodeId::from_u128(2)].into();
        let restrictions = vec![NodeRestriction { cause: RestrictionCause::Image, nodes }];
        let pinned = ClusterContainerSpec { restrictions, ..memory(0) };
        assert_eq!([(); 2].map(|()| cluster.run(pinned.clone()).unwrap()), [2, 2]);
        cluster.configure(&[(PLACEMENT_STRATEGY.key, strategy)]);
        assert_eq!(cluster.run(memory(64)), Ok(expected), "{strategy}");
    }
}

#[test]
fn container_labels_override_the_cluster_strategy() {
    let mut cluster = cluster_of(2);
    let own = labels(&[(PLACEMENT_STRATEGY.key, "binpack"), (PLACEMENT_OVERCOMMIT.key, "1")]);
    let spec = ClusterContainerSpec { labels: own, ..memory(2048) };
    assert_eq!([(); 3].map(|()| cluster.run(spec.clone()).unwrap()), [1, 1, 2]);
}

#[test]
fn random_strategy_fills_all_nodes_in_irregular_order() {
    let mut cluster = cluster_of(4);
    cluster.configure(&[(PLACEMENT_STRATEGY.key, "random")]);
    let nodes: Vec<u128> = (0..16).map(|_| cluster.run(memory(512)).unwrap()).collect();
    assert!(!nodes.is_sorted() && !nodes.starts_with(&[1, 2, 3, 4, 1, 2]), "{nodes:?}");
    assert_eq!(
        cluster.run(memory(512)).unwrap_err(),
        "no suitable node (insufficient resources on 4 nodes: needs 512 MiB of memory)"
    );
}

#[test]
fn constraints_match_names_labels_and_engine_properties() {
    let mut cluster = cluster_with(3, |number, node| match number {
        1 => description(node).engine.labels = labels(&[("storage", "ssd"), ("zone", "a")]),
        2 => description(node).engine.storage_driver = "zfs".into(),
        _ => {
            node.spec.labels = labels(&[("zone", "b")]);
            description(node).engine.labels = labels(&[("zone", "a")]);
            description(node).hostname = NodeId::from_u128(1).to_string();
        }
    });
    for (texts, expected) in [
        ("storage==ssd", &[1][..]),
        ("storage!=ssd storage==*", &[2, 3]),
        ("zone==a", &[1]),
        ("node.labels.zone==b", &[3]),
        ("node==/^h[12]/ node!=h1", &[2]),
        ("node==0000000000000000000000001", &[1]),
        ("node==0*", &[3]),
        ("storagedriver==z* ostype==linux architecture==amd64", &[2]),
        ("storage==~ssd", &[1]),
        ("storage==~ssd zone==~b", &[1, 2, 3]),
    ] {
        assert_eq!(cluster.eligible(matching(texts)), expected, "{texts}");
    }
    assert_eq!(
        cluster.run(matching("ostype==linux storage==nvme")).unwrap_err(),
        "no suitable node (scheduling constraints not satisfied on 3 nodes: storage==nvme)"
    );
}

#[test]
fn soft_expression_is_dropped_when_its_node_lacks_memory() {
    let mut cluster = cluster_of(2);
    let spec = ClusterContainerSpec { resources: memory(1500).resources, ..matching("node==~h2") };
    assert_eq!([(); 2].map(|()| cluster.run(spec.clone()).unwrap()), [2, 1]);
}

#[test]
fn affinities_match_containers_and_tasks() {
    let mut cluster = cluster_of(3);
    cluster.deploy(1, 1, 0, &[]);
    assert_eq!(cluster.run(ClusterContainerSpec { labels: labels(&[("tier", "front")]), ..plain() }), Ok(2));
    cluster.change_container(1, ContainerChange::Created("db".repeat(32)));
    for (texts, expected) in [
        ("@container==c1", &[2][..]),
        ("@container!=c*", &[1, 3]),
        ("@container==dbdbdbdbdbdb", &[2]),
        ("@container==db*", &[]),
        ("@container==s1.101", &[1]),
        ("@container==/^s1\\./", &[1]),
        ("@service==s1", &[1]),
        ("@tier==front", &[2]),
        ("@tier!=/front|back/", &[3]),
        ("@container==~none", &[1, 2, 3]),
    ] {
        assert_eq!(cluster.eligible(matching(texts)), expected, "{texts}");
    }
    let apart = [(); 3].map(|()| cluster.create_container(matching("@container!=c*"), None));
    cluster.decide();
    let rejected = Err("no suitable node (affinity not satisfied on 3 nodes: container!=c*)".to_owned());
    assert_eq!(apart.map(|number| cluster.outcome(number)), [Ok(3), Ok(1), rejected]);
}

#[test]
fn nodes_that_fail_a_container_requirement_are_excluded() {
    let mut cluster = cluster_with(3, |number, node| match number {
        1 => description(node).engine.labels = labels(&[("containerslots", "1")]),
        2 => description(node).engine.labels = labels(&[("containerslots", "many")]),
        _ => description(node).platform.architecture = "aarch64".into(),
    });
    let image = |text| RestrictionCause::ImageAffinity(matching(text).expressions.remove(0));
    assert_eq!(cluster.eligible(restricted(image("@image==~redis"), &[2])), [2]);
    assert_eq!(cluster.eligible(restricted(image("@image==~redis"), &[])), [1, 2, 3]);
    assert!(
        cluster.run(restricted(image("@image==redis"), &[])).unwrap_err().contains("3 nodes: image==redis")
    );
    assert_eq!(cluster.eligible(restricted(RestrictionCause::BindMount("/srv".into()), &[3])), [3]);
    let source = EngineImage { node: NodeId::from_u128(1), id: Digest([0; 32]), digest: None, size: 0 };
    let resolved_image = Some(ResolvedImage::Engine(source));
    assert_eq!(cluster.eligible(ClusterContainerSpec { resolved_image, ..plain() }), [1, 2]);
    for (architecture, nodes) in [("arm64", &[3][..]), ("s390x", &[1, 2])] {
        let platform = Some(Platform { os: String::new(), architecture: architecture.into() });
        assert_eq!(cluster.eligible(ClusterContainerSpec { resolved_image, platform, ..plain() }), nodes);
    }
    assert_eq!(
        cluster.observer.choose_node(
            &cluster.state,
            &container(999, restricted(RestrictionCause::Network("lan".into()), &[]))
        ),
        Err("no suitable node (network not available on 3 nodes: lan)".into())
    );
    assert_eq!(cluster.run(plain()), Ok(1));
    let dependencies = vec![ContainerId::from_u128(cluster.last_id)];
    assert_eq!(
        cluster.run(ClusterContainerSpec { dependencies, ..plain() }).unwrap_err(),
        "no suitable node (required container not found on 2 nodes: c2 is on h1; no free container slot on 1 node)"
    );
    let privileged = ClusterContainerSpec { permissions: vec!["privileged".into()], ..plain() };
    assert!(cluster.run(privileged.clone()).unwrap_err().contains("--allow privileged"));
    cluster.configure(&[("shoal.allow", "privileged")]);
    assert_eq!(cluster.run(privileged), Ok(2));
}

#[test]
fn rejection_names_the_deciding_port_resource_or_containers() {
    let mut cluster = cluster_of(2);
    assert_eq!([(); 2].map(|()| cluster.run_on_port(plain(), Some(80))), [Ok(1), Ok(2)]);
    let message = cluster.run_on_port(plain(), Some(80)).unwrap_err();
    assert_eq!(message, "no suitable node (port already in use on 2 nodes: 80/tcp)");
    let resources = Resources { nano_cpus: 500 * CPU, ..memory(64).resources };
    let message = cluster.run(ClusterContainerSpec { resources, ..plain() }).unwrap_err();
    assert_eq!(message, "no suitable node (insufficient resources on 2 nodes: needs 500 CPUs)");
    let dependencies = [1, 2].map(ContainerId::from_u128).into();
    assert_eq!(
        cluster.run(ClusterContainerSpec { dependencies, ..plain() }).unwrap_err(),
        "no suitable node (required containers are not on the same node: c1 is on h1, c2 is on h2)"
    );
}

#[test]
fn only_a_client_of_the_cluster_socket_runs_on_a_drained_node() {
    let mut cluster = cluster_with(2, |_, node| node.spec.availability = shoal_model::Availability::Drain);
    assert!(cluster.run(restricted(RestrictionCause::BindMount("/srv".into()), &[2])).is_err());
    let client = restricted(RestrictionCause::ClusterSocket("/run/docker.sock".into()), &[2]);
    assert_eq!(cluster.eligible(client.clone()), [2]);
    // The checkers in `decide` reject any placement on a drained node.
    let number = cluster.create_container(client, None);
    for step in cluster.observer.decide(&cluster.state, cluster.now).steps {
        cluster.write_all(step.writes);
    }
    assert_eq!(cluster.outcome(number), Ok(2));
}

#[test]
fn local_volume_keeps_its_containers_on_one_node() {
    let mut cluster = cluster_of(3);
    let mounting = |name: &str| ClusterContainerSpec { volumes: vec![name.into()], ..plain() };
    let together = [(); 2].map(|()| cluster.create_container(mounting("new"), None));
    cluster.decide();
    assert_eq!(together.map(|number| cluster.outcome(number)), [Ok(1), Ok(1)]);
    let added =
        vec![("old".to_owned(), VolumeCopy { scope: VolumeScope::Local, stamp: None, created_by: None })];
    let shared = ClusterVolume { name: "nfs".into(), driver: "plugin".into(), ..ClusterVolume::default() };
    cluster.write_all(vec![
        Write::NodeVolumes { node: NodeId::from_u128(3), added, removed: Vec::new() },
        Write::ClusterVolumeCreate(Box::new(shared)),
    ]);
    assert_eq!(
        (cluster.eligible(mounting("old")), cluster.eligible(mounting("nfs"))),
        (vec![3], vec![1, 2, 3])
    );
    let both = cluster.create_container(
        ClusterContainerSpec { volumes: vec!["new".into(), "old".into()], ..plain() },
        None,
    );
    assert_eq!(cluster.decide(), 0, "expected a delay for the report of a removal");
    cluster.now = NOW.plus(Duration::from_secs(1));
    cluster.decide();
    assert!(cluster.outcome(both).unwrap_err().contains("3 nodes: new is on h1, old is on h3"));
}

#[test]
fn obsolete_copy_keeps_its_name_port_and_memory_until_cleared() {
    let mut cluster = cluster_of(1);
    assert_eq!(cluster.run_on_port(memory(1024), Some(80)), Ok(1));
    let old = cluster.get(1);
    cluster.change_container(1, ContainerChange::Abandon);
    assert!(cluster.run_on_port(plain(), Some(80)).unwrap_err().contains("port already in use on 1 node"));
    assert!(cluster.run(memory(1500)).unwrap_err().contains("insufficient resources"));
    cluster.write_all(vec![create(ClusterContainer { name: old.name.clone(), ..container(9, plain()) })]);
    assert_eq!([cluster.decide(), cluster.decide()], [1, 0]);
    assert_eq!(cluster.outcome(9).unwrap_err(), "no suitable node (obsolete copy not removed yet on 1 node)");
    cluster.write_all(vec![ContainerChange::Cleared.to(&old)]);
    assert_eq!((cluster.run_on_port(memory(1500), Some(80)), cluster.outcome(9)), (Ok(1), Ok(1)));
}

#[test]
fn waiting_reason_updates_are_rate_limited() {
    let mut cluster = cluster_of(2);
    assert_eq!([(); 2].map(|()| cluster.run(memory(1500))), [Ok(1), Ok(2)]);
    let old = cluster.get(1);
    cluster.change_container(1, ContainerChange::Reschedule("node h1 is down".into()));
    cluster.decide();
    assert_eq!(
        cluster.outcome(1).unwrap_err(),
        "no suitable node (insufficient resources on 2 nodes: needs 1.4 GiB of memory)"
    );
    cluster.write_all(vec![Write::NodeRemove(old.node.unwrap())]);
    let due = cluster.observer.decide(&cluster.state, NOW).wake_at;
    assert_eq!((cluster.decide(), due), (0, Some(NOW.plus(Duration::from_secs(5)))));
    cluster.change_container(2, ContainerChange::Remove);
    cluster.decide();
    assert_eq!(cluster.outcome(1), Ok(2));
}

#[test]
fn many_waiting_containers_are_retried_at_intervals() {
    let mut cluster = cluster_of(1);
    let first = (0..20).map(|_| cluster.create_container(memory(1500), None)).min().unwrap();
    cluster.decide();
    cluster.change_container(first, ContainerChange::Remove);
    assert_eq!(cluster.run(plain()), Ok(1), "expected a new container to be placed at once");
    cluster.now = cluster.observer.decide(&cluster.state, NOW).wake_at.unwrap();
    assert_eq!((cluster.decide(), cluster.outcome(first + 1)), (1, Ok(1)));
}

#[test]
fn tasks_cannot_take_memory_or_ports_reserved_by_containers() {
    let mut cluster = cluster_of(2);
    assert_eq!(cluster.run_on_port(memory(1024), Some(80)), Ok(1));
    cluster.deploy(1, 2, 1500, &[]);
    assert!(cluster.run(memory(1500)).unwrap_err().contains("insufficient resources on 2 nodes"));
    assert_eq!(cluster.nodes_of(1), [0, 2]);
    let mut urgent = service(2, TaskSpec::default(), Some(80));
    urgent.spec.labels = labels(&[(PRIORITY.key, "9")]);
    cluster.write_all(vec![Write::ServiceCreate(Box::new(urgent.clone()))]);
    let verdict = cluster.observer.explain(&cluster.state, &urgent, NOW).remove(0);
    assert_eq!(verdict.rejections[0].why, "port 80/tcp is in use by c1");
    cluster.write_all([1, 2].map(|number| Write::TaskCreate(task(number, &urgent).into())).into());
    cluster.decide();
    assert_eq!(cluster.nodes_of(2), [0, 2]);
    assert!(cluster.state.tasks().all(|task| cluster.state.preemption(task).is_none()));
}

#[test]
fn container_does_not_compete_with_its_own_reservation() {
    let mut cluster = cluster_of(1);
    assert_eq!([cluster.run(memory(1500)), cluster.run(memory(500))], [Ok(1), Ok(1)]);
    let first = cluster.get(1);
    assert_eq!(cluster.observer.choose_node(&cluster.state, &first), Ok(NodeId::from_u128(1)));
    let mut resize = |resources| cluster.observer.check_resize(&cluster.state, &first, &resources);
    assert_eq!(resize(memory(1650).resources), Ok(()));
    assert!(resize(memory(1700).resources).unwrap_err().starts_with("insufficient resources on node h1"));
    assert!(resize(Resources { nano_cpus: 5 * CPU, ..Resources::default() }).is_err());
    assert!(cluster.eligible(memory(500)).is_empty());
}

#[test]
fn committed_resize_fails_its_check_if_another_container_took_the_capacity() {
    let mut cluster = cluster_of(1);
    assert_eq!([cluster.run(memory(500)), cluster.run(memory(1000))], [Ok(1), Ok(1)]);
    let before = cluster.get(1);
    for (mebibytes, fits) in [(1000, true), (1500, false)] {
        cluster.change_container(1, ContainerChange::Spec(Arc::new(memory(mebibytes))));
        assert_eq!(
            cluster.observer.check_resize(&cluster.state, &before, &memory(mebibytes).resources).is_ok(),
            fits
        );
    }
}

#[test]
fn resize_rejects_an_assignment_that_was_planned_before_it() {
    let mut cluster = cluster_of(1);
    assert_eq!(cluster.run(memory(500)), Ok(1));
    cluster.create_container(memory(1000), None);
    let step = cluster.observer.decide(&cluster.state, NOW).steps.remove(0);
    cluster.change_container(1, ContainerChange::Spec(Arc::new(memory(1500))));
    let command = Command { expects: step.expects, writes: step.writes, ..Command::default() };
    assert!(cluster.state.apply(cluster.state.applied() + 1, 1, command).is_err());
}

#[test]
fn scheduler_reads_a_resize_together_with_the_version_of_its_node() {
    let mut cluster = cluster_of(1);
    assert_eq!(cluster.run(memory(500)), Ok(1));
    let resize = ContainerChange::Spec(Arc::new(memory(1500))).to(&cluster.get(1));
    let events = apply(&mut cluster.state, vec![resize]).events;
    let of_node = events.iter().find(|event| matches!(event.object, shoal_model::ObjectId::Node(_)));
    cluster.observer.observe(&cluster.state, of_node.unwrap());
    assert!(cluster.eligible(memory(1000)).is_empty());
}

/// Returns the spec of a container of the Compose service `web`.
fn replica(number: &str, one_off: &str, spec: ClusterContainerSpec) -> ClusterContainerSpec {
    let pairs = [("project", "app"), ("service", "web"), ("container-number", number), ("oneoff", one_off)];
    let labels = pairs.map(|(key, value)| (format!("com.docker.compose.{key}"), value.to_owned())).into();
    ClusterContainerSpec { labels, ..spec }
}

#[test]
fn compose_replacement_shares_the_port_memory_and_slot_of_the_old_container() {
    let mut cluster =
        cluster_with(1, |_, node| description(node).engine.labels = labels(&[("containerslots", "2")]));
    let apart = matching("@com.docker.compose.service!=web").expressions;
    let web = || ClusterContainerSpec { expressions: apart.clone(), ..memory(1500) };
    assert_eq!(cluster.run_on_port(replica("1", "False", web()), Some(80)), Ok(1));
    assert!(cluster.run_on_port(replica("2", "False", plain()), Some(80)).is_err());
    assert!(cluster.run_on_port(replica("1", "True", plain()), Some(80)).is_err());
    let both = [
        cluster.create_container(memory(500), None),
        cluster.create_container(replica("1", "False", web()), Some(80)),
    ];
    cluster.decide();
    assert_eq!(both.map(|number| cluster.outcome(number)), [Ok(1), Ok(1)]);
    cluster.change_container(1, ContainerChange::Remove);
    cluster.change_container(both[0], ContainerChange::Remove);
    assert!(cluster.run_on_port(plain(), Some(80)).is_err(), "the replacement should keep the port");
}

#[test]
fn compose_replacement_stays_on_its_node_unless_an_expression_moves_it() {
    let mut cluster = cluster_of(3);
    assert_eq!(
        [cluster.run(replica("1", "False", matching("node==h2"))), cluster.run(matching("node==h2"))],
        [Ok(2), Ok(2)]
    );
    for (expressions, nodes) in [
        ("@container==c1", &[2][..]),
        ("node==~none", &[2]),
        ("node!=h1", &[2]),
        ("node==~h3", &[3]),
        ("node!=h2", &[1, 3]),
    ] {
        assert_eq!(cluster.eligible(replica("1", "False", matching(expressions))), nodes, "{expressions}");
    }
}

#[test]
fn service_uses_strategy_and_overcommit_only_if_its_labels_set_them() {
    let (binpack, more) = ((PLACEMENT_STRATEGY.key, "binpack"), (PLACEMENT_OVERCOMMIT.key, "0.1"));
    for (pairs, expected) in [(&[][..], [1, 1, 2, 2]), (&[binpack], [1, 1, 1, 2]), (&[binpack, more], [1; 4])]
    {
        let mut cluster = cluster_of(2);
        cluster.deploy(1, 4, 560, pairs);
        cluster.decide();
        assert_eq!(cluster.nodes_of(1), expected, "{pairs:?}");
    }
    let mut cluster = cluster_of(4);
    cluster.deploy(1, 40, 0, &[(PLACEMENT_STRATEGY.key, "random")]);
    cluster.decide();
    assert_eq!(BTreeSet::from_iter(cluster.nodes_of(1)), BTreeSet::from([1, 2, 3, 4]));
}

#[test]
fn service_affinity_matches_tasks_placed_in_the_same_pass() {
    for (affinity, expected) in [
        ("service==s1", [1, 1, 1, 1]),
        ("service!=s1", [2, 2, 3, 3]),
        ("service!=s2", [0, 1, 2, 3]),
        ("service!=~s2", [1, 2, 2, 3]),
        ("service!=s1, service!=s2", [0, 0, 2, 3]),
    ] {
        let mut cluster = cluster_of(3);
        cluster.deploy(1, 1, 0, &[]);
        cluster.deploy(2, 4, 0, &[(PLACEMENT_AFFINITY.key, affinity)]);
        cluster.decide();
        assert_eq!(cluster.nodes_of(2), expected, "{affinity}");
    }
    assert!(PLACEMENT_AFFINITY.parse("image==redis").is_err());
}

#[test]
fn classic_constraints_limit_the_nodes_of_a_service() {
    for (constraint, expected) in [("node==*2", [2, 2]), ("node!=h1,node==~other", [2, 3])] {
        let mut cluster = cluster_of(3);
        cluster.deploy(1, 2, 0, &[(PLACEMENT_CONSTRAINT.key, constraint)]);
        cluster.decide();
        assert_eq!(cluster.nodes_of(1), expected, "{constraint}");
    }
}

#[test]
fn task_with_container_affinity_is_pending_until_the_container_exists() {
    let mut cluster = cluster_of(2);
    cluster.deploy(1, 1, 0, &[(PLACEMENT_AFFINITY.key, "container==c1")]);
    cluster.decide();
    let message = &cluster.state.tasks().next().unwrap().status.message;
    assert_eq!(message, "no suitable node (affinity not satisfied on 2 nodes: container==c1)");
    assert_eq!(cluster.run(matching("node==h2")), Ok(2));
    cluster.decide();
    assert_eq!(cluster.nodes_of(1), [2]);
}

#[test]
fn checker_reports_assignment_beyond_capacity_or_to_a_taken_port() {
    for (spec, port, count) in [(memory(1200), None, 1), (plain(), Some(80), 2), (memory(1100), Some(81), 0)]
    {
        let mut cluster = cluster_of(1);
        assert_eq!(cluster.run_on_port(memory(1024), Some(80)), Ok(1));
        let number = cluster.create_container(spec, port);
        let before = cluster.state.clone();
        cluster.change_container(number, ContainerChange::Assign(NodeId::from_u128(1)));
        let found = [check_transition(&before, &cluster.state), check(&cluster.state)].concat();
        assert_eq!(found.len(), count, "{found:?}");
        assert!(found.first().is_none_or(|it| matches!(it, Violation::MisplacedContainer { .. })));
    }
}

const AFFINITIES: [&str; 12] = [
    "@container==c1*",
    "@container!=*2*",
    "@container==/^r/",
    "@container==(?i)C*",
    "@container==000000000001*",
    "@tier==a",
    "@tier!=a*",
    "@tier==*b",
    "@tier==*",
    "@tier==/^$/",
    "@tier==/b/",
    "@other==a",
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn indexed_affinities_agree_with_a_scan_after_every_change(
        steps in vec((0..10u8, any::<prop::sample::Index>()), 1..25),
    ) {
        let mut cluster = cluster_of(4);
        for (step, (action, pick)) in steps.into_iter().enumerate() {
            let all: Vec<_> = cluster.state.containers().cloned().collect();
            let tier = labels(&[("tier", *pick.get(&["a", "ab", "b", ""]))]);
            let tiered = ClusterContainerSpec { labels: tier, ..plain() };
            let change = match (action, all.get(pick.index(all.len().max(1)))) {
                (0, Some(it)) => ContainerChange::Remove.to(it),
                (1, Some(it)) => ContainerChange::Rename(format!("r{step}")).to(it),
                (2, Some(it)) => ContainerChange::Reschedule(String::new()).to(it),
                (3, Some(it)) => ContainerChange::Spec(Arc::new(tiered)).to(it),
                (4, Some(it)) if it.state == ContainerState::Creating => {
                    ContainerChange::Created(format!("{:012x}{:052x}", it.id.as_u128(), 0)).to(it)
                }
                (5, _) => create(container(step as u128 + 1, plain())),
                _ => create(container(step as u128 + 1, tiered)),
            };
            cluster.write_all(vec![change]);
            for step in cluster.observer.decide(&cluster.state, NOW).steps {
                cluster.write_all(step.writes);
            }
            let mut scanning = Scheduler::new(&cluster.state);
            for text in AFFINITIES {
                // The probe is new or stands for the first container, which must not match itself.
                let probe = container(*pick.get(&[1, 999]), matching(text));
                let fits = |scheduler: &mut Scheduler| -> Vec<bool> {
                    scheduler.explain_container(&cluster.state, &probe).iter().map(|it| it.fits()).collect()
                };
                prop_assert_eq!(fits(&mut cluster.observer), fits(&mut scanning), "{}", text);
            }
        }
    }

    #[test]
    fn random_containers_get_valid_assignments_on_their_top_ranked_node(
        mut state in any_cluster(),
        containers in vec(any_container(), 1..20),
    ) {
        for (number, container) in (1..).zip(containers) {
            apply(&mut state, vec![create(numbered(number, container))]);
        }
        let mut scheduler = Scheduler::new(&state);
        for container in state.containers() {
            let verdicts = scheduler.explain_container(&state, container);
            prop_assert!(verdicts.iter().all(|it| it.fits() == it.score.is_some()));
            let best = verdicts.iter().find(|it| it.score.as_ref().is_some_and(|score| score.rank == 1));
            prop_assert_eq!(scheduler.choose_node(&state, container).ok(), best.map(|it| it.node));
        }
        for step in scheduler.decide(&state, NOW).steps {
            let before = state.clone();
            let command = Command { expects: step.expects, writes: step.writes, ..Command::default() };
            prop_assert!(state.apply(before.applied() + 1, 0, command).is_ok());
            prop_assert_eq!(check_transition(&before, &state), []);
        }
        prop_assert!(state.containers().all(|it| it.node.is_some() == it.message.is_empty()));
        let is_about_container = |it: &Violation| matches!(it, Violation::InconsistentContainer { .. });
        prop_assert!(!check(&state).iter().any(is_about_container));
    }
}

#[test]
fn node_whose_creates_keep_failing_ranks_last() {
    let mut cluster = cluster_of(2);
    for _ in 0..5 {
        assert_eq!(cluster.run(ClusterContainerSpec::default()), Ok(1));
        cluster.change_container(cluster.last_id, ContainerChange::Remove);
    }
    for _ in 0..2 {
        assert_eq!(cluster.run(ClusterContainerSpec::default()), Ok(2));
    }
    cluster.now = cluster.now.plus(Duration::from_mins(6));
    assert_eq!(cluster.run(ClusterContainerSpec::default()), Ok(1));
}

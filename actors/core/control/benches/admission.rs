//! Benchmarks a service update of one of 100 tenants, and that tenant's view of the state. The
//! tenant has 50 services, and each other tenant has 50 or 5.

#[path = "common/hosts.rs"]
mod hosts;

use std::collections::BTreeMap;
use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use self::hosts::{node, node_id, pseudo_random_id};
use criterion::{Criterion, criterion_group, criterion_main};
use shoal_control::admission::{Facts, ImageFact, ServiceRequest, Target, admit};
use shoal_model::{
    Content, ContentId, ContentKind, ContentSpec, EndpointSpec, Grant, Meta, Mount, MountKind, Network,
    NetworkAttachment, NetworkId, NetworkSpec, PortConfig, Secret, Service, ServiceId, ServiceMode,
    ServiceSpec, Slot, Task, TaskId, TaskSpec, Timestamp, VolumeCopy, VolumeScope,
};
use shoal_state::store::{Command, Expect, State, Write};
use shoal_state::tenancy::{Tenant, TenantGrant};

const NOW: Timestamp = Timestamp(1_000_000);
const NODES: u64 = 100;
const TENANTS: u64 = 100;
const OWN_SERVICES: u64 = 50;
const TENANT: &str = "t0";

fn apply(state: &mut State, command: Command) {
    state.apply(state.applied() + 1, 0, command).expect("the command should be valid");
}

fn write(state: &mut State, writes: Vec<Write>) {
    apply(state, Command { writes, at: NOW, ..Command::default() });
}

fn network(number: u64, name: String) -> Network {
    let spec = NetworkSpec { name, ..NetworkSpec::default() };
    Network { id: NetworkId::from_u128(pseudo_random_id(4, number)), spec, ..Network::default() }
}

fn secret(number: u64, name: String) -> Content {
    let (kind, data) = (ContentKind::Secret, Secret(vec![0; 32]));
    let spec = ContentSpec { kind, name, labels: BTreeMap::new(), is_template: false, data };
    Content { meta: Meta::default(), id: ContentId::from_u128(pseudo_random_id(5, number)), spec }
}

/// Adds a service with a secret, a volume and one task.
fn add_service(state: &mut State, number: u64, name: String, network: NetworkId, port: Option<u16>) {
    let (secret, mut task) = (secret(number, name.clone()), TaskSpec::default());
    let (kind, content, target) = (ContentKind::Secret, secret.id, "key".to_owned());
    task.container.grants.push(Grant {
        kind,
        content,
        name: name.clone(),
        target,
        uid: 0,
        gid: 0,
        mode: 0o400,
    });
    let mount =
        Mount { kind: MountKind::Volume, source: name.clone(), target: "/data".into(), ..Mount::default() };
    task.container.mounts.push(mount);
    task.networks.push(NetworkAttachment::new(network, Vec::new()));
    let port =
        port.map(|published_port| PortConfig { target_port: 80, published_port, ..PortConfig::default() });
    let spec = ServiceSpec {
        name: name.clone(),
        labels: BTreeMap::new(),
        mode: ServiceMode::Replicated { replicas: 1 },
        task: Arc::new(task),
        update: None,
        rollback: None,
        endpoint: EndpointSpec { ports: Vec::from_iter(port), ..EndpointSpec::default() },
    };
    let (id, node) = (ServiceId::from_u128(pseudo_random_id(2, number)), node_id(number % NODES));
    write(
        state,
        vec![Write::ContentCreate(secret.into()), Write::ServiceCreate(Service::new(id, spec).into())],
    );
    let spec = Arc::clone(&state.service(id).expect("the service should exist").spec.task);
    let task = Task::new(TaskId::from_u128(pseudo_random_id(3, number)), id, &name, Slot::Replica(1), spec);
    let added = vec![(name, VolumeCopy { scope: VolumeScope::Local, stamp: None, created_by: None })];
    let volume = Write::NodeVolumes { node, added, removed: Vec::new() };
    write(state, vec![Write::TaskCreate(Task { node_id: Some(node), ..task }.into()), volume]);
}

/// Builds a cluster in which the first service of each tenant publishes a port.
fn cluster(other_services: u64) -> State {
    let mut state = State::default();
    write(&mut state, (0..NODES).map(|number| Write::NodeCreate(Box::new(node(number)))).collect());
    let (proxy, shared) = (network(TENANTS, "proxy".into()), secret(u32::MAX.into(), "shared".into()));
    write(&mut state, vec![Write::NetworkCreate(proxy.into()), Write::ContentCreate(shared.into())]);
    let port = |tenant: u64| 8_000 + tenant as u16;
    for number in 0..TENANTS {
        let (name, network) = (format!("t{number}"), TenantGrant::Network("proxy".into()));
        let grants = [TenantGrant::Port(port(number)), network, TenantGrant::Secret("shared".into())].into();
        let tenant = Tenant { stacks: [name.clone()].into(), name, grants, ..Tenant::default() };
        write(&mut state, vec![Write::Tenant(tenant.into())]);
    }
    for tenant in 0..TENANTS {
        let network = network(tenant, format!("t{tenant}_default"));
        write(&mut state, vec![Write::NetworkCreate(network.clone().into())]);
        for number in 0..if tenant == 0 { OWN_SERVICES } else { other_services } {
            let (name, port) = (format!("t{tenant}_s{number}"), (number == 0).then(|| port(tenant)));
            add_service(&mut state, tenant * OWN_SERVICES + number, name, network.id, port);
        }
    }
    state
}

/// Admits a new image for a service, and returns the command of the tenant's user.
fn update(state: &State, name: &str) -> Command {
    let service = state.service_named(name).expect("the service should exist");
    let mut spec = service.spec.clone();
    Arc::make_mut(&mut spec.task).container.image = "app:2".into();
    let request = ServiceRequest::Update { target: Target::of(service), update: spec.into() };
    let facts = Facts { now: NOW, is_fresh: true, image: ImageFact::Skipped };
    let mut admitted = admit(state, Some(TENANT), request, &facts).expect("the update should be admitted");
    admitted.expects.push(Expect::Tenant(TENANT.into()));
    Command { term: None, at: NOW, expects: admitted.expects, writes: admitted.writes }
}

fn updates(criterion: &mut Criterion) {
    for state in [OWN_SERVICES, OWN_SERVICES / 10].map(cluster) {
        let mut group = criterion.benchmark_group(format!("among_{}_services", state.services().len()));
        group.bench_function("admit", |bencher| bencher.iter(|| black_box(update(&state, "t0_s1"))));
        for (case, name) in [("admit_and_apply", "t0_s1"), ("admit_and_apply_with_port", "t0_s0")] {
            group.bench_function(case, |bencher| {
                bencher.iter(|| apply(&mut state.clone(), update(&state, name)))
            });
        }
        // The rules of tenants do not apply to the leader, so this is the cost of everything else.
        let unchecked = Command { term: Some(0), expects: Vec::new(), ..update(&state, "t0_s1") };
        group.bench_function("apply_without_checks", |bencher| {
            bencher.iter(|| apply(&mut state.clone(), unchecked.clone()));
        });
        group.bench_function("view", |bencher| bencher.iter(|| black_box(state.view_of([TENANT]))));
    }
}

criterion_group! {
    name = benches;
    config = Criterion::default().sample_size(10).warm_up_time(Duration::from_millis(300)).measurement_time(Duration::from_secs(1));
    targets = updates
}
criterion_main!(benches);

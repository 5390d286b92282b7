//! Two tenants and an administrator compete for names, ports and quotas while managers fail.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use shoal_control::admission::{Facts, ImageFact, ServiceRequest, Target, admit};
use shoal_model::{EngineNetwork, Mount, MountKind, ObjectId, PortConfig};
use shoal_sim::checkers::States;
use shoal_sim::faults;
use shoal_sim::world::Nodes;
use shoal_state::store::Expect;
use shoal_state::tenancy::{self, Quota, Tenant, TenantGrant};

use super::*;

const TENANTS: [&str; 2] = ["shop", "wiki"];
const NAMES: [&str; 7] = ["shop_a", "Shop_a", "shop_b", "wiki_a", "wiki_b", "wiki_shop_a", "shop"];
const PORTS: [u16; 3] = [8080, 8081, 8082];
const TASKS_MAX: u64 = 4;

fn owner_of(name: &str) -> Option<&'static str> {
    TENANTS.into_iter().find(|tenant| name.to_lowercase().starts_with(&format!("{tenant}_")))
}

/// Creates a tenant, or changes its port and the memory limit of its tasks.
fn tenant_write(state: &State, name: &str, rng: &mut ChaCha8Rng) -> Write {
    let memory = rng.random_range(1..=2) << 30;
    Write::Tenant(Box::new(Tenant {
        name: name.into(),
        stacks: [name.into()].into(),
        grants: [TenantGrant::Port(*PORTS.choose(rng).unwrap())].into(),
        limits: [(Quota::Tasks, TASKS_MAX), (Quota::TaskMemory, memory)].into(),
        version: state.tenants().get(name).map_or(0, |old| old.version),
        ..Tenant::default()
    }))
}

fn random_spec(name: &str, rng: &mut ChaCha8Rng) -> ServiceSpec {
    let mut task = TaskSpec { engine_network: Some(EngineNetwork::None), ..TaskSpec::default() };
    task.container.image = format!("app:{}", rng.random_range(1..=2));
    let root =
        Mount { kind: MountKind::Bind, source: "/".into(), target: "/host".into(), ..Mount::default() };
    task.container.mounts.extend(rng.random_bool(0.15).then_some(root));
    let port =
        PortConfig { target_port: 80, published_port: *PORTS.choose(rng).unwrap(), ..Default::default() };
    ServiceSpec {
        name: name.into(),
        labels: BTreeMap::new(),
        mode: ServiceMode::Replicated { replicas: rng.random_range(1..=3) },
        task: Arc::new(task),
        update: None,
        rollback: None,
        endpoint: EndpointSpec {
            ports: Vec::from_iter(rng.random_bool(0.4).then_some(port)),
            ..Default::default()
        },
    }
}

/// Returns a random change that `client` decides on `state`, which may be outdated.
fn decide(state: &State, client: Option<&str>, rng: &mut ChaCha8Rng) -> Option<(Vec<Expect>, Vec<Write>)> {
    let name = *NAMES.choose(rng)?;
    // An adopted service would have unconfined tasks.
    if let Some(tenant) = owner_of(name).filter(|_| client.is_none())
        && (state.tenants().get(tenant).is_none() || rng.random())
    {
        return Some((Vec::new(), vec![tenant_write(state, tenant, rng)]));
    }
    let (spec, id) = (random_spec(name, rng), ServiceId::random(rng));
    let request = match (state.service_named(name).map(|it| Target::of(it)), rng.random_range(0..8)) {
        // The state machine must not rely on the admission.
        (None, 0) => return Some((Vec::new(), vec![Write::ServiceCreate(Service::new(id, spec).into())])),
        (Some(target), 0) => return Some((Vec::new(), vec![Write::ServiceSpec(target.id, spec)])),
        (Some(target), 1 | 2) => return Some((Vec::new(), vec![Write::ServiceRemove(target.id)])),
        (Some(target), 3) => ServiceRequest::Rollback { target },
        (Some(target), _) => ServiceRequest::Update { target, update: spec.into() },
        (None, _) => ServiceRequest::Create { id, spec },
    };
    let facts = Facts { now: clock()(), is_fresh: false, image: ImageFact::Skipped };
    admit(state, client, request, &facts).ok().map(|it| (it.expects, it.writes))
}

/// Sends changes to random managers until `until`, and returns the number that were committed.
async fn send_changes(nodes: &Nodes, client: Option<&str>, seed: u64, until: Instant) -> usize {
    let (mut rng, mut committed) = (ChaCha8Rng::seed_from_u64(seed), 0);
    while Instant::now() < until {
        sleep(Duration::from_millis(rng.random_range(10..400))).await;
        let Some(node) = nodes.borrow().values().choose(&mut rng).cloned() else { continue };
        let Some((mut expects, writes)) = node.state().ok().and_then(|it| decide(&it, client, &mut rng))
        else {
            continue;
        };
        let is_foreign = |write: &Write| match write {
            Write::ServiceCreate(service) => owner_of(&service.spec.name) != client,
            Write::ServiceSpec(_, spec) => owner_of(&spec.name) != client,
            _ => false,
        };
        let is_forbidden = client.is_some() && writes.iter().any(is_foreign);
        expects.extend(client.map(|tenant| Expect::Tenant(tenant.into())));
        // Other clients can commit in the meantime.
        sleep(Duration::from_millis(rng.random_range(0..200))).await;
        let proposal = node.propose(Command { term: None, at: clock()(), expects, writes });
        if let Ok(Ok(_)) = tokio::time::timeout(Duration::from_secs(2), proposal).await {
            assert!(!is_forbidden, "tenant {client:?} has written the service of another owner");
            committed += 1;
        }
    }
    committed
}

fn check_tenancy(state: &State) {
    let granted = Vec::from_iter(state.tenants().iter().flat_map(|tenant| &tenant.grants));
    assert_eq!(BTreeSet::from_iter(&granted).len(), granted.len(), "ports overlap: {granted:?}");
    for service in state.services() {
        let (name, owner) = (&service.spec.name, state.tenants().owner(ObjectId::Service(service.id)));
        assert_eq!(owner.map(|it| it.name.as_str()), owner_of(name), "the owner of {name}");
        for port in service.spec.endpoint.ports.iter().map(|it| TenantGrant::Port(it.published_port)) {
            let holder = state.tenants().iter().find(|tenant| tenant.grants.contains(&port));
            assert_eq!(holder, owner, "{name} publishes {port}");
        }
        let Some(tenant) = owner else { continue };
        tenancy::check_service(state, Some(&tenant.name), Some(service), &service.spec).unwrap();
        let memory = service.spec.task.confinement.as_ref().map(|it| it.memory_bytes);
        assert_eq!(memory, Some(tenant.limit(Quota::TaskMemory)), "the memory limit of {name}");
        let tasks = state.tasks_of_service(service.id).map(|task| &task.spec);
        for spec in service.specs().map(|spec| &spec.task).chain(tasks) {
            let is_confined = spec.confinement.as_ref().is_some_and(|it| it.tenant == tenant.name);
            assert!(is_confined && spec.container.mounts.is_empty(), "{name} has {spec:?}");
        }
    }
    for tenant in TENANTS {
        let own = state.services().filter(|it| owner_of(&it.spec.name) == Some(tenant));
        let tasks: u64 = own.filter_map(|it| it.spec.mode.slots()).sum();
        assert!(tasks <= TASKS_MAX, "tenant {tenant} has {tasks} replicas");
    }
}

fn simulate(seed: u64, profile: Profile) {
    run(async move || {
        let duration = Duration::from_secs(25);
        let options = Options {
            hosts: 4,
            managers: 3,
            cert_life: Duration::from_secs(90 * 24 * 3_600),
            fault_every: Duration::from_secs(5),
            ..Options::generated(seed, profile, Depth::Fast, duration)
        };
        let (schedule, mut world) = (faults::generated(&options), World::new(options, Trace::new(false)));
        assert!(!schedule.is_empty());
        world.form().await.unwrap();
        let (nodes, formed, states) = (world.nodes.clone(), Instant::now(), RefCell::new(States::default()));
        let checker = async {
            while formed.elapsed() < duration {
                for (host, node) in nodes.borrow().iter() {
                    let Some(state) = node.state().ok().filter(|it| states.borrow().is_new(*host, it)) else {
                        continue;
                    };
                    assert_eq!(states.borrow_mut().observe(*host, &state), Vec::<String>::new());
                    check_tenancy(&state);
                }
                sleep(Duration::from_millis(20)).await;
            }
        };
        let client =
            |tenant, number| Box::pin(send_changes(&nodes, tenant, seed * 3 + number, formed + duration));
        let broken = Cell::new(false);
        let (result, (), administrator, shop, wiki) = tokio::join!(
            Box::pin(world.run_scenario(&schedule, formed, &broken)),
            checker,
            client(None, 0),
            client(Some("shop"), 1),
            client(Some("wiki"), 2)
        );
        result.unwrap();
        println!("{profile:?} {seed}: {} faults, {administrator}, {shop} and {wiki} changes", schedule.len());
        assert!(administrator > 0 && shop + wiki > 0, "the workload should make changes");
        assert_recovers(&world).await;
        world.end().await.unwrap();
    });
}

#[test]
fn rules_of_tenants_hold_during_crashes() {
    simulate(1, Profile::Crashes);
}

#[test]
#[ignore = "long simulation"]
fn rules_of_tenants_hold_during_partitions_and_other_crashes() {
    (2..=9).for_each(|seed| simulate(seed, [Profile::Crashes, Profile::Partitions][seed as usize % 2]));
}

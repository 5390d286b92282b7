//! Reboots every host in a maintenance window, and then spreads the replicas again.

use shoal_model::Maintenance;
use shoal_sim::engine::containers::Engine;
use shoal_sim::world::Nodes;

use super::volume_moves::{SOURCE, TICK, VOLUME, database, id_of, propose, state_of, until};
use super::*;

const WEB: ServiceId = ServiceId::from_u128(2);
/// One for each host.
const REPLICAS: usize = 5;

fn replicas_on(state: &State, host: usize) -> usize {
    state
        .tasks_of_node(id_of(state, host))
        .filter(|task| task.service_id == WEB && task.occupies_node())
        .count()
}

async fn create_web(world: &World) {
    let mut spec = state_of(&world.nodes).service_named("db").unwrap().spec.clone();
    spec.name = "web".into();
    spec.mode = ServiceMode::Replicated { replicas: REPLICAS as u64 };
    Arc::make_mut(&mut spec.task).container.mounts.clear();

    assert!(propose(world, vec![Write::ServiceCreate(Box::new(Service::new(WEB, spec)))]).await);
    let runs =
        |state: &State| state.tasks_of_service(WEB).filter(|it| it.is_running_healthy()).count() == REPLICAS;
    until("all replicas should run", &world.nodes, runs).await;
}

async fn reboot(world: &mut World, host: usize) {
    let node = id_of(&state_of(&world.nodes), host);
    let started_at = clock()();
    let window = Maintenance { started_at, until: started_at.plus(Duration::from_secs(900)) };
    assert!(propose(world, vec![Write::NodeMaintenance(node, Some(window))]).await);
    until("the replicas should leave", &world.nodes, |state| replicas_on(state, host) == 0).await;

    let outage = [Fault::Kill(host), Fault::EngineCrash(host)].map(|fault| ScheduledFault {
        at: Duration::ZERO,
        duration: Duration::from_secs(10),
        fault,
    });
    world.run_scenario(&outage, Instant::now(), &Cell::new(false)).await.unwrap();
    assert_recovers(world).await;

    let engine = world.hosts[SOURCE - 1].engine.clone();
    until("the database should run on its node", &world.nodes, |_| engine.users_of(VOLUME) == 1).await;
    assert!(propose(world, vec![Write::NodeMaintenance(node, None)]).await);
}

/// Returns as soon as the engines run too few replicas.
async fn capacity_drops(nodes: &Nodes, engines: &[Engine]) {
    loop {
        let state = state_of(nodes);
        let running = engines.iter().flat_map(Engine::running).filter_map(|id| state.task(id));
        if running.filter(|task| task.service_id == WEB).count() < REPLICAS {
            return;
        }
        sleep(TICK * 10).await;
    }
}

#[test]
fn rebooting_all_hosts_keeps_every_stateless_replica_running() {
    run(async || {
        let mut world = database(&[]).await;
        create_web(&world).await;
        let nodes = world.nodes.clone();
        let engines: Vec<Engine> = world.hosts.iter().map(|host| host.engine.clone()).collect();

        let operator = Box::pin(async {
            for host in 1..=REPLICAS {
                reboot(&mut world, host).await;
            }

            assert!(propose(&world, vec![Write::ServiceSpreading(WEB, true)]).await);
            let is_even = |state: &State| (1..=REPLICAS).all(|host| replicas_on(state, host) == 1);
            until("each host should have one replica", &nodes, is_even).await;
        });
        tokio::select! {
            biased;
            () = capacity_drops(&nodes, &engines) => panic!("fewer than {REPLICAS} replicas are running"),
            () = operator => {}
        }

        world.end().await.unwrap();
    });
}
